"""Gradient accumulation over a share's micro-batches, outside ``.grad``.

A program's loss may call ``zero_grad()`` or ``backward()`` itself. Each micro-batch therefore
starts with an empty ``.grad``, as after the ``zero_grad()`` of a plain loop, and its gradients are
then moved into the sums.

Float16 uses dynamic loss scaling: the loss is multiplied by a large power of two before the
backward pass, so that small gradients do not underflow. If a gradient overflows, the micro-batch is
recomputed with half the scale, so no round is skipped. Each machine has its own scale, because it
sends unscaled sums.
"""

import math
from collections.abc import Callable, Sequence
from typing import Final

from greedw_p2p.pytorch.tensors import Tensor, torch

_INITIAL_SCALE: Final = 2.0**14
_SCALE_MAX: Final = 2.0**24
_GROWTH_INTERVAL: Final = 1000
"""Consecutive micro-batches without an overflow after which the loss scale is doubled."""


class GradientSums:
    """One float32 sum for each parameter; None for a parameter without a gradient so far."""

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._parameters = parameters
        self._sums: list[Tensor | None] = [None] * len(parameters)
        self._factors = [1.0] * len(parameters)
        """Each sum's pending scale factor, which is applied when the sum is copied out."""

        self.reset_scale()

    def reset_scale(self) -> None:
        """Set the initial loss scale."""
        self._scale = _INITIAL_SCALE
        self._batches_since_rescale = 0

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
        self, loss: Tensor, backward: Callable[[Tensor], None], recompute: Callable[[], Tensor]
    ) -> None:
        """Add the gradients of a loss that was computed in float16.

        Args:
            loss: the sum over a micro-batch.
            backward: runs the backward pass on its argument.
            recompute: recomputes the loss.
        """
        while True:
            backward(loss * self._scale)
            # A non-finite loss has no finite gradient at any scale, so its round is skipped.
            if self._are_finite() or self._scale <= 1 or not math.isfinite(float(loss.detach())):
                break
            self._scale, self._batches_since_rescale = self._scale / 2, 0
            loss = recompute()
            self.discard()
        self.add_all(1 / self._scale)
        self._batches_since_rescale += 1
        if self._batches_since_rescale >= _GROWTH_INTERVAL and self._scale < _SCALE_MAX:
            self._scale, self._batches_since_rescale = self._scale * 2, 0

    def pop(self, number: int) -> tuple[Tensor | None, float]:
        """Release a parameter's sum; return it as a dense tensor, with its pending factor."""
        total, self._sums[number] = self._sums[number], None
        return None if total is None else total.to_dense(), self._factors[number]

    def _are_finite(self) -> bool:
        # Check a single total, so that the GPU is synchronized once and not per parameter.
        found = [p.grad for p in self._parameters if p.grad is not None]
        sums = [(part.coalesce().values() if part.is_sparse else part).sum() for part in found]
        return math.isfinite(float(sum(sums)))
