"""The syntax tree of a project's file, for the searches that precede its code."""

import ast
import warnings
from collections.abc import Iterator
from contextlib import suppress
from typing import Final, TypeVar

from greedw_p2p.compute.shipping.imports import PARSE_ERRORS

_Node = TypeVar("_Node", bound=ast.AST)


class SourceTree:
    """A file's nodes with their parents. An invalid file has none: its import reports the error."""

    def __init__(self, path: str, source: str | bytes) -> None:
        self.path: Final = path
        self.parents: Final[dict[ast.AST, ast.AST]] = {}
        self._locals: dict[ast.AST, set[str]] = {}
        with suppress(*PARSE_ERRORS), warnings.catch_warnings(action="ignore"):
            for node in ast.walk(ast.parse(source)):
                self.parents.update(dict.fromkeys(ast.iter_child_nodes(node), node))

    def find(self, kind: type[_Node]) -> list[_Node]:
        """Return the nodes of a class."""
        return [node for node in self.parents if isinstance(node, kind)]

    def ancestors(self, node: ast.AST) -> Iterator[ast.AST]:
        """Yield the nodes that contain a node, innermost first."""
        while node in self.parents:
            node = self.parents[node]
            yield node

    def functions_around(self, node: ast.AST) -> list[ast.FunctionDef]:
        """Return the functions that contain a node, innermost first."""
        return [one for one in self.ancestors(node) if isinstance(one, ast.FunctionDef)]

    def scope_of(self, name: ast.Name) -> ast.FunctionDef | None:
        """Return the function of a local variable, or None for a global one."""
        for function in self.functions_around(name):
            if function not in self._locals:
                self._locals[function] = _local_names(function)
            if name.id in self._locals[function]:
                return function
        return None


def last_name(node: ast.AST) -> str:
    """Return the last part of a dotted name, or an empty text for another node."""
    match node:
        case ast.Name(id=name) | ast.Attribute(attr=name):
            return name
        case _:
            return ""


def _local_names(function: ast.FunctionDef) -> set[str]:
    bound = set[str]()
    declared = set[str]()
    for node in ast.walk(function):
        match node:
            case ast.arg(arg=name) | ast.Name(id=name, ctx=ast.Store()):
                bound.add(name)
            case ast.Global(names=names) | ast.Nonlocal(names=names):
                declared.update(names)
            case _:
                pass
    return bound - declared
