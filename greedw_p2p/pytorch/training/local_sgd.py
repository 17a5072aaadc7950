"""Local SGD for a PyTorch program, by the rules of ``wrappers/local_sgd.py``.

The steps of a round change the model in place, on its device. The agreed parameters are a vector on
the host: they are copied to the device at the start of a round, and the trained parameters are
copied back at the end.

The step scaling of rule 4 applies to a program's own optimizer only with ``scales_own_optimizer``.
Its schedulers advance by the total number of steps of all machines.
"""

import math
from collections.abc import Callable
from enum import Enum, auto
from functools import partial
from typing import Final

import numpy as np
import xxhash

from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import StateDigest
from greedw_p2p.jobs.job import Gradient
from greedw_p2p.jobs.wrappers.local_sgd import Trajectory, inner_round
from greedw_p2p.kernels import finite
from greedw_p2p.kernels.arrays import Floats, aligned_floats
from greedw_p2p.limits import SNAPSHOT_IN_MEMORY_BYTES_MAX
from greedw_p2p.optim.schedule import peak_rate
from greedw_p2p.program_errors import explain_device_assertion
from greedw_p2p.programs.flat_layout import PARAMETERS
from greedw_p2p.pytorch.tensors import torch
from greedw_p2p.pytorch.training.optimizers import OwnOptimizer, StepPosition
from greedw_p2p.pytorch.training.replica import FloatSums
from greedw_p2p.pytorch.training.trainer import Trainer
from greedw_p2p.reduction.content import state_digest
from greedw_p2p.reduction.parts import HeldOutLoss, MetricSums
from greedw_p2p.snapshot import OnPiece, Snapshot, SnapshotArray, SnapshotContent, pieces_of


class _Overlap(Enum):
    """The stage of a trajectory that began before its round."""

    AWAITS_RESULT = auto()
    MERGED = auto()


class LocalSgdTorchReplica:
    """Implements :class:`greedw_p2p.jobs.replica.OverlappingReplica`.

    ``trainer`` runs the ``inner_spec``.
    """

    accumulates = True
    rounding_signature = 0
    """A round ends with one subtraction on the host, which is bit-identical on all machines."""

    def __init__(self, spec: JobSpec, trainer: Trainer) -> None:
        self.trainer: Final = trainer
        self._spec, self._state = spec, trainer.state
        self._sums: Final = FloatSums(spec, trainer.state.flat)
        self.layout: Final = self._sums.layout
        self._agreed: Final = aligned_floats(trainer.state.flat.elements)
        self._is_at_agreed = False
        """Whether the model has the agreed parameters."""

        self._trajectory: Trajectory | None = None
        self._overlap: _Overlap | None = None
        self._earlier_sum: Floats | None = None
        """The sum that was written before the share was extended; None if it was not extended."""

        self._steps = 0
        """Number of steps accumulated in the optimizer state."""

        self._step_done: Callable[[], None] = lambda: None
        self._device_fault = ""
        """The error that made the device unusable, which invalidates the whole trajectory."""

    def warm(self) -> None:
        """Probe the optimizer, and try short micro-batches and held-out samples."""
        finite.warm()
        self.trainer.optimizer.rounding_signature()
        with explain_device_assertion(), self.trainer.backend.scoring(is_dry_run=True):
            self.trainer.runner.warm()

    def initialize(self) -> None:
        """Set the initial state."""
        self.trainer.initialize()
        self._copy_to_host(self._agreed)
        self._is_at_agreed, self._trajectory, self._steps = True, None, 0
        self._overlap = None

    def digest(self) -> StateDigest:
        """Return the hash of the agreed parameters."""
        digest, optimizer = state_digest(self._bytes()), self.trainer.optimizer
        if isinstance(optimizer, OwnOptimizer):  # its schedulers are part of a snapshot
            return StateDigest(xxhash.xxh3_128_digest(digest + optimizer.job_identity))
        return digest

    def snapshot(self, *, parameters_only: bool = False) -> SnapshotContent:
        """Describe the agreed parameters, and this machine's schedulers."""
        del parameters_only
        pieces = partial(pieces_of, self._bytes())
        agreed = SnapshotArray(PARAMETERS, "F32", self._agreed.shape, pieces)
        optimizer = self.trainer.optimizer.snapshot(with_moments=False)
        return SnapshotContent([agreed, *optimizer.arrays], optimizer.metadata)

    def load(self, snapshot: Snapshot, on_piece: OnPiece, *, parameters_only: bool = False) -> None:
        """Replace the agreed parameters, or also the schedulers, with moments of zero."""
        snapshot.require_array(PARAMETERS, "F32", self._agreed.shape)
        offset = 0
        for piece in pieces_of(self._bytes()):
            snapshot.read_array(PARAMETERS, piece, offset)
            offset += len(piece)
            on_piece()
        if not parameters_only:
            self.trainer.optimizer.load(snapshot, on_piece)
        self._is_at_agreed, self._trajectory, self._steps = False, None, 0
        self._overlap = None

    def observe(self, evaluation: HeldOutLoss | None) -> None:
        """Pass the held-out loss to the schedulers immediately, as no local step may follow."""
        optimizer = self.trainer.optimizer
        optimizer.observe(evaluation)
        if isinstance(optimizer, OwnOptimizer):
            optimizer.pass_evaluation()

    def begin_share(self, samples: int, step_done: Callable[[], None], *, extends: bool) -> None:
        """Start a trajectory at the agreed parameters, or continue the previous one."""
        self._step_done, self._earlier_sum = step_done, None
        overlap, self._overlap = self._overlap, None
        if not extends or self._trajectory is None or overlap is _Overlap.AWAITS_RESULT:
            self._return_to_agreed()
            self._trajectory = Trajectory(self._spec, samples)
        elif overlap is _Overlap.MERGED:
            self._trajectory.samples = samples
        else:
            self._earlier_sum = aligned_floats(len(self._agreed))
            self._write_sum(self._earlier_sum, self._trajectory)

    def begin_overlap(self, samples: int) -> None:
        """Start the next round's trajectory at the local parameters."""
        self._trajectory, self._overlap = Trajectory(self._spec, samples), _Overlap.AWAITS_RESULT
        self._step_done, self._earlier_sum = lambda: None, None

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
        trajectory, size = self._trajectory, self._spec.batch
        assert trajectory is not None, "a share has begun"
        total = MetricSums(0, 0.0, 0)
        for first in range(start, start + count, size):
            if self._device_fault or math.isnan(total.loss_sum):
                total = MetricSums(count, math.nan, 0, fault=total.fault)
                break
            positions = range(first, min(first + size, start + count))
            total = total.plus(self._take_step(round_number, positions, trajectory))
            trajectory.samples_done += len(positions)
            self._step_done()
        if self._device_fault:
            total = MetricSums(count, math.nan, 0, fault=self._device_fault)
        if gradient is not None:
            if self._agreed.nbytes > SNAPSHOT_IN_MEMORY_BYTES_MAX:
                self.trainer.backend.host.trim_heap()  # the vector replaces the gradients
            vector, ready = self._sums.output(gradient, ready)
            self._write_sum(vector, trajectory)
            if self._earlier_sum is not None:
                vector -= self._earlier_sum
            if not finite.is_finite(vector):  # the moments would spoil every later round
                self.trainer.optimizer.clear()
                self._steps = 0
            for bucket in self.layout.gradient.send_order:
                ready(bucket)
        return total

    def apply(self, round_number: int, result: Gradient) -> None:
        """Subtract the mean parameter delta from the agreed parameters."""
        np.subtract(self._agreed, self._sums.mean_of(result), out=self._agreed)
        if isinstance(optimizer := self.trainer.optimizer, OwnOptimizer):
            optimizer.advance_schedulers(self._spec.steps_before(round_number + 1))
        self._is_at_agreed, self._earlier_sum = False, None
        if self._overlap is _Overlap.AWAITS_RESULT:
            self._merge()
        else:
            self._trajectory = self._overlap = None

    def train(self, round_number: int) -> MetricSums:
        """Fail, because a job with local SGD never runs in single-node mode."""
        raise AssertionError(f"round {round_number} of a local SGD job is in a solo segment")

    def evaluate(self, start: int, count: int) -> MetricSums:
        """Evaluate held-out samples with the agreed parameters."""
        if self._overlap is None:
            self._return_to_agreed()
            return self.trainer.evaluate(0, start, count)
        local = self._local_parameters()
        self._copy_to_model(self._agreed)
        metrics = self.trainer.evaluate(0, start, count)
        self._copy_to_model(local)
        return metrics

    def is_device_lost(self) -> bool:
        """Return whether the device has become unusable for this process."""
        return self.trainer.backend.is_device_lost()

    def _take_step(self, round_number: int, positions: range, trajectory: Trajectory) -> MetricSums:
        """Take one step, or skip it if its loss or its gradient is not finite.

        If the program allows no skipping, the loss is NaN, which fails the job.
        """
        rate = peak_rate(self._spec) * trajectory.step_factor(round_number)
        job_step = trajectory.job_step(round_number)
        if self._overlap is not None:  # a snapshot needs the schedulers at the end of its round
            job_step = self._spec.steps_before(round_number)
        position = StepPosition(self._steps, rate, job_step)
        self._is_at_agreed = False
        step = inner_round(self._spec, round_number, positions.start)
        is_probed = trajectory.is_probed(round_number, positions.start)
        metrics = self.trainer.train(step, positions, position, is_probed=is_probed)
        if math.isfinite(metrics.loss_sum):
            self._steps += 1
            return metrics
        if metrics.fault and self.is_device_lost():
            self._device_fault = metrics.fault
        if not self.trainer.program.may_skip_steps:
            return metrics
        return MetricSums(len(positions), 0.0, 0, skipped=len(positions), fault=metrics.fault)

    def _merge(self) -> None:
        """Move the local parameters halfway to the agreed ones.

        Adding only the overlapped progress to the agreed parameters was no better for short
        exchanges, and needed 15 to 40 % more time for long ones.
        """
        local = self._local_parameters()
        local -= self._agreed
        local *= np.float32(0.5)
        local += self._agreed
        self._copy_to_model(local)
        self._overlap = _Overlap.MERGED

    def _return_to_agreed(self) -> None:
        if not self._is_at_agreed:
            self._copy_to_model(self._agreed)
        self._is_at_agreed, self._trajectory = True, None

    def _local_parameters(self) -> Floats:
        self._copy_to_host(local := aligned_floats(len(self._agreed)))
        return local

    def _copy_to_model(self, vector: Floats) -> None:
        source = torch.from_numpy(vector)
        self._state.assign(lambda first, part: part.copy_(source[first : first + len(part)]))

    def _copy_to_host(self, vector: Floats) -> None:
        target, position = torch.from_numpy(vector), 0
        for start, values in self._state.segments():
            vector[position:start], position = 0, start + len(values)
            target[start:position].copy_(values)
        vector[position:] = 0

    def _write_sum(self, vector: Floats, trajectory: Trajectory) -> None:
        """Write the trajectory's parameter delta, weighted by its samples."""
        if not trajectory.samples_done or self._device_fault:
            vector[...] = 0
            return
        self._copy_to_host(vector)
        np.subtract(self._agreed, vector, out=vector)
        vector *= np.float32(trajectory.samples_done)

    def _bytes(self) -> memoryview:
        return self._agreed.view(np.uint8).data
