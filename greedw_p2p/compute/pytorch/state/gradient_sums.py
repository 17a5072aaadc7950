"""Gradient accumulation over a share's micro-batches, outside ``.grad``.

A program's loss may call ``zero_grad()`` or ``backward()`` itself. Each micro-batch therefore
starts with an empty ``.grad``, as after the ``zero_grad()`` of a plain loop, and its gradients are
then moved into the sums.

Float16 uses dynamic loss scaling: the loss is multiplied by a large power of two before the
backward pass, so that small gradients do not underflow. If a gradient overflows, the share is
recomputed with half the scale, so no round fails. Each machine has its own scale, because it
sends unscaled sums.
"""

import math
from collections.abc import Sequence
from typing import Final

from greedw_p2p.compute.pytorch.tensors import Tensor, torch

INITIAL_SCALE: Final = 2.0**16
"""The first scale of PyTorch's ``GradScaler``."""

SCALE_MIN: Final = 2.0**-8
"""A loss that is a sum over many elements may need a scale below 1."""

_SCALE_MAX: Final = 2.0**24
_GROWTH_INTERVAL: Final = 1000
"""Consecutive checks without an overflow after which the loss scale is doubled."""


class GradientSums:
    """One sum for each parameter; None for a parameter without a gradient so far."""

    def __init__(self, parameters: Sequence[Tensor], *, keeps_bfloat16: bool) -> None:
        """Sums are float32, unless ``keeps_bfloat16`` asks for the memory use of a plain loop."""
        self._parameters = parameters
        self.dtypes: Final = [
            one.dtype if keeps_bfloat16 and one.dtype is torch.bfloat16 else torch.float32
            for one in parameters
        ]
        self._sums: list[Tensor | None] = [None] * len(parameters)
        self._factors = [1.0] * len(parameters)
        """Each sum's pending scale factor, which is applied when the sum is copied out."""

        self.reset_scale(INITIAL_SCALE)

    def reset_scale(self, initial: float) -> None:
        """Set the initial loss scale."""
        self.scale = self._working_scale = initial
        self._checks_passed = 0

    def clear(self) -> None:
        """Reset the sums for a new share."""
        self._sums = [None] * len(self._parameters)
        self.discard()

    def discard(self) -> None:
        """Clear every parameter's ``.grad`` without adding it to the sums."""
        for parameter in self._parameters:
            parameter.grad = None

    def add(self, number: int, factor: float) -> None:
        """Move a parameter's gradient, times a factor, to its sum."""
        parameter, total = self._parameters[number], self._sums[number]
        gradient, parameter.grad = parameter.grad, None
        if gradient is None:
            return
        if gradient.dtype is not self.dtypes[number] or gradient.requires_grad:
            gradient = gradient.detach().to(self.dtypes[number])
        if total is None:
            self._sums[number], self._factors[number] = gradient, factor
        else:
            total = total.to_dense() if total.is_sparse and not gradient.is_sparse else total
            self._sums[number] = total.add_(gradient, alpha=factor / self._factors[number])

    def add_all(self, factor: float) -> None:
        """Move all gradients, times a factor, to their sums."""
        for number, parameter in enumerate(self._parameters):
            if parameter.grad is not None:
                self.add(number, factor)

    def has_overflowed(self) -> bool:
        """Adapt the loss scale, and return whether the sums must be computed again with it."""
        if not self._are_finite():
            has_overflowed, self._checks_passed = self.scale > SCALE_MIN, 0
            # A gradient that is finite at no scale says nothing about the next one.
            self.scale = self.scale / 2 if has_overflowed else self._working_scale
            return has_overflowed
        self._working_scale = self.scale
        self._checks_passed += 1
        if self._checks_passed >= _GROWTH_INTERVAL and self.scale < _SCALE_MAX:
            self.scale, self._checks_passed = self.scale * 2, 0
        return False

    def pop(self, number: int) -> tuple[Tensor | None, float]:
        """Release a parameter's sum; return it as a dense tensor, with its pending factor."""
        total, self._sums[number] = self._sums[number], None
        if total is not None and total.layout is not torch.strided:
            total = total.to_dense()
        return total, self._factors[number]

    def pop_uniform(
        self, numbers: Sequence[int], device: object
    ) -> tuple[list[Tensor], float] | None:
        """Release some sums; return them as flat tensors, with their pending factor.

        Return None and release nothing, unless all are dense float32 tensors on the device, and
        have the same factor.
        """
        factor = self._factors[numbers[0]]
        expected = factor, torch.float32, torch.strided, device
        totals: list[Tensor] = []
        for number in numbers:
            if (total := self._sums[number]) is None:
                return None
            if (self._factors[number], total.dtype, total.layout, total.device) != expected:
                return None
            totals.append(total if total.ndim == 1 else total.flatten())
        for number in numbers:
            self._sums[number] = None
        return totals, factor

    def _are_finite(self) -> bool:
        # Check a single total, so that the GPU is synchronized once and not per parameter.
        found = [total for total in self._sums if total is not None]
        sums = [(part.coalesce().values() if part.is_sparse else part).sum() for part in found]
        return math.isfinite(float(sum(sums)))
