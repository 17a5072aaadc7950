import io
from collections.abc import Callable
from typing import cast

import msgspec
import pytest
from rich.console import Console

from greedw_cli.jobs.progress import Reporter, follow, round_bar
from greedw_cli.jobs.throughput import ThroughputMeter
from greedw_cli.status_details import JobDetails
from greedw_daemon.control import calls
from greedw_daemon.control.client import ControlClient
from greedw_daemon.control.status import DaemonStatus
from greedw_daemon.history.totals import SmoothedLoss
from greedw_p2p.cluster.node.status import ModeStatus
from greedw_p2p.errors import DaemonError, Exit
from tests.support.cli.dashboard import member
from tests.support.statuses import status_with

Make = Callable[..., JobDetails]


@pytest.mark.parametrize("width", [60, 77, 100])
@pytest.mark.parametrize(
    ("rounds", "loss", "left_s"),
    [(310, 0.21, 4.0), (12_500, 0.043, 4000.0), (999_999, 1.5e30, 400_000.0)],
)
def test_bar_fits_on_one_line_with_every_metric(
    width: int, rounds: int, loss: float, left_s: float, make_job: Make
) -> None:
    console = Console(file=io.StringIO(), width=width, force_terminal=True, color_system=None)
    with console.capture() as captured:
        smoothed = SmoothedLoss(loss, "falling", 32)
        job = make_job(round=rounds - 1, rounds=rounds, smoothed=smoothed)
        console.print(round_bar(job, left_s, width))
    (line,) = captured.get().splitlines()
    assert len(line.rstrip()) <= width
    if width >= 77:
        for part in (f"{rounds:,}", " left", "loss ", "accuracy 94.1 %"):
            assert part in line
    if rounds <= 12_500 and width >= 77:
        assert "━" in line


def test_narrow_terminal_drops_metrics_instead_of_truncating_them(make_job: Make) -> None:
    console = Console(file=io.StringIO(), width=38, force_terminal=True, color_system=None)
    with console.capture() as captured:
        console.print(round_bar(make_job(round=309, rounds=310), 4.0, 38))
    assert captured.get().split() == ["round", "309/310", "accuracy", "94.1", "%"]


def test_reporter_without_output_leaves_no_empty_line() -> None:
    console = Console(file=io.StringIO(), width=80, force_terminal=True)
    with console.capture() as captured, Reporter(console):
        pass
    assert captured.get() == ""


def test_reporter_on_a_terminal_ends_with_the_newest_line(make_job: Make) -> None:
    console = Console(file=io.StringIO(), width=80, force_terminal=True, color_system=None)
    with console.capture() as captured, Reporter(console) as reporter:
        for number in range(1, 4):
            reporter.show(make_job(round=number), ThroughputMeter(), float(number))
    shown = captured.get()
    assert shown.count("\n") == 1
    assert "round 3/12,500" in shown.rpartition("\x1b[2K")[2]


class DyingDaemon:
    """A fake daemon that returns one status per list of member states, and then stops."""

    def __init__(self, job: JobDetails, *states: list[str]) -> None:
        self._job = msgspec.to_builtins(job)
        self._states = list(states)

    def send(self, call: object) -> DaemonStatus:
        assert call == calls.GetStatus()
        if not self._states:
            raise DaemonError("no daemon is running on /var/lib/greedw", exit_code=Exit.NOT_RUNNING)
        states = enumerate(self._states.pop(0))
        members = [member(f"m{n}", state=state, is_self=n == 0) for n, state in states]
        return status_with(jobs=[self._job], members=msgspec.to_builtins(members))


def test_follow_prints_the_execution_mode_again_when_a_member_fails(make_job: Make) -> None:
    job, shown = make_job(state="running", mode=ModeStatus("", "", 5.0, 9.0)), io.StringIO()
    daemon = DyingDaemon(job, ["alive"] * 3, ["alive", "alive", "failed"])
    with pytest.raises(DaemonError, match="left to the other machines"):
        follow(
            cast("ControlClient", daemon), job.id, Reporter(Console(file=shown)), ThroughputMeter()
        )
    assert [
        line
        for line in shown.getvalue().splitlines()
        if "Data-parallel" in line or "training" in line
    ] == [
        "Data-parallel mode. Round time: 9.0 ms on all 3.",
        "2 of 3 members are training.",
    ]


@pytest.mark.parametrize(
    ("states", "expected"),
    [
        (["alive"], "no daemon is running"),
        (["alive", "failed"], "no daemon is running"),
        (["alive", "alive", "failed"], "the job is left to the other machines"),
    ],
)
def test_follow_reports_whether_the_job_continues_when_the_daemon_stops(
    states: list[str], expected: str, make_job: Make
) -> None:
    client = cast("ControlClient", DyingDaemon(make_job(state="running"), states))
    with pytest.raises(DaemonError, match=expected) as failure:
        follow(client, make_job().id, Reporter(Console(file=io.StringIO())), ThroughputMeter())
    assert failure.value.exit_code == Exit.NOT_RUNNING
