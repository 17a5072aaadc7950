"""Finds the paths outside the project at which a command's source may write results."""

import os
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Final, NamedTuple

from greedw_daemon.whole_runs.hidden_entries import entry_of, may_be_result
from greedw_daemon.whole_runs.result_kinds import TEMPORARY_DIRECTORIES
from greedw_p2p.compute.shipping.file_layout import is_below, is_within

_LITERAL: Final = re.compile(rb"""(?:["']|: |=)((?:\.\.|~)?/[\w./@+-]+[{%$*]?)""")
_VARIABLE_NAME: Final = re.compile(r"[^/]*[{%$*_-]\Z")
"""The last part of a path such as ``/data/run_{seed}``."""

_HOME_CALL: Final = re.compile(
    rb"""(?:home\(\)|["'](?:~|HOME)["'][\])])\s*[/,+]\s*f?["']/?|(?:home\(\)}|\$\{?HOME}?)/"""
)
"""Other spellings of ``~/``, as in ``Path.home() / "results"``."""

_LOCAL_PARTS: Final = re.compile(rb"""~/\.local["' /,]+(?=(share|state)\b)""")
_GENERAL_PARTS: Final = re.compile(rb"""(~/\.(config|local/share|local/state))["' /,]+""")
_CONTINUATION: Final = re.compile(rb"\+\s*f?\Z")
_CACHE_SETTING: Final = re.compile(
    rb"""(cache(_?(dir|folder|root))?|(hf|torch|keras|cache)_home)["'\]]*\s*[=,:]?\s*f?\Z""",
    re.IGNORECASE,
)
"""Precedes the value of a setting such as ``cache_dir`` or ``HF_HOME``."""

_SHARED_NAME: Final = re.compile(r"sock|(?<!b)lock|cache|\.pid|/\.", re.IGNORECASE)
"""Through such a temporary file, a run means to reach other processes or later runs."""

_CONTEXT_BYTES: Final = 64


class PathLiteral(NamedTuple):
    """The constant part of a path that may leave the project."""

    path: str
    is_cache: bool


def source_literals(texts: Iterable[bytes]) -> Iterator[PathLiteral]:
    """Yield the paths in source and configuration."""
    for given in texts:
        text = _LOCAL_PARTS.sub(b"~/.local/", _HOME_CALL.sub(b'"~/', given))
        text = _GENERAL_PARTS.sub(rb"\1/", text)
        for found in _LITERAL.finditer(text):
            before = text[max(found.start() - _CONTEXT_BYTES, 0) : found.start()]
            if not (found[1].startswith(b"/") and _CONTINUATION.search(before)):
                path = _VARIABLE_NAME.sub("", os.fsdecode(found[1]))
                yield PathLiteral(path, is_cache=bool(_CACHE_SETTING.search(before)))


def argument_literals(words: Sequence[str]) -> Iterator[PathLiteral]:
    """Yield the absolute paths in arguments, and in variables of the form ``NAME=VALUE``."""
    for previous, word in pairwise(("", *words)):
        name, _, value = word.rpartition("=")
        if value.startswith(os.sep):
            setting = os.fsencode((name or previous).replace("-", "_"))
            yield PathLiteral(value, is_cache=bool(_CACHE_SETTING.search(setting)))


def home_outputs(
    literals: Iterable[str], home: str, is_wanted: Callable[[str], bool] = may_be_result
) -> Iterator[str]:
    """Yield the paths for the literals with ``~/``. A hidden one stands for its whole entry."""
    for inner in (os.path.normpath(one[2:]) for one in literals if one.startswith("~/")):
        if inner != os.curdir and is_wanted(inner):
            yield f"{home}/{entry_of(inner) if inner.startswith('.') else inner}"


def temporary_places(paths: Iterable[str], project: str) -> list[str]:
    """Return the paths in temporary directories of which each run needs its own copy.

    A missing directory stands for its files. The entry that has the project is no scratch space.
    """
    places = set[str]()
    for path in paths:
        chain = map(str, (*reversed(Path(path).parents), path))
        inner = [one for one in chain if is_below(os.path.dirname(one), TEMPORARY_DIRECTORIES)]
        if inner and not (is_within(project, inner[0]) or _SHARED_NAME.search(path)):
            places.add(next((one for one in inner if not os.path.lexists(one)), path))
    return sorted(one for one in places if not is_below(os.path.dirname(one), places))
