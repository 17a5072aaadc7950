"""Replica wrappers that emulate a slower machine: the results are the same but take longer.

A lab's worker wraps its replica when it opens the job, and needs no other knowledge of the lab.
"""

from collections.abc import Callable, Iterator
from typing import Final

from greedw_daemon.emulation.conditions import LabNodeContext
from greedw_daemon.emulation.cpu_slowdown import CpuSlowdown
from greedw_p2p.compute.jobs.cost import JobCost
from greedw_p2p.compute.jobs.job import Gradient
from greedw_p2p.compute.jobs.replica import Replica
from greedw_p2p.compute.snapshot import OnPiece, Snapshot, SnapshotContent
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import StateDigest
from greedw_p2p.reduction.parts import HeldOutLoss, MetricSums

EVALUATION_BATCH_SIZE: Final = 64
"""Number of held-out samples evaluated between two sleeps.

Evaluating all in one call would occupy a core for a long time and distort the other nodes'
measurements. The time per sample is the same for a few dozen as for hundreds.
"""


def with_slowdown(
    replica: Replica, spec: JobSpec, lab_node: LabNodeContext, cost: JobCost | None
) -> Replica:
    """Wrap a replica so that it follows the lab node's slowdown, including later changes.

    ``cost`` is the job's cost as measured on this node, or None if it was not measured.
    """
    slowdown = CpuSlowdown(lab_node)
    slowdown.load(lab_node.conditions.cost_name(spec), cost, spec.round_samples)
    return SlowReplica(replica, slowdown, spec)


class SlowReplica:
    """A slowed-down wrapper that implements :class:`greedw_p2p.compute.jobs.replica.Replica`.

    Only computing, applying and evaluating are slowed down, so that a lab starts quickly.
    """

    def __init__(self, replica: Replica, slowdown: CpuSlowdown, spec: JobSpec) -> None:
        """Throttle a replica that is already compiled."""
        self.layout: Final = replica.layout
        self.accumulates: Final = replica.accumulates
        self.rounding_signature: Final = replica.rounding_signature
        self._replica = replica
        self._slowdown = slowdown
        self._spec = spec
        size = spec.unit_samples
        self._evaluation_batch_size = -(-EVALUATION_BATCH_SIZE // size) * size

    def warm(self) -> None:
        """Compile the kernels."""
        self._replica.warm()

    def initialize(self) -> None:
        """Set the initial state."""
        self._replica.initialize()

    def digest(self) -> StateDigest:
        """Return the digest of the state."""
        return self._replica.digest()

    def snapshot(self, *, parameters_only: bool = False) -> SnapshotContent:
        """Describe the state."""
        return self._replica.snapshot(parameters_only=parameters_only)

    def load(self, snapshot: Snapshot, on_piece: OnPiece, *, parameters_only: bool = False) -> None:
        """Replace the state or its parameters."""
        self._replica.load(snapshot, on_piece, parameters_only=parameters_only)

    def observe(self, evaluation: HeldOutLoss | None) -> None:
        """Record the newest held-out loss."""
        self._replica.observe(evaluation)

    def is_device_lost(self) -> bool:
        """Return whether the device has become unusable."""
        return self._replica.is_device_lost()

    def begin_share(self, samples: int, step_done: Callable[[], None], *, extends: bool) -> None:
        """Start a share in which each local step takes as long as on the slower machine."""

        def done() -> None:
            self._slowdown.delay_compute()
            step_done()

        self._replica.begin_share(samples, done, extends=extends)

    def compute(
        self,
        round_number: int,
        start: int,
        count: int,
        *,
        gradient: Gradient | None,
        ready: Callable[[int], None],
    ) -> MetricSums:
        """Compute a piece; report each bucket as ready when the slower machine would."""

        def delayed_ready(bucket: int) -> None:
            self._slowdown.delay_compute()
            ready(bucket)

        self._slowdown.begin_samples(count, round_number)
        metrics = self._replica.compute(
            round_number, start, count, gradient=gradient, ready=delayed_ready
        )
        self._slowdown.end_samples()
        return metrics

    def apply(self, round_number: int, result: Gradient) -> None:
        """Advance the state by a round's result."""
        self._slowdown.begin()
        self._replica.apply(round_number, result)
        self._slowdown.delay_apply()

    def train(self, round_number: int) -> MetricSums:
        """Compute and apply a whole round."""
        start, stop = self._spec.batch_range(round_number)
        self._slowdown.begin_samples(stop - start, round_number)
        metrics = self._replica.train(round_number)
        self._slowdown.end_samples()
        if metrics.is_usable:
            self._slowdown.delay_apply()
        return metrics

    def evaluate(self, start: int, count: int) -> MetricSums:
        """Evaluate held-out samples in small batches."""
        self._slowdown.begin()
        metrics = MetricSums(0, 0.0, 0)
        for first, size in self._evaluation_batches(start, count):
            metrics = metrics.plus(self._replica.evaluate(first, size))
            self._slowdown.delay()
        return metrics

    def _evaluation_batches(self, start: int, count: int) -> Iterator[tuple[int, int]]:
        stop = start + count
        for first in range(start, stop, self._evaluation_batch_size):
            yield first, min(self._evaluation_batch_size, stop - first)
