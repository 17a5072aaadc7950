"""Finds assignments to a library's attributes that bypass ``greedw_p2p.compute.patches``.

The rule has no types. It recognizes a library by an import, a module parameter or an alias of
these, and a replaced method by a value that is a function.
"""

import ast
import re
from collections.abc import Iterator

from tests.support.conventions.source_rules import Finding

SETTINGS = re.compile(
    r"sys\.(argv|dont_write_bytecode|last_value|std(in|out|err))|tempfile\.tempdir"
    r"|torch\.backends\..*|module\.training"
)
"""Documented variables, which hold data and no code."""

_MODULE_PARAMETERS = {"module", "package", "numpy", "torch"}
_WRAPPERS = {"classmethod", "property", "staticmethod"}


def unregistered_patches(tree: ast.Module) -> Iterator[Finding]:
    """Yield each assigned or deleted attribute, and each use of ``setattr`` and ``delattr``."""
    nodes = list(ast.walk(tree))
    libraries = _library_names(nodes)
    functions = {one.name for one in nodes if isinstance(one, ast.FunctionDef)}
    functions -= {one.arg for one in nodes if isinstance(one, ast.arg)}
    functions -= {ast.unparse(target) for target, _ in _assignments(nodes)}
    methods = {target for target, value in _assignments(nodes) if _is_function(value, functions)}
    for node in nodes:
        match node:
            case ast.Name(id="setattr" | "delattr" as name):
                yield node.lineno, name
            case (
                ast.Attribute(ctx=ast.Store() | ast.Del(), value=owner)
                | ast.Subscript(
                    ctx=ast.Store() | ast.Del(),
                    value=ast.Call(func=ast.Name(id="vars"), args=[owner])
                    | ast.Attribute(attr="__dict__", value=owner),
                )
            ):
                is_method = node in methods and ast.unparse(owner) != "self"
                is_patch = is_method or _is_library(owner, libraries)
                if is_patch and not SETTINGS.fullmatch(ast.unparse(node)):
                    yield node.lineno, ast.unparse(node)


def _library_names(nodes: list[ast.AST]) -> set[str]:
    names = set(_MODULE_PARAMETERS)
    for node in nodes:
        match node:
            case ast.Import() | ast.ImportFrom() if " greedw" not in ast.unparse(node):
                names.update((one.asname or one.name).partition(".")[0] for one in node.names)
            case ast.arg(arg=name, annotation=ast.Name(id="ModuleType")):
                names.add(name)
    for target, value in _assignments(nodes):
        if isinstance(target, ast.Name) and _is_library(value, names):
            names.add(target.id)
    return names


def _assignments(nodes: list[ast.AST]) -> Iterator[tuple[ast.expr, ast.expr]]:
    for node in nodes:
        match node:
            case ast.Assign(targets=[ast.Tuple(elts=targets)], value=ast.Tuple(elts=values)):
                yield from zip(targets, values, strict=False)
            case ast.Assign(targets=targets, value=value):
                yield from ((target, value) for target in targets)
            case ast.AnnAssign(value=ast.expr()) | ast.NamedExpr():
                yield node.target, node.value


def _is_library(node: ast.expr, names: set[str]) -> bool:
    match node:
        case ast.Name(id=name):
            return name in names
        case (
            ast.Attribute(value=inner)
            | ast.Subscript(value=inner)
            | ast.Call(func=ast.Name(id="getattr"), args=[inner, *_])
            | ast.Call(func=ast.Name(id="cast"), args=[_, inner])
        ):
            return _is_library(inner, names)
        case ast.Call(func=function):
            return ast.unparse(function).endswith(("import_module", "sys.modules.get"))
    return False


def _is_function(node: ast.expr, functions: set[str]) -> bool:
    match node:
        case ast.Name(id=name):
            return name in functions
        case ast.Call(func=ast.Name(id=name)):
            return name in _WRAPPERS
    return isinstance(node, ast.Lambda)
