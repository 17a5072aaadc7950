"""Recognizes in a script's source the exits that ask for torchrun, and those that protect files.

A parent's exit normally ends the run, because a rank would skip the parent's checks. The exception
is an exit that a missing variable of torchrun has caused. No hook observes every kind of exit, so
the supervisor looks for that exit's message in the command's output.
"""

import ast
import re
from collections.abc import Callable, Iterator
from typing import Final

from greedw_cli.scripts.rank_start.orders import QUOTED_VARIABLE
from greedw_cli.scripts.rank_start.source_tree import SourceTree, last_name

EXIT: Final = re.compile(r"return\b|raise SystemExit|[\w.]*exit\(")
SEVERAL: Final = re.compile(r"\S+ (> 1|>= 2)")
"""Matches a test for several devices."""

_FILE_TEST: Final = re.compile(r"\b(l?exists|is_?(dir|file)|(list|iter|scan)dir|[ir]?glob|stat)\b")
_LAUNCHER: Final = re.compile(r"RANK|WORLD_SIZE|(?i:torchrun|launch|distributed|\bddp\b)")
_DEVICE_COUNT: Final = re.compile(r"\bdevice_count\b")
_REPORT: Final = re.compile(
    r"print\w*|write|format|warning|critical|_?exit|\w*([Ee]rror|Exit|Exception)"
)


def launcher_requests(tree: SourceTree, text_behind: Callable[[ast.AST], str]) -> Iterator[str]:
    """Yield a pattern for the output of each exit that a missing variable of torchrun causes.

    ``text_behind`` returns the names and constants from which an expression is computed.
    """

    def tests_rank(test: ast.expr) -> bool:
        text = text_behind(test)
        return bool(re.search(QUOTED_VARIABLE, text)) and not _FILE_TEST.search(text)

    for branch in tree.find(ast.If):
        for block in filter(_only_exits, (branch.body, branch.orelse)):
            messages = list(_launcher_messages(*block))
            if messages and tests_rank(_deciding_test(tree, branch)):
                yield from messages
        if tests_rank(branch.test) and not _FILE_TEST.search(ast.unparse(branch)):
            yield from _device_count_requests(branch, text_behind)
    for check in tree.find(ast.Assert):
        if not isinstance(check.test, ast.BoolOp) and tests_rank(check.test):
            yield _traceback_end(tree, check, "AssertionError")
    for call in tree.find(ast.Call):
        if last_name(call.func) == "int" and tests_rank(call):
            yield _traceback_end(tree, call, r"TypeError: int\(\).*NoneType")


def is_file_check(statement: ast.stmt) -> bool:
    """Return whether a statement only ends the script if a file exists or is missing."""
    if not isinstance(statement, ast.If) or statement.orelse:
        return False
    return _only_exits(statement.body) and bool(_FILE_TEST.search(ast.unparse(statement.test)))


def _only_exits(block: list[ast.stmt]) -> bool:
    """Return whether a block does nothing but report an error and leave."""
    if not block or not all(isinstance(one, ast.Expr | ast.Raise | ast.Return) for one in block):
        return False
    calls = [node for one in block for node in ast.walk(one) if isinstance(node, ast.Call)]
    last = ast.unparse(block[-1])
    leaves = bool(EXIT.match(last)) or last.startswith(("raise ", "parser.error("))
    return leaves and all(_REPORT.fullmatch(last_name(call.func)) for call in calls)


def _device_count_requests(guard: ast.If, text_behind: Callable[[ast.AST], str]) -> Iterator[str]:
    """Yield the messages with which a parent refers to torchrun, for lack of devices to launch."""
    for check in (*guard.body, *guard.orelse):
        if isinstance(check, ast.Assert):
            messages = _launcher_messages(check)
        elif isinstance(check, ast.If) and _only_exits(check.body):
            messages = _launcher_messages(*check.body)
        else:
            continue
        if not isinstance(check.test, ast.BoolOp) and _DEVICE_COUNT.search(text_behind(check.test)):
            yield from (message for message in messages if "torchrun" in message)


def _deciding_test(tree: SourceTree, branch: ast.If) -> ast.expr:
    """Return a branch's test, or the enclosing one if it only asks for several devices."""
    outer = tree.parents[branch]
    if isinstance(outer, ast.If) and SEVERAL.fullmatch(ast.unparse(branch.test)):
        return outer.test
    return branch.test


def _launcher_messages(*block: ast.stmt) -> Iterator[str]:
    for node in (node for statement in block for node in ast.walk(statement)):
        if isinstance(node, ast.Constant) and _LAUNCHER.search(text := str(node.value)):
            yield re.escape(text)


def _traceback_end(tree: SourceTree, node: ast.stmt | ast.expr, error: str) -> str:
    """Return a pattern for a traceback whose last frame is at a node."""
    name = re.escape(tree.path.rpartition("/")[2])
    lines = "|".join(map(str, range(node.lineno, (node.end_lineno or node.lineno) + 1)))
    return rf'["/]{name}", line ({lines}), in .*\n(    .*\n)*{error}'
