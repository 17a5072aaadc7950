"""Computation of a worker's share of a round, piece by piece, and the resulting report."""

import math
from collections.abc import Callable, Sequence
from functools import reduce
from typing import Final

import msgspec

from greedw_daemon.system.measurements import work_ns
from greedw_daemon.worker.duty_cycle import ShareAbortedError, WorkerThrottle
from greedw_daemon.worker.messages import BucketReady, Compute, Computed, Evaluate, Report
from greedw_daemon.worker.process.fault import WorkerFault
from greedw_daemon.worker.process.job_loading import OpenedJob
from greedw_daemon.worker.process.pieces import Piece, WorkerShare, whole_pieces
from greedw_daemon.worker.shared_memory import is_large
from greedw_p2p.compute.jobs.job import Gradient
from greedw_p2p.kernels.arrays import aligned_floats
from greedw_p2p.reduction.parts import MetricSums, UnitRun


class ShareComputer:
    """Computes the shares of one job."""

    def __init__(
        self,
        opened: OpenedJob,
        descriptor: int,
        report: Callable[[Report], None],
        is_aborted: Callable[[], bool],
    ) -> None:
        """Initialize with a job, its memory's descriptor, and the callbacks to the daemon."""
        self.opened: Final = opened
        self._descriptor = descriptor
        self._report = report
        self._throttle = WorkerThrottle(report, is_aborted)
        self._fault = WorkerFault.from_environment()
        self._addend: Gradient | None = None
        """The gradient of a piece that is added to the partial sum. A large one is not kept."""

    def compute(self, request: Compute, apply_ns: int) -> None:
        """Compute a share, and report it. ``apply_ns`` is the time that the last result took.

        If the share is aborted, send a placeholder report that the daemon ignores.
        """
        try:
            report = self._compute(request, apply_ns)
        except ShareAbortedError:
            report = Computed(request.index, request.ballot, MetricSums(0, math.nan, 0), 0)
        if is_large(self.opened.memory.layout):
            self._addend = None
        self._report(report)

    def _compute(self, request: Compute, apply_ns: int) -> Computed:
        """Compute a share piece by piece. If it extends an earlier share, add to that partial sum.

        Each bucket is added to the sum as soon as the backward pass completes it, so the buckets of
        the last piece can be sent while the later ones are computed.
        """
        opened = self.opened
        self._throttle.sleep()
        self._throttle.begin(request.allowed_percent)
        units, replica = sum(run.units for run in request.ranges), opened.replica
        if opened.spec.mode.local is not None and replica.accumulates and not request.extends:
            opened.memory.release_sum()  # written only after the last step
        replica.begin_share(units, self._throttle.step_done, extends=request.extends)
        opened.meter.begin(request.deal)
        started_ns = opened.run_queue.begin()
        share: WorkerShare | None = None
        pieces = whole_pieces(request.ranges)
        if request.blocks is not None:
            location = opened.memory.control, self._descriptor
            share = WorkerShare(*location, request.blocks, request.ranges)
            pieces = share.pieces()
        partials: list[MetricSums] = []
        has_computed_last_piece = False
        for piece in pieces:
            adds = request.extends or (bool(partials) and not replica.accumulates)
            partials.append(self._compute_piece(request, piece, adds=adds))
            has_computed_last_piece = piece.is_last
        if not has_computed_last_piece and replica.accumulates:  # the rest was stolen
            last = Piece(UnitRun(0, 0), is_last=True)
            partials.append(self._compute_piece(request, last, adds=request.extends))
        elif not has_computed_last_piece:
            buckets = opened.memory.layout.gradient.send_order
            finite = [self._finish_bucket(request, bucket) for bucket in buckets]
            partials[-1] = _mark_non_finite(partials[-1], is_finite=all(finite))
        started_ns += self._throttle.slept_ns + (share.idle_ns if share else 0)
        self._throttle.end(work_ns() - started_ns + apply_ns)
        report = share_report(opened, request, partials, started_ns, apply_ns)
        return msgspec.structs.replace(report, work=opened.meter.work)

    def _finish_bucket(self, request: Compute, bucket: int) -> bool:
        """Report a bucket as ready, then return whether it is finite, checked while it is sent."""
        memory = self.opened.memory
        if self.opened.spec.streams_buckets or bucket == memory.layout.gradient.send_order[-1]:
            self._report(BucketReady(request.index, request.ballot, bucket))
        if bucket == 0:
            self._fault.inject(request.round_number)
        location = memory.layout.gradient.slice_of(bucket)
        return self.opened.is_finite(memory.own_sum[location])

    def _compute_piece(self, request: Compute, piece: Piece, *, adds: bool) -> MetricSums:
        """Compute a piece. With ``adds``, its gradient is added to the share's partial sum."""
        opened, memory = self.opened, self.opened.memory
        own = memory.own_sum
        output = self._require_addend() if adds else own
        is_finite = True

        def ready(bucket: int) -> None:
            nonlocal is_finite
            location = memory.layout.gradient.slice_of(bucket)
            if adds:
                opened.add(own[location], own[location], [output[location]])
            if piece.is_last:
                is_finite = self._finish_bucket(request, bucket) and is_finite

        stays_in_replica = opened.replica.accumulates and not piece.is_last
        gradient = None if stays_in_replica else output
        on_ready: Callable[[int], None] = (lambda _bucket: None) if stays_in_replica else ready
        metrics = opened.guard.compute(request.round_number, piece.samples, gradient, on_ready)
        return _mark_non_finite(metrics, is_finite=is_finite)

    def _require_addend(self) -> Gradient:
        if self._addend is None:
            self._addend = aligned_floats(self.opened.memory.layout.gradient.elements)
        return self._addend


def share_report(
    opened: OpenedJob,
    request: Compute | Evaluate,
    partials: Sequence[MetricSums],
    started_ns: int,
    apply_ns: int,
) -> Computed:
    """Return the report for a share that started at ``started_ns``, summing its partial metrics."""
    waited_us = opened.run_queue.wait_since_begin_ns() // 1000
    compute_us = (work_ns() - started_ns) // 1000
    # Sum from left to right, so that floats are added in a fixed order.
    total = reduce(MetricSums.plus, partials, MetricSums(0, 0.0, 0)).with_truncated_fault()
    return Computed(request.index, request.ballot, total, compute_us, apply_ns // 1000, waited_us)


def _mark_non_finite(partial: MetricSums, *, is_finite: bool) -> MetricSums:
    """Return the metrics, with a NaN loss if a gradient is not finite.

    Whether a round fails depends only on the loss.
    """
    return partial if is_finite else msgspec.structs.replace(partial, loss_sum=math.nan)
