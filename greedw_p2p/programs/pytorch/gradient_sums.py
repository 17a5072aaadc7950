"""The sums of a share's gradients, kept outside ``.grad``.

A program's loss may call ``zero_grad()`` or ``backward()`` itself. Each micro-batch therefore finds
``.grad`` empty, as after the ``zero_grad()`` of a plain loop, and its gradients are moved here.

With float16 the loss is multiplied by a large power of two before the backward pass, or the
smallest gradients would be lost. If one overflows, the micro-batch is computed again with half the
scale, so no round is skipped. Each machine has its own scale, because it sends unscaled sums.
"""

import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from greedw_p2p.kernels.arrays import Floats
from greedw_p2p.programs.pytorch.tensors import Tensor, torch

_FIRST_SCALE: Final = 2.0**14
_SCALE_MAX: Final = 2.0**24
_GROWS_AFTER: Final = 1000
"""Micro-batches in a row without an overflow, after which twice the scale is tried."""


class GradientSums:
    """One float32 sum for each parameter; None for a parameter without a gradient so far."""

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._parameters = parameters
        self._sums: list[Tensor | None] = [None] * len(parameters)
        self._factors = [1.0] * len(parameters)
        """Each sum still lacks this factor, which is applied while it is copied out."""

        self._scale = _FIRST_SCALE
        self._in_row = 0

    def clear(self) -> None:
        """Begin a new share."""
        self._sums = [None] * len(self._parameters)
        self.discard()

    def discard(self) -> None:
        """Drop the gradients that were not added."""
        for parameter in self._parameters:
            parameter.grad = None

    def add(self, number: int, factor: float) -> None:
        """Move a parameter's gradient, times a factor, to its sum."""
        parameter, total = self._parameters[number], self._sums[number]
        gradient, parameter.grad = parameter.grad, None
        if gradient is None:
            return
        if gradient.dtype is not torch.float32 or gradient.requires_grad:
            gradient = gradient.detach().float()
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

    def add_scaled(
        self, loss: Tensor, backward: Callable[[Tensor], None], again: Callable[[], Tensor]
    ) -> None:
        """Add the gradients of a loss that was computed in float16.

        Args:
            loss: the sum over a micro-batch.
            backward: computes the gradients of what it is given.
            again: computes the loss once more.
        """
        while True:
            backward(loss * self._scale)
            # A loss that is not finite has no gradient at any scale: its round is skipped.
            if self._are_finite() or self._scale <= 1 or not math.isfinite(float(loss.detach())):
                break
            self._scale, self._in_row = self._scale / 2, 0
            loss = again()
            self.discard()
        self.add_all(1 / self._scale)
        self._in_row += 1
        if self._in_row >= _GROWS_AFTER and self._scale < _SCALE_MAX:
            self._scale, self._in_row = self._scale * 2, 0

    def pop(self, number: int) -> Callable[[Floats], object] | None:
        """Release a parameter's sum; return a function that writes it, or None if there is none."""
        total, self._sums[number] = self._sums[number], None
        return None if total is None else partial(_write, total, self._factors[number])

    def _are_finite(self) -> bool:
        # One sum for all, so that a GPU is waited for once and not for each parameter.
        found = [p.grad for p in self._parameters if p.grad is not None]
        sums = [(part.coalesce().values() if part.is_sparse else part).sum() for part in found]
        return math.isfinite(float(sum(sums)))


def _write(total: Tensor, factor: float, place: Floats) -> None:
    torch.mul(total.to_dense().cpu(), factor, out=torch.from_numpy(place))
