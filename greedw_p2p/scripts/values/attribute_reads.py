"""Finds out from a script's source whether code outside its training step reads a value."""

import ast
import inspect
import linecache
import sys
import sysconfig
import textwrap
from collections.abc import Collection, Generator, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cached_property
from types import FrameType
from typing import Any, Final

from greedw_p2p.compute.programs.profiling import profiling

_FRAMEWORKS: Final = frozenset({
    "builtins", "greedw", "greedw_cli", "greedw_daemon", "greedw_p2p", "lightning",
    "pytorch_lightning", "torch", "torchmetrics",
})  # fmt: skip
_LIST_WRITES: Final = frozenset({"append", "clear", "extend"})
_METRIC_READS: Final = frozenset({"compute", "items", "metric_state", "plot", "values"})
_LOGGING_CALLS: Final = frozenset({"log", "log_dict"})
_BATCH_END: Final = "on_train_batch_end"

Function = tuple[str, str]
"""The file and the name of a function."""


@contextmanager
def called_functions() -> Generator[set[Function]]:
    """Yield a set that receives the functions which run in the context."""
    called = set[Function]()

    def add(frame: FrameType, event: str, _value: object) -> None:
        if event == "call":
            called.add((frame.f_code.co_filename, frame.f_code.co_name))

    with profiling(add):
        yield called


class AttributeReads:
    """Searches the project's files and the classes of a module and its callbacks."""

    def __init__(
        self, module: object, callbacks: Sequence[object], excluded: Collection[Function]
    ) -> None:
        """The search omits the ``excluded`` functions."""
        self._module_classes = _own_classes(module)
        self._classes = [kind for one in (module, *callbacks) for kind in _own_classes(one)]
        self._excluded = excluded

    def reads_list(self, name: str) -> bool:
        """Return whether an attribute is used other than to add or remove items."""
        return any(
            not (isinstance(user, ast.Attribute) and user.attr in _LIST_WRITES)
            for user in self._users(name)
        )

    def reads_metric(self, name: str) -> bool:
        """Return whether the metric or collection in an attribute is computed or logged."""
        return any(
            isinstance(user, ast.Dict | ast.For | ast.comprehension | ast.List | ast.Tuple)
            or (isinstance(user, ast.Attribute) and user.attr in _METRIC_READS)
            or (isinstance(user, ast.Call) and _called_name(user) in _LOGGING_CALLS)
            for user in self._users(name)
        )

    def reads_output(self, key: str) -> bool:
        """Return whether a hook may read an entry of the dict that ``training_step`` returns."""
        for kind in self._classes:
            if (hook := vars(kind).get(_BATCH_END)) is None:
                continue
            try:
                tree = ast.parse(textwrap.dedent(inspect.getsource(hook)))
            except (OSError, SyntaxError, TypeError):
                return True
            # The hook of a callback gets the trainer and the module before the output.
            position = 1 if kind in self._module_classes else 3
            signature = inspect.getfullargspec(inspect.unwrap(hook))
            name = next(iter(signature.args[position:]), signature.varargs)
            parents = {child: one for one in ast.walk(tree) for child in ast.iter_child_nodes(one)}
            uses = (one for one in parents if isinstance(one, ast.Name) and one.id == name)
            if any(_may_read(key, use, parents) for use in uses):
                return True
        return False

    def _users(self, name: str) -> Iterator[ast.AST]:
        """Yield the expressions that use an attribute or an item of it."""
        for node, parent in self._parents.items():
            if isinstance(node, ast.Attribute) and node.attr == name:
                user, used = parent, _is_loaded(node)
                while isinstance(user, ast.Subscript):
                    user, used = self._parents[user], _is_loaded(user)
                if used:
                    yield user
            is_name = isinstance(node, ast.Constant) and node.value == name
            if is_name and isinstance(parent, ast.Call) and _called_name(parent) == "getattr":
                yield self._parents[parent]

    @cached_property
    def _parents(self) -> dict[ast.AST, ast.AST]:
        paths = sysconfig.get_paths()
        installed = tuple(paths[name] for name in ("stdlib", "purelib", "platlib"))
        own = {kind.__module__ for kind in self._classes}
        parents: dict[ast.AST, ast.AST] = {}
        for name, module in list(sys.modules.items()):
            file: Any = getattr(module, "__dict__", {}).get("__file__")
            if not isinstance(file, str) or name.partition(".")[0] in _FRAMEWORKS:
                continue
            if name in own or not (file.startswith(installed) or "site-packages" in file):
                with suppress(SyntaxError, ValueError):
                    self._add(ast.parse("".join(linecache.getlines(file))), file, parents)
        return parents

    def _add(self, tree: ast.AST, file: str, parents: dict[ast.AST, ast.AST]) -> None:
        pending = [tree]
        while pending:
            node = pending.pop()
            if not (isinstance(node, ast.FunctionDef) and (file, node.name) in self._excluded):
                for child in ast.iter_child_nodes(node):
                    parents[child] = node
                    pending.append(child)


def _own_classes(owner: object) -> list[type]:
    return [k for k in type(owner).__mro__ if k.__module__.partition(".")[0] not in _FRAMEWORKS]


def _is_loaded(node: ast.AST) -> bool:
    return isinstance(getattr(node, "ctx", None), ast.Load)


def _called_name(call: ast.Call) -> str:
    function = call.func
    return function.attr if isinstance(function, ast.Attribute) else getattr(function, "id", "")


def _may_read(key: str, use: ast.AST, parents: dict[ast.AST, ast.AST]) -> bool:
    """Return whether one use of a dict may read a key."""
    user, index = parents[use], None
    if isinstance(user, ast.Subscript):
        index = user.slice
    elif isinstance(user, ast.Attribute) and isinstance(call := parents[user], ast.Call):
        index = call.args[0] if user.attr == "get" and call.args else None
    elif isinstance(user, ast.Starred):
        return _may_read(key, user, parents)
    elif isinstance(user, ast.Call):
        return _called_name(user) not in {_BATCH_END, "isinstance"}
    elif isinstance(user, ast.Compare | ast.Delete):
        return False
    return not isinstance(index, ast.Constant) or index.value == key or type(index.value) is int
