"""The replica of a job whose state is one flat buffer: a built-in job or a numpy program."""

import math
from collections.abc import Callable, Sequence
from functools import cached_property, partial
from typing import Final

import msgspec
import numpy as np

from greedw_p2p.compute.jobs.formats.number_format import (
    ElementIndices,
    NumberFormat,
)
from greedw_p2p.compute.jobs.formats.selection import number_format
from greedw_p2p.compute.jobs.job import Gradient, Job, StateArray, StateBytes
from greedw_p2p.compute.jobs.local_sgd.flat import LocalSgdFlatReplica
from greedw_p2p.compute.jobs.replica import Replica
from greedw_p2p.compute.jobs.state_arrays import describe_arrays, load_arrays
from greedw_p2p.compute.snapshot import OnPiece, Snapshot, SnapshotContent
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import StateDigest
from greedw_p2p.kernels import summation
from greedw_p2p.kernels.arrays import aligned_floats
from greedw_p2p.kernels.thread_pool import PROCESS_DEFAULTS, split_elements
from greedw_p2p.reduction.content import state_digest
from greedw_p2p.reduction.parts import HeldOutLoss, MetricSums


def flat_replica(
    spec: JobSpec,
    job: Job,
    arrays: Sequence[StateArray],
    unquantized: Sequence[ElementIndices] = (),
) -> Replica:
    """Return a replica of a job whose state consists of these arrays.

    ``job`` computes float32 gradients, one step per round. ``unquantized`` is as for
    ``number_format``.
    """
    if spec.mode.local is not None:
        return LocalSgdFlatReplica(spec, job, arrays, unquantized)
    return FlatReplica(spec, job, arrays, number_format(spec, job.layout, unquantized))


class FlatReplica:
    """Implements :class:`greedw_p2p.compute.jobs.replica.Replica` for a ``Job``."""

    accumulates = False
    rounding_signature = 0

    def __init__(
        self, spec: JobSpec, job: Job, arrays: Sequence[StateArray], sums: NumberFormat
    ) -> None:
        """Start with a state of zeros."""
        self.job: Final = job
        self._format: Final = sums
        self.layout: Final = sums.layout
        self._spec, self._arrays = spec, arrays
        self.state = self._allocate_state()
        self._next_state = self._allocate_state()
        """The output of a job that cannot apply a result in place. Its pages are not resident
        until they are written."""

    def warm(self) -> None:
        """Compile the kernels, or load them from the cache."""
        self.job.warm()
        summation.warm()
        self._format.warm()

    def initialize(self) -> None:
        """Set the initial state."""
        self.job.initial_state(self.state)

    def digest(self) -> StateDigest:
        """Return the hash of the state's bytes."""
        return state_digest(self.state.data)

    def snapshot(self, *, parameters_only: bool = False) -> SnapshotContent:
        """Describe the whole state. Flat replicas are bit-identical, so none needs a repair."""
        del parameters_only
        return describe_arrays(self.state, self._arrays)

    def load(self, snapshot: Snapshot, on_piece: OnPiece, *, parameters_only: bool = False) -> None:
        """Replace the state, or only the parameters; raises CheckpointError."""
        skipped = self._spec.state_slots if parameters_only else ()
        arrays = [array for array in self._arrays if array.name.partition(".")[0] not in skipped]
        load_arrays(self.state, arrays, snapshot, on_piece)

    def observe(self, evaluation: HeldOutLoss | None) -> None:
        """Do nothing: greedw's own schedules do not depend on the held-out loss."""

    def begin_share(self, samples: int, step_done: Callable[[], None], *, extends: bool) -> None:
        """Do nothing: the pieces of a share are independent."""

    def compute(
        self,
        round_number: int,
        start: int,
        count: int,
        *,
        gradient: Gradient | None,
        ready: Callable[[int], None],
    ) -> MetricSums:
        """Write the gradient sum over one piece of a share."""
        assert gradient is not None, "the caller adds up the pieces"
        compute = partial(self.job.compute, self.state)
        return self._format.write_sum(
            compute, round_number, range(start, start + count), gradient, ready
        )

    def apply(self, round_number: int, result: Gradient) -> None:
        """Advance the state by a round's result."""
        mean = self._format.mean_of(round_number, result)
        if self.layout.applies_in_place:
            self.job.apply(self.state, round_number, mean, self.state)
        else:
            self.job.apply(self.state, round_number, mean, self._next_state)
            self.state, self._next_state = self._next_state, self.state

    def train(self, round_number: int) -> MetricSums:
        """Compute a whole round, and apply it if its loss and its gradient are finite."""
        total, mean = self._solo_vectors
        start, stop = self._spec.batch_range(round_number)
        metrics = self.compute(round_number, start, stop - start, gradient=total, ready=_ignore)
        if metrics.is_usable and self._write_mean(total, stop - start, mean):
            self.apply(round_number, mean)
            return metrics
        return msgspec.structs.replace(metrics, loss_sum=math.nan)

    def evaluate(self, start: int, count: int) -> MetricSums:
        """Evaluate held-out samples."""
        return self._format.evaluate(partial(self.job.evaluate, self.state), start, count)

    def is_device_lost(self) -> bool:
        """Return False: these jobs compute on the CPU."""
        return False

    @cached_property
    def _solo_vectors(self) -> tuple[Gradient, Gradient]:
        elements = self.layout.gradient.elements
        return aligned_floats(elements), aligned_floats(elements)

    def _allocate_state(self) -> StateBytes:
        nbytes = self.layout.state_bytes
        return aligned_floats(-(-nbytes // 4)).view(np.uint8)[:nbytes]

    def _write_mean(self, total: Gradient, samples: int, mean: Gradient) -> bool:
        """Divide a sum bit for bit as an all-reduce root does, and return whether it is finite."""
        thread_pool = PROCESS_DEFAULTS.thread_pool
        runs = split_elements(thread_pool, total.size, 2 * total.itemsize)
        are_finite = [True] * len(runs)

        def write(_thread: int, number: int) -> None:
            are_finite[number] = self._format.write_result(total, samples, mean, runs[number])

        thread_pool.run(len(runs), write)
        return all(are_finite)


def _ignore(_bucket: int) -> None:
    """Ignore a finished bucket: single-node mode sends no gradients."""
