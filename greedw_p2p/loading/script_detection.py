"""Recognizes a training script that is given in place of a program, before it trains.

The source decides for most files. Any other script is stopped at its first optimizer step.
"""

import ast
import re
from collections.abc import Generator, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final

from greedw_p2p.compute.import_hooks import after_import
from greedw_p2p.compute.program_errors import ProgramError, shell_word
from greedw_p2p.compute.shipping.bundle import Bundle

_FUNCTIONS: Final = ("model", "data", "loss")
_TRAINING_CALLS: Final = frozenset({"backward", "gradient", "loss"})
_ANY_NAME: Final = frozenset({"*", "__getattr__", "exec", "globals"})
"""A module that defines or uses one of these can have names that its source does not show."""

_MAY_STEP: Final = re.compile(rb"\.step\b|\bgreedw\b")
_TRAINS: Final = re.compile(rb"\bgreedw\.train\b|\bgreedw import|Trainer\b|\.backward\(")
_DEFINITION: Final = re.compile(rb"^def (\w+)", re.MULTILINE)
_LOOPS: Final = ast.For, ast.While
_SCOPES: Final = ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef, ast.Lambda


class ScriptError(ProgramError):
    """A file is no program, so it must not be run again."""


def check_source(source: Bundle) -> None:
    """Raise ScriptError if the main file cannot be a program."""
    tree = ast.parse(source.files[source.main])
    nodes = list(_executed(tree))
    loops = (node for node in nodes if isinstance(node, _LOOPS))
    in_loops = {inner for loop in loops for inner in _executed(loop)}
    names = _defined_names(nodes) | _assigned_names(tree, set(nodes) - in_loops)
    missing = [name for name in _FUNCTIONS if name not in names]
    if missing and names.isdisjoint(_ANY_NAME):
        raise ScriptError(
            f"{source.main} defines no function {missing[0]}(), so it is not a program",
            hint=f"{_run_hint(source.main)}. A program defines model(), data() and loss()",
        )
    if any(_called_name(node) in _TRAINING_CALLS for node in in_loops):
        raise _training_error(source.main)


def is_training_script(source: Bundle) -> bool:
    """Return whether a main file is meant to train by itself, and not as a program.

    Scripts often have variables or modules with the names of a program's functions.
    """
    nodes = list(_executed(ast.parse(source.files[source.main])))
    functions = {node.name for node in nodes if isinstance(node, ast.FunctionDef)}
    imports = (node for node in nodes if isinstance(node, ast.ImportFrom))
    imported = {alias.asname or alias.name for node in imports for alias in node.names}
    if "*" in imported:
        found = (name for text in source.files.values() for name in _DEFINITION.findall(text))
        imported.update(name.decode() for name in found)
    is_program = (functions | imported).issuperset(_FUNCTIONS)
    if not _TRAINS.search(source.files[source.main]):  # a program may lack a function by mistake
        is_program |= len(functions.intersection(_FUNCTIONS)) > 1
    return not is_program and any(map(_TRAINS.search, source.files.values()))


def defines_functions(source: Bundle) -> bool:
    """Return whether the main file defines or imports all functions of a program by name."""
    tree = ast.parse(source.files[source.main])
    return _defined_names(list(_executed(tree))).issuperset(_FUNCTIONS)


def may_step(source: Bundle) -> bool:
    """Return whether code that uses no training framework could make an optimizer step."""
    return any(map(_MAY_STEP.search, source.files.values()))


@contextmanager
def refusing_training(path: Path) -> Generator[None]:
    """Raise ScriptError at a step of a PyTorch optimizer, while the block imports a file."""
    is_importing = True

    def refuse(*_: object) -> None:
        if is_importing:
            raise _training_error(path.name)

    def watch(module: Any) -> None:  # noqa: ANN401
        hooks.enter_context(module.register_optimizer_step_pre_hook(refuse))

    with ExitStack() as hooks:
        after_import("torch.optim.optimizer", watch)
        try:
            yield
        finally:
            is_importing = False  # PyTorch may be imported only later


def _training_error(name: str) -> ScriptError:
    return ScriptError(
        f"{name} trains when it is imported, so it is a script and not a program",
        hint=f'{_run_hint(name)}. In a program, put such code under if __name__ == "__main__"',
    )


def _run_hint(name: str) -> str:
    return f"start a training script with: greedw run {shell_word(name)}"


def _executed(root: ast.AST) -> Iterator[ast.AST]:
    """Yield the nodes that an import may execute in the scope of the module."""
    pending = [root]
    while pending:
        yield (node := pending.pop())
        if isinstance(node, ast.If) and ast.unparse(node.test) == "__name__ == '__main__'":
            pending += node.orelse
        elif not isinstance(node, _SCOPES):
            pending += ast.iter_child_nodes(node)


def _defined_names(nodes: list[ast.AST]) -> set[str]:
    kinds = ast.FunctionDef, ast.ClassDef
    defined = {node.name for node in nodes if isinstance(node, kinds)}
    return defined | {node.asname or node.name for node in nodes if isinstance(node, ast.alias)}


def _assigned_names(tree: ast.Module, nodes: set[ast.AST]) -> set[str]:
    """Return the names that some nodes assign, and those that any function may assign."""
    variables = (node for node in nodes if isinstance(node, ast.Name))
    names = {node.id for node in variables if isinstance(node.ctx, ast.Store)}
    for node in ast.walk(tree):
        if isinstance(node, ast.Global):
            names.update(node.names)
        elif isinstance(node, ast.Name) and node.id in _ANY_NAME:
            names.add(node.id)
    return names


def _called_name(node: ast.AST) -> str:
    match node:
        case ast.Call(func=ast.Name(id=name) | ast.Attribute(attr=name)):
            return name
        case _:
            return ""
