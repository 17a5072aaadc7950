"""Undoes the writes of a sampler's copy to the variables of its module and its class."""

import operator
from collections.abc import Generator, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from types import CodeType, FunctionType
from typing import Any, Final

import numpy as np

from greedw_p2p.adapters.objects.contents import is_a, set_part
from greedw_p2p.adapters.script_code.own_code import is_own_module

_ARRAY_BYTES_MAX: Final = 2**24
"""A larger array is assumed to be data, and not indices that the sampler shuffles in place."""


@contextmanager
def preserved_variables(parts: Iterable[object]) -> Generator[None]:
    """Restore the variables that the methods of these objects name, and their direct contents."""
    kinds = {kind for part in parts for kind in type(part).__mro__}
    contents: dict[int, object] = {}
    with ExitStack() as stack:
        for kind in (one for one in kinds if is_own_module(one.__module__)):
            for method in (one for one in vars(kind).values() if is_a(one, FunctionType)):
                names = set(_names_in(method.__code__))
                module = {n: method.__globals__[n] for n in names if n in method.__globals__}
                shared = {n: vars(kind)[n] for n in names if n in vars(kind)}
                stack.callback(method.__globals__.update, module)
                stack.callback(_restore_class, kind, shared)
                contents |= {id(one): one for one in (*module.values(), *shared.values())}
        for value in contents.values():
            _save_content(stack, value)
        yield


def _names_in(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names_in(constant)


def _restore_class(kind: type, attributes: dict[str, Any]) -> None:
    for name, value in attributes.items():
        if vars(kind).get(name) is not value:
            set_part(kind, name, value)


def _save_content(stack: ExitStack, value: Any) -> None:  # noqa: ANN401
    if is_a(value, list):
        stack.callback(operator.setitem, value, slice(None), value[:])
    elif is_a(value, (dict, set)):
        stack.callback(_restore_table, value, value.copy())
    elif (
        value.__class__ is np.ndarray and value.flags.writeable and value.nbytes <= _ARRAY_BYTES_MAX
    ):
        stack.callback(np.copyto, value, value.copy())


def _restore_table(table: Any, content: Any) -> None:  # noqa: ANN401
    # The script's own sampler may be iterating over an unchanged table.
    is_replaced = is_a(table, dict) and any(map(operator.is_not, table.values(), content.values()))
    if is_replaced or len(table) != len(content):
        table.clear()
        table.update(content)
