"""Finds out from its source whether a training step may return None, which skips its batch.

The script decides that for a whole batch, so such a batch cannot be split. No test on samples can
show it, because the condition is usually rare. If the analysis misses a case, the job fails at the
first part of a batch that is skipped (``member/program.py``).
"""

import ast
import linecache
from collections.abc import Callable, Iterator, Sequence
from types import CodeType, FrameType
from typing import Any, Final

from greedw_p2p.compute.programs.profiling import profiling
from greedw_p2p.compute.programs.type_guards import is_mapping
from greedw_p2p.compute.pytorch.tensors import torch
from greedw_p2p.scripts.script_code.origins import package_name

_IGNORED_PACKAGES: Final = frozenset({"greedw_p2p", "torch", "torchmetrics"})
"""Packages whose functions pass a loss on, and never skip a batch."""


def may_return_none(step: Callable[[], object]) -> bool:
    """Call a step, and examine each function that has returned its result."""
    returned: list[tuple[CodeType, object]] = []

    def record(frame: FrameType, event: str, value: Any) -> None:  # noqa: ANN401
        package = package_name(frame)
        if event != "return" or package in _IGNORED_PACKAGES:
            return
        if value.numel() == 1 if torch.is_tensor(value) else is_mapping(value):
            returned.append((frame.f_code, value))

    with profiling(record):
        result = step()
    return result is None or any(_has_none_path(code) for code, one in returned if one is result)


def _has_none_path(code: CodeType) -> bool:
    for node in ast.walk(ast.parse("".join(linecache.getlines(code.co_filename)))):
        if isinstance(node, ast.Lambda) and node.lineno == code.co_firstlineno:
            return None in _alternatives(node.body)
        if isinstance(node, ast.FunctionDef):
            first_line = node.decorator_list[0].lineno if node.decorator_list else node.lineno
            if first_line == code.co_firstlineno:
                return _falls_through(node.body) or _returns_none(node)
    return False


def _returns_none(function: ast.FunctionDef) -> bool:
    """Return whether a function returns None, or a variable to which it assigns None."""
    returned, optional = set[str | None](), set[str | None]([None])
    for node in _own_nodes(function):
        match node:
            case ast.Return(value):
                returned |= _alternatives(value)
            case ast.Assign(targets, value) if None in _alternatives(value):
                optional.update(*map(_alternatives, targets))
            case ast.AnnAssign(target, _, value) if value and None in _alternatives(value):
                optional |= _alternatives(target)
            case _:
                pass
    return bool(returned & optional)


def _own_nodes(parent: ast.AST) -> Iterator[ast.AST]:
    for node in ast.iter_child_nodes(parent):
        if not isinstance(node, ast.FunctionDef):
            yield node
            yield from _own_nodes(node)


def _alternatives(value: ast.expr | None) -> set[str | None]:
    """Return the variables that an expression may evaluate to, and None if it may be None."""
    match value:
        case None | ast.Constant(None):
            return {None}
        case ast.Name(name):
            return {name}
        case ast.IfExp(_, body, otherwise):
            return _alternatives(body) | _alternatives(otherwise)
        case _:
            return set()


def _falls_through(block: Sequence[ast.stmt]) -> bool:
    match block[-1] if block else None:
        case ast.Return() | ast.Raise():
            return False
        case ast.If(_, body, otherwise):
            return _falls_through(body) or _falls_through(otherwise)
        case ast.With(_, body):
            return _falls_through(body)
        case ast.Try(body, handlers, otherwise):
            return any(map(_falls_through, (otherwise or body, *(one.body for one in handlers))))
        case _:
            return True
