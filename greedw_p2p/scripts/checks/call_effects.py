"""The names through which some functions cause effects, as opposed to computing results.

A library that computes is called for its result. A tracker is called for its effect, as in the
statement ``run.emit(value)``, or by a name such as ``log``. The search follows such a receiver back
through variables, arguments and returned values. It compares only names, so it may find too many.
"""

import ast
from collections import defaultdict
from collections.abc import Container, Iterator, Mapping
from functools import cache
from pathlib import Path
from types import CodeType
from typing import Final

from greedw_p2p.scripts.checks.failed_checks import Unknown, attempt
from greedw_p2p.scripts.script_code.bytecode import nested_code
from greedw_p2p.scripts.script_code.own_code import REPORTER

_DATA_METHODS: Final = ("_", ".backward", ".pop", ".register_hook", ".retain_grad")
"""The endings of methods that change a tensor or a batch. ``_`` marks an in-place operation."""


def names_in(code: CodeType) -> set[str]:
    """Return the attributes and outer variables that a function names."""
    return {name for one in nested_code(code) for name in (*one.co_names, *one.co_freevars)}


def effect_names(functions: Mapping[CodeType, str], of_loss: Container[CodeType]) -> set[str]:
    """Return the names that lead to an effect. Each function comes with its variable's name.

    That name is empty if no code uses the function's result. ``NAME()`` stands for its arguments.
    In a function ``of_loss``, a discarded result or a reporting name suffices. The others need
    both, because readers of data have calls such as ``video.seek(0)`` and ``rate = info(path)``.
    """
    sources, parse = defaultdict[str, set[str]](set), cache(_syntax_of)
    indexed = set[str]()
    for code, variable in functions.items():
        nodes = attempt(parse, code.co_filename)
        trees = [] if isinstance(nodes, Unknown) else nodes[code.co_firstlineno]
        if not trees:  # without its source, any call may have an effect
            sources[""] |= names_in(code)
        for node in (one for tree in trees for one in ast.walk(tree)):
            for target, source in _flows(node, {variable, code.co_name}):
                if target or code in of_loss or _reports(node):
                    sources[target].add(source)
            if code not in of_loss:
                continue
            if isinstance(node, ast.Call) and _reports(node):
                sources[""].update(_receivers(node))
            if isinstance(node, ast.Subscript) and isinstance(node.ctx, ast.Store):
                indexed.update(_receivers(node))
    found = pending = sources[""]
    while pending := {one for name in pending for one in sources[name]} - found:
        found = found | pending
    return {name.removeprefix(".") for name in found | indexed}


def _reports(node: ast.AST) -> bool:
    """Return whether a node is a call such as ``run.log(value)``, and unlike ``tensor.log()``."""
    match node:
        case ast.Expr(value):
            return _reports(value)
        case ast.Call(ast.Name(name) | ast.Attribute(_, name), arguments, keywords):
            return bool((arguments or keywords) and REPORTER.fullmatch(name))
        case _:
            return False


def _syntax_of(file: str) -> dict[int, list[ast.AST]]:
    """Return the functions of a file by their first lines."""
    functions = defaultdict[int, list[ast.AST]](list)
    for node in ast.walk(ast.parse(Path(file).read_bytes())):
        if isinstance(node, ast.FunctionDef | ast.Lambda):
            functions[[*getattr(node, "decorator_list", ()), node][0].lineno].append(node)
    return functions


def _flows(node: ast.AST, function: set[str]) -> Iterator[tuple[str, str]]:
    """Yield pairs of a name and a source of its value. The name "" receives discarded results."""
    targets: list[str] = []
    sources: list[str] = []
    match node:
        case ast.Expr(ast.Call(callee)) if "".join(_receivers(callee)).endswith(_DATA_METHODS):
            pass
        case ast.Expr(value) | ast.Assign([ast.Name("_")], value):
            targets, sources = [""], _receivers(value)
        case ast.Assign(variables, value):
            targets, sources = _variables(*variables), _receivers(value)
        case (
            ast.AnnAssign(variable, _, ast.expr() as value)
            | ast.NamedExpr(variable, value)
            | ast.For(variable, value)
            | ast.comprehension(variable, value)
            | ast.withitem(value, ast.expr() as variable)
        ):
            targets, sources = _variables(variable), _receivers(value)
        case ast.alias(name, str(alias)):
            targets, sources = [alias], name.split(".")
        case ast.Return(ast.expr() as value) | ast.Lambda(_, value):
            targets, sources = [*function, *(f".{one}" for one in function)], _receivers(value)
        case ast.arg(name) if name != "self":
            targets, sources = [name], [f"{one}()" for one in function]
        case ast.Call(callee, arguments, keywords):
            passed = *arguments, *(one.value for one in keywords)
            targets = [f"{one.removeprefix('.')}()" for one in _receivers(callee)[-1:]]
            sources = [name for one in passed for name in _receivers(one)]
        case _:
            pass
    return ((target, source) for target in targets for source in sources)


def _variables(*targets: ast.expr) -> list[str]:
    nodes = (node for target in targets for node in ast.walk(target))
    return [n.id for n in nodes if isinstance(n, ast.Name) and isinstance(n.ctx, ast.Store)]


def _receivers(node: ast.expr) -> list[str]:
    """Return the names on the way to a value: a, .b and .d for ``a.b[c].d(e)``."""
    match node:
        case ast.Name(name):
            return [name]
        case ast.Attribute(inner, name):
            return [*_receivers(inner), f".{name}"]
        case ast.Call(inner) | ast.Subscript(inner) | ast.ListComp(inner):
            return _receivers(inner)
        case ast.BoolOp(_, values) | ast.Tuple(values) | ast.List(values):
            return [name for one in values for name in _receivers(one)]
        case ast.IfExp(_, first, second):
            return [*_receivers(first), *_receivers(second)]
        case _:
            return []
