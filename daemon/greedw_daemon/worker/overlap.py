"""Overlap of local SGD: a worker takes the next round's first steps while the deltas are exchanged.

After its share, the worker continues from its local parameters, on the samples that its next share
is expected to start with. When the round is committed, the replica averages its local parameters
with the new agreed ones, as in Streaming DiLoCo (Douillard et al., 2025). Rules:

1. The overlapped steps change only the local parameters. The agreed parameters, and therefore
   digests, snapshots and evaluations, depend only on committed results.
2. The steps are kept only if the round's result is applied, and the next share starts with their
   samples. That share then reports them, so each sample counts once.
3. Evaluations and snapshots run between the steps. Any other request discards the steps, and the
   next share starts at the agreed parameters.
4. The number of steps is limited, which bounds the staleness of the local parameters.
"""

import time
from typing import Final, Self

from greedw_daemon.worker.job_loading import OpenedJob
from greedw_daemon.worker.messages import (
    Apply,
    Compute,
    Evaluate,
    Request,
    SaveSnapshot,
    SpeculationReport,
)
from greedw_daemon.worker.share_computer import ComputedPrefix
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.jobs.replica import OverlappingReplica
from greedw_p2p.programs.device_turn import DEVICE_TURN
from greedw_p2p.reduction.parts import MetricSums, UnitRun

OVERLAP_PERCENT_MAX: Final = 75
"""Maximum overlapped part of a share. With whole shares, a convolutional network missed its target
loss."""


class OverlappedSteps:
    """The steps that a worker takes between two shares."""

    def __init__(self, opened: OpenedJob, round_number: int, share: UnitRun) -> None:
        """Prepare the first steps of ``share``, the expected share of round ``round_number``."""
        self._opened: Final = opened
        self._round_number: Final = round_number
        self._share: Final = share
        self._units_max: Final = _steps_max(opened.spec, round_number, share) * self._step_size
        self._units = 0
        self._metrics = MetricSums(0, 0.0, 0)
        self._is_merged = False
        self._started_us: Final = time.monotonic_ns() // 1000
        self._worked_ns = self._run_queue_ns = 0

    @classmethod
    def after(cls, request: Compute, opened: OpenedJob) -> Self | None:
        """Return the steps that follow a computed share, or None if there are none."""
        if request.next_share is None or not isinstance(opened.replica, OverlappingReplica):
            return None
        steps = cls(opened, request.round_number + 1, request.next_share)
        return steps if steps.has_work else None

    @property
    def has_work(self) -> bool:
        """Whether another step is allowed."""
        return self._units < self._units_max

    def step(self) -> None:
        """Take one step."""
        opened = self._opened
        DEVICE_TURN.take()
        if not self._units:
            assert isinstance(opened.replica, OverlappingReplica)
            opened.replica.begin_overlap(self._share.units)
        samples = UnitRun(self._share.start + self._units, self._step_size)
        started_ns = opened.run_queue.begin()
        metrics = opened.guard.compute(self._round_number, samples, None, lambda _bucket: None)
        self._run_queue_ns += opened.run_queue.wait_since_begin_ns()
        self._worked_ns += time.perf_counter_ns() - started_ns
        self._metrics = self._metrics.plus(metrics)
        self._units += samples.units

    def admit(self, request: Request) -> bool:
        """Record a request that is about to be executed, and return whether the steps survive."""
        match request:
            case _ if not self._units:
                return False
            case Apply(round_number=applied) if applied + 1 == self._round_number:
                self._is_merged = True
                return True
            case Compute(round_number=number, ranges=(first, *_), extends=False):
                is_next = self._is_merged and number == self._round_number
                return is_next and first.start == self._share.start and first.units >= self._units
            case _:
                return isinstance(request, Evaluate | SaveSnapshot)

    def prefix_of(self, request: Compute) -> ComputedPrefix:
        """Return the steps as the beginning of a share that ``admit`` has accepted."""
        rest = request.ranges_after(self._units)
        return ComputedPrefix(rest, self._metrics, self._worked_ns, self._run_queue_ns)

    def report(self, *, is_kept: bool) -> SpeculationReport:
        """Return the report for traces, which show the steps as one interval."""
        intervals = ((self._started_us, self._worked_ns // 1000),) if self._units else ()
        return SpeculationReport(intervals, is_kept)

    @property
    def _step_size(self) -> int:
        return self._opened.spec.unit_samples


def _steps_max(spec: JobSpec, round_number: int, share: UnitRun) -> int:
    """Return this node's part of the overlapped steps of all nodes, in proportion to its share."""
    assert spec.mode.local is not None, "the job uses local SGD"
    start, stop = spec.batch_range(round_number)
    steps = -(
        -spec.mode.local.overlap_steps * spec.mode.local.members * share.units // (stop - start)
    )
    return min(steps, share.units * OVERLAP_PERCENT_MAX // 100 // spec.unit_samples)
