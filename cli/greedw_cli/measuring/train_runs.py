"""Run training benchmark jobs in a lab, one at a time, and collect their measurements."""

import time
from collections.abc import Callable
from typing import Final

import msgspec
from msgspec.structs import replace

from greedw_cli.jobs.jobs import PREPARE_TIMEOUT_S, STOP_TIMEOUT_S
from greedw_cli.measuring.bench_results import job_error
from greedw_cli.measuring.bench_runs import POLL_S, STALL_TIMEOUT_S
from greedw_cli.measuring.train_results import (
    SETTLING_ROUNDS,
    RunSettings,
    TrainRun,
    Variant,
    idle_fractions,
)
from greedw_daemon.control import calls
from greedw_daemon.control.call import Call, ReplyT
from greedw_daemon.control.diagnostic_calls import GetMeasurements
from greedw_daemon.control.job_calls import SubmitPageRank, SubmitTraining
from greedw_daemon.emulation.conditions import Conditions
from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.harness.lab import LinkChanges
from greedw_daemon.harness.lab_profile import LabProfile
from greedw_daemon.harness.process import CALL_TIMEOUT_S
from greedw_daemon.history.metrics_log import (
    DIRECTORY,
    SUFFIX,
    EvaluationMetrics,
    RankingMetrics,
    RoundMetrics,
)
from greedw_daemon.jobs.job_request import JobRequest, PageRankRequest
from greedw_p2p.data.paths import absolute_text
from greedw_p2p.description.kinds import PAGERANK
from greedw_p2p.description.mode import PlanStyle
from greedw_p2p.errors import DaemonError
from greedw_p2p.node.stats.measurements import RoundMeasurement
from greedw_p2p.node.status import JobStage, JobStatus

GREEDW: Final = "greedw"
SOLO: Final = "alone"
PLANS: Final = {
    SOLO: PlanStyle.AUTO,
    "star": PlanStyle.STAR,
    "sharded-star": PlanStyle.SHARDED_STAR,
    "ring": PlanStyle.RING,
    GREEDW: PlanStyle.AUTO,
}
"""Plan styles by benchmark name: ``star`` is one parameter server, ``sharded-star`` is several, and
``alone`` is the fastest machine without the others."""

EPOCHS: Final = 1_000_000
"""Effectively unlimited: a run stops at its round limit or at its target."""

EVALUATE_ROUNDS: Final = 8
"""Rounds between accuracy evaluations if a target is set."""

METRICS_TIMEOUT_S: Final = 15.0
"""Maximum wait for the metrics file, which a daemon writes once per second."""

_Metrics = RoundMetrics | EvaluationMetrics | RankingMetrics

_TRAINING: Final[msgspec.json.Decoder[RoundMetrics | EvaluationMetrics]] = msgspec.json.Decoder(
    RoundMetrics | EvaluationMetrics
)
_RANKING: Final = msgspec.json.Decoder(RankingMetrics)


class TrainBench:
    """Runs training variants on one cluster."""

    def __init__(
        self,
        cluster: LocalCluster,
        settings: RunSettings,
        profile: LabProfile,
        conditions: Conditions,
    ) -> None:
        """Store the cluster and the settings that all runs share."""
        self._cluster = cluster
        self._settings = settings
        self._profile = profile
        self._conditions = conditions

    def run(self, variant: Variant, on_progress: Callable[[int], None]) -> TrainRun:
        """Run one variant, calling ``on_progress`` with the number of completed rounds.

        Raises:
            DaemonError: the job failed or stalled.
        """
        job = self._start(variant)
        rounds = self._collect_rounds(job, on_progress)
        metrics = self._metrics(job, rounds[-1].number + 1)
        return _summary(variant, rounds, metrics, self._settings.target)

    def _start(self, variant: Variant) -> str:
        settings = self._settings
        kind, _, data = variant.model.partition(":")
        request: JobRequest | PageRankRequest
        if kind == PAGERANK:
            request = PageRankRequest(rounds=settings.rounds, tolerance=settings.target or 0.0)
        else:
            request = JobRequest(
                kind=kind, epochs=EPOCHS, seed=settings.seed, batch=settings.batch or None
            )
            if settings.target:
                request = replace(
                    request, target_accuracy=settings.target, evaluate_rounds=EVALUATE_ROUNDS
                )
            else:
                request = replace(request, evaluate_every=EPOCHS)
        request = replace(
            request,
            plan=PLANS[variant.plan],
            shares=variant.shares,
            stealing=variant.stealing,
            divides=variant.division,
            together=True,
            data_dir=data and absolute_text(data),
        )
        call = (
            SubmitTraining(request) if isinstance(request, JobRequest) else SubmitPageRank(request)
        )
        return self._cluster.send(self._cluster.first, call, str(variant), PREPARE_TIMEOUT_S).job

    def _collect_rounds(
        self, job: str, on_progress: Callable[[int], None]
    ) -> list[RoundMeasurement]:
        """Collect round measurements until the job ends or reaches the round limit."""
        rounds: list[RoundMeasurement] = []
        last_progress_s = time.monotonic()
        # Restart the schedule of link changes, so that every run sees the same sequence.
        changes = LinkChanges(self._profile, self._conditions, last_progress_s)
        while True:
            state = self._state_of(job)
            last_round = rounds[-1].number if rounds else -1
            new_rounds = self._call(GetMeasurements(job, last_round)).rounds
            rounds += new_rounds
            now_s = time.monotonic()
            if new_rounds:
                last_progress_s = now_s
                on_progress(len(rounds))
            if state.state.has_ended and not state.handing_over:
                if state.state is not JobStage.FINISHED or not rounds:
                    raise job_error(job, state.state, state.reason, state.round)
                return rounds[: self._settings.rounds]
            if len(rounds) >= self._settings.rounds:
                self._call(calls.Stop(job, "the benchmark has ended"), STOP_TIMEOUT_S)
                return rounds[: self._settings.rounds]
            if now_s - last_progress_s > STALL_TIMEOUT_S:
                raise DaemonError(f"no round of job {job} completed for {STALL_TIMEOUT_S:.0f} s")
            changes.poll(now_s)
            self._cluster.pause(POLL_S)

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
    rounds: list[RoundMeasurement],
    metrics: list[_Metrics],
    target: float | None,
) -> TrainRun:
    times_s = [max(node.round_s for node in one.nodes.values()) for one in rounds]
    start_s = metrics[0].time - times_s[0]
    counted = [one for one in metrics if one.round <= len(rounds)]
    evaluations = [one for one in counted if isinstance(one, EvaluationMetrics)]
    target_times_s = [one.time - start_s for one in metrics if _has_reached(one, target)]
    sent = [sum(node.sent_bytes for node in one.nodes.values()) for one in rounds]
    return TrainRun(
        variant=variant,
        round_ms=tuple(1000 * seconds for seconds in times_s),
        idle=idle_fractions(rounds[SETTLING_ROUNDS:] or rounds),
        bytes_per_round=sorted(sent)[len(sent) // 2],
        losses=tuple(
            one.change if isinstance(one, RankingMetrics) else one.loss
            for one in counted
            if not isinstance(one, EvaluationMetrics)
        ),
        accuracy=tuple((one.time - start_s, one.accuracy) for one in evaluations),
        time_to_target_s=min(target_times_s, default=None),
    )
