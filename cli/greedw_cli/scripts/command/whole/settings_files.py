"""Finds the files such as ``.env`` from which a command would load variables at home.

Libraries ignore a missing file, so the command would silently use other settings on a host.
"""

import ast
import os
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from greedw_p2p.compute.shipping.imports import PARSE_ERRORS

_DEFAULT_NAME: Final = ".env"
_LOADERS: Final = frozenset({"decouple", "dotenv", "environs"})
"""The modules that look for the default name by themselves."""

_NAME: Final = r"\.env(?:\.[\w.-]+)?|[\w-]+\.env"
_WORD: Final = re.compile(rf"""(?<![^\s/"'=(])({_NAME})(?![\w./-])""")
_LITERAL: Final = re.compile(rf"(?:\S*/)?({_NAME})")
_COMMENT: Final = re.compile(r"(?m)(?:^|\s)#.*")


def find_settings_files(
    sources: Mapping[str, bytes], words: Sequence[str], omitted: Collection[str]
) -> list[str]:
    """Return the files' paths. ``omitted`` has the paths that the run does not get."""
    names = {found for word in words for found in _WORD.findall(word)}
    if any(_LOADERS.intersection(re.findall(r"\w+", word)) for word in words):
        names.add(_DEFAULT_NAME)
    directories = {Path.cwd()}
    for path, text in sources.items():
        if own := set(_names_in(path, text)):
            names |= own
            directories.add(Path(path).parent)
    found = set[str]()
    for name in names:
        nearest = set(filter(None, (_nearest(directory, name) for directory in directories)))
        found |= nearest or {one for one in omitted if os.path.basename(one) == name}
    return sorted(filter(os.path.isfile, found))


def _names_in(path: str, text: bytes) -> Iterator[str]:
    if not path.endswith(".py"):
        yield from _WORD.findall(_COMMENT.sub("", os.fsdecode(text)))
        return
    if not any(word.encode() in text for word in (_DEFAULT_NAME, *_LOADERS)):
        return
    try:
        nodes = list(ast.walk(ast.parse(text)))
    except PARSE_ERRORS:  # it may be for a newer Python
        return
    for node in nodes:
        match node:
            case ast.Constant(value=str(value)) if literal := _LITERAL.fullmatch(value):
                yield literal[1]
            case ast.alias(name=str(module)) | ast.ImportFrom(module=str(module), level=0):
                if module.partition(".")[0] in _LOADERS:
                    yield _DEFAULT_NAME
            case _:
                pass


def _nearest(directory: Path, name: str) -> str:
    paths = (os.path.join(one, name) for one in (directory, *directory.parents))
    return next(filter(os.path.isfile, paths), "")
