"""The attributes that the methods of a class name, also if a library defines them."""

import dis
import inspect
from collections.abc import Container, Iterator, Mapping
from functools import cached_property, lru_cache
from types import CodeType, FunctionType
from typing import Any, Final

from greedw_p2p.compute.pytorch.tensors import torch
from greedw_p2p.scripts.objects.contents import is_a
from greedw_p2p.scripts.script_code.bytecode import ATTRIBUTE_READS, instructions_of, is_readable
from greedw_p2p.scripts.script_code.own_code import ADDITIONS

_ENTRY_POINTS: Final = frozenset(
    {"__call__", "__getattr__", "__getitem__", "__getitems__", "__len__", "forward"}
)
_CONSTRUCTORS: Final = frozenset({"__init__", "__post_init__", "__setstate__"})
_STORE_ATTR: Final = dis.opmap["STORE_ATTR"]


def read_attributes(kind: type, executed: Container[CodeType], called: Container[str]) -> set[str]:
    """Return the attributes that a step's methods can read from ``self``, on any branch.

    These methods have been ``executed``, are ``called`` by name, or are named by such a method.
    """
    methods = _methods_of(kind)
    pending = [
        name
        for name, codes in methods.items()
        if name in _ENTRY_POINTS or name in called or any(one in executed for one in codes)
    ]
    names = set(pending)
    while pending:
        for code in methods.get(pending.pop(), ()):
            new = _read_from_self(code) - names
            names |= new
            pending += new
    return names


@lru_cache(1024)
def assigned_attributes(kind: type) -> frozenset[str]:
    """Return the attributes of any object that the methods assign after the construction."""
    methods = (codes for name, codes in _methods_of(kind).items() if name not in _CONSTRUCTORS)
    # A framework's trainer has too much code for the dis module.
    return frozenset(
        code.co_names[argument]
        for codes in methods
        for code in codes
        if _STORE_ATTR in (operations := code.co_code[::2])
        for operation, argument in zip(operations, code.co_code[1::2], strict=True)
        if operation == _STORE_ATTR
    )


@lru_cache(1024)
def _methods_of(kind: type) -> Mapping[str, list[CodeType]]:
    methods: dict[str, list[CodeType]] = {}
    for base in kind.__mro__:
        for name, member in () if base is torch.nn.Module else vars(base).items():
            if codes := list(_codes_of(member)):
                methods.setdefault(name, []).extend(codes)
    return methods


def _codes_of(member: Any) -> Iterator[CodeType]:  # noqa: ANN401
    if is_a(member, property):
        yield from _codes_of(member.fget)
        yield from _codes_of(member.fset)
    elif is_a(member, cached_property):
        yield from _codes_of(member.func)
    elif is_a(member, FunctionType) and is_a(function := inspect.unwrap(member), FunctionType):
        yield function.__code__


@lru_cache(4096)
def _read_from_self(code: CodeType) -> frozenset[str]:
    names = {one for one in code.co_consts if isinstance(one, str) and one.isidentifier()}
    if {"getattr", "hasattr"}.isdisjoint(code.co_names):
        names.clear()
    names -= {"train", "eval"}  # the names of modes, which are also methods of a trainer
    steps = instructions_of(code)
    for owner, load, user in zip(steps, steps[1:], steps[2:], strict=False):
        is_of_self = owner.argval == "self" or not is_readable()
        if is_of_self and load.opname in ATTRIBUTE_READS and user.argval not in ADDITIONS:
            names.add(load.argval)
    nested = (_read_from_self(one) for one in code.co_consts if isinstance(one, CodeType))
    return frozenset(names).union(*nested)
