"""Decides whether greedw may override the number of processes that a script gives to torchrun.

The rule is that of ``device_option``: the script must do nothing else with the number.
"""

import ast
import linecache
import os
import re
from collections.abc import Iterator, Sequence
from typing import Final

from greedw_cli.scripts.rank_process.distributed.device_option import other_use_of_arguments
from greedw_cli.scripts.rank_start.orders import COUNT_OPTION, ScriptLaunches
from greedw_cli.scripts.rank_start.source_tree import SourceTree

_FIELD: Final = re.compile(r"\{(\w*)[^}]*\}|%[dis]")
_FORWARDING: Final = re.compile(r"argv(?!\[\d+\])|\benv=|environ\[.*\] =")
"""Matches code that passes its arguments or variables to another program."""


def sources_of(launches: ScriptLaunches, words: Sequence[str]) -> list[SourceTree]:
    """Return the files that compute a command, and its script if that may get the same values."""
    paths = list(map(os.fsdecode, launches.count_files))
    if any(_FORWARDING.search(line) for one in paths for line in linecache.getlines(one)):
        paths += (os.path.abspath(word) for word in words if word.endswith(".py"))
    return [SourceTree(one, "".join(linecache.getlines(one))) for one in dict.fromkeys(paths)]


def other_use_of_count(trees: Sequence[SourceTree], counts: tuple[int, int]) -> str:
    """Return the place of another use of a launcher's number of processes, or an empty text."""
    given = [(tree, value) for tree in trees for value in _counts_in(tree)]
    return other_use_of_arguments(trees, given, counts)


def _counts_in(tree: SourceTree) -> Iterator[ast.expr]:
    for node in tree.find(ast.Constant):
        text = node.value if isinstance(node.value, str) else ""
        if not (option := re.search(rf"{COUNT_OPTION}[= ]*", text)):
            continue
        if option.end() == len(text):
            yield from _expression_after(tree, node)
        elif field := _FIELD.match(text, option.end()):
            position = len(_FIELD.findall(text, 0, option.end()))
            yield from _field_value(tree, node, field[1] or str(position))


def _expression_after(tree: SourceTree, text: ast.AST) -> Iterator[ast.expr]:
    """Yield the next part of a list, an f-string or a concatenation."""
    inner = text
    for outer in tree.ancestors(text):
        if not isinstance(outer, ast.List | ast.Tuple | ast.JoinedStr | ast.BinOp | ast.Call):
            return
        parts = list(ast.iter_child_nodes(outer))
        for part in parts[parts.index(inner) + 1 :]:
            if isinstance(part, ast.expr):
                yield part
                return
        inner = outer


def _field_value(tree: SourceTree, template: ast.AST, key: str) -> list[ast.expr]:
    """Return the argument of ``format`` or ``%`` with a name or a position, if there is one."""
    values: dict[str | None, ast.expr] = {}
    match list(tree.ancestors(template)):
        case [ast.BinOp(right=ast.Tuple(elts=positional)), *_]:
            pass
        case [ast.BinOp(right=single), *_]:
            positional = [single]
        case [ast.Attribute(), ast.Call(args=positional, keywords=keywords), *_]:
            values = {one.arg: one.value for one in keywords}
        case _:
            return []
    values.update((str(position), one) for position, one in enumerate(positional))
    return [values[key]] if key in values else []
