"""Loss scaling for the float16 backward passes that neither a job nor the script's scaler covers.

These are the comparison of the first gradient, and the steps with which a script catches up.
"""

import math
from collections.abc import Callable, Iterable
from typing import Any, Final

from greedw_p2p.compute.pytorch.state.gradient_sums import INITIAL_SCALE, SCALE_MIN
from greedw_p2p.compute.pytorch.tensors import Tensor, private_torch

_SCALES: Final = tuple(2.0**exponent for exponent in range(19, 0, -3))
_MARGIN: Final = 64
"""The factor by which a batch's gradient may exceed that of the calibration without an overflow."""


class LossScale:
    """A constant scale. Parameters get unscaled gradients, so no other code needs to know it."""

    def __init__(self, of_script: float | None = None) -> None:
        self.scale = 1.0
        self.of_script = of_script
        """The scale of the script's own scaler or of its checkpoint, if it has one."""

    @property
    def initial(self) -> float:
        """The first scale of steps that are repeated after an overflow, as a member's are."""
        return max(self.of_script or INITIAL_SCALE, SCALE_MIN)

    def calibrate(self, gradient_norm: Callable[[], float]) -> None:
        """Choose the scale with a function whose loss is passed to ``apply``."""
        for scale in _SCALES:
            self.scale = scale
            if math.isfinite(gradient_norm()):
                self.scale = scale / _MARGIN
                return
        self.scale = INITIAL_SCALE / _MARGIN  # the function has failed for another reason

    def apply(self, loss: Tensor, parameters: Iterable[Tensor]) -> Tensor:
        """Make the backward pass from a loss use the scale, and return the loss."""
        scale = self.scale

        def unscale(gradient: Tensor | None) -> Tensor | None:
            return None if gradient is None else gradient / scale

        def begin(gradient: Tensor) -> Tensor:
            hooks = _Hooks(one.register_hook(unscale) for one in parameters if one.requires_grad)
            private_torch.autograd.Variable._execution_engine.queue_callback(hooks.remove_all)  # noqa: SLF001
            return gradient * scale

        if scale != 1 and loss.requires_grad:
            loss.register_hook(begin)
        return loss


class _Hooks(list[Any]):
    def remove_all(self) -> None:
        while self:
            self.pop().remove()

    __del__ = remove_all  # a backward pass that fails drops its callbacks
