"""The demo's final summary, including runs that went wrong."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
from rich.console import Console

from greedw_cli.experiments.demo_machines import Outage
from greedw_cli.experiments.demo_screen import DemoOutcome, print_summary
from greedw_cli.status_details import JobDetails, NodeDetails
from greedw_p2p.cluster.log.audit_report import AuditReport

STATUS: dict[str, Any] = {
    "node": "1" * 32, "name": "lab-0", "incarnation": 1, "address": "", "cluster": "demo",
    "lineage": "", "state": "member", "committed": 9, "leader": None, "quorum": 2,
    "hears_quorum": True, "pause": "", "members": [], "jobs": [],
    "topology": {
        "entry": 9, "root": None, "edges": [], "shares": {}, "predicted_ms": None,
        "bound_ms": None, "links_known": 0, "links_wanted": 0,
    },
}  # fmt: skip
AUDIT: dict[str, Any] = {
    "job": "mnist-2nn-3f09ac", "state": "finished", "complete": True, "known": True, "round": 100,
    "rounds": 100, "first_round": 1, "resumed_from": None, "samples": 80_000, "expected": 80_000,
    "missing": [], "doubled": [], "faults": [], "more_faults": 0, "epochs": [],
    "nodes": [
        {"node": "1" * 32, "name": "lab-0", "samples": 60_000},
        {"node": "2" * 32, "name": "lab-1", "samples": 20_000},
    ],
    "not_witnessed": [],
}  # fmt: skip


@pytest.fixture
def summary(make_job: Callable[..., JobDetails]) -> Callable[..., str]:
    """Return a function that renders the summary of a two-machine demo in 80 columns."""

    def text(*, audit: dict[str, Any] | None = None, **changes: Any) -> str:
        node = msgspec.convert(STATUS, NodeDetails)
        default: dict[str, Any] = {
            "job": make_job(state="finished", round=100, rounds=100, accuracy=0.945),
            "seconds": 30.0,
            "solo_s": 51.0,
            "outage": Outage("lab-1", 8.0, 30, 14.5, 48),
            "round_ms_median": 300.0,
            "running": node,
            "final": node,
            "speeds": {"lab-0": 1600, "lab-1": 1280},
            "digests": {"lab-0": "ab", "lab-1": "ab"},
            "audit": msgspec.convert(AUDIT | (audit or {}), AuditReport),
        }
        console = Console(width=80)
        with console.capture() as captured:
            print_summary(console, DemoOutcome(**(default | changes)), kept=Path("/kept"))
        lines = [line.rstrip() for line in captured.get().splitlines()]
        assert max(map(len, lines)) <= 80
        return "\n".join(lines)

    return text


def test_summary_starts_with_the_comparison_to_a_single_machine(
    summary: Callable[..., str],
) -> None:
    assert (
        summary()
        == """
Done in 30.0 s. The fastest machine alone would have taken 51.0 s.

  machine  digits/s  computed
  lab-0       1,600    60,000
  lab-1       1,280    20,000  killed after 8.0 s, rejoined after 14.5 s

Each digit was counted once per epoch, and both replicas are identical.
Accuracy 94.5 % on 2,000 held-out digits (not the official test set).
State and logs are kept in /kept.
Next: greedw up HOST... sets up real machines, greedw run SCRIPT trains."""
    )


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"seconds": 60.0}, "taken 51.0 s.\nThis computer is too busy"),
        ({"outage": Outage("lab-1", 8.0, 30)}, "killed after 8.0 s, did not rejoin before the end"),
        ({"digests": {"lab-0": "ab", "lab-1": "cd"}}, "THE 2 REPLICAS DIFFER."),
        ({"audit": {"complete": False, "samples": 79_200}}, "WAS COUNTED ONCE: 79,200 of 80,000"),
    ],
)
def test_summary_reports_problems(
    changes: dict[str, Any], expected: str, summary: Callable[..., str]
) -> None:
    assert expected in summary(**changes)
