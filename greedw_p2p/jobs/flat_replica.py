"""The replica of a job whose state is one flat buffer: a built-in job or a numpy program."""

import math
from collections.abc import Callable, Sequence
from functools import cached_property, partial
from typing import Final

import msgspec
import numpy as np

from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import StateDigest
from greedw_p2p.jobs.job import Gradient, Job, SpeculativeJob, StateArray, StateBytes, TrajectoryJob
from greedw_p2p.kernels import finite, quantization, summation
from greedw_p2p.kernels.arrays import aligned_floats
from greedw_p2p.kernels.thread_pool import PROCESS_DEFAULTS, split_elements
from greedw_p2p.reduction.content import state_digest
from greedw_p2p.reduction.layout import ElementKind
from greedw_p2p.reduction.parts import HeldOutLoss, MetricSums
from greedw_p2p.snapshot import OnPiece, Snapshot, SnapshotArray, SnapshotContent, pieces_of

_NO_CHILD_SUMS: Final = np.zeros((0, 1, 0), np.float32)


def flat_replica(spec: JobSpec, job: Job, arrays: Sequence[StateArray]) -> "FlatReplica":
    """Return a replica of a job whose state consists of these arrays."""
    if isinstance(job, SpeculativeJob):
        return SpeculativeFlatReplica(spec, job, arrays)
    return FlatReplica(spec, job, arrays)


class FlatReplica:
    """Implements :class:`greedw_p2p.jobs.replica.Replica` for a ``Job``."""

    accumulates = False
    rounding_signature = 0

    def __init__(self, spec: JobSpec, job: Job, arrays: Sequence[StateArray]) -> None:
        """Start with a state of zeros."""
        self.job: Final = job
        self.layout: Final = job.layout
        self._spec, self._arrays = spec, arrays
        self.state = self._allocate_state()
        self._next_state = self._allocate_state()
        """The output of a job that cannot apply a result in place. Its pages are not resident
        until they are written."""

        self._has_trajectory = False

    def warm(self) -> None:
        """Compile the kernels, or load them from the cache."""
        self.job.warm()
        summation.warm()
        finite.warm()

    def initialize(self) -> None:
        """Set the initial state."""
        self.job.initial_state(self.state)

    def digest(self) -> StateDigest:
        """Return the hash of the state's bytes."""
        return state_digest(self.state.data)

    def snapshot(self, *, parameters_only: bool = False) -> SnapshotContent:
        """Describe the whole state. Flat replicas are bit-identical, so none needs a repair."""
        del parameters_only
        assert not self._has_uncovered_bytes(), "the job's arrays describe its whole state"
        return SnapshotContent(
            [
                SnapshotArray(a.name, a.dtype, a.shape, partial(pieces_of, self._bytes_of(a)))
                for a in self._arrays
            ]
        )

    def load(self, snapshot: Snapshot, on_piece: OnPiece, *, parameters_only: bool = False) -> None:
        """Replace the state, or only the parameters; raises CheckpointError."""
        for array in self._arrays:
            if parameters_only and array.name.partition(".")[0] in self._spec.state_slots:
                continue
            snapshot.require_array(array.name, array.dtype, array.shape)
            offset = 0
            for piece in pieces_of(self._bytes_of(array)):
                snapshot.read_array(array.name, piece, offset)
                offset += len(piece)
                on_piece()

    def observe(self, evaluation: HeldOutLoss | None) -> None:
        """Do nothing: greedw's own schedules do not depend on the held-out loss."""

    def begin_share(self, samples: int, step_done: Callable[[], None], *, extends: bool) -> None:
        """Start a local SGD trajectory, unless the share extends this process's current one."""
        if isinstance(self.job, TrajectoryJob) and not (extends and self._has_trajectory):
            self._has_trajectory = True
            self.job.begin_share(samples, step_done)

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
        return self.job.compute(
            self.state, round_number, start, count, gradient=gradient, ready=ready
        )

    def apply(self, round_number: int, result: Gradient) -> None:
        """Advance the state by a round's result."""
        if self.layout.applies_in_place:
            self.job.apply(self.state, round_number, result, self.state)
        else:
            self.job.apply(self.state, round_number, result, self._next_state)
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
        return self.job.evaluate(self.state, start, count)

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

    def _bytes_of(self, array: StateArray) -> memoryview:
        return self.state[array.offset : array.offset + array.nbytes].data

    def _has_uncovered_bytes(self) -> bool:
        stops = [0, *(array.offset + array.nbytes for array in self._arrays)]
        starts = [*(array.offset for array in self._arrays), len(self.state)]
        return any(self.state[a:b].any() for a, b in zip(stops, starts, strict=True))

    def _write_mean(self, total: Gradient, samples: int, mean: Gradient) -> bool:
        """Divide a sum bit for bit as an all-reduce root does, and return whether it is finite."""
        kind, thread_pool = self.layout.gradient.kind, PROCESS_DEFAULTS.thread_pool
        if kind is ElementKind.INT64:
            mean[:] = total
            return True
        is_quantized = kind is ElementKind.INT8_BLOCKS
        is_finite = quantization.is_finite if is_quantized else finite.is_finite
        divide = quantization.sum_quantized_slots if is_quantized else summation.sum_slots
        runs = split_elements(thread_pool, total.size, 2 * total.itemsize)
        are_finite = [True] * len(runs)

        def write(_thread: int, number: int) -> None:
            run = runs[number]
            are_finite[number] = is_finite(total[run])
            divide(mean, total, _NO_CHILD_SUMS, 0, run.start, run.stop, np.float32(samples))

        thread_pool.run(len(runs), write)
        return all(are_finite)


class SpeculativeFlatReplica(FlatReplica):
    """Implements :class:`greedw_p2p.jobs.replica.SpeculativeReplica`."""

    def __init__(self, spec: JobSpec, job: SpeculativeJob, arrays: Sequence[StateArray]) -> None:
        """Start with a state of zeros."""
        super().__init__(spec, job, arrays)
        self._speculative_job = job

    def apply_bucket(self, round_number: int, result: Gradient, bucket: int) -> None:
        """Write one bucket of the next state."""
        self._speculative_job.apply_bucket(
            self.state, round_number, result, self._next_state, bucket
        )

    def compute_ahead(
        self,
        round_number: int,
        start: int,
        count: int,
        *,
        gradient: Gradient,
        ready: Callable[[int], None],
        needs: Callable[[int], None],
    ) -> MetricSums:
        """Compute on the next state, whose buckets may not all be applied yet."""
        return self._speculative_job.compute(
            self._next_state,
            round_number,
            start,
            count,
            gradient=gradient,
            ready=ready,
            needs=needs,
        )

    def advance(self) -> None:
        """Make the next state the current one."""
        self.state, self._next_state = self._next_state, self.state


def _ignore(_bucket: int) -> None:
    """Ignore a finished bucket: single-node mode sends no gradients."""
