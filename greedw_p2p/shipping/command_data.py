"""Selects the data of a command that has not run. Ranks fetch any other file when they open it.

The paths in the command are sent, then the project's entries that its source or configuration
mentions, then its other small entries. Private files and earlier checkpoints are left out.
"""

import os
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Final

from greedw_p2p.limits import MIB
from greedw_p2p.notebook_cells import NOTEBOOK_SUFFIX
from greedw_p2p.shipping.absolute_paths import ABSOLUTE_BYTES_MAX
from greedw_p2p.shipping.credentials import is_credential, may_hold_secret
from greedw_p2p.shipping.file_layout import is_translated, is_within
from greedw_p2p.shipping.file_selection import is_environment, is_hidden_or_generated, parents_of
from greedw_p2p.shipping.project_files import is_foreign, is_general_directory, outputs_in

_FILES_MAX: Final = 300_000
_UNMENTIONED_BYTES_MAX: Final = 16 * MIB
_UNMENTIONED_FILES_MAX: Final = 2000
_CHECKPOINTS_MAX: Final = 50
"""More files like ``*.pt`` in one directory are samples."""

_MENTION: Final = re.compile(rb"""(?:["'/]|: )([\w.@+-]+)(?=["'/\r\n])""")


def argument_parts(arguments: Iterable[str]) -> list[str]:
    """Return the parts of arguments that may be paths, in order."""
    return [part for text in arguments for part in (text, *re.split("[=,]", text)) if part]


def named_paths(words: Iterable[str]) -> list[str]:
    """Return the absolute paths that arguments may name, including outputs that do not exist."""
    parts = argument_parts(words)
    constant = (os.path.expanduser(re.sub(r"[^/]*[*?{$].*", "", part)) for part in parts)
    paths = (p for p in constant if os.path.exists(p) or p.startswith((os.sep, os.pardir)))
    return [
        path
        for path in dict.fromkeys(map(os.path.abspath, paths))
        if not is_general_directory(Path(path))
        and not is_within(os.getcwd(), path)
        and not any(
            is_environment(one)
            for one in (path, *parents_of(path))
            if not is_within(os.getcwd(), one)
        )
    ]


def select_data(
    named: Sequence[str], projects: Iterable[str], texts: Iterable[bytes]
) -> dict[str, int]:
    """Return the size of each file to send, by its absolute path."""
    mentioned = {os.fsdecode(word) for text in texts for word in _MENTION.findall(text)}
    entries = [path for project in projects for path in _inputs_in(project)]
    likely = [*named, *(path for path in entries if os.path.basename(path) in mentioned)]
    others = sorted(set(entries) - set(likely))
    sizes: dict[str, int] = {}
    for paths, files_max, bytes_max in (
        (likely, _FILES_MAX, ABSOLUTE_BYTES_MAX),
        (others, _UNMENTIONED_FILES_MAX, _UNMENTIONED_BYTES_MAX),
    ):
        free_files, free_bytes = files_max, bytes_max
        for path in dict.fromkeys(paths):
            found = dict(
                islice((one for one in _walk(path) if one[0] not in sizes), free_files + 1)
            )
            if len(found) <= free_files and (nbytes := sum(found.values())) <= free_bytes:
                free_files, free_bytes = free_files - len(found), free_bytes - nbytes
                top = os.path.dirname(path)
                sizes |= {
                    file: size
                    for file, size in found.items()
                    if not holds_secret(file, top, is_used=file in named)
                }
    return sizes


def holds_secret(path: str, top: str, *, is_used: bool) -> bool:
    """Return whether a file below a directory may hold a credential, or is unreadable."""
    with suppress(OSError):
        name, size = path.removeprefix(top).lstrip(os.sep), os.path.getsize(path)
        if is_credential(path, name, size) or not os.access(path, os.R_OK):
            return True
        is_suspect = not is_used and (is_translated(name, size) or name.endswith(".sh"))
        return is_suspect and may_hold_secret(name, Path(path).read_bytes())
    return True


def _inputs_in(directory: str) -> Iterator[str]:
    outputs = outputs_in(Path(directory))
    skipped = set(outputs if len(outputs) <= _CHECKPOINTS_MAX else ())
    with suppress(OSError):
        for entry in sorted(os.scandir(directory), key=lambda entry: entry.name):
            is_output = entry.name in skipped or (skipped and entry.name.endswith(".safetensors"))
            if is_output or entry.name.endswith(".distcp") or is_hidden_or_generated(entry.name):
                continue
            if entry.name.endswith(NOTEBOOK_SUFFIX):  # its saved outputs may be private
                continue
            if entry.is_symlink() and "/." in os.path.realpath(entry):
                continue
            if not (entry.is_dir() and is_foreign(entry)):
                yield entry.path


def _walk(path: str, ancestors: tuple[str, ...] = ()) -> Iterator[tuple[str, int]]:
    if os.path.isfile(path):
        yield path, os.path.getsize(path)
    elif os.path.isdir(path) and not is_general_directory(Path(path)):
        real = os.path.realpath(path)
        if not any(is_within(one, real) for one in (os.getcwd(), *ancestors)):
            for child in _inputs_in(path):
                yield from _walk(child, (*ancestors, real))
