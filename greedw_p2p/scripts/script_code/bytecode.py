"""Python's bytecode, in one form for all tested interpreters.

Each release of Python changes its instructions. On a newer one, the guards therefore assume that
a function reads every name in its code, in every way.
"""

import dis
import re
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from importlib.util import resolve_name
from itertools import accumulate, repeat
from types import CodeType
from typing import Any, Final, NamedTuple

NEWEST_PYTHON: Final = (3, 15)
ATTRIBUTE_READS: Final = ("LOAD_ATTR", "LOAD_METHOD")
NAME_READS: Final = ("LOAD_GLOBAL", "LOAD_DEREF", *ATTRIBUTE_READS)

_SKIPPED: Final = frozenset({"EXTENDED_ARG", "NOP", "NOT_TAKEN", "PUSH_NULL"})
_SYNONYMS: Final = {
    "LOAD_COMMON_CONSTANT": "LOAD_CONST",
    "LOAD_NAME": "LOAD_GLOBAL",
    "LOAD_SMALL_INT": "LOAD_CONST",
}


class Instruction(NamedTuple):
    """An instruction, with the name that it has in Python 3.11."""

    opname: str
    argval: Any
    offset: int = -1


def is_readable() -> bool:
    """Return whether this interpreter's bytecode has been tested."""
    return sys.version_info[:2] <= NEWEST_PYTHON


def instructions_of(code: CodeType) -> list[Instruction]:
    """Return a function's instructions. Unless ``is_readable``, return all possible reads."""
    if not is_readable():
        names = *code.co_names, *code.co_varnames, *code.co_cellvars, *code.co_freevars
        return [Instruction(read, name) for name in names for read in NAME_READS]
    steps: list[Instruction] = []
    for one in dis.get_instructions(code):
        # From 3.13 on, there are pairs such as LOAD_FAST_BORROW_LOAD_FAST_BORROW.
        if accesses := re.findall("(?:LOAD|STORE)_FAST", one.opname):
            variables = one.argval if len(accesses) == 2 else [one.argval]
            steps += map(Instruction, accesses, variables, repeat(one.offset))
        elif one.opname not in _SKIPPED:
            steps.append(Instruction(_name_of(one), one.argval, one.offset))
    return steps


def _name_of(instruction: dis.Instruction) -> str:
    if instruction.opname in {"LOAD_ATTR", "LOAD_SUPER_ATTR"}:
        return "LOAD_METHOD" if "NULL|self" in instruction.argrepr else "LOAD_ATTR"
    if (instruction.opname, instruction.argrepr) == ("BINARY_OP", "[]"):
        return "BINARY_SUBSCR"
    return _SYNONYMS.get(instruction.opname, instruction.opname)


def imported_modules(steps: Sequence[Instruction], module: str) -> Iterator[str]:
    """Yield the full names of the modules that a function of ``module`` may import.

    They include their packages, and the names after ``from``, which may be submodules.
    """
    if not is_readable():
        yield from {one.argval: None for one in steps if one.argval in sys.modules}
        return
    package = getattr(sys.modules.get(module), "__package__", None)
    for index, one in enumerate(steps):
        if one.opname == "IMPORT_NAME":
            level, members = (argument.argval for argument in steps[index - 2 : index])
            with suppress(ImportError):  # a relative import outside a package
                name = resolve_name("." * level + one.argval, package)
                yield from accumulate(name.split("."), "{}.{}".format)
                yield from (f"{name}.{member}" for member in members or ())


def nested_code(code: CodeType) -> Iterator[CodeType]:
    """Yield a module's or a function's code, and that of all functions within it."""
    yield code
    for constant in reversed(code.co_consts):
        if isinstance(constant, CodeType):
            yield from nested_code(constant)
