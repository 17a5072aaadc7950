"""Averages gradients in int8, and as low-rank factors with error feedback."""

# PyTorch's annotations are incomplete.
# pyright: reportUnknownArgumentType=false, reportUnknownMemberType=false

import math
from collections import defaultdict
from collections.abc import Sequence

import torch
from torch import Tensor

from greedw_cli.scripts.rank_process.distributed.collectives import Collective
from greedw_p2p.cluster.ranks.sums import SumKind
from greedw_p2p.compute.programs.factor_layout import compressible_shape
from greedw_p2p.compute.pytorch.training.factors import MatrixGroup
from greedw_p2p.kernels.quantization import BLOCK_VALUES, block_count


def compressed_values(tensor: Tensor, rank: int) -> int:
    """Return the number of values that are sent for a gradient; rank 0 leaves it whole."""
    shape = compressible_shape(tensor.shape, rank) if rank else None
    return int(tensor.numel()) if shape is None else rank * sum(shape)


def _block_vector(sizes: Sequence[int], device: torch.device) -> tuple[Tensor, list[Tensor]]:
    """Return a vector and its parts. They share no int8 block, as their magnitudes may differ."""
    padded = [BLOCK_VALUES * block_count(size) for size in sizes]
    vector = torch.zeros(sum(padded), dtype=torch.float32, device=device)
    return vector, [part[:size] for part, size in zip(vector.split(padded), sizes, strict=True)]


class BucketCompressor:
    """Averages the gradients of one bucket. All ranks get the same bits."""

    def __init__(self) -> None:
        self._rank = 0
        self._groups: list[tuple[MatrixGroup, list[int]]] = []
        self._residuals: dict[int, Tensor] = {}

    def average(self, gradients: Sequence[Tensor], rank: int, collective: Collective) -> None:
        """Replace the gradients by their approximate mean."""
        if rank != self._rank:
            self._regroup(gradients, rank)
        sizes = [compressed_values(one, rank) for one in gradients]
        vector, parts = _block_vector(sizes, gradients[0].device)
        for number, gradient in enumerate(gradients):
            if number not in self._residuals:
                parts[number].copy_(gradient.flatten())
        for group, numbers in self._groups:
            for index, number in enumerate(numbers):
                matrix = self._residuals[number].add_(gradients[number].flatten(1))
                group.compress(index, matrix, parts[number].view(-1, rank))
        collective.all_reduce(vector, "avg", SumKind.INT8)
        if self._groups and not vector.isfinite().all():
            # A gradient scaler skips this step, and the overflow must not outlive it.
            for residual in self._residuals.values():
                residual.zero_()
            for gradient in gradients:
                gradient.fill_(math.nan)
            return
        for group, numbers in self._groups:
            means = group.expand([parts[number].view(-1, rank) for number in numbers])
            for number, mean in zip(numbers, means, strict=True):
                assert mean is not None, "every matrix has a gradient"
                parts[number] = mean
        for gradient, part in zip(gradients, parts, strict=True):
            gradient.copy_(part.view(gradient.shape))

    def _regroup(self, gradients: Sequence[Tensor], rank: int) -> None:
        """Start with new bases, but keep the gradients that have not been sent."""
        by_shape = defaultdict[tuple[int, int], list[int]](list)
        earlier, self._residuals = self._residuals, {}
        for number, gradient in enumerate(gradients):
            if rank and (shape := compressible_shape(gradient.shape, rank)):
                by_shape[shape].append(number)
                zeros = gradient.new_zeros(shape, dtype=torch.float32)
                self._residuals[number] = earlier.get(number, zeros)
        self._rank, device = rank, gradients[0].device
        self._groups = [(MatrixGroup(len(n), *s, rank, device), n) for s, n in by_shape.items()]
