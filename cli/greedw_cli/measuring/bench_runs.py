"""Run all-reduce benchmark jobs in sequence and display their progress."""

import time
from collections.abc import Callable, Sequence
from typing import Final, Protocol, Self

from rich.console import Console
from rich.live import Live
from rich.text import Text

from greedw_cli.daemon import CALL_TIMEOUT_S
from greedw_cli.jobs.jobs import PREPARE_TIMEOUT_S, STOP_TIMEOUT_S
from greedw_cli.jobs.progress import LINE_INTERVAL_S
from greedw_cli.measuring.bench_results import (
    WARM_UP_ROUNDS,
    PlanResult,
    SizeResult,
    check_rounds,
    job_error,
)
from greedw_daemon.control import calls
from greedw_daemon.control.call import Call, ReplyT
from greedw_daemon.control.diagnostic_calls import GetMeasurements
from greedw_daemon.control.job_calls import SubmitAllReduce
from greedw_daemon.jobs.job_request import AllReduceRequest
from greedw_p2p.cluster.node.stats.measurements import RoundMeasurement
from greedw_p2p.cluster.node.status import JobStage, JobStatus
from greedw_p2p.description.kinds import ALLREDUCE
from greedw_p2p.description.mode import PlanStyle
from greedw_p2p.errors import DaemonError
from greedw_p2p.sizes import format_size

POLL_S: Final = 0.5
"""Polling interval. Each poll takes daemon time away from the rounds being measured."""

STALL_TIMEOUT_S: Final = 120.0
"""The command fails if no round completes for this long, so that it cannot hang."""


class DaemonCaller(Protocol):
    """Function that makes a control-socket call and raises DaemonError on failure."""

    def __call__(self, call: Call[ReplyT], timeout_s: float, /) -> ReplyT:
        """Return the daemon's response."""
        ...


class BenchProgress:
    """Progress display: a transient live line on a terminal, otherwise a line every 10 s."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self._live: Live | None = None
        if console.is_terminal:
            self._live = Live(console=console, auto_refresh=False, transient=True)
        self._next_line_s = 0.0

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
        elif (now_s := time.monotonic()) >= self._next_line_s:
            self._console.print(Text(text), soft_wrap=True)
            self._next_line_s = now_s + LINE_INTERVAL_S


class AllReduceBench:
    """Runs benchmark jobs on one cluster. ``job`` is the running job, or empty between jobs."""

    def __init__(
        self,
        call: DaemonCaller,
        progress: BenchProgress,
        *,
        pause: Callable[[float], None] = time.sleep,
    ) -> None:
        """Use ``call`` to call the daemon and ``pause`` to sleep between polls."""
        self._call = call
        self._progress = progress
        self._pause = pause
        self._is_submitting = False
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
        if not self.job and self._is_submitting:
            running = [job for job in self._jobs() if not job.state.has_ended]
            self.job = next((job.id for job in running if job.kind == ALLREDUCE), "")
        if self.job:
            self._call(calls.Stop(self.job, "the benchmark has ended"), STOP_TIMEOUT_S)

    def _measure(self, nbytes: int, plan: PlanStyle, rounds: int) -> tuple[PlanResult, int]:
        """Run one job to completion and return its result and the number of participants."""
        label = f"{plan.value}, {format_size(nbytes)}"
        total_rounds = WARM_UP_ROUNDS + rounds
        self._progress.show(f"{label}: members are preparing")
        self._is_submitting = True
        request = AllReduceRequest(payload_bytes=nbytes, rounds=total_rounds, plan=plan)
        started = self._call(SubmitAllReduce(request), PREPARE_TIMEOUT_S)
        self.job, self._is_submitting = started.job, False
        measured = self._collect_rounds(started.job, label, total_rounds)
        check_rounds(started.job, started.nodes, measured, total_rounds)
        self.job = ""
        counted = [measurement for measurement in measured if measurement.number >= WARM_UP_ROUNDS]
        return PlanResult.of(counted), len(started.nodes)

    def _collect_rounds(self, job: str, label: str, total_rounds: int) -> list[RoundMeasurement]:
        """Collect round measurements until the job ends."""
        rounds: list[RoundMeasurement] = []
        last_progress_s = time.monotonic()
        while True:
            last_round = rounds[-1].number if rounds else -1
            response = self._call(GetMeasurements(job, last_round), CALL_TIMEOUT_S)
            new_rounds = response.rounds
            rounds += new_rounds
            if new_rounds:
                last_progress_s = time.monotonic()
                self._progress.show(f"{label}: round {rounds[-1].number + 1} of {total_rounds}")
            if len(rounds) == total_rounds:
                return rounds
            if not new_rounds and self._has_finished(job):
                # Fetch the rounds that completed between the last poll and the job's end.
                response = self._call(GetMeasurements(job, last_round), CALL_TIMEOUT_S)
                return rounds + list(response.rounds)
            if time.monotonic() - last_progress_s > STALL_TIMEOUT_S:
                raise DaemonError(
                    f"no round of job {job} completed for {STALL_TIMEOUT_S:.0f} s",
                    hint="run greedw status to see what the job is waiting for",
                )
            self._pause(POLL_S)

    def _has_finished(self, job: str) -> bool:
        """Return whether the job has finished.

        Raises:
            DaemonError: the job failed, was stopped, or is missing from the daemon's job list.
        """
        state = next((known for known in self._jobs() if known.id == job), None)
        if state is None:
            raise DaemonError(f"job {job} is missing from the daemon's job list")
        if state.state.has_ended and state.state is not JobStage.FINISHED:
            raise job_error(job, state.state, state.reason, state.round)
        if state.state is JobStage.WAITING:
            self._progress.show(f"{job} is waiting: {state.reason}")
        return state.state is JobStage.FINISHED

    def _jobs(self) -> tuple[JobStatus, ...]:
        return self._call(calls.GetJobs(), CALL_TIMEOUT_S).jobs
