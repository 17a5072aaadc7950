"""Solo training in the worker, which advances the replica's state in place.

The worker trains round after round, evaluates on the held-out samples when scheduled, and polls for
requests between rounds. Rules:

1. While a segment is requested, any other request except ``FinishSegment`` cancels it. After
   delivering a segment (reporting it to the daemon) the worker keeps training, because the next
   request most likely continues from the segment's end.
2. A round that raises an exception, or whose loss or gradient is not finite, is not applied, and
   the segment ends before it. A segment that starts with such a round is empty and reports the
   round's fault.
3. The worker reports the end of the job, with the final state, as soon as it reaches it. The daemon
   does not have to wait until the last segment is requested and the other members have it.
4. Each non-empty segment ends with a snapshot. The report of the job's end uses the same snapshot
   as the last segment.
5. A segment ends at each step whose state a script needs. The worker also reports that state at
   once. If the daemon stores it while the previous segment is uncommitted, the segment continues.
6. A script's losses are also reported while their segment is requested, just before a round. A job
   that is stopped therefore ends after a later step than the script has seen. For the states of
   rule 5, the leader requests one more segment before the stop.
7. The other values of a script's rounds are reported before their losses, and not in segments.
8. A short segment is extended so that its snapshot takes at most a hundredth of its time. The
   request considers only the state's bytes, but each tensor has a fixed cost too.
"""

import time
from contextlib import suppress
from typing import Final

import numpy as np
from msgspec.structs import replace

from greedw_daemon.system.measurements import work_ns
from greedw_daemon.worker.duty_cycle import KEEPALIVE_US, DutyCycle
from greedw_daemon.worker.messages import (
    KeptStepReached,
    SegmentTrained,
    SendReport,
    SoloJobFinished,
    Stage,
    StageReached,
    TrainSegment,
)
from greedw_daemon.worker.process.fault import WorkerFault
from greedw_daemon.worker.process.job_loading import OpenedJob
from greedw_daemon.worker.process.live_state import LiveState
from greedw_p2p.cluster.log.entry import EVALUATIONS_MAX
from greedw_p2p.cluster.log.entry import SEGMENT_ROUNDS_MAX as ROUNDS_MAX
from greedw_p2p.compute.programs.device_turn import DEVICE_TURN
from greedw_p2p.compute.snapshot import Snapshot
from greedw_p2p.description.passes.costs import ShareWork
from greedw_p2p.description.progress import JobPhase, JobState
from greedw_p2p.errors import CheckpointError
from greedw_p2p.ids import NO_CONTENT, NO_STATE, ContentDigest, StateDigest
from greedw_p2p.limits import KIB
from greedw_p2p.reduction.parts import Evaluation, HeldOutLoss, MetricSums

EMPTY_METRICS: Final = MetricSums(0, 0.0, 0)
SLEEP_US_MAX: Final = 50_000
"""Maximum delay of a request while the worker is in a duty-cycle sleep."""

_SNAPSHOT_INTERVAL_FACTOR: Final = 100
_EXTENSION_FACTOR_MAX, _EXTENDED_US_MAX = 5, 10_000_000
"""Limits of rule 8, because a crash loses the segment's rounds."""

_STEP_VALUE_BYTES: Final = 24 * KIB
"""Size at which step values are reported. With one more row, they still fit into a packet."""


class SoloTrainer:
    """State of solo training, and the rounds trained since the last delivered segment."""

    def __init__(
        self, opened: OpenedJob, state: LiveState, report: SendReport, round_number: int
    ) -> None:
        """Start before round ``round_number``, from the committed state that the replica holds."""
        self.pending_request: TrainSegment | None = None
        """The pending request for a segment, if any."""

        self.stored_round = 0
        """The newest kept round whose state the daemon has stored before its commit."""

        self._opened: Final = opened
        self._report: Final = report
        self._state: Final = state
        self._snapshot: Snapshot | None = None
        """The snapshot of the replica's current state, if one has been written."""

        self._snapshot_us = 0
        """The CPU time of the newest snapshot."""

        self._newest_evaluation: HeldOutLoss | None = None
        self._last_loss = 0.0
        self._first_round = self._round = round_number
        self._ticket = 0
        self._segment_metrics = EMPTY_METRICS
        self._work = ShareWork()
        self._evaluations: list[Evaluation] = []
        self._losses: list[float] = []
        self._reported_losses, self._are_losses_due = 0, True
        self._weights: list[float] = []
        self._step_values: list[bytes] = []
        self._unapplied = MetricSums(0, 0.0, 0)
        """Metrics of the most recent round that was not applied."""

        self._previous_segment: SegmentTrained | None = None
        """The previously delivered segment, which may not be committed yet."""

        self._compute_ns = self._run_queue_ns = self._last_report_ns = 0
        self._segment_start_ns = time.perf_counter_ns()
        """Start time of the segment. Duty-cycle sleeps count toward its duration, so that a
        throttled host still delivers on time."""

        self._must_pause = False
        """Whether training must pause because a value is not finite or the job reached its target.
        """

        self._allowed_percent = 100
        self._duty_cycle = DutyCycle()
        self._injected_fault = WorkerFault.from_environment()

    @property
    def has_work(self) -> bool:
        """Whether a request is pending, or another round can be trained before the next request."""
        return self.pending_request is not None or not self._is_paused

    def has_delivered(self, state: StateDigest) -> bool:
        """Return whether a state is the result of the last delivered segment."""
        previous = self._previous_segment
        return previous is not None and previous.result == bytes(state)

    def can_continue(self, request: TrainSegment) -> bool:
        """Return whether a request continues from the end of the last delivered segment."""
        is_next = request.round_number == self._first_round
        return is_next and request.previous_ticket == self._ticket and self.pending_request is None

    def request_segment(self, request: TrainSegment) -> None:
        """Accept a request for a segment."""
        self.pending_request, self._ticket = request, request.ticket
        self._allowed_percent = request.allowed_percent
        self._last_report_ns = time.perf_counter_ns()
        self._observe(request.evaluation)

    def end_segment_early(self) -> None:
        """Deliver the requested segment as soon as it has at least one round."""
        if self.pending_request is not None:
            self.pending_request = replace(self.pending_request, min_duration_us=0)

    def cancel(self) -> None:
        """Cancel the pending request and answer it with an empty segment."""
        self.pending_request = None
        self._report(SegmentTrained(0, EMPTY_METRICS, NO_CONTENT, 0, 0))

    def step(self) -> None:
        """Deliver the segment if it is complete; otherwise sleep or train one round."""
        if self.pending_request is not None and self._should_deliver(self.pending_request):
            self._deliver()
            return
        now_ns = time.perf_counter_ns()
        sleep_us = self._duty_cycle.required_sleep_us(now_ns // 1000)
        self._keep_alive()
        if sleep_us:
            time.sleep(min(sleep_us, SLEEP_US_MAX) / 1e6)
        else:
            self._report_losses()
            self._train()

    @property
    def _is_paused(self) -> bool:
        is_full = len(self._evaluations) == EVALUATIONS_MAX or len(self._losses) == ROUNDS_MAX
        spec = self._opened.spec
        is_new = self._round > max(self._first_round, self.stored_round)
        is_kept = is_new and spec.keeps_state_after(self._round)
        return self._must_pause or is_full or is_kept or self._round >= spec.rounds

    def _keep_alive(self) -> None:
        if (now_ns := time.perf_counter_ns()) - self._last_report_ns > KEEPALIVE_US * 500:
            self._last_report_ns, self._are_losses_due = now_ns, True
            self._report_stage(Stage.READY)

    def _should_deliver(self, request: TrainSegment) -> bool:
        rounds, rounds_left = (
            self._round - self._first_round,
            self._opened.spec.rounds - self._round,
        )
        elapsed_us = (time.perf_counter_ns() - self._segment_start_ns) // 1000
        duration_us = segment_duration_us(request.min_duration_us, self._snapshot_us)
        is_long_enough = rounds > 0 and elapsed_us >= duration_us
        ends_soon = job_ends_soon(rounds, elapsed_us, rounds_left, request.min_duration_us)
        return (is_long_enough and not ends_soon) or self._is_paused

    def _train(self) -> None:
        """Compute one round, and apply it if its loss and gradient are finite."""
        opened, spec, number = self._opened, self._opened.spec, self._round
        start, stop = spec.batch_range(number)
        DEVICE_TURN.take()
        started_ns = opened.run_queue.begin()
        self._state.begin_change()
        if spec.mode.local is not None:  # such a round may outlast the watchdog's timeout
            opened.replica.begin_share(stop - start, self._keep_alive, extends=False)
        opened.meter.begin(())
        metrics = opened.guard.train(number, stop - start).with_truncated_fault()
        self._injected_fault.inject(number)
        if metrics.is_usable:
            self._snapshot, self._last_loss = None, metrics.mean_loss
            self._round += 1
            self._work = self._work.plus(opened.meter.work)
            self._segment_metrics = self._segment_metrics.plus(replace(metrics, step_values=b""))
            self._step_values += [metrics.step_values] if metrics.step_values else []
            self._losses.append(metrics.mean_loss)
            self._weights.append(metrics.weight)
            self._must_pause = spec.held_out == 0 and metrics.mean_loss <= spec.target_loss > 0
        else:
            self._must_pause = True
            self._unapplied = metrics
        self._run_queue_ns += opened.run_queue.wait_since_begin_ns()
        self._compute_ns += work_ns() - started_ns
        if self._is_paused or len(self._step_values) * len(metrics.step_values) > _STEP_VALUE_BYTES:
            self._report_values()
        if self._round > number and spec.is_evaluated_after(self._round):
            self._evaluate()
        now_ns = time.perf_counter_ns()
        self._duty_cycle.record_work(
            now_ns // 1000, (work_ns() - started_ns) // 1000, self._allowed_percent
        )
        if opened.guard.loss is not None:
            # Trained rounds are lost with the device, so only an empty segment can be delivered.
            if self.pending_request is not None and self._round == self._first_round:
                self._deliver()
        elif self._round > number and self._is_paused:
            self._report_if_kept()
            self._report_if_finished()

    def _report_if_kept(self) -> None:
        spec, previous = self._opened.spec, self._previous_segment
        if self._round < spec.rounds and spec.keeps_state_after(self._round):
            losses = (previous.losses if previous else b"") + np.array(
                self._losses, "<f4"
            ).tobytes()
            with suppress(CheckpointError):  # the segment's end tries again
                self._report(KeptStepReached(self._round, losses), self._save())

    def _report_if_finished(self) -> None:
        """Report the final state if committing the trained rounds will finish the job."""
        initial = replace(
            JobState.started(self._opened.spec, NO_STATE), next_round=self._first_round
        )
        job = initial.after_round(self._losses[-1], len(self._losses), self._evaluations)
        if job.phase is not JobPhase.FINISHED:
            return
        previous = self._previous_segment or SegmentTrained(0, EMPTY_METRICS, NO_CONTENT, 0, 0)
        losses = previous.losses + np.array(self._losses, "<f4").tobytes()
        evaluations = *previous.evaluations, *self._evaluations
        compute_us = previous.compute_us + self._compute_ns // 1000
        weights = previous.weights + self._packed_weights()
        with suppress(CheckpointError):  # the last segment tries again
            finished = SoloJobFinished(job, losses, evaluations, compute_us, weights)
            self._report(finished, self._save())

    def _save(self) -> Snapshot:
        if self._snapshot is None:
            started_ns = time.thread_time_ns()
            self._snapshot = self._state.save_replica(self._round)
            self._snapshot_us = (time.thread_time_ns() - started_ns) // 1000
        return self._snapshot

    def _report_stage(self, stage: Stage) -> None:
        self._report(StageReached(stage, self._round, self._last_loss))

    def _report_losses(self) -> None:
        """Report a script's first loss at once, and later ones after each keepalive."""
        is_followed = self.pending_request is not None and self._opened.spec.run is not None
        if is_followed and self._are_losses_due and len(self._losses) > self._reported_losses:
            self._report_values()
            losses = np.array(self._losses[self._reported_losses :], "<f4").tobytes()
            self._reported_losses, self._are_losses_due = len(self._losses), False
            self._report(StageReached(Stage.READY, self._round, self._last_loss, losses))

    def _report_values(self) -> None:
        if rows := tuple(self._step_values):
            self._step_values.clear()
            self._report(StageReached(Stage.READY, self._round, self._last_loss, b"", rows))

    def _observe(self, evaluation: HeldOutLoss | None) -> None:
        """Give the replica the newest held-out loss, whether from a request or measured locally."""
        newest = self._newest_evaluation
        if newest is None or (evaluation and evaluation.rounds_done > newest.rounds_done):
            self._newest_evaluation = evaluation
        self._opened.replica.observe(self._newest_evaluation)

    def _packed_weights(self) -> bytes:
        return np.array(self._weights, "<f4").tobytes() if any(self._weights) else b""

    def _evaluate(self) -> None:
        """Evaluate on the held-out samples.

        A non-finite loss is not recorded. It ends the segment, so that all nodes repeat the
        evaluation and get that loss.
        """
        spec = self._opened.spec
        self._report_stage(Stage.SCORING)
        metrics = self._opened.guard.evaluate(0, spec.held_out)
        self._report_stage(Stage.READY)
        if metrics.is_usable:
            self._evaluations.append(Evaluation(self._round, metrics))
            self._observe(HeldOutLoss(self._round, metrics.mean_loss))
        accuracy = metrics.correct / metrics.samples
        self._must_pause = not metrics.is_usable or accuracy >= spec.target_accuracy > 0

    def _deliver(self) -> None:
        """Report the segment with a snapshot of its state; raises CheckpointError."""
        self._report_values()
        rounds, segment_metrics = self._round - self._first_round, self._segment_metrics
        snapshot = self._save() if rounds else None
        result = NO_CONTENT if snapshot is None else ContentDigest(snapshot.state)
        if not rounds:
            segment_metrics = self._unapplied.as_failure(0)
        times_us = self._compute_ns // 1000, self._run_queue_ns // 1000
        last_loss = self._losses[-1] if rounds else 0.0
        history = tuple(self._evaluations), np.array(self._losses, "<f4").tobytes()
        weights = self._packed_weights()
        self._evaluations, self._losses, self._weights = [], [], []
        self._unapplied = MetricSums(0, 0.0, 0)
        self.pending_request, self._reported_losses = None, 0
        self._first_round, self._segment_metrics, self._must_pause = (
            self._round,
            EMPTY_METRICS,
            False,
        )
        self._compute_ns = self._run_queue_ns = 0
        self._segment_start_ns = time.perf_counter_ns()
        self._previous_segment = SegmentTrained(
            rounds,
            segment_metrics,
            result,
            *times_us,
            *history,
            last_loss=last_loss,
            weights=weights,
            work=self._work,
        )
        self._work = ShareWork()
        self._report(self._previous_segment, snapshot)


def segment_duration_us(requested_us: int, snapshot_us: int) -> int:
    """Return the minimum duration of a segment whose snapshot takes this long (rule 8)."""
    longest_us = min(_EXTENSION_FACTOR_MAX * requested_us, _EXTENDED_US_MAX)
    return max(requested_us, min(_SNAPSHOT_INTERVAL_FACTOR * snapshot_us, longest_us))


def job_ends_soon(rounds: int, elapsed_us: int, rounds_left: int, min_duration_us: int) -> bool:
    """Return whether the job would end before followers could fetch the current state.

    ``rounds`` rounds took ``elapsed_us``, and ``rounds_left`` rounds remain. Fetching a state takes
    the followers half of ``min_duration_us``, so an intermediate state would delay the final one.
    """
    return 2 * rounds_left * elapsed_us < rounds * min_duration_us
