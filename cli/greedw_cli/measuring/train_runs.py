"""Run training benchmark jobs in a lab, one at a time, and collect their measurements."""

import dataclasses
import time
from collections.abc import Callable, Sequence
from itertools import pairwise
from statistics import mean, median_high
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from greedw_cli.jobs.jobs import PREPARE_TIMEOUT_S, STOP_TIMEOUT_S
from greedw_cli.measuring.bench import wait_until_measured
from greedw_cli.measuring.bench_results import job_error
from greedw_cli.measuring.bench_runs import STALL_TIMEOUT_S
from greedw_cli.measuring.train_fleets import BenchFleet
from greedw_cli.measuring.train_ideal import MACHINES_MAX, RoundWork, ideal_round_s
from greedw_cli.measuring.train_results import (
    GREEDW,
    SETTLING_ROUNDS,
    SOLO,
    RunSettings,
    TrainRun,
    Variant,
    idle_fractions,
)
from greedw_cli.measuring.train_workloads import Request, workload_of
from greedw_daemon.control import calls
from greedw_daemon.control.call import Call, ReplyT
from greedw_daemon.control.diagnostic_calls import GetMeasurements
from greedw_daemon.control.job_calls import SubmitPageRank, SubmitTraining
from greedw_daemon.emulation.conditions import job_hash
from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.harness.lab import set_conditions
from greedw_daemon.harness.process import CALL_TIMEOUT_S
from greedw_daemon.history.metrics_log import (
    DIRECTORY,
    SUFFIX,
    EvaluationMetrics,
    RankingMetrics,
    RoundMetrics,
)
from greedw_daemon.jobs.job_request import JobRequest
from greedw_p2p.cluster.node.stats.measurements import RoundMeasurement
from greedw_p2p.cluster.node.status import JobStage, JobStatus
from greedw_p2p.description.kinds import PAGERANK
from greedw_p2p.description.mode import PlanStyle
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.errors import DaemonError

PLANS: Final = {
    SOLO: PlanStyle.AUTO,
    "star": PlanStyle.STAR,
    "sharded-star": PlanStyle.SHARDED_STAR,
    "ring": PlanStyle.RING,
    GREEDW: PlanStyle.AUTO,
}
"""Plan styles by benchmark name: ``star`` is one parameter server, ``sharded-star`` is several, and
``alone`` is the fastest machine without the others."""

POLL_S: Final = 0.2
"""Polling interval. It bounds the delay of a fleet's events, and each poll takes daemon time."""

METRICS_TIMEOUT_S: Final = 15.0
"""Maximum wait for the metrics file, which a daemon writes once per second."""

_Metrics = RoundMetrics | EvaluationMetrics | RankingMetrics

_TRAINING: Final[msgspec.json.Decoder[RoundMetrics | EvaluationMetrics]] = msgspec.json.Decoder(
    RoundMetrics | EvaluationMetrics
)
_RANKING: Final = msgspec.json.Decoder(RankingMetrics)


class BenchJob(NamedTuple):
    """A run to be made: its job with the job's sizes, and the rounds to measure."""

    variant: Variant
    fleet: BenchFleet
    request: Request
    spec: JobSpec
    rounds: int


class TrainBench:
    """Runs jobs on one cluster."""

    def __init__(self, cluster: LocalCluster, settings: RunSettings, fleet: BenchFleet) -> None:
        """Start the daemons, and wait until they have measured their links."""
        self._cluster = cluster
        self._settings = settings
        self._conditions = set_conditions(cluster, fleet.conditions())
        cluster.start()
        founder, *others = fleet.names
        cluster.form("bench", [founder])
        for name in others:
            cluster.request_join(name, by=founder)
        self._wait_until_complete()

    def run(self, job: BenchJob, on_progress: Callable[[int], None]) -> TrainRun:
        """Run one job, calling ``on_progress`` with the number of completed rounds.

        Raises:
            DaemonError: the job failed or stalled.
        """
        self._restart_failed()
        self._apply_events(job.fleet, 0, 0.0)
        if self._settings.paced:
            self._conditions.set_pace(workload_of(job.variant.model).pace_ns)
        job_id = self._submit(job)
        rounds, measured = self._follow(job, job_id, on_progress)
        metrics = self._metrics(job_id, rounds)
        run = _summary(job.variant, rounds, measured, metrics, self._settings.target)
        return replace(run, ideal_ms=self._ideal_ms(job, rounds), is_steady=job.fleet.is_steady)

    def _wait_until_complete(self) -> None:
        self._cluster.wait_for_members(self._cluster.daemons)
        wait_until_measured(self._cluster)

    def _restart_failed(self) -> None:
        for name, daemon in self._cluster.daemons.items():
            if not daemon.is_running():
                self._cluster.restart(name)
                self._wait_until_complete()

    def _submit(self, job: BenchJob) -> str:
        variant = job.variant
        request = replace(
            job.request,
            plan=PLANS[variant.plan],
            shares=variant.shares,
            stealing=variant.stealing,
            divides=variant.division,
            together=not variant.standby,
        )
        call = (
            SubmitTraining(request) if isinstance(request, JobRequest) else SubmitPageRank(request)
        )
        return self._cluster.send(self._cluster.first, call, str(variant), PREPARE_TIMEOUT_S).job

    def _follow(
        self, job: BenchJob, job_id: str, on_progress: Callable[[int], None]
    ) -> tuple[int, list[RoundMeasurement]]:
        """Return the number of rounds at the job's end or limit, and their measurements."""
        measured: list[RoundMeasurement] = []
        start_s = last_progress_s = time.monotonic()
        done = 0
        while True:
            state, now_s = self._state_of(job_id), time.monotonic()
            if state.round > done:
                done, last_progress_s = state.round, now_s
                measured += self._measured_after(job_id, measured)
                on_progress(min(done, job.rounds))
            if state.state.has_ended and not state.handing_over:
                if state.state is not JobStage.FINISHED or not done:
                    raise job_error(job_id, state.state, state.reason, state.round)
                return min(done, job.rounds), measured
            if done >= job.rounds and not state.state.has_ended:
                self._call(calls.Stop(job_id, "the benchmark has ended"), STOP_TIMEOUT_S)
                return job.rounds, [*measured, *self._measured_after(job_id, measured)]
            if now_s - last_progress_s > STALL_TIMEOUT_S:
                raise DaemonError(f"no round of job {job_id} completed for {STALL_TIMEOUT_S:.0f} s")
            self._apply_events(job.fleet, done, now_s - start_s)
            self._cluster.pause(POLL_S)

    def _measured_after(
        self, job_id: str, known: Sequence[RoundMeasurement]
    ) -> Sequence[RoundMeasurement]:
        return self._call(GetMeasurements(job_id, known[-1].number if known else -1)).rounds

    def _apply_events(self, fleet: BenchFleet, rounds_done: int, seconds: float) -> None:
        slow_all = self._settings.slow_all or 1.0
        for name, node in fleet.conditions(rounds_done, seconds).items():
            self._conditions.set(name, dataclasses.replace(node, slowdown=node.slowdown * slow_all))
        failed = fleet.failed(rounds_done)
        if failed is not None:
            self._cluster.kill(failed)

    def _ideal_ms(self, job: BenchJob, rounds: int) -> float | None:
        cost = self._conditions.cost_of(job_hash(self._conditions.cost_name(job.spec)))
        fleet, units = job.fleet, job.spec.round_samples
        if fleet.follows_clock or len(fleet.names) > MACHINES_MAX or not cost.sample_ns:
            return None
        host_ns = cost.duration_ns(units) + cost.apply_ns
        factor = self._settings.slow_all or self._conditions.pace_ns * units / host_ns
        times_s = (
            factor * ns / 1e9 for ns in (units * cost.sample_ns, cost.fixed_ns, cost.apply_ns)
        )
        samples_s, pass_s, apply_s = times_s
        work = RoundWork(samples_s, pass_s, apply_s, job.spec.gradient_bytes)
        counted = range(SETTLING_ROUNDS, rounds) or range(rounds)
        return 1000 * mean(ideal_round_s(fleet.working(done), work) for done in counted)

    def _state_of(self, job: str) -> JobStatus:
        known = self._call(calls.GetJobs()).jobs
        return next(state for state in known if state.id == job)

    def _call(self, call: Call[ReplyT], timeout_s: float = CALL_TIMEOUT_S) -> ReplyT:
        return self._cluster.send(self._cluster.first, call, call.NAME, timeout_s)

    def _metrics(self, job: str, rounds: int) -> list[_Metrics]:
        """Wait until the first daemon's metrics file covers ``rounds`` rounds; return its records.

        If an evaluation ended the job, also wait for the evaluation's record, which is written
        after the last round's record.
        """
        path = self._cluster.first.state_dir / DIRECTORY / f"{job}{SUFFIX}"
        decode = (_RANKING if job.startswith(PAGERANK) else _TRAINING).decode
        is_evaluated = self._state_of(job).accuracy_round >= rounds

        def read_if_complete() -> list[_Metrics] | None:
            lines = path.read_bytes().splitlines() if path.exists() else []
            records: list[_Metrics] = [decode(line) for line in lines]
            newest = [
                isinstance(record, EvaluationMetrics)
                for record in records
                if record.round >= rounds
            ]
            return records if is_evaluated in newest else None

        return self._cluster.wait_for(read_if_complete, METRICS_TIMEOUT_S, f"the metrics of {job}")


def _has_reached(record: _Metrics, target: float | None) -> bool:
    match record:
        case EvaluationMetrics(accuracy=accuracy):
            return target is not None and accuracy >= target
        case RankingMetrics(change=change):
            return target is not None and change <= target
        case RoundMetrics():
            return False


def _summary(
    variant: Variant,
    rounds: int,
    measured: Sequence[RoundMeasurement],
    metrics: list[_Metrics],
    target: float | None,
) -> TrainRun:
    commits = [one for one in metrics if not isinstance(one, EvaluationMetrics)][:rounds]
    times_s = [later.time - earlier.time for earlier, later in pairwise(commits)]
    measured = [one for one in measured if one.number < rounds]  # solo rounds have no measurement
    if measured and measured[0].number == 0:
        times_s.insert(0, max(node.round_s for node in measured[0].nodes.values()))
    else:
        times_s.insert(0, times_s[0] if times_s else 0.0)
    start_s = metrics[0].time - times_s[0]
    counted = [one for one in metrics if one.round <= rounds]
    evaluations = [one for one in counted if isinstance(one, EvaluationMetrics)]
    target_times_s = [one.time - start_s for one in counted if _has_reached(one, target)]
    sent = [sum(node.sent_bytes for node in one.nodes.values()) for one in measured]
    return TrainRun(
        variant=variant,
        round_ms=tuple(1000 * seconds for seconds in times_s),
        idle=idle_fractions(measured[SETTLING_ROUNDS:] or measured),
        bytes_per_round=median_high(sent or [0]),
        losses=tuple(
            one.change if isinstance(one, RankingMetrics) else one.loss for one in commits
        ),
        accuracy=tuple((one.time - start_s, one.accuracy) for one in evaluations),
        time_to_target_s=min(target_times_s, default=None),
    )
