"""The rules by which both sides sort the files of a running command. Names are the only evidence.

A *log* is extended in place. Any other file belongs to a *group*, whose files arrive together: a
checkpoint directory such as ``checkpoint-500``, or else the files of one directory. The names that
differ only in their numbers are a *series*. A *pointer*, such as ``latest``, names a checkpoint.

The list of these files is a ``PathList``. A file that is not ready has the kind ``OTHER``. The
digests stand for names, sizes and times, because hashing the contents would slow the run.
"""

import os
import re
import struct
from collections.abc import Collection, Iterable, Sequence
from typing import Final

from greedw_daemon.store.project_copies import excess_in, recordable_time
from greedw_daemon.whole_runs.path_lists import RESULTS_DIRECTORY, PathKind, PathState, WholeCommand
from greedw_daemon.whole_runs.result_kinds import SOURCE_NAME
from greedw_p2p.compute.shipping.bundle import digest_of
from greedw_p2p.compute.shipping.file_access import REPOSITORIES
from greedw_p2p.compute.shipping.file_layout import is_below, is_within
from greedw_p2p.compute.shipping.manifest import FileContent
from greedw_p2p.limits import KIB
from greedw_p2p.record import DIGEST_BYTES

LIVE_FILES_MAX: Final = 20_000
"""Maximum files of a list. Both sides examine all of them in each pass."""

PASS_INTERVAL_S: Final = 2.0
NEWEST_LIST_NAME: Final = "live"
NEWEST_LIST: Final = struct.Struct(f"<{DIGEST_BYTES}sQ")
"""The digest and the size of the host's newest list."""

OPEN_LOG_MODE: Final = 0o200
"""Marks the entries of ``LiveRules.open_logs``, because the origin cannot see open files."""

_CHECKPOINT_DIRECTORIES: Final = (
    re.compile(rb"/(checkpoint|ckpt)[._=-]?\d[^/]*(?=/)", re.IGNORECASE),
    re.compile(rb"/(global.?step.?|(epoch|step|iter)[._=-])\d[^/]*(?=/)", re.IGNORECASE),
)
_LOG: Final = re.compile(rb"\.(log|out|err|txt|csv|tsv|jsonl|wandb)\Z", re.IGNORECASE)
_STATE: Final = re.compile(
    rb"\.(pth?|bin|safetensors|npz|pkl|pickle|keras|msgpack|joblib|tar|distcp)\Z"
    rb"|(ckpt|checkpoint|model|optim|state|weights)(?!.*\.(json|ya?ml|png|jpg|db|txt)\Z)",
    re.IGNORECASE,
)
_POINTER: Final = re.compile(
    rb"/(checkpoint|(latest|last|best|newest|current)"
    rb"([_-]?(checkpoint|ckpt|model|step|epoch|iter)[a-z_]*)?)(\.txt|\.json)?\Z",
    re.IGNORECASE,
)
_POINTER_BYTES_MAX: Final = 4 * KIB
_NUMBER: Final = re.compile(rb"\d+(\.\d+)?")
_CLOSED_NAMES: Final = frozenset(
    {RESULTS_DIRECTORY, "__pycache__", "bin", "site-packages", "pyvenv.cfg", *REPOSITORIES}
)


class LiveRules:
    """The rules for one command. All paths are the origin's.

    ``open_logs`` has the files that count as logs only because the command has kept them open.
    """

    def __init__(self, command: WholeCommand) -> None:
        self.open_logs: Collection[bytes] = ()
        self._project = os.fsdecode(command.project)
        self._working = os.fsdecode(command.working)
        self._prefix = command.project + b"/"
        named = *command.new_paths, *command.source_paths
        self._places = set(map(os.fsdecode, (*command.places.values(), *named)))

    def is_copied(self, path: bytes) -> bool:
        """Return whether a file may be in the copy, which its user may copy into the project."""
        name = os.fsdecode(path)
        if SOURCE_NAME.fullmatch(os.path.basename(name)) or excess_in(path):
            return False
        if not is_within(name, self._project):
            return is_below(name, self._places)
        top = self._working if is_within(name, self._working) else self._project
        inner = name[len(top) + 1 :].lower()
        return bool(inner) and inner[0] != "." and _CLOSED_NAMES.isdisjoint(inner.split(os.sep))

    def checkpoint_of(self, path: bytes) -> bytes:
        """Return the checkpoint directory that has a file; empty if there is none."""
        start = len(self._prefix) - 1 if path.startswith(self._prefix) else 0
        matches = (pattern.search(path, start) for pattern in _CHECKPOINT_DIRECTORIES)
        return next((path[: found.end()] for found in matches if found), b"")

    def is_log(self, path: bytes) -> bool:
        """Return whether a file is useful while it grows."""
        if b"tfevents" in os.path.basename(path):
            return True
        if not has_log_name(path):
            return False
        return path in self.open_logs or not (self.checkpoint_of(path) or _POINTER.search(path))

    def is_state(self, path: bytes) -> bool:
        """Return whether a file that is no log may be part of a checkpoint."""
        return bool(_STATE.search(os.path.basename(path)) or self.checkpoint_of(path))

    def group_of(self, path: bytes) -> bytes:
        """Return the directory of a file's group."""
        return self.checkpoint_of(path) or os.path.dirname(path)

    def groups(self, states: Iterable[PathState]) -> dict[bytes, list[PathState]]:
        """Return the files that are no logs, by the directory of their group."""
        groups: dict[bytes, list[PathState]] = {}
        for state in states:
            if not self.is_log(state.path):
                groups.setdefault(self.group_of(state.path), []).append(state)
        return groups


def has_log_name(path: bytes) -> bool:
    """Return whether a file has the extension of a log."""
    return bool(_LOG.search(path))


def is_pointer(state: PathState) -> bool:
    """Return whether a file may name a checkpoint directory beside it."""
    return size_in(state) <= _POINTER_BYTES_MAX and bool(_POINTER.search(state.path))


def live_state(path: bytes, nbytes: int, modified_ns: int, mode: int = 0) -> PathState:
    """Return the entry of a file that is ready."""
    modified_ns = recordable_time(modified_ns)
    content = FileContent(digest_of(b"%b\0%d\0%d" % (path, nbytes, modified_ns)), nbytes)
    return PathState(path, PathKind.FILE, content, mode=mode, modified_ns=modified_ns)


def size_in(state: PathState) -> int:
    """Return the size of a listed file."""
    return 0 if state.content is None else state.content.nbytes


def series_of(path: bytes) -> bytes:
    """Return a path without its numbers."""
    return _NUMBER.sub(b"0", path)


def numbers_in(path: bytes) -> list[float]:
    """Return the key that sorts a series."""
    return [float(found[0]) for found in _NUMBER.finditer(path)]


def group_name(states: Sequence[PathState]) -> str:
    """Return the name under which a host serves the ready files of a group, as one stream."""
    return digest_of(b"".join(one.content.digest for one in states if one.content)).hex()


def log_name(path: bytes) -> str:
    """Return the name under which a host serves a log."""
    return f"log-{digest_of(path).hex()}"
