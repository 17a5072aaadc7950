"""The script's own code, as opposed to installed libraries, and the names that it reads."""

import os
import re
import sys
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from itertools import pairwise, takewhile
from pathlib import Path
from types import CodeType, FrameType
from typing import Any, Final

from greedw_p2p.compute.programs.profiling import paused_collection
from greedw_p2p.compute.shipping.file_access import GREEDW_MODULES
from greedw_p2p.scripts.script_code.bytecode import (
    Instruction,
    imported_modules,
    instructions_of,
    is_readable,
    nested_code,
)
from greedw_p2p.scripts.script_code.invocation import is_installed

_IMPLICIT_CALLS: Final = ("__call__", "__getattr__", "__getitem__", "forward", "backward")
"""Methods that run although the calling code does not name them."""

_STANDARD_LIBRARY: Final = os.path.join(os.path.dirname(os.__file__), "")
_SITES: Final = (f"{os.sep}site-packages{os.sep}", f"{os.sep}dist-packages{os.sep}")
ADDITIONS: Final = ("append", "extend")
_LOOPS: Final = ("items", "values")
_CONSUMER: Final = re.compile("POP_TOP|STORE|JUMP|RETURN|YIELD|ITER|UNPACK|COMPARE")
REPORTER: Final = re.compile(
    "log|log_dict|log_metrics?|print|write|debug|info|add_scalars?|set_postfix|set_description"
)
"""The usual names of the functions that log a value."""

_COMPILED_CALL: Final = "_TorchDynamoContext.__call__."

OnIteration = Callable[[dict[Any, Any], FrameType], None]


def is_own_module(name: object) -> bool:
    """Return whether a module is the script or one of its project's files."""
    if not isinstance(name, str) or name.partition(".")[0] in GREEDW_MODULES:
        return False
    file = getattr(sys.modules.get(name), "__dict__", {}).get("__file__")
    return name == "__main__" or (isinstance(file, str) and is_own_file(file))


def own_modules() -> list[str]:
    """Return the names of the script's loaded modules, in the order of ``sys.modules``."""
    return list(filter(is_own_module, list(sys.modules)))


@cache
def is_own_file(file: str) -> bool:
    """Return whether a path is outside the standard library and the installed packages."""
    # Resolving the paths of thousands of library modules would take seconds.
    is_library = file.startswith(_STANDARD_LIBRARY) or any(one in file for one in _SITES)
    return not (is_library or is_installed(Path(file)))


class ReadNames:
    """The names that some functions of the script can read, on any of their branches."""

    def __init__(self) -> None:
        self.attributes: Final = set[str]()
        self.methods: Final = set[str](_IMPLICIT_CALLS)
        """The attributes that are called."""

        self.constants: Final = set[str]()
        self.globals: Final[dict[str, set[str]]] = {}
        self.functions: Final = set[CodeType]()
        self.imports: Final[dict[CodeType, list[str]]] = {}
        """The modules that each function, or one nested in it, may import."""

        self.layers: Final = set[int]()
        """The ids of the called modules of PyTorch itself, which read all their attributes."""

        self.executed: Final[dict[CodeType, Any]] = {}
        """The traced functions, also those of libraries, with the names of their modules."""

        self.late: Final = set[str]()
        """The attributes and keys that a step has turned out to read without naming them."""

        self.passed: Final = set[str]()
        """The variables that are used other than through a constant key or an attribute."""

        self._looped: Final = set[str]()
        self.computes_attributes = False
        self.loops_over_attributes = False
        self.is_compiled = False

    def add_late(self, names: Iterable[str]) -> None:
        """Treat some attributes and keys as if the step's own code named them."""
        self.late.update(names)
        self.attributes.update(self.late)
        self.constants.update(self.late)

    def may_loop_over(self, name: str) -> bool:
        """Return whether the code may read the values of a dict without using their keys."""
        return name in self._looped or (name in self.passed and "values" in self.methods)

    def _add_computed_reads(self, code: CodeType, steps: Sequence[Instruction]) -> None:
        if {"vars", "__dict__", "attrgetter"} & {*code.co_names}:
            self.computes_attributes = True
            self.loops_over_attributes |= "values" in code.co_names
        if not is_readable():
            texts = (*(one.argval for one in steps), *code.co_consts)
            self.passed.update(one.lstrip("_") for one in texts if isinstance(one, str))
            self._looped.update(self.passed)
            self.computes_attributes = True
            return
        for index, one in enumerate(steps[:-2]):
            if not (one.opname.startswith("LOAD") and isinstance(one.argval, str)):
                continue
            if one.argval in {"getattr", "hasattr"}:
                self.computes_attributes |= not _has_constant_name(steps[index + 2 :])
            start = index + (2 if one.opname == "LOAD_CONST" else 1)  # a key precedes its use
            if steps[start].argval in _LOOPS:
                self._looped.add(one.argval.lstrip("_"))
            if not _selects_constant(steps[start:]):
                self.passed.add(one.argval.lstrip("_"))

    def add(self, code: CodeType, module: str) -> None:
        """Add a function of a module, with its nested functions."""
        if code in self.functions:
            return
        self.functions.add(code)
        instructions = instructions_of(code)
        self._add_computed_reads(code, instructions)
        self.imports[code] = list(imported_modules(instructions, module))
        for instruction, following in pairwise(instructions):
            if instruction.opname == "LOAD_METHOD":
                self.methods.add(instruction.argval)
            elif instruction.opname in {"LOAD_ATTR", "IMPORT_FROM"}:
                if following.argval not in ADDITIONS:  # a step may share code with validation
                    self.attributes.add(instruction.argval)
            elif instruction.opname == "LOAD_GLOBAL":
                self.globals.setdefault(module, set()).add(instruction.argval)
        texts = {constant for constant in code.co_consts if isinstance(constant, str)}
        self.constants.update(texts)
        self.attributes.update(texts if {"getattr", "hasattr"} & {*code.co_names} else ())
        for constant in code.co_consts:
            if isinstance(constant, CodeType):
                self.add(constant, module)
                self.imports[code] += self.imports[constant]

    def reads(self, name: object, value: object) -> bool:
        """Return whether an attribute is read, directly or through the property of that name."""
        if not isinstance(name, str):
            return False
        names, is_callable = (
            (name, name.lstrip("_")),
            callable(value) or hasattr(type(value), "__get__"),
        )
        return any(one in self.attributes or (is_callable and one in self.methods) for one in names)

    @contextmanager
    def tracing(
        self, on_iteration: OnIteration | None = None, *, stops_at_compiler: bool = False
    ) -> Generator[None]:
        """Add the script's functions that this thread calls, also from within a library.

        ``torch.compile`` would run many times slower, and would try to compile the profiler.
        ``on_iteration`` gets each dict whose values or items a function requests.
        """
        called: dict[CodeType, Any] = {}

        def record(frame: FrameType, event: str, argument: Any) -> None:  # noqa: ANN401
            if event == "call":
                module = called[frame.f_code] = frame.f_globals.get("__name__")
                if stops_at_compiler and module == "torch._dynamo.eval_frame":
                    sys.setprofile(profiler)
            elif event == "c_call" and on_iteration and argument.__name__ in _LOOPS:
                owner: Any = argument.__self__
                if issubclass(owner.__class__, dict):
                    on_iteration(owner, frame)

        profiler = sys.getprofile()
        with paused_collection():
            if profiler is None or callable(profiler):  # cProfile could not be set again
                sys.setprofile(record)
            try:
                yield
            finally:
                if sys.getprofile() is record:
                    sys.setprofile(profiler)
                self.add_executed(called)

    def add_executed(self, called: dict[CodeType, Any]) -> None:
        """Add traced functions, with the names of their modules."""
        self.executed.update(called)
        for code, module in called.items():
            self.is_compiled |= code.co_qualname.startswith(_COMPILED_CALL)
            if is_own_module(module) and code.co_name not in {"<module>", "__init__"}:
                self.add(code, module)


@cache
def is_only_reported(code: CodeType, offset: int) -> bool:
    """Return whether an instruction's value reaches only statements that log or print."""
    if not is_readable():
        return False
    steps = instructions_of(code)
    starts = [max(index for index, one in enumerate(steps) if one.offset <= offset)]
    for start in starts:
        end = next((one for one in steps[start:] if _CONSUMER.search(one.opname)), steps[-1])
        if end.opname == "STORE_FAST":
            loads = (n for n, one in enumerate(steps) if one.opname == "LOAD_FAST")
            starts += [n for n in loads if steps[n].argval == end.argval and n not in starts]
        elif end.opname != "POP_TOP" or not REPORTER.fullmatch(_callee(steps[: start + 1])):
            return False
    return True


def _callee(steps: Sequence[Instruction]) -> str:
    """Return the last part of the dotted name with which the last statement begins."""
    first = max((n for n, one in enumerate(steps) if _CONSUMER.search(one.opname)), default=0)
    loads = [one for one in steps[first:] if one.opname.startswith("LOAD")]
    attributes = takewhile(lambda one: one.opname in {"LOAD_ATTR", "LOAD_METHOD"}, loads[1:])
    return str([*loads[:1], *attributes][-1].argval) if loads else ""


def _has_constant_name(steps: Sequence[Instruction]) -> bool:
    """Return whether the remaining arguments of a call are a constant and a simple default."""
    arguments = [one.opname for one in takewhile(lambda one: "CALL" not in one.opname, steps)]
    while arguments[:1] == ["LOAD_ATTR"]:  # the end of the preceding argument
        del arguments[0]
    is_simple = len(arguments) <= 2 and {"LOAD_ATTR", "LOAD_METHOD"}.isdisjoint(arguments)
    return is_simple and arguments[:1] == ["LOAD_CONST"]


def _selects_constant(steps: Sequence[Instruction]) -> bool:
    """Return whether some instructions take a constant key or attribute of the preceding value."""
    if steps[0].opname == "LOAD_CONST":
        return steps[1].opname.endswith("_SUBSCR")
    if steps[0].argval == "get":
        return _has_constant_name(steps[1:])
    return steps[0].opname == "LOAD_ATTR" and not hasattr(dict, steps[0].argval)


def own_code() -> Iterator[CodeType]:
    """Yield the code of the script's loaded modules, and of all their functions."""
    for name, module in reversed(list(sys.modules.items())):
        if is_own_module(name):
            with suppress(OSError, SyntaxError, ValueError, KeyError, TypeError):
                file = vars(module)["__file__"]
                source = Path(file).read_bytes()
                yield from nested_code(compile(source, file, "exec", dont_inherit=True))
