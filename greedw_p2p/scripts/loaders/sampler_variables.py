"""Undoes the writes of a sampler's copy to the variables of its module and its class."""

from collections.abc import Generator, Iterable
from contextlib import ExitStack, contextmanager
from types import FunctionType
from typing import Any, Final

import numpy as np

from greedw_p2p.scripts.loaders.reading_state import is_private_array
from greedw_p2p.scripts.objects.contents import is_a, set_part
from greedw_p2p.scripts.objects.side_effects import restore_content
from greedw_p2p.scripts.script_code.bytecode import nested_code
from greedw_p2p.scripts.script_code.own_code import is_own_module

_ARRAY_BYTES_MAX: Final = 2**24
"""A larger array is assumed to be data, and not indices that the sampler shuffles in place."""


@contextmanager
def preserved_variables(parts: Iterable[object]) -> Generator[None]:
    """Restore the variables that the methods of these objects name, and their direct contents."""
    kinds = {kind for part in parts for kind in type(part).__mro__}
    contents: dict[int, Any] = {}
    with ExitStack() as stack:
        for kind in (one for one in kinds if is_own_module(one.__module__)):
            for method in (one for one in vars(kind).values() if is_a(one, FunctionType)):
                names = {name for code in nested_code(method.__code__) for name in code.co_names}
                module = {n: method.__globals__[n] for n in names if n in method.__globals__}
                shared = {n: vars(kind)[n] for n in names if n in vars(kind)}
                stack.callback(method.__globals__.update, module)
                stack.callback(_restore_class, kind, shared)
                contents |= {id(one): one for one in (*module.values(), *shared.values())}
        for value in contents.values():
            is_array = is_private_array(value) and value.nbytes <= _ARRAY_BYTES_MAX
            if is_a(value, (list, dict, set)) or (is_array and is_a(value, np.ndarray)):
                stack.callback(restore_content, value, value.copy())
        yield


def _restore_class(kind: type, attributes: dict[str, Any]) -> None:
    for name, value in attributes.items():
        if vars(kind).get(name) is not value:
            set_part(kind, name, value)
