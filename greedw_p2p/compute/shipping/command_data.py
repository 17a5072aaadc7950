"""Selects the data of a command that has not run. Ranks fetch any other file when they open it.

The paths in the command are sent, then the project's entries that its source or configuration
mentions, then its other small entries. Earlier checkpoints and the paths of ``exclusions.py`` are
left out.
"""

import os
import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Final

from greedw_p2p.compute.notebook_cells import NOTEBOOK_SUFFIX
from greedw_p2p.compute.shipping.exclusions import (
    PathExclusions,
    is_environment,
    is_hidden_or_generated,
)
from greedw_p2p.compute.shipping.file_layout import constant_part, is_within, may_be_path
from greedw_p2p.compute.shipping.file_selection import parents_of
from greedw_p2p.compute.shipping.hosted_scripts import watched_files
from greedw_p2p.compute.shipping.project_files import (
    is_foreign,
    is_general_directory,
    outputs_in,
    rule_directories,
)
from greedw_p2p.limits import ABSOLUTE_BYTES_MAX, MIB, PATH_DEPTH_MAX

_FILES_MAX: Final = 300_000
_UNMENTIONED_BYTES_MAX: Final = 16 * MIB
_UNMENTIONED_FILES_MAX: Final = 2000
_CHECKPOINTS_MAX: Final = 50
"""More files like ``*.pt`` in one directory are samples."""

_MENTION: Final = re.compile(rb"""(?:["'/]|: )([\w.@+-]+)(?=["'/\r\n])""")


def argument_parts(arguments: Iterable[str]) -> list[str]:
    """Return the parts of arguments that may be paths, in order."""
    parts = (part for text in arguments for part in (text, *re.split("[=,]", text)))
    return [part for part in parts if part and may_be_path(part)]


def named_paths(words: Iterable[str]) -> list[str]:
    """Return the absolute paths that arguments may name, including outputs that do not exist."""
    parts = argument_parts(words)
    constant = (os.path.expanduser(constant_part(part, "*?{$")) for part in parts)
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
    named: Sequence[str],
    projects: Sequence[str],
    texts: Iterable[bytes],
    given: Collection[str] = (),
) -> dict[str, int]:
    """Return the size of each file to send, by its absolute path.

    Args:
        named: the paths in the command.
        projects: the directories whose entries are candidates.
        texts: the source and configuration.
        given: those of ``named`` that come from ``--with``.
    """
    mentioned = {os.fsdecode(word) for text in texts for word in _MENTION.findall(text)}
    entries = [path for project in projects for path in _inputs_in(project)]
    likely = [*named, *(path for path in entries if os.path.basename(path) in mentioned)]
    others = sorted(set(entries) - set(likely))
    selector = _DataSelector(PathExclusions(rule_directories(os.getcwd(), *projects)))
    selector.add_named(named, given)
    selector.add(likely, _FILES_MAX, ABSOLUTE_BYTES_MAX)
    selector.add(others, _UNMENTIONED_FILES_MAX, _UNMENTIONED_BYTES_MAX)
    return selector.sizes


class _DataSelector:
    def __init__(self, exclusions: PathExclusions) -> None:
        self.sizes: Final[dict[str, int]] = {}
        self._exclusions = exclusions
        self._named: set[str] = set()
        self._given: set[str] = set()
        self._watched = watched_files()

    def add_named(self, named: Iterable[str], given: Iterable[str]) -> None:
        """Record the paths to which other rules apply."""
        self._named.update(named)
        self._given.update(given)
        for directory in filter(os.path.isdir, self._named):
            self._exclusions.add_data(directory, is_given=directory in self._given)

    def add(self, paths: Iterable[str], free_files: int, free_bytes: int) -> None:
        """Add each path whose files still fit into the limits."""
        for path in dict.fromkeys(paths):
            files = self._walk(path, is_given=path in self._given)
            found = dict(islice((one for one in files if one[0] not in self.sizes), free_files + 1))
            if len(found) <= free_files and (nbytes := sum(found.values())) <= free_bytes:
                free_files -= len(found)
                free_bytes -= nbytes
                top = os.path.dirname(path)
                self.sizes.update(one for one in found.items() if self._may_send(one[0], top))

    def _may_send(self, path: str, top: str) -> bool:
        if self._watched and os.path.realpath(path) in self._watched:
            return False
        name = path.removeprefix(top).lstrip(os.sep)
        try:
            status = os.stat(path)
        except OSError:
            return False
        return not self._exclusions.reason_against(path, name, status, is_used=path in self._named)

    def _walk(
        self, path: str, ancestors: tuple[str, ...] = (), *, is_given: bool
    ) -> Iterator[tuple[str, int]]:
        if os.path.isfile(path):
            if is_given or not self._exclusions.is_ignored(path):
                yield path, os.path.getsize(path)
        elif os.path.isdir(path) and not is_general_directory(Path(path)):
            real = os.path.realpath(path)
            is_cycle = any(is_within(one, real) for one in (os.getcwd(), *ancestors))
            is_skipped = is_cycle or len(ancestors) >= PATH_DEPTH_MAX
            if not is_skipped and (is_given or not self._exclusions.is_ignored(path + os.sep)):
                for child in _inputs_in(path):
                    yield from self._walk(child, (*ancestors, real), is_given=is_given)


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
