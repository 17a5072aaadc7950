"""Messages printed after stopping a daemon; tests/shell stops real daemons."""

from typing import Any

import pytest

from greedw_cli.machine.shutdown import consequences
from tests.support.statuses import status_with


def status(state: str = "member", *others: str, job: str = "running") -> dict[str, Any]:
    members = [{"name": "me", "state": "alive", "is_self": True}]
    members += [{"name": f"m-{n}", "state": s, "is_self": False} for n, s in enumerate(others)]
    jobs = [{"id": "job-1", "state": job}]
    return {"state": state, "cluster": "lab", "members": members, "jobs": jobs}


@pytest.mark.parametrize(
    ("before", "words"),
    [
        (status("member", "alive"), ["The job continues without this machine. It rejoins"]),
        (
            status("member", "alive", job="finished"),
            ["The other members continue without this machine."],
        ),
        (status("frozen", "alive", "failed", "failed"), ["is still waiting for more members"]),
        (
            status("member", "failed"),
            ["No member of", "job-1 is interrupted: continue it with greedw resume"],
        ),
        (status("member", job="finished"), ["No member of"]),
        (status("unprepared"), []),
        ({}, []),
    ],
)
def test_shutdown_reports_its_consequences(before: dict[str, Any], words: list[str]) -> None:
    lines = consequences(status_with(**before) if before else None)
    assert len(lines) == len(words)
    assert all(word in line for word, line in zip(words, lines, strict=True))
