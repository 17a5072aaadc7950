"""Computation of a worker's share of a round, piece by piece, and the resulting report."""

import math
import time
from collections.abc import Callable, Sequence
from functools import reduce
from typing import Final

import msgspec

from greedw_daemon.worker.early import EarlyRound
from greedw_daemon.worker.fault import WorkerFault
from greedw_daemon.worker.messages import BucketReady, Compute, Computed, Evaluate, Report
from greedw_daemon.worker.opening import OpenedJob
from greedw_daemon.worker.pauses import GivenUpError, Pauses
from greedw_daemon.worker.pieces import Piece, WorkerShare, whole_pieces
from greedw_p2p.jobs.job import StateBytes
from greedw_p2p.reduction.parts import Tally


class ShareWork:
    """Computes the shares of one job."""

    def __init__(
        self,
        opened: OpenedJob,
        descriptor: int,
        report: Callable[[Report], None],
        is_given_up: Callable[[], bool],
    ) -> None:
        """Initialize with a job, its memory's descriptor, and the callbacks to the daemon."""
        self.opened: Final = opened
        self._descriptor = descriptor
        self._report = report
        self._pauses = Pauses(report, is_given_up)
        self._walks = False
        """Whether ``begin_share`` of a local SGD job has been called in this process."""

        self._fault = WorkerFault.from_environment()

    def compute(
        self, request: Compute, state: StateBytes, early: EarlyRound | None, applied_ns: int
    ) -> None:
        """Compute a share. If it is aborted, send a placeholder report that the daemon ignores."""
        try:
            self._compute(request, state, early, applied_ns)
        except GivenUpError:
            self._report(Computed(request.index, request.ballot, 0, math.nan, 0, 0))

    def _compute(
        self, request: Compute, state: StateBytes, early: EarlyRound | None, applied_ns: int
    ) -> None:
        """Compute a share piece by piece, adding to the partial sum that ``own`` already holds.

        Each bucket is added as soon as it is final, so the last piece's buckets are sent one by
        one.

        Args:
            request: the share.
            state: the state to compute on.
            early: the speculative round that computed the share's first samples, if any.
            applied_ns: time that applying the previous round's result took.
        """
        opened = self.opened
        ranges, partials, told, worked_ns = request.ranges, list[Tally](), 0, 0
        if early is None:
            self._pauses.rest()
        else:
            ranges, told, worked_ns = early.rest_of(request), early.told, early.worked_ns
            assert early.partial is not None, "the speculative round has finished"
            partials.append(_marked(early.partial, is_finite=early.is_finite))
        self._begin_share(request)
        began = opened.waits.begin() - worked_ns
        share: WorkerShare | None = None
        pieces = whole_pieces(ranges)
        if partials and not ranges:
            pieces = iter(())
        elif request.cut is not None:
            done = sum(partial.samples for partial in partials)
            where = opened.memory.board, self._descriptor
            share = WorkerShare(*where, request.cut, ranges, done=done, worked_ns=worked_ns)
            pieces = share.pieces()
        is_whole = False
        for piece in pieces:
            adds = request.extends or bool(partials)
            partials.append(self._compute_piece(request, state, piece, adds=adds))
            is_whole = piece.is_last
        if not is_whole:  # the rest was stolen, or was computed speculatively
            untold = opened.memory.layout.gradient.sequence[told:]
            finite = [self.finish(request, bucket) for bucket in untold]
            partials[-1] = _marked(partials[-1], is_finite=all(finite))
        began += self._pauses.rested_ns + (share.waited_ns if share else 0)
        self._report(computed(opened, request, partials, began, applied_ns))
        self._pauses.end(time.perf_counter_ns() - began + applied_ns)

    def finish(self, request: Compute, bucket: int) -> bool:
        """Report a bucket as final, then check during its transfer whether it is finite."""
        memory = self.opened.memory
        if self.opened.spec.divides or bucket == memory.layout.gradient.sequence[-1]:
            self._report(BucketReady(request.index, request.ballot, bucket))
        if bucket == 0:
            self._fault.strike(request.round_number)
        where = memory.layout.gradient.slice_of(bucket)
        return self.opened.is_finite(memory.sums[request.own][where])

    def _begin_share(self, request: Compute) -> None:
        """Start a share. Notify a local SGD job unless this extends a share of this process."""
        self._pauses.begin(request.allowed_percent)
        begin = self.opened.begin_share
        if begin is not None and not (request.extends and self._walks):
            self._walks = True
            begin(sum(run.units for run in request.ranges), self._pauses.step_done)

    def _compute_piece(
        self, request: Compute, state: StateBytes, piece: Piece, *, adds: bool
    ) -> Tally:
        opened, memory = self.opened, self.opened.memory
        own, addend = memory.sums[request.own], memory.sums[1 - request.own]
        is_finite = True

        def ready(bucket: int) -> None:
            nonlocal is_finite
            where = memory.layout.gradient.slice_of(bucket)
            if adds:
                opened.add(own[where], own[where], [addend[where]])
            if piece.is_last:
                is_finite = self.finish(request, bucket) and is_finite

        found = opened.job.compute(
            state,
            request.round_number,
            piece.samples.start,
            piece.samples.units,
            gradient=addend if adds else own,
            ready=ready,
        )
        return _marked(found, is_finite=is_finite)


def computed(
    opened: OpenedJob,
    request: Compute | Evaluate,
    partials: Sequence[Tally],
    began_ns: int,
    applied_ns: int,
) -> Computed:
    """Return the report for a share that started at ``began_ns``, summing its partial metrics."""
    waited_us = opened.waits.since_ns() // 1000
    compute_us = (time.perf_counter_ns() - began_ns) // 1000
    # Sum from left to right, so that floats are added in a fixed order.
    total = reduce(Tally.plus, partials, Tally(0, 0.0, 0)).sendable()
    times_us = compute_us, applied_ns // 1000, waited_us
    sums = total.samples, total.loss_sum, total.correct
    rest = total.weight, total.skipped, total.fault
    return Computed(request.index, request.ballot, *sums, *times_us, *rest)


def _marked(partial: Tally, *, is_finite: bool) -> Tally:
    """Return the metrics, with a NaN loss if a gradient is not finite.

    The decision to skip a round depends only on the loss.
    """
    return partial if is_finite else msgspec.structs.replace(partial, loss_sum=math.nan)
