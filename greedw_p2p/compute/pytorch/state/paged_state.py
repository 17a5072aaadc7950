"""The moments of bitsandbytes' paged optimizers, which live in CUDA's managed memory.

bitsandbytes never frees such a buffer, and loads a whole state into ordinary device memory, where
it may not fit. greedw discards and loads states repeatedly, so it reuses the buffers, and fills
them from the host.
"""

import inspect
import sys
import warnings
from collections import defaultdict
from typing import Any, Final

from greedw_p2p.compute import patches
from greedw_p2p.compute.pytorch.tensors import Tensor, torch

_MOMENTS: Final = ("state1", "state2")


class _BufferPool:
    """Replaces ``get_paged``, whose callers zero the buffer. It outlives a discarded optimizer."""

    def __init__(self, allocate: Any) -> None:  # noqa: ANN401
        self._allocate = allocate
        self.free: Final = defaultdict[tuple[object, ...], list[Tensor]](list)

    def __call__(self, *shape: int, dtype: object = torch.float32, **more: object) -> Tensor:
        free = self.free[dtype, *shape]
        return free.pop() if free else self._allocate(*shape, dtype=dtype, **more)


def is_paged(optimizer: object) -> bool:
    """Return whether an optimizer is a paged one of bitsandbytes."""
    return getattr(optimizer, "is_paged", False) and hasattr(optimizer, "page_mng")


def clear_moments(optimizer: Any) -> None:  # noqa: ANN401
    """Discard the state of any optimizer."""
    if buffers := _buffer_ids(optimizer):
        functional: Any = sys.modules["bitsandbytes.functional"]
        if not isinstance(pool := functional.get_paged, _BufferPool):
            pool = _BufferPool(pool)
            patches.replace(functional, "get_paged", pool)
        for value in (one for state in optimizer.state.values() for one in state.values()):
            if id(value) in buffers:
                pool.free[value.dtype, *value.shape].append(value)
    optimizer.state.clear()


def retained_moments(optimizer: Any) -> dict[Tensor, Any]:  # noqa: ANN401
    """Return any optimizer's state in a form that stays valid after ``clear_moments``."""
    if not (buffers := _buffer_ids(optimizer)):
        return dict(optimizer.state)
    return {
        parameter: {name: one.clone() if id(one) in buffers else one for name, one in state.items()}
        for parameter, state in optimizer.state.items()
    }


def load_moments(optimizer: Any, state: dict[str, Any]) -> None:  # noqa: ANN401
    """Load any optimizer's ``state_dict``. A paged one needs ``page_moments`` before a step."""
    load = optimizer.load_state_dict
    with warnings.catch_warnings():
        # The warning concerns greedw's own call, and not the script.
        warnings.filterwarnings("ignore", "Optimizer.load_state_dict currently casts")
        if is_paged(optimizer) and "move_to_device" in inspect.signature(load).parameters:
            load(state, move_to_device=False)
        else:
            load(state)


def page_moments(optimizer: Any) -> None:  # noqa: ANN401
    """Move a paged optimizer's loaded state to where the optimizer would create it."""
    buffers = _buffer_ids(optimizer)
    for parameter, state in optimizer.state.items() if is_paged(optimizer) else ():
        for name, value in state.items():
            if id(value) in buffers or not torch.is_tensor(value):
                continue
            if name not in _MOMENTS:
                state[name] = value.to(parameter.device)
            elif value.shape == parameter.shape:
                state[name] = optimizer.get_state_buffer(parameter, value.dtype).copy_(value)
            else:  # AdEMAMix stacks two moments
                buffer = optimizer._get_state_double_buffer(parameter, value.dtype)  # noqa: SLF001
                state[name] = buffer.copy_(value)


def _buffer_ids(optimizer: Any) -> set[int]:  # noqa: ANN401
    """Identify the paged buffers. Their attribute ``is_paged`` is also set on ordinary copies."""
    return set(map(id, optimizer.page_mng.paged_tensors)) if is_paged(optimizer) else set()
