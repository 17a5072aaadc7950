"""The moments of bitsandbytes' paged optimizers, which live in CUDA's managed memory.

bitsandbytes never frees such a buffer, and loads a state into ordinary memory. A worker discards
and loads states repeatedly, so it gives each parameter the same buffers again.
"""

from collections import defaultdict
from typing import Any, Final

from greedw_p2p.pytorch.tensors import Tensor, torch

_MOMENTS: Final = ("state1", "state2")


class _BufferPool:
    """Replaces an optimizer's ``get_state_buffer``."""

    def __init__(self, optimizer: Any) -> None:  # noqa: ANN401
        self._allocate = optimizer.get_state_buffer
        self.free: Final = defaultdict[tuple[int, object], list[Tensor]](list)

    def __call__(self, parameter: Tensor, dtype: object = torch.float32) -> Tensor:
        free = self.free[id(parameter), dtype]
        return free.pop().zero_() if free else self._allocate(parameter, dtype)


def clear_moments(optimizer: Any) -> None:  # noqa: ANN401
    """Discard the state of any optimizer."""
    if getattr(optimizer, "is_paged", False):
        if not isinstance(pool := optimizer.get_state_buffer, _BufferPool):
            pool = optimizer.get_state_buffer = _BufferPool(optimizer)
        for parameter, state in optimizer.state.items():
            for buffer in filter(_is_paged, state.values()):
                pool.free[id(parameter), buffer.dtype].append(buffer)
    optimizer.state.clear()


def page_moments(optimizer: Any) -> None:  # noqa: ANN401
    """Move a paged optimizer's loaded moments into its own kind of buffers."""
    for parameter, state in (
        optimizer.state.items() if getattr(optimizer, "is_paged", False) else ()
    ):
        for name in _MOMENTS:
            if name in state and not _is_paged(loaded := state[name]):
                state[name] = optimizer.get_state_buffer(parameter, loaded.dtype).copy_(loaded)


def _is_paged(value: Tensor) -> bool:
    return getattr(value, "is_paged", False)
