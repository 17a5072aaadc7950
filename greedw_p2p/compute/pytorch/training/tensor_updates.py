"""greedw's update rules on a PyTorch tensor, bit-identical on the CPU and on other devices.

The CPU runs a kernel. Other devices run the kernel's operations one by one, with three precautions:
no fused multiply-add; no division by a host scalar, which CUDA replaces with a multiplication; and
a square root in float64, because a vector library's float32 root may not be correctly rounded.
"""

import math
from collections.abc import Iterable, Sequence
from typing import Final

import numpy as np

from greedw_p2p.compute.optim.optimizer import Step, adam_factors
from greedw_p2p.compute.pytorch.tensors import Tensor, torch, widest_float
from greedw_p2p.description.optimizer_settings import ADAPTIVE, OptimizerKind, OptimizerSettings
from greedw_p2p.kernels.adam import AdamFactors
from greedw_p2p.kernels.arrays import ALIGNED_FLOATS, Floats
from greedw_p2p.kernels.in_place_updates import adam_in_place, sgd_in_place, sgd_momentum_in_place
from greedw_p2p.kernels.norm import ordered_sum, square_sum
from greedw_p2p.kernels.thread_pool import PROCESS_DEFAULTS, split_elements
from greedw_p2p.reduction.layout import ELEMENT_BYTES

_DEVICE_PIECE_ELEMENTS: Final = 2**23
"""Elements per operation on a device, which bounds the size of temporary tensors."""


class TensorUpdate:
    """One step of one update rule. ``scale`` multiplies the gradient, for clipping."""

    def __init__(
        self, settings: OptimizerSettings, momentum: float, step: Step, scale: float
    ) -> None:
        self._adam: Final = (
            adam_factors(settings, step, np.float32(scale)) if settings.kind in ADAPTIVE else None
        )
        self._rate, self._momentum = np.float32(step.learning_rate), np.float32(momentum)
        self._scale = np.float32(scale)
        self._decay = self._adam.decay if self._adam else np.float32(settings.weight_decay)
        self._is_nesterov = settings.kind is OptimizerKind.NESTEROV

    def apply(self, parameters: Tensor, gradient: Tensor, moments: Sequence[Tensor]) -> None:
        """Update flat float32 parameters and their moments in place. The gradient is only read."""
        tensors = parameters, gradient, *moments
        if not parameters.is_cpu:
            for pieces in zip(
                *(torch.split(t, _DEVICE_PIECE_ELEMENTS) for t in tensors), strict=True
            ):
                self._run_operations(*pieces)
            return
        arrays, pool = [tensor.numpy() for tensor in tensors], PROCESS_DEFAULTS.thread_pool
        runs = split_elements(pool, len(parameters), ELEMENT_BYTES * (2 * len(tensors) - 1))
        pool.run(len(runs), lambda _, n: self._run_kernel(*(array[runs[n]] for array in arrays)))

    def _run_kernel(self, parameters: Floats, gradient: Floats, *moments: Floats) -> None:
        if self._adam is not None:
            adam_in_place(parameters, gradient, moments[0], moments[1], self._adam)
        elif moments:
            scalars = self._rate, self._momentum, self._scale, self._decay
            sgd_momentum_in_place(parameters, gradient, moments[0], *scalars, self._is_nesterov)
        else:
            sgd_in_place(parameters, gradient, self._rate, self._scale, self._decay)

    def _run_operations(self, parameters: Tensor, gradient: Tensor, *moments: Tensor) -> None:
        if self._scale != 1:
            gradient = gradient * float(self._scale)
        if self._decay != 0:
            gradient = gradient + parameters * float(self._decay)
        if self._adam is not None:
            _adam_operations(parameters, gradient, moments[0], moments[1], self._adam)
            return
        step = gradient
        if moments:
            step = moments[0].mul_(float(self._momentum)).add_(gradient)
            if self._is_nesterov:
                step = gradient + step * float(self._momentum)
        parameters.sub_(step * float(self._rate))


def _adam_operations(
    parameters: Tensor, gradient: Tensor, first: Tensor, second: Tensor, factors: AdamFactors
) -> None:
    first.mul_(float(factors.beta1)).add_(gradient * float(factors.one_minus_beta1))
    second.mul_(float(factors.beta2)).add_(gradient.square().mul_(float(factors.one_minus_beta2)))
    root = second.to(widest_float(second.device)).sqrt().float()
    divide(root, float(factors.sqrt_bias_correction2), out=root).add_(float(factors.epsilon))
    step = torch.div(first, root, out=root).mul_(float(factors.rate))
    parameters.mul_(float(factors.decay_factor)).sub_(step)


def divide(tensor: Tensor, divisor: float, *, out: Tensor | None = None) -> Tensor:
    """Return a correctly rounded quotient on any device."""
    return torch.div(tensor, tensor.new_full((1,), divisor), out=out)


def clip_factor(gradients: Iterable[Tensor | None], norm_max: float) -> float:
    """Return the factor, at most 1, that clips the norm of flat float32 gradients.

    The squares are summed in float64, so the order changes the float32 factor only in about one of
    ten million steps. On the CPU the order is fixed.
    """
    used = [gradient for gradient in gradients if gradient is not None]
    if not norm_max or not used:
        return 1.0
    if used[0].is_cpu:
        length = math.sqrt(ordered_sum(_square_sum(gradient.numpy()) for gradient in used))
    else:
        dtype = widest_float(used[0].device)
        norms = [torch.linalg.vector_norm(gradient, dtype=dtype) for gradient in used]
        length = float(torch.linalg.vector_norm(torch.stack(norms)))
    return norm_max / length if length > norm_max else 1.0


def _square_sum(vector: Floats) -> float:
    whole = len(vector) - len(vector) % ALIGNED_FLOATS
    return square_sum(vector[:whole]) + math.fsum(
        value * value for value in vector[whole:].tolist()
    )
