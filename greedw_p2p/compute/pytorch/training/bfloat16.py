"""The replica that sends the gradients of bfloat16 parameters as bfloat16.

It converts one bucket at a time, so the host needs no float32 copy of the whole gradient.
"""

from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Final

from greedw_p2p.compute.programs.bfloat16_layout import Bfloat16Layout
from greedw_p2p.compute.pytorch.state.share_sums import BucketSink
from greedw_p2p.compute.pytorch.tensors import Tensor, torch
from greedw_p2p.compute.pytorch.training.reductions import VectorSink
from greedw_p2p.compute.pytorch.training.replica import TorchReplica
from greedw_p2p.compute.pytorch.training.trainer import Trainer
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.kernels.arrays import Floats


class Bfloat16TorchReplica(TorchReplica):
    """The replica whose reduced vector has a ``Bfloat16Layout``."""

    def __init__(self, spec: JobSpec, trainer: Trainer) -> None:
        super().__init__(spec, trainer)
        gradients = spec.bfloat16_gradients
        assert gradients is not None
        self._packed: Final = Bfloat16Layout(trainer.state.flat, gradients.float32_arrays)
        self.layout = replace(self.layout, gradient=self._packed.gradient)

    def _sink_for(
        self, round_number: int, vector: Floats, ready: Callable[[int], None]
    ) -> BucketSink:
        del round_number
        return _PackingSink(self._packed, self._state.device, vector, ready)

    def _buckets_of(self, mean: Floats) -> Iterator[Tensor]:
        for bucket, elements in enumerate(self._state.flat.buckets):
            values = _host_floats(elements)
            self._packed.unpack(bucket, mean, values.numpy())
            yield values


class _PackingSink(VectorSink):
    """Receives each bucket in a temporary tensor, and packs it before reporting it."""

    def __init__(
        self,
        packed: Bfloat16Layout,
        device: torch.device,
        vector: Floats,
        ready: Callable[[int], None],
    ) -> None:
        parts: dict[int, Tensor] = {}

        def pack(bucket: int) -> None:
            packed.pack(bucket, parts.pop(bucket).numpy(), vector)
            ready(bucket)

        super().__init__(packed.flat, device, vector, pack)
        self._parts = parts

    def _host_part(self, bucket: int) -> Tensor:
        if bucket not in self._parts:
            self._parts[bucket] = _host_floats(self.flat.buckets[bucket])
        return self._parts[bucket]


def _host_floats(elements: int) -> Tensor:
    # A script may have changed PyTorch's default dtype and device.
    return torch.empty(elements, dtype=torch.float32, device="cpu")
