"""Undoes a call's writes to existing tensors, by copying each part just before it is written.

A step may write a tensor only late in the training, as with a teacher model whose updates begin in
the second epoch. A backup of all tensors would not fit beside a large frozen model.
"""

from collections.abc import Callable, Generator, Iterable
from contextlib import ExitStack, contextmanager
from functools import cache
from typing import Any, Final

from greedw_p2p.compute.pytorch.tensors import (
    Tensor,
    flatten_arguments,
    host_copy,
    intercepting,
    torch,
)
from greedw_p2p.scripts.objects.contents import is_a, memory_of

_WRITING_OPERATORS: Final = frozenset(
    {"__iadd__", "__imul__", "__isub__", "__itruediv__", "__setitem__"}
)


@contextmanager
def undoing_tensor_writes(existing: Callable[[], Iterable[Tensor]]) -> Generator[None]:
    """Return a context that restores the values and ``requires_grad`` of the existing tensors."""

    @cache
    def memory() -> set[int]:
        return set(map(memory_of, existing())) - {0}

    def exists(value: object) -> bool:
        tensor: Any = value
        return is_a(value, torch.Tensor) and memory_of(tensor) in memory()

    def call(function: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> object:  # noqa: ANN401
        name: str = getattr(function, "__name__", "")
        attribute = function.__self__.__name__ if name == "__set__" else name.removesuffix("_")
        if attribute in {"data", "requires_grad"}:
            if exists(args[0]):
                stack.callback(setattr, args[0], attribute, getattr(args[0], attribute))
        elif name in _WRITING_OPERATORS or (name.endswith("_") and not name.endswith("__")):
            back_up(args[:1])
        elif name.startswith("embedding") and kwargs.get("max_norm") is not None:
            back_up(args[1:2])
        elif "out" in kwargs:
            back_up(kwargs["out"])
        return function(*args, **kwargs)

    def back_up(targets: object) -> None:
        target: Any
        for target in filter(exists, flatten_arguments(targets)):
            if not target.is_inference():
                stack.callback(target.data.copy_, host_copy(target))

    with ExitStack() as stack, intercepting(call):
        yield
