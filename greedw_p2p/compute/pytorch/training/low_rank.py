"""The replica for low-rank gradient compression with error feedback.

Rules:

1. A node's *residual* is the part of its gradients that it has not sent. It stays on the device,
   and is added to the next gradient.
2. Residuals are local, and losing them is harmless. They are dropped unless their share was applied
   next, so a repeated attempt never counts a sample twice.
3. The bases (``factors.py``) depend only on the committed results. Snapshots include them, and a
   snapshot without them gives the initial bases.
4. Single-node mode sends nothing, and so compresses nothing.
"""

from collections.abc import Callable
from typing import Final

from greedw_p2p.compute.jobs.formats.selection import number_format
from greedw_p2p.compute.jobs.job import Gradient, JobLayout
from greedw_p2p.compute.programs.factor_layout import factor_layout
from greedw_p2p.compute.pytorch.state.share_sums import BucketSink
from greedw_p2p.compute.pytorch.tensors import torch
from greedw_p2p.compute.pytorch.training.compressor import Compressor
from greedw_p2p.compute.pytorch.training.reductions import VectorSink, split_result
from greedw_p2p.compute.pytorch.training.replica import TorchReplica
from greedw_p2p.compute.pytorch.training.trainer import Trainer
from greedw_p2p.compute.snapshot import OnPiece, Snapshot, SnapshotContent
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.kernels.arrays import Floats
from greedw_p2p.reduction.layout import BucketLayout
from greedw_p2p.reduction.parts import MetricSums


class LowRankTorchReplica(TorchReplica):
    """The replica whose rounds reduce the factors of gradient matrices."""

    def __init__(self, spec: JobSpec, trainer: Trainer) -> None:
        super().__init__(spec, trainer)
        self._flat: Final = factor_layout(trainer.state.flat, spec.mode.rank)
        floats = JobLayout(BucketLayout(self._flat.buckets), self.layout.state_bytes)
        self._format = number_format(spec, floats, self._flat.non_gradient_indices)
        self.layout = self._format.layout
        self._reset()

    def initialize(self) -> None:
        """Set the initial state."""
        super().initialize()
        self._reset()

    def snapshot(self, *, parameters_only: bool = False) -> SnapshotContent:
        """Describe the state with the bases."""
        content = super().snapshot(parameters_only=parameters_only)
        bases = () if parameters_only else self._compressor.arrays()
        return SnapshotContent([*content.arrays, *bases], content.metadata)

    def load(self, snapshot: Snapshot, on_piece: OnPiece, *, parameters_only: bool = False) -> None:
        """Replace the state and the bases, or only the parameters and the buffers."""
        if not parameters_only:
            self._reset()
            self._compressor.load(snapshot, on_piece)
        super().load(snapshot, on_piece, parameters_only=parameters_only)

    def begin_share(self, samples: int, step_done: Callable[[], None], *, extends: bool) -> None:
        """Discard the sums, and the residuals if they are stale or their share is abandoned."""
        super().begin_share(samples, step_done, extends=extends)
        if not extends and (self._has_open_share or not samples):
            self._compressor.drop_residuals()

    def apply(self, round_number: int, result: Gradient) -> None:
        """Decompress the mean gradient, and take one step with it."""
        self.trainer.begin()
        self.trainer.is_intact = self._has_open_share = False
        mean = torch.from_numpy(self._format.mean_of(round_number, result))
        buckets, must_copy = (
            mean.split(self._flat.buckets),
            self.trainer.optimizer.modifies_gradients,
        )
        change, gradients = split_result(self._state, self._flat, buckets, must_copy=must_copy)
        self._compressor.expand(gradients)
        self.trainer.step(change, gradients, self._position(round_number))
        self._rounds_done = round_number + 1

    def train(self, round_number: int) -> MetricSums:
        """Compute and apply a whole round without compression."""
        self._compressor.drop_residuals()
        return super().train(round_number)

    def _sink_for(
        self, round_number: int, vector: Floats, ready: Callable[[int], None]
    ) -> BucketSink:
        self._has_open_share = True
        self._compressor.begin(len(range(*self._spec.batch_range(round_number))))
        return VectorSink(self._flat, self._state.device, vector, ready, self._compressor.write)

    def _reset(self) -> None:
        state = self._state
        self._compressor = Compressor(state.locations, self._spec.mode.rank, state.device)
        self._has_open_share = False
        """Whether the residuals include a share whose round has not been applied."""
