"""Decides from the source whether a Python value can affect the code that follows.

A loss may read a number only to log it, or test a condition only to raise an error. Such a read has
no effect on the gradient. The search follows the value through expressions and local variables.
Any other use counts, and so does code without a source.
"""

import ast
import linecache
import os
from collections.abc import Iterable
from enum import IntEnum
from functools import lru_cache
from itertools import islice
from pathlib import Path
from types import CodeType, FrameType
from typing import Final, TypeAlias

_OUTPUT_FUNCTIONS: Final = frozenset({
    "add_figure", "add_histogram", "add_image", "add_images", "add_scalar", "add_scalars",
    "add_text", "debug", "dump", "error", "exit", "info", "log", "log_dict", "log_image",
    "log_metric", "log_metrics", "print", "save_image", "send", "sendall", "sendto",
    "set_description", "set_postfix", "sleep", "warn", "warning", "warning_once", "write",
    "writerow",
})  # fmt: skip
_MATHEMATICS: Final = frozenset({"math", "np", "numpy", "torch"})
"""The owners of a ``log`` that is a logarithm."""

_METRIC_STORES: Final = ("._metrics[", "._total_train_tokens")
"""The attributes in which TRL's trainers and their subclasses collect the values to log."""

_Position: TypeAlias = tuple[int, int]


class ValueUse(IntEnum):
    """The furthest effect of a value."""

    REPORTED = 0
    """It reaches only logs and errors."""

    FURTHER_RESULT = 1
    """The function returns it after its first result, as a loss returns a weight or a metric."""

    RETURNED = 2
    OTHER = 3
    TESTED = 4
    """It decides a branch that has more than logs and errors."""


def use_of(frame: FrameType, *, is_further_result: bool = False) -> ValueUse:
    """Return the use of the value that a frame's current instruction computes.

    With ``is_further_result``, that is a call, and its first result does not count.
    """
    positions = islice(frame.f_code.co_positions(), frame.f_lasti // 2, None)
    line, last_line, column, last_column = next(positions)
    if line is None or last_line is None or column is None or last_column is None:
        return ValueUse.OTHER
    span = (line, column), (last_line, last_column)
    return _use_at(frame.f_code.co_filename, *span, is_further_result=is_further_result)


def may_return_value(function: object) -> bool:
    """Return False if a function's source shows that its result is always None."""
    code = getattr(getattr(function, "func", function), "__code__", None)
    found = None if code is None else _parsed(code.co_filename).function_at(code.co_firstlineno)
    nodes = () if found is None else ast.walk(found)
    return found is None or any(isinstance(one, ast.Return) and one.value for one in nodes)


def is_own_code(code: CodeType, directory: Path) -> bool:
    """Return whether a function is in a program's directory, but not in an environment there."""
    path = os.path.abspath(code.co_filename)
    inner = path.removeprefix(f"{directory}{os.sep}")
    return inner != path and "site-packages" not in inner and not inner.startswith("<")


@lru_cache(maxsize=1024)
def _use_at(path: str, start: _Position, end: _Position, *, is_further_result: bool) -> ValueUse:
    source = _parsed(path)
    if (node := source.node_around(start, end)) is None:
        return ValueUse.OTHER
    return source.use_of_further(node) if is_further_result else source.use_of(node, frozenset())


@lru_cache(maxsize=4)
def _parsed(path: str) -> "_Source":
    try:
        return _Source(ast.parse("".join(linecache.getlines(path))))
    except SyntaxError:  # the file has been edited since its import
        return _Source(ast.parse(""))


class _Source:
    """The syntax tree of a file. ``followed`` has the variables whose uses are being examined."""

    def __init__(self, tree: ast.Module) -> None:
        self._parents: Final = {
            child: node for node in ast.walk(tree) for child in ast.iter_child_nodes(node)
        }

    def function_at(self, line: int) -> ast.FunctionDef | None:
        """Return the function without decorators that begins in a line."""
        functions = (one for one in self._parents if isinstance(one, ast.FunctionDef))
        return next((one for one in functions if one.lineno == line), None)

    def node_around(self, start: _Position, end: _Position) -> ast.AST | None:
        """Return the innermost expression or statement that contains a span."""
        found = None
        for node in self._parents:  # outer nodes come first
            if isinstance(node, ast.expr | ast.stmt):
                node_end = node.end_lineno or 0, node.end_col_offset or 0
                if (node.lineno, node.col_offset) <= start and end <= node_end:
                    found = node
        return found

    def use_of(self, node: ast.AST, followed: frozenset[str]) -> ValueUse:
        """Return the use of a value that an expression computes or a statement gets."""
        parent = self._parents.get(node)
        if isinstance(node, ast.stmt):
            return self._effect_of(node, followed)
        if parent is None or isinstance(node, ast.NamedExpr | ast.Yield | ast.YieldFrom):
            return ValueUse.OTHER
        if isinstance(parent, ast.Lambda):
            return ValueUse.REPORTED if _is_output(node) else ValueUse.RETURNED
        is_result = isinstance(self._parents.get(parent), ast.Return | ast.Lambda)
        if is_result and _is_further_item(node, parent):
            return ValueUse.FURTHER_RESULT
        use = self.use_of(parent, followed)
        is_test = node is getattr(parent, "test", None)
        return ValueUse.TESTED if is_test and use > ValueUse.FURTHER_RESULT else use

    def use_of_further(self, call: ast.AST) -> ValueUse:
        """Return the use of a call's results after the first."""
        match self._parents.get(call):
            case ast.Return() | ast.Lambda():
                return ValueUse.FURTHER_RESULT
            case ast.Assign([ast.Tuple([ast.Name(), *further])]):
                return _furthest(self._use_of_target(one, frozenset()) for one in further)
            case _:
                return self.use_of(call, frozenset())

    def _effect_of(self, statement: ast.stmt, followed: frozenset[str]) -> ValueUse:
        uses: Iterable[ValueUse] = [ValueUse.OTHER]
        match statement:
            case ast.Assert() | ast.Raise() | ast.Pass():
                uses = []
            case ast.Expr(value) if _is_output(value):
                uses = []
            case ast.Return():
                uses = [ValueUse.RETURNED]
            case ast.If(_, body, orelse) | ast.For(_, _, body, orelse):
                uses = (self._effect_of(one, followed) for one in (*body, *orelse))
            case ast.Assign(targets):
                uses = (self._use_of_target(one, followed) for one in targets)
            case ast.AugAssign(target) | ast.AnnAssign(target):
                uses = [self._use_of_target(target, followed)]
            case _:
                pass
        return _furthest(uses)

    def _use_of_target(self, target: ast.expr, followed: frozenset[str]) -> ValueUse:
        if isinstance(target, ast.Tuple):
            return _furthest(self._use_of_target(one, followed) for one in target.elts)
        if _is_metric_store(ast.unparse(target)):
            return ValueUse.REPORTED
        function, is_item = self._function_of(target), isinstance(target, ast.Subscript)
        target = target.value if isinstance(target, ast.Subscript) else target
        if not isinstance(target, ast.Name) or function is None:
            return ValueUse.OTHER
        if target.id in followed:
            return ValueUse.REPORTED
        nodes = list(ast.walk(function))
        is_shared = any(_declares(one, target.id) for one in nodes)
        if is_shared or (is_item and not any(_creates_dict(one, target.id) for one in nodes)):
            return ValueUse.OTHER
        names = (one for one in nodes if isinstance(one, ast.Name) and one.id == target.id)
        reads = (one for one in names if isinstance(one.ctx, ast.Load))
        return _furthest(self.use_of(one, followed | {target.id}) for one in reads)

    def _function_of(self, node: ast.AST) -> ast.FunctionDef | None:
        parent = self._parents.get(node)
        if parent is None or isinstance(parent, ast.FunctionDef):
            return parent
        return self._function_of(parent)


def _furthest(uses: Iterable[ValueUse]) -> ValueUse:
    return max(uses, default=ValueUse.REPORTED)


def _is_further_item(node: ast.AST, container: ast.AST) -> bool:
    match container:
        case ast.Tuple([_, *further]):
            return node in further
        case ast.Dict(keys, values):
            names = [key.value if isinstance(key, ast.Constant) else None for key in keys]
            return "loss" in names and node is not values[names.index("loss")]
        case _:
            return False


def _declares(node: ast.AST, name: str) -> bool:
    return isinstance(node, ast.Global | ast.Nonlocal) and name in node.names


def _creates_dict(node: ast.AST, name: str) -> bool:
    match node:
        case ast.Assign([ast.Name(target)], ast.Dict()):
            return target == name
        case _:
            return False


def _is_output(node: ast.AST) -> bool:
    if not isinstance(node, ast.Call):
        return False
    if any(isinstance(one, ast.NamedExpr) for one in ast.walk(node)):
        return False
    owner, _, name = ast.unparse(node.func).rpartition(".")
    if name == "append":
        return _is_metric_store(owner)
    return name in _OUTPUT_FUNCTIONS and owner not in _MATHEMATICS


def _is_metric_store(source: str) -> bool:
    return any(name in source for name in _METRIC_STORES)
