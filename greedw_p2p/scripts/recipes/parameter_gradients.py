"""The gradients of a script's parameters in greedw's checks, and the hooks on them."""

import math
from collections.abc import Sequence
from contextlib import ExitStack

from greedw_p2p.compute.pytorch.tensors import Module, Tensor, private_torch, torch
from greedw_p2p.compute.shipping.file_access import GREEDW_MODULES
from greedw_p2p.scripts.script_code.origins import module_of


def gradient_norm(loss: Tensor, model: Module, optimized: Sequence[Tensor]) -> float:
    """Return the norm of a loss's gradient. Each part is freed at once, to save device memory."""
    norms: list[Tensor] = []

    def measure(parameter: Tensor) -> None:
        with private_torch._C.DisableTorchFunction():  # noqa: SLF001 - the checks' modes are slow
            gradient = parameter.grad
            parameter.grad = None
            if gradient is not None:
                values = gradient.coalesce().values() if gradient.is_sparse else gradient
                dtype = torch.float32 if values.element_size() < 8 else None
                norms.append(torch.linalg.vector_norm(values, dtype=dtype))

    parameters = {id(one): one for one in (*model.parameters(), *optimized)}
    trained = set(map(id, optimized))
    with ExitStack() as stack:
        for key, parameter in parameters.items():
            if parameter.requires_grad:
                stack.callback(setattr, parameter, "grad", parameter.grad)
                parameter.grad = None
                if key in trained:
                    stack.enter_context(parameter.register_post_accumulate_grad_hook(measure))
        if loss.requires_grad:
            loss.backward()
    return math.hypot(*map(float, norms))


def gradient_hooks(parameters: Sequence[Tensor]) -> list[object]:
    """Return the hooks on the gradients of some parameters, except greedw's."""
    with private_torch._C.DisableTorchFunction():  # noqa: SLF001 - the parameters may be watched
        tables = [
            table
            for one in parameters
            for table in (one._backward_hooks, one._post_accumulate_grad_hooks)  # noqa: SLF001
            if table
        ]
    hooks = (hook for table in tables for hook in table.values())
    return [hook for hook in hooks if module_of(hook).partition(".")[0] not in GREEDW_MODULES]
