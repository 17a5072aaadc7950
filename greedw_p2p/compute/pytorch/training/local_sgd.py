"""Local SGD for a PyTorch program. The steps change the model in place, on its device.

The step scaling (rule 4 of ``local_sgd/trajectory.py``) applies to a program's own optimizer only
with ``scales_own_optimizer`` or split batches. Its schedulers advance by the total steps of all
machines.
"""

from typing import Final

import xxhash

from greedw_p2p.compute.jobs.job import Gradient, StateArray
from greedw_p2p.compute.jobs.local_sgd.replica import LocalSgdReplica, LocalStep
from greedw_p2p.compute.optim.schedule import peak_rate
from greedw_p2p.compute.program_errors import explain_device_assertion
from greedw_p2p.compute.programs.flat_layout import PARAMETERS
from greedw_p2p.compute.pytorch.tensors import torch
from greedw_p2p.compute.pytorch.training.optimizers import OwnOptimizer, StepPosition
from greedw_p2p.compute.pytorch.training.trainer import Trainer
from greedw_p2p.compute.pytorch.transfers import download, upload
from greedw_p2p.compute.snapshot import OnPiece, Snapshot, SnapshotContent
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import StateDigest
from greedw_p2p.kernels.arrays import Floats
from greedw_p2p.limits import SNAPSHOT_IN_MEMORY_BYTES_MAX
from greedw_p2p.reduction.layout import BucketLayout
from greedw_p2p.reduction.parts import HeldOutLoss, MetricSums


class LocalSgdTorchReplica(LocalSgdReplica):
    """The local SGD replica of a PyTorch model. ``trainer`` runs the ``inner_spec``."""

    def __init__(self, spec: JobSpec, trainer: Trainer) -> None:
        flat = trainer.state.flat
        arrays = [StateArray(PARAMETERS, (flat.elements,), 0)]
        super().__init__(spec, BucketLayout(flat.buckets), arrays, flat.non_gradient_indices)
        self.trainer: Final = trainer
        self._state = trainer.state

    def warm(self) -> None:
        """Probe the optimizer, and try short micro-batches and held-out samples."""
        super().warm()
        self.trainer.optimizer.rounding_signature()
        with explain_device_assertion(), self.trainer.backend.scoring(is_dry_run=True):
            self.trainer.runner.warm()

    def digest(self) -> StateDigest:
        """Return the hash of the agreed parameters."""
        digest, optimizer = super().digest(), self.trainer.optimizer
        if isinstance(optimizer, OwnOptimizer):  # its schedulers are part of a snapshot
            return StateDigest(xxhash.xxh3_128_digest(digest + optimizer.job_identity))
        return digest

    def snapshot(self, *, parameters_only: bool = False) -> SnapshotContent:
        """Describe the agreed parameters, and this machine's schedulers."""
        agreed = super().snapshot(parameters_only=parameters_only)
        optimizer = self.trainer.optimizer.snapshot(with_moments=False)
        return SnapshotContent([*agreed.arrays, *optimizer.arrays], optimizer.metadata)

    def load(self, snapshot: Snapshot, on_piece: OnPiece, *, parameters_only: bool = False) -> None:
        """Replace the agreed parameters, or also the schedulers, with moments of zero."""
        super().load(snapshot, on_piece)
        if not parameters_only:
            self.trainer.optimizer.load(snapshot, on_piece)

    def observe(self, evaluation: HeldOutLoss | None) -> None:
        """Pass the held-out loss to the schedulers immediately, as no local step may follow."""
        optimizer = self.trainer.optimizer
        optimizer.observe(evaluation)
        if isinstance(optimizer, OwnOptimizer):
            optimizer.pass_evaluation()

    def apply(self, round_number: int, result: Gradient) -> None:
        """Apply the mean parameter delta, and advance the schedulers to the end of the round."""
        super().apply(round_number, result)
        self._advance_schedulers(round_number)

    def train(self, round_number: int) -> MetricSums:
        """Take all steps of a round, and advance the schedulers to its end."""
        if (metrics := super().train(round_number)).is_usable:
            self._advance_schedulers(round_number)
        return metrics

    def _advance_schedulers(self, round_number: int) -> None:
        if isinstance(optimizer := self.trainer.optimizer, OwnOptimizer):
            optimizer.advance_schedulers(self._spec.steps_before(round_number + 1))

    def is_device_lost(self) -> bool:
        """Return whether the device has become unusable for this process."""
        return self.trainer.backend.is_device_lost()

    def _initialize_model(self) -> None:
        self.trainer.is_agreed = True
        self.trainer.initialize()

    def _step(self, step: LocalStep) -> MetricSums:
        rate = peak_rate(self._spec) * step.rate_factor
        position = StepPosition(step.optimizer_steps, rate, step.job_step)
        metrics = self.trainer.train(step.inner_round, step.positions, position)
        self.trainer.is_agreed = False
        return metrics

    def _write_parameters(self, vector: Floats) -> None:
        source, self.trainer.is_agreed = torch.from_numpy(vector), True
        self._state.assign(lambda first, part: upload(part, source[first : first + len(part)]))

    def _read_parameters(self, vector: Floats) -> None:
        if vector.nbytes > SNAPSHOT_IN_MEMORY_BYTES_MAX:
            self.trainer.backend.host.trim_heap()  # the vector replaces the gradients
        target, position = torch.from_numpy(vector), 0
        for start, values in self._state.segments():
            vector[position:start], position = 0, start + len(values)
            download(target[start:position], values)
        vector[position:] = 0

    def _clear_optimizer(self) -> None:
        self.trainer.optimizer.clear()

    def _evaluate(self, start: int, count: int) -> MetricSums:
        return self.trainer.evaluate(0, start, count)
