"""Applies a rule to the syntax trees of source files."""

import ast
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from pathlib import Path

ROOT = Path(__file__).parents[3]
Finding = tuple[int, str]


@cache
def parsed(path: Path) -> ast.Module:
    return ast.parse(path.read_text(encoding="utf-8"))


def check(files: Iterable[Path], rule: Callable[[ast.Module], Iterator[Finding]]) -> list[str]:
    return [
        f"{path.relative_to(ROOT)}:{line}: {what}"
        for path in files
        for line, what in rule(parsed(path))
    ]
