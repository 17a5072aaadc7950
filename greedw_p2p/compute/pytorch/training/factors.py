"""Low-rank factors of gradient matrices, computed on the model's device.

All replicas hold the same two bases for each matrix M: P for its columns and Q for its rows. A node
sends A = M'P and B = (M - PA')Q. Both are linear in M, so one all-reduce sums them, and PA' + BQ'
approximates the sum of the matrices. The sums then become the next bases, which is a step of
subspace iteration as in PowerSGD (Vogels et al., 2019) and ACP-SGD (Zhang et al., 2023).

Rules:

1. Rows and columns are weighted by the inverse of their recent magnitude. Adam gives small
   gradients as much effect as large ones, and unweighted bases would neglect them.
2. A row or column that never has a gradient stays zero, such as the embedding of an unused token.
   Adam would amplify any error there to a full step.
3. ``expand`` gives the same bits on every device. It uses only correctly rounded elementwise
   operations, and sums of integers that are exact in any order, also with TF32.
"""

from collections.abc import Sequence
from typing import Final

import numpy as np
from numpy.typing import NDArray
from torch.types import Device

from greedw_p2p.compute.pytorch.tensors import Tensor, torch, widest_float
from greedw_p2p.kernels.elimination import eliminate

_ENERGY_DECAY: Final = 0.9
_ENERGY_FLOOR: Final = 0.01
"""Added to each row's relative energy, which limits its weight to ten times the usual one."""

_FACTOR_BITS: Final = 11
_TRANSFORM_BITS: Final = 30
"""Precision of the operands of the orthonormalization, whose sums must fit into a float64."""

_PRODUCT_BITS: Final = 8
"""Precision of the operands of the decompression, whose sums must fit into a float32."""

_MANTISSA_BITS: Final = 23
_EXPONENT_BIAS: Final = 127
_EXPONENT_MIN: Final = _EXPONENT_BIAS - 60
"""Smallest quantization step. Products stay normal, as some devices flush subnormal numbers."""


class Bases:
    """The bases of one side of several matrices of equal shape.

    ``factors`` and ``energies`` are the state, and the bases are derived from them.
    """

    def __init__(self, count: int, length: int, rank: int, device: Device) -> None:
        self._device = device
        self._wide_device = device if widest_float(device) is torch.float64 else "cpu"
        # The legacy generator gives the same numbers in all versions of numpy.
        dither = np.random.RandomState(length).randint(-2, 3, (length, rank), dtype=np.int8)
        self._dither = torch.from_numpy(dither).to(device).float()
        self.restore(
            torch.zeros(count, length, rank, dtype=torch.float32, device=device),
            torch.zeros(count, length, 1, dtype=torch.float64, device=self._wide_device),
        )

    def update(self, factors: Tensor, is_used: Tensor) -> None:
        """Make a round's mean factors the next bases, for the matrices that had a gradient."""
        largest = factors.abs().amax(2, keepdim=True).to(self._wide_device).double()
        energies = self.energies * _ENERGY_DECAY + largest * largest
        self.restore(torch.where(is_used, factors, self.factors), energies)

    def restore(self, factors: Tensor, energies: Tensor) -> None:
        """Set the state, and derive the bases for projection and for reconstruction."""
        self.factors, self.energies = factors.to(self._device), energies.to(self._wide_device)
        scales = self._scales()
        weighted = self.factors / scales
        # The dither makes the columns independent, and finds rows that had no gradient so far.
        integers = weighted.div_(_step(weighted, 1, _FACTOR_BITS)).round_().add_(self._dither)
        wide = integers.to(self._wide_device).double()
        transform = _orthonormalizing_transform(torch.bmm(wide.mT, wide).cpu().numpy())
        basis = torch.bmm(wide, torch.from_numpy(transform).to(wide.device))
        basis = basis.float().to(self._device)
        self.projection = basis / scales
        self.reconstruction = basis.mul_(scales * (self.factors.abs().amax(2, keepdim=True) > 0))

    def _scales(self) -> Tensor:
        """Return the approximate square root of each row's energy, relative to the mean."""
        largest = self.energies.amax(1, keepdim=True).clamp_(min=2.0**-300)
        levels = (self.energies / largest).mul_(2.0**26).round_()
        total = levels.sum(1, keepdim=True).clamp_(min=1)
        relative = levels.mul_(levels.shape[1]).div_(total).add_(_ENERGY_FLOOR).float()
        # Halving the bits halves the exponent. ``sqrt`` is not correctly rounded everywhere.
        halved = (relative.view(torch.int32) >> 1) + (_EXPONENT_BIAS << _MANTISSA_BITS - 1)
        return halved.view(torch.float32).to(self._device)


class MatrixGroup:
    """The compression of matrices of equal shape, whose bases are updated in one batch."""

    def __init__(self, count: int, rows: int, columns: int, rank: int, device: Device) -> None:
        self.left: Final = Bases(count, rows, rank, device)
        self.right: Final = Bases(count, columns, rank, device)
        self._lengths = [rows, columns]

    def compress(self, index: int, matrix: Tensor, out: Tensor) -> None:
        """Write a matrix's factors B and A, one below the other, and leave its residual in it."""
        b, a = out.split_with_sizes(self._lengths)
        p, q = self.left.reconstruction[index], self.right.reconstruction[index]
        # Autocast may be active in a backward pass, but it ignores ``out=`` and in-place calls.
        torch.mm(matrix.T, self.left.projection[index], out=a)
        matrix.addmm_(p, a.T, alpha=-1)
        torch.mm(matrix, self.right.projection[index], out=b)
        matrix.addmm_(b, q.T, alpha=-1)

    def expand(self, means: Sequence[Tensor | None]) -> list[Tensor | None]:
        """Return the matrices of a round's factors, and update the bases. None stays None."""
        example = next((mean for mean in means if mean is not None), None)
        if example is None:
            return list(means)
        filled = [torch.zeros_like(example) if mean is None else mean for mean in means]
        stacked = torch.stack(filled)
        b, a = stacked.split(self._lengths, 1)
        left = torch.cat([self.left.reconstruction, b], 2)
        right = torch.cat([a, self.right.reconstruction], 2)
        balance = _power_of_two((_exponent(right, 1) - _exponent(left, 1) >> 1) + _EXPONENT_BIAS)
        for side in (left.mul_(balance), right.div_(balance)):
            step = _step(side, 2, _PRODUCT_BITS)
            side.div_(step).round_().mul_(step)
        is_used = stacked.abs().amax((1, 2), keepdim=True) > 0
        self.left.update(b, is_used)
        self.right.update(a, is_used)
        return [
            None if mean is None else torch.mm(left[n], right[n].T, out=a.new_empty(self._lengths))
            for n, mean in enumerate(means)
        ]


def _exponent(values: Tensor, axis: int) -> Tensor:
    """Return the biased exponent of the largest float32 magnitude along an axis."""
    return values.abs().amax(axis, keepdim=True).view(torch.int32) >> _MANTISSA_BITS


def _power_of_two(exponent: Tensor) -> Tensor:
    return (exponent.clamp(min=_EXPONENT_MIN) << _MANTISSA_BITS).view(torch.float32)


def _step(values: Tensor, axis: int, bits: int) -> Tensor:
    """Return the power of two that divides the values along an axis to at most 2^bits."""
    return _power_of_two(_exponent(values, axis) + (1 - bits))


def _orthonormalizing_transform(gram: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return the rounded T for which XT is orthonormal, from each Gram matrix X'X."""
    rank = gram.shape[1]
    identity = np.broadcast_to(np.eye(rank), gram.shape)
    table = np.ascontiguousarray(np.concatenate([gram + identity, identity], 2))
    eliminate(table)
    transform = table[:, :, rank:].transpose(0, 2, 1)
    step = np.ldexp(1.0, np.frexp(np.abs(transform).max(1, keepdims=True))[1] - _TRANSFORM_BITS)
    return np.ascontiguousarray(np.rint(transform / step) * step)
