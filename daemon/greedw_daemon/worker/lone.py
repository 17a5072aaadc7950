"""Solo training in the worker, on a private copy of the state.

The worker trains round after round, evaluates on the held-out samples when scheduled, and polls for
requests between rounds. Rules:

1. While a segment is requested, any other request except ``HandOver`` cancels it. After delivering
   a segment the worker keeps training, because the next request most likely continues from there.
2. A round that raises an exception, or whose loss or gradient is not finite, is not applied, and
   the segment ends before it. A segment that starts with such a round is empty and reports the
   round's fault.
3. The worker reports the end of the job, with the final state, as soon as it reaches it. The daemon
   does not have to wait until the last segment is requested and the other members have it.
"""

import math
import time
from collections.abc import Callable
from typing import Final

import numpy as np
from msgspec.structs import replace

from greedw_daemon.worker.fault import WorkerFault
from greedw_daemon.worker.messages import (
    Report,
    Stage,
    StageReached,
    TrainAlone,
    TrainedAlone,
    TrainedToEnd,
)
from greedw_daemon.worker.opening import OpenedJob
from greedw_daemon.worker.pauses import SIGN_OF_LIFE_US, Rests
from greedw_p2p.ids import NO_CONTENT, NO_STATE
from greedw_p2p.jobs.job import Gradient, StateBytes
from greedw_p2p.jobs.spec import JobPhase, JobState
from greedw_p2p.kernels.arrays import aligned_floats
from greedw_p2p.kernels.team import HERE, cut_elements
from greedw_p2p.log.entry import EVALUATIONS_MAX
from greedw_p2p.log.entry import STRETCH_ROUNDS_MAX as ROUNDS_MAX
from greedw_p2p.reduction.content import content_digest
from greedw_p2p.reduction.layout import ElementKind
from greedw_p2p.reduction.parts import Evaluation, Tally

NOTHING: Final = Tally(0, 0.0, 0)
SLEEP_US_MAX: Final = 50_000
"""Maximum delay of a request while the worker is in a duty-cycle sleep."""

_NO_PARTS: Final = np.zeros((0, 1, 0), np.float32)


class LoneProgress:
    """State of solo training, and the rounds trained since the last delivered segment."""

    def __init__(
        self,
        opened: OpenedJob,
        report: Callable[[Report], None],
        tell_end: Callable[[TrainedToEnd, StateBytes], None],
        state: StateBytes,
        round_number: int,
    ) -> None:
        """Start from a copy of ``state``, the state before round ``round_number``."""
        self.wanted: TrainAlone | None = None
        """The pending request for a segment, if any."""

        self._opened: Final = opened
        self._report: Final = report
        self._tell_end: Final = tell_end
        self._here = self._next = _memory_of(state.size)
        if not opened.job.layout.applies_in_place:
            self._next = _memory_of(state.size)
        self._here[:] = state
        self._first = self._round = round_number
        self._ticket = 0
        self._tally = NOTHING
        self._evaluations: list[Evaluation] = []
        self._losses: list[float] = []
        self._weights: list[float] = []
        self._cause = ""
        """Fault of the most recent round that was not applied."""

        self._handed: TrainedAlone | None = None
        """The previously delivered segment, which may not be committed yet."""

        self._took_ns = self._waited_ns = self._told_ns = 0
        self._since_ns = time.perf_counter_ns()
        """Start time of the segment. Duty-cycle sleeps count toward its duration, so that a
        throttled host still delivers on time."""

        self._is_at_end = False
        """Whether training must pause because a value is not finite or the job reached its target.
        """

        self._percent = 100
        self._rests = Rests()
        self._fault = WorkerFault.from_environment()

    @property
    def has_work(self) -> bool:
        """Whether a request is pending or another round can be trained ahead of one."""
        return self.wanted is not None or not self._pauses

    def goes_on_with(self, request: TrainAlone) -> bool:
        """Return whether a request continues from the end of the last delivered segment."""
        is_next = request.round_number == self._first
        return is_next and request.follows == self._ticket and self.wanted is None

    def ask(self, request: TrainAlone) -> None:
        """Accept a request for a segment."""
        self.wanted, self._ticket = request, request.ticket
        self._percent = request.allowed_percent
        self._told_ns = time.perf_counter_ns()

    def hurry(self) -> None:
        """Deliver the requested segment as soon as it has at least one round."""
        if self.wanted is not None:
            self.wanted = replace(self.wanted, least_us=0)

    def call_off(self) -> None:
        """Cancel the pending request and answer it with an empty segment."""
        self.wanted = None
        self._report(TrainedAlone(0, NOTHING, NO_CONTENT, 0, 0))

    def go_on(self) -> None:
        """Deliver the segment if it is complete; otherwise sleep or train one round."""
        if self.wanted is not None and self._is_due(self.wanted):
            self._hand_over(self.wanted)
            return
        now_ns = time.perf_counter_ns()
        if self.wanted is not None and now_ns - self._told_ns > SIGN_OF_LIFE_US * 500:
            self._told_ns = now_ns
            self._report(StageReached(Stage.READY))
        rest_us = self._rests.due_us(now_ns // 1000)
        if rest_us:
            time.sleep(min(rest_us, SLEEP_US_MAX) / 1e6)
        else:
            self._train()

    @property
    def _pauses(self) -> bool:
        is_full = len(self._evaluations) == EVALUATIONS_MAX or len(self._losses) == ROUNDS_MAX
        return self._is_at_end or is_full or self._round >= self._opened.spec.rounds

    def _is_due(self, request: TrainAlone) -> bool:
        rounds, left = self._round - self._first, self._opened.spec.rounds - self._round
        passed_us = (time.perf_counter_ns() - self._since_ns) // 1000
        is_long = rounds > 0 and passed_us >= request.least_us
        ends_soon = is_last_soon(rounds, passed_us, left, request.least_us)
        return (is_long and not ends_soon) or self._pauses

    def _train(self) -> None:
        """Compute one round, and apply it if its loss and gradient are finite."""
        opened, spec, number = self._opened, self._opened.spec, self._round
        own, mean = opened.memory.sums
        start, stop = spec.batch_range(number)
        began_ns = opened.waits.begin()
        found = opened.job.compute(
            self._here, number, start, stop - start, gradient=own, ready=_is_there
        ).sendable()
        self._fault.strike(number)
        if found.is_usable and _divide(opened, own, stop - start, mean):
            opened.job.apply(self._here, number, mean, self._next)
            self._here, self._next = self._next, self._here
            self._round += 1
            self._tally = self._tally.plus(found)
            self._losses.append(found.mean_loss)
            self._weights.append(found.weight)
            self._is_at_end = spec.held_out == 0 and found.mean_loss <= spec.target_loss > 0
        else:
            self._is_at_end, self._cause = True, found.fault
        self._waited_ns += opened.waits.since_ns()
        self._took_ns += time.perf_counter_ns() - began_ns
        if self._round > number and spec.is_evaluated_after(self._round):
            self._evaluate()
        now_ns = time.perf_counter_ns()
        self._rests.computed(now_ns // 1000, (now_ns - began_ns) // 1000, self._percent)
        if self._round > number and self._pauses:
            self._end_if_finished()

    def _end_if_finished(self) -> None:
        """Report the final state if committing the trained rounds will finish the job."""
        begun = replace(JobState.started(self._opened.spec, NO_STATE), next_round=self._first)
        job = begun.after_round(self._losses[-1], len(self._losses), self._evaluations)
        if job.phase is not JobPhase.FINISHED:
            return
        before = self._handed or TrainedAlone(0, NOTHING, NO_CONTENT, 0, 0)
        losses = before.losses + np.array(self._losses, "<f4").tobytes()
        evaluations = *before.evaluations, *self._evaluations
        took_us = before.compute_us + self._took_ns // 1000
        weights = before.weights + self._packed_weights()
        self._tell_end(TrainedToEnd(job, losses, evaluations, took_us, weights), self._here)

    def _packed_weights(self) -> bytes:
        return np.array(self._weights, "<f4").tobytes() if any(self._weights) else b""

    def _evaluate(self) -> None:
        """Evaluate on the held-out samples.

        A non-finite loss is not recorded. It ends the segment, so that all nodes run the evaluation
        and see it.
        """
        spec = self._opened.spec
        self._report(StageReached(Stage.SCORING))
        found = self._opened.job.evaluate(self._here, 0, spec.held_out).sendable()
        self._report(StageReached(Stage.READY))
        if found.is_usable:
            self._evaluations.append(Evaluation(self._round, found))
        accuracy = found.correct / found.samples
        self._is_at_end = not found.is_usable or accuracy >= spec.target_accuracy > 0

    def _hand_over(self, request: TrainAlone) -> None:
        """Copy the state into the requested result region and report the segment."""
        rounds, tally, result = self._round - self._first, self._tally, NO_CONTENT
        if rounds:
            region = self._opened.memory.state_results[request.result]
            region[:] = self._here
            result = content_digest(region.data)
        else:
            tally = Tally(0, math.nan, 0, fault=self._cause)
        times_us = self._took_ns // 1000, self._waited_ns // 1000
        last_loss = self._losses[-1] if rounds else 0.0
        told = tuple(self._evaluations), np.array(self._losses, "<f4").tobytes()
        weights = self._packed_weights()
        self._evaluations, self._losses, self._weights, self._cause = [], [], [], ""
        self.wanted = None
        self._first, self._tally, self._is_at_end = self._round, NOTHING, False
        self._took_ns = self._waited_ns = 0
        self._since_ns = time.perf_counter_ns()
        self._handed = TrainedAlone(
            rounds, tally, result, *times_us, *told, last_loss=last_loss, weights=weights
        )
        self._report(self._handed)


def is_last_soon(rounds: int, took_us: int, left: int, least_us: int) -> bool:
    """Return whether the job would end before followers could fetch the current state.

    ``rounds`` rounds took ``took_us``, and ``left`` rounds remain. Fetching a state takes the
    followers half of ``least_us``, so an intermediate state would delay the final one.
    """
    return 2 * left * took_us < rounds * least_us


def _memory_of(nbytes: int) -> StateBytes:
    return aligned_floats(-(-nbytes // 4)).view(np.uint8)[:nbytes]


def _divide(opened: OpenedJob, own: Gradient, samples: int, mean: Gradient) -> bool:
    """Compute the mean gradient from a sum, bit for bit as an all-reduce root does.

    Return whether the sum is finite. If it is not, ``mean`` is invalid.
    """
    from greedw_p2p.kernels.lines import sum_line_slots  # noqa: PLC0415 - imports numba
    from greedw_p2p.kernels.summation import sum_slots  # noqa: PLC0415

    kind, team = opened.memory.layout.gradient.kind, HERE.team
    runs = cut_elements(team, own.size, 2 * own.itemsize)
    finite = [True] * len(runs)
    divide = sum_line_slots if kind is ElementKind.LINES else sum_slots

    def write(_who: int, number: int) -> None:
        run = runs[number]
        finite[number] = opened.is_finite(own[run])
        if kind is ElementKind.INT64:
            mean[run] = own[run]
        else:
            divide(mean, own, _NO_PARTS, 0, run.start, run.stop, np.float32(samples))

    team.each(len(runs), write)
    return all(finite)


def _is_there(_bucket: int) -> None:
    """Ignore a finished bucket: solo training does not stream buckets."""
