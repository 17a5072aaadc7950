"""The replica of a local SGD job, for any model. ``trajectory.py`` has the rules.

The agreed parameters are a vector on the host. They are written to the model at the start of a
round, and the trained parameters are read back at the end.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np

from greedw_p2p.compute.jobs.formats.number_format import (
    ElementIndices,
)
from greedw_p2p.compute.jobs.formats.selection import number_format
from greedw_p2p.compute.jobs.job import Gradient, JobLayout, StateArray
from greedw_p2p.compute.jobs.local_sgd.trajectory import Trajectory, inner_round
from greedw_p2p.compute.jobs.state_arrays import describe_arrays, load_arrays
from greedw_p2p.compute.snapshot import OnPiece, Snapshot, SnapshotContent
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import StateDigest
from greedw_p2p.kernels import finite
from greedw_p2p.kernels.arrays import Floats, aligned_floats
from greedw_p2p.reduction.content import state_digest
from greedw_p2p.reduction.layout import BucketLayout
from greedw_p2p.reduction.parts import MetricSums


@dataclass(frozen=True, slots=True)
class LocalStep:
    """One optimizer step of a trajectory.

    Attributes:
        inner_round: the round of the ``inner_spec`` that has the step's samples.
        positions: the samples' positions in the epoch.
        optimizer_steps: the number of steps accumulated in the optimizer state.
        rate_factor: the multiplier of the learning rate.
        job_step: the estimated steps of all machines so far, for a program's schedulers.
    """

    inner_round: int
    positions: range
    optimizer_steps: int
    rate_factor: float
    job_step: int


class LocalSgdReplica(ABC):
    """Implements :class:`greedw_p2p.compute.jobs.replica.Replica`.

    A subclass provides the model: it takes a step, and reads and writes the parameters.
    """

    accumulates = True
    rounding_signature = 0
    """A round ends with one subtraction on the host, which is bit-identical on all machines."""

    def __init__(
        self,
        spec: JobSpec,
        buckets: BucketLayout,
        arrays: Sequence[StateArray],
        unquantized: Sequence[ElementIndices],
    ) -> None:
        """Allocate the agreed parameters, which consist of ``arrays``."""
        self._spec, self._arrays = spec, arrays
        self._format: Final = number_format(spec, JobLayout(buckets, buckets.nbytes), unquantized)
        self.layout: Final = self._format.layout
        self._agreed: Final = aligned_floats(buckets.elements)
        self.state: Final = self._agreed.view(np.uint8)
        self._is_at_agreed = False
        """Whether the model has the agreed parameters."""

        self._trajectory: Trajectory | None = None
        self._earlier_sum: Floats | None = None
        """The sum that was written before the share was extended; None if it was not extended."""

        self._steps = 0
        """Number of steps accumulated in the optimizer state."""

        self._step_done: Callable[[], None] = lambda: None
        self._device_fault: MetricSums | None = None
        """The error that made the device unusable, which invalidates the whole trajectory."""

    @abstractmethod
    def _initialize_model(self) -> None:
        """Give the model its initial parameters and optimizer state."""

    @abstractmethod
    def _step(self, step: LocalStep) -> MetricSums:
        """Take one step. If the loss is not finite, the model and the optimizer are unchanged."""

    @abstractmethod
    def _read_parameters(self, vector: Floats) -> None:
        """Copy the model's parameters and buffers to a vector."""

    @abstractmethod
    def _write_parameters(self, vector: Floats) -> None:
        """Replace the model's parameters and buffers."""

    @abstractmethod
    def _clear_optimizer(self) -> None:
        """Set the optimizer's moments to zero."""

    @abstractmethod
    def _evaluate(self, start: int, count: int) -> MetricSums:
        """Evaluate held-out samples with the model's parameters."""

    @abstractmethod
    def is_device_lost(self) -> bool:
        """Return whether the device has become unusable for this process."""

    def warm(self) -> None:
        """Compile the kernels, or load them from the cache."""
        finite.warm()
        self._format.warm()

    def initialize(self) -> None:
        """Set the initial state."""
        self._initialize_model()
        self._read_parameters(self._agreed)
        self._is_at_agreed, self._trajectory, self._steps = True, None, 0

    def digest(self) -> StateDigest:
        """Return the hash of the agreed parameters."""
        return state_digest(self.state.data)

    def snapshot(self, *, parameters_only: bool = False) -> SnapshotContent:
        """Describe the agreed parameters."""
        del parameters_only
        return describe_arrays(self.state, self._arrays)

    def load(self, snapshot: Snapshot, on_piece: OnPiece, *, parameters_only: bool = False) -> None:
        """Replace the agreed parameters. The subclass restarts the optimizer."""
        del parameters_only
        load_arrays(self.state, self._arrays, snapshot, on_piece)
        self._is_at_agreed, self._trajectory, self._steps = False, None, 0

    def begin_share(self, samples: int, step_done: Callable[[], None], *, extends: bool) -> None:
        """Start a trajectory at the agreed parameters, or continue the previous one."""
        self._step_done, self._earlier_sum = step_done, None
        if not extends or self._trajectory is None:
            self._return_to_agreed()
            self._trajectory = Trajectory(self._spec, samples)
        else:
            self._earlier_sum = aligned_floats(len(self._agreed))
            self._write_sum(self._earlier_sum, self._trajectory)

    def compute(
        self,
        round_number: int,
        start: int,
        count: int,
        *,
        gradient: Gradient | None,
        ready: Callable[[int], None],
    ) -> MetricSums:
        """Extend the trajectory, and write its weighted parameter delta after the last piece."""
        trajectory = self._trajectory
        assert trajectory is not None, "a share has begun"
        total = MetricSums(0, 0.0, 0)
        for positions in trajectory.steps_of(round_number, range(start, start + count)):
            if self._device_fault or math.isnan(total.loss_sum):
                total = total.as_failure(count)
                break
            total = total.plus(self._take_step(round_number, positions, trajectory))
            trajectory.samples_done += len(positions)
            self._step_done()
        if self._device_fault:
            total = self._device_fault.as_failure(count)
        if gradient is not None:
            vector, ready = self._format.output(gradient, ready)
            self._write_sum(vector, trajectory)
            if self._earlier_sum is not None:
                vector -= self._earlier_sum
            if not finite.is_finite(vector):  # the moments would spoil every later round
                self._clear_optimizer()
                self._steps = 0
            for bucket in self.layout.gradient.send_order:
                ready(bucket)
        return total

    def apply(self, round_number: int, result: Gradient) -> None:
        """Subtract the mean parameter delta from the agreed parameters."""
        np.subtract(self._agreed, self._format.mean_of(round_number, result), out=self._agreed)
        self._is_at_agreed, self._earlier_sum, self._trajectory = False, None, None

    def train(self, round_number: int) -> MetricSums:
        """Take all steps of a round, and adopt the resulting parameters if they are finite."""
        start, stop = self._spec.batch_range(round_number)
        self.begin_share(stop - start, self._step_done, extends=False)
        metrics = self.compute(
            round_number, start, stop - start, gradient=None, ready=lambda _: None
        )
        self._trajectory = None
        if not metrics.is_usable or not finite.is_finite(local := self._local_parameters()):
            return metrics.as_failure(stop - start)
        self._agreed[...], self._is_at_agreed = local, True
        return metrics

    def evaluate(self, start: int, count: int) -> MetricSums:
        """Evaluate held-out samples with the agreed parameters."""
        self._return_to_agreed()
        return self._evaluate(start, count)

    def _take_step(self, round_number: int, positions: range, trajectory: Trajectory) -> MetricSums:
        """Take one step. If its loss or its gradient is not finite, the whole round fails."""
        factor = trajectory.step_factor(round_number)
        job_step = trajectory.job_step(round_number)
        self._is_at_agreed = False
        step = inner_round(self._spec, round_number, positions.start)
        metrics = self._step(LocalStep(step, positions, self._steps, factor, job_step))
        if math.isfinite(metrics.loss_sum):
            self._steps += 1
        elif metrics.fault and self.is_device_lost():
            self._device_fault = metrics
        return metrics

    def _return_to_agreed(self) -> None:
        if not self._is_at_agreed:
            self._write_parameters(self._agreed)
        self._is_at_agreed, self._trajectory = True, None

    def _local_parameters(self) -> Floats:
        self._read_parameters(local := aligned_floats(len(self._agreed)))
        return local

    def _write_sum(self, vector: Floats, trajectory: Trajectory) -> None:
        """Write the trajectory's parameter delta, weighted by its samples."""
        if not trajectory.samples_done or self._device_fault:
            vector[...] = 0
            return
        self._read_parameters(vector)
        np.subtract(self._agreed, vector, out=vector)
        vector *= np.float32(trajectory.samples_done)
