"""Run all-reduce benchmark jobs in sequence and display their progress."""

import time
from collections.abc import Callable, Sequence
from typing import Any, Final, Protocol, Self

import msgspec
from rich.console import Console
from rich.live import Live
from rich.text import Text

from greedw_cli.daemon import QUICK_S, convert
from greedw_cli.jobs.job_choice import ENDED, JobList
from greedw_cli.jobs.jobs import PREPARE_S, STOP_S
from greedw_cli.jobs.progress import LINE_INTERVAL_S
from greedw_cli.measuring.bench_results import (
    WARM_UP_ROUNDS,
    PlanResult,
    SizeResult,
    check_rounds,
    job_error,
)
from greedw_p2p.errors import DaemonError
from greedw_p2p.jobs.kinds import ALLREDUCE
from greedw_p2p.jobs.spec import PlanStyle
from greedw_p2p.node.noted.measurements import RoundMeasurement
from greedw_p2p.node.status import JobStatus
from greedw_p2p.sizes import shown_size

LOOK_S: Final = 0.5
"""Polling interval. Each poll takes daemon time away from the rounds being measured."""

STANDSTILL_S: Final = 120.0
"""The command fails if no round completes for this long, so that it cannot hang."""


class Asking(Protocol):
    """Function that makes a control-socket call and raises DaemonError on failure."""

    def __call__(self, name: str, /, *, timeout_s: float, **arguments: object) -> dict[str, Any]:
        """Return the daemon's response."""
        ...


class _Started(msgspec.Struct, frozen=True):
    """The daemon's response to the ``allreduce`` call."""

    job: str
    nodes: tuple[str, ...]


class _Rounds(msgspec.Struct, frozen=True):
    """The daemon's response to the ``measurements`` call."""

    rounds: tuple[RoundMeasurement, ...]


class BenchProgress:
    """Progress display: a transient live line on a terminal, otherwise a line every 10 s."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self._live: Live | None = None
        if console.is_terminal:
            self._live = Live(console=console, auto_refresh=False, transient=True)
        self._line_due_s = 0.0

    def __enter__(self) -> Self:
        if self._live is not None:
            self._live.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._live is not None:
            self._live.stop()

    def show(self, text: str) -> None:
        """Display a progress message."""
        if self._live is not None:
            self._live.update(Text(text, no_wrap=True, overflow="ellipsis"), refresh=True)
        elif (now_s := time.monotonic()) >= self._line_due_s:
            self._console.print(Text(text), soft_wrap=True)
            self._line_due_s = now_s + LINE_INTERVAL_S


class Bench:
    """Runs benchmark jobs on one cluster. ``job`` is the running job, or empty between jobs."""

    def __init__(
        self, ask: Asking, progress: BenchProgress, *, pause: Callable[[float], None] = time.sleep
    ) -> None:
        """Use ``ask`` to call the daemon and ``pause`` to sleep between polls."""
        self._ask = ask
        self._progress = progress
        self._pause = pause
        self._is_starting = False
        self.job = ""

    def run(
        self, sizes: Sequence[int], plans: Sequence[PlanStyle], rounds: int
    ) -> list[SizeResult]:
        """Measure every size with every plan.

        Raises:
            DaemonError: a job did not finish, or a node had a wrong result.
        """
        results: list[SizeResult] = []
        for nbytes in sizes:
            measured: dict[str, PlanResult] = {}
            nodes = 0
            for plan in plans:
                measured[plan.value], nodes = self._measure(nbytes, plan, rounds)
            results.append(SizeResult(nodes, nbytes, measured))
        return results

    def stop(self) -> None:
        """Stop the job that is running, or was being submitted when the command was interrupted."""
        if not self.job and self._is_starting:
            running = [job for job in self._jobs() if job.state not in ENDED]
            self.job = next((job.id for job in running if job.kind == ALLREDUCE), "")
        if self.job:
            self._ask("stop", timeout_s=STOP_S, job=self.job)

    def _measure(self, nbytes: int, plan: PlanStyle, rounds: int) -> tuple[PlanResult, int]:
        """Run one job to completion and return its result and the number of participants."""
        what = f"{plan.value}, {shown_size(nbytes)}"
        wanted = WARM_UP_ROUNDS + rounds
        self._progress.show(f"{what}: members are preparing")
        self._is_starting = True
        answer = self._ask(
            "allreduce",
            timeout_s=PREPARE_S,
            payload_bytes=nbytes,
            rounds=wanted,
            plan=plan.value,
        )
        started = convert(answer, _Started)
        self.job, self._is_starting = started.job, False
        measured = self._follow(started.job, what, wanted)
        check_rounds(started.job, started.nodes, measured, wanted)
        self.job = ""
        counted = [found for found in measured if found.number >= WARM_UP_ROUNDS]
        return PlanResult.of(counted), len(started.nodes)

    def _follow(self, job: str, what: str, wanted: int) -> list[RoundMeasurement]:
        """Collect round measurements until the job ends."""
        rounds: list[RoundMeasurement] = []
        moved_s = time.monotonic()
        while True:
            newest = rounds[-1].number if rounds else -1
            answer = self._ask("measurements", timeout_s=QUICK_S, job=job, after=newest)
            found = convert(answer, _Rounds).rounds
            rounds += found
            if found:
                moved_s = time.monotonic()
                self._progress.show(f"{what}: round {rounds[-1].number + 1} of {wanted}")
            if len(rounds) == wanted:
                return rounds
            if not found and self._has_ended(job):
                # Fetch the rounds that completed between the last poll and the job's end.
                answer = self._ask("measurements", timeout_s=QUICK_S, job=job, after=newest)
                return rounds + list(convert(answer, _Rounds).rounds)
            if time.monotonic() - moved_s > STANDSTILL_S:
                raise DaemonError(
                    f"no round of job {job} completed for {STANDSTILL_S:.0f} s",
                    hint="run greedw status to see what the job is waiting for",
                )
            self._pause(LOOK_S)

    def _has_ended(self, job: str) -> bool:
        """Return whether the job has finished.

        Raises:
            DaemonError: the job failed, was stopped, or is missing from the daemon's job list.
        """
        state = next((known for known in self._jobs() if known.id == job), None)
        if state is None:
            raise DaemonError(f"job {job} is missing from the daemon's job list")
        if state.state in ENDED and state.state != "finished":
            raise job_error(job, state.state, state.reason, state.round)
        if state.state == "waiting":
            self._progress.show(f"{job} is waiting: {state.reason}")
        return state.state == "finished"

    def _jobs(self) -> tuple[JobStatus, ...]:
        return convert(self._ask("jobs", timeout_s=QUICK_S), JobList).jobs
