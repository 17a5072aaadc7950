"""The version of a dict, which changes with each write. ``torch.compile`` guards dicts with it too.

Reading it is many times faster than comparing the attributes of a module.
"""

from collections.abc import Callable
from functools import cache
from typing import Any, Final

from greedw_p2p.compute.pytorch.tensors import private_torch

dict_version: Final[Callable[[object], int]] = private_torch._C._dynamo.guards.dict_version  # noqa: SLF001

_TRIALS: Final = 100
"""The interpreter specializes an assignment after fewer executions."""


def has_version(table: object) -> bool:
    """Return whether all changes of a container show in ``dict_version``.

    The order of an ``OrderedDict`` does not, and neither does a copy into an empty dict.
    """
    return type(table) is dict and table != {} and _sees_attribute_writes()


@cache
def _sees_attribute_writes() -> bool:
    """Test the interpreter, whose optimized writes to attributes might bypass the dict."""
    kind: Any = type("Owner", (), {})
    owner = kind()
    owner.number = -1
    table: object = owner.__dict__
    versions = {dict_version(table)}
    for number in range(_TRIALS):
        owner.number = number
        versions.add(dict_version(table))
        owner.added = number
        versions.add(dict_version(table))
        del owner.added
        versions.add(dict_version(table))
    return len(versions) == 1 + 3 * _TRIALS
