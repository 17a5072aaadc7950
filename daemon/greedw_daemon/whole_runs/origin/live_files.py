"""The origin's copy of a running command's files.

A group's new files wait in ``incoming`` until all of them are on the disk. A file that the command
has removed stays until a newer one of its series has arrived. The copy has only regular files and
directories, so a host's list cannot lead out of it. A link therefore becomes a hard link.

All functions and methods block, and raise OSError.
"""

import os
import re
import shutil
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from greedw_daemon.cluster.state_files import remove_tree, write_file
from greedw_daemon.store.project_copies import remove_empty_directories
from greedw_daemon.system.file_systems import sync_paths
from greedw_daemon.whole_runs.directories import SentFiles, size_of
from greedw_daemon.whole_runs.live_rules import (
    LiveRules,
    is_pointer,
    live_state,
    numbers_in,
    series_of,
    size_in,
)
from greedw_daemon.whole_runs.origin.run_view import copies_in, note_copies
from greedw_daemon.whole_runs.path_lists import PathList, PathState, WholeCommand
from greedw_p2p.compute.shipping.manifest import FileContent, hash_file
from greedw_p2p.errors import DataSetError
from greedw_p2p.limits import KIB
from greedw_p2p.record import pack

_MARKER_BYTES_MAX: Final = 64 * KIB
"""A larger file may be a checkpoint with an unknown name."""


class LiveFiles:
    """One attempt's copy. ``states`` has the files that are no logs."""

    def __init__(self, files: SentFiles, command: WholeCommand) -> None:
        self.rules: Final = LiveRules(command)
        self._files = files
        self._project = command.project
        self._mode = 0o666 & ~command.umask
        found = list(self._stored())
        self.states: Final = {one.path: one for one in found if not self.rules.is_log(one.path)}
        self.logs: Final = {one.path for one in found} - self.states.keys()

    def path_of(self, name: bytes) -> str:
        """Return the place of a file or a directory in the copy."""
        if name.startswith(self._project + b"/"):
            return f"{self._files.copy}{os.fsdecode(name[len(self._project) :])}"
        return f"{self._files.outside_copy}{os.fsdecode(name)}"

    def incoming(self, state: PathState) -> str:
        """Return the place of a version while it arrives."""
        version = live_state(state.path, size_in(state), state.modified_ns).content
        assert version is not None, "it is a file"
        return str(self._files.incoming / version.digest.hex())

    def drop_incoming(self, wanted: Collection[PathState]) -> None:
        """Delete the parts of outdated versions."""
        if present := set(map(str, self._files.incoming.glob("*"))):
            for path in present - set(map(self.incoming, wanted)):
                remove_tree(Path(path))

    def add(self, directory: bytes, states: Sequence[PathState]) -> None:
        """Move a group's new files from ``incoming`` into the copy; also raises StateDirError."""
        note_copies(self._files, (self.path_of(state.path) for state in states))
        for state in states:
            os.chmod(self.incoming(state), self._mode)
            os.utime(self.incoming(state), ns=(state.modified_ns, state.modified_ns))
        sync_paths(list(map(self.incoming, states)), self._files.incoming)
        top = self.path_of(directory + b"/").rstrip(os.sep)
        # A new directory appears with all its files.
        is_new = bool(self.rules.checkpoint_of(states[0].path)) and not os.path.exists(top)
        draft = str(self._files.incoming / "draft") if is_new else top
        remove_tree(self._files.incoming / "draft")
        targets = [draft + os.fsdecode(state.path[len(directory) :]) for state in states]
        for parent in {os.path.dirname(top), *map(os.path.dirname, targets)}:
            os.makedirs(parent, exist_ok=True)
        for state, target in zip(states, targets, strict=True):
            os.replace(self.incoming(state), target)
        os.rename(draft, top)
        self.states.update((state.path, state) for state in states)
        sync_paths([self.path_of(state.path) for state in states], self._files.path)
        self._record_newest()

    def add_link(self, link: PathState, make_room: Callable[[int], None]) -> None:
        """Give a file its second name, if the file has arrived."""
        if (target := self.states.get(link.target)) is None:
            return
        state = live_state(link.path, size_in(target), target.modified_ns)
        checkpoint = self.rules.checkpoint_of(link.path)
        # A link must not make its checkpoint directory appear early.
        is_early = checkpoint and not os.path.exists(self.path_of(checkpoint))
        if is_early or self.states.get(link.path) == state:
            return
        self._files.incoming.mkdir(exist_ok=True)
        Path(self.incoming(state)).unlink(missing_ok=True)
        _link_or_copy(self.path_of(target.path), self.incoming(state), make_room, may_link=True)
        self.add(os.path.dirname(link.path), [state])

    def forget_missing(self) -> None:
        """Forget the checkpoints that the user has moved away, so that they are fetched again."""
        for name in list(filter(self.rules.is_state, self.states)):
            if not os.path.exists(self.path_of(name)):
                del self.states[name]

    def remove_vanished(self, names: Collection[bytes], ready: Collection[PathState]) -> None:
        """Delete those of the command's deleted files that cannot be part of a checkpoint."""
        parts = (one for one in self.states.values() if self.rules.is_state(one.path))
        # Beside a checkpoint that is being replaced, a small file may be its configuration.
        busy = {os.path.dirname(one.path) for one in parts if one not in ready}
        for name in names:
            is_part = self.rules.is_state(name) and not self.rules.is_log(name)
            if is_part or os.path.dirname(name) in busy or numbers_in(os.path.basename(name)):
                continue
            if self.has(name) and size_of(self.path_of(name)) <= _MARKER_BYTES_MAX:
                Path(self.path_of(name)).unlink(missing_ok=True)
                self.states.pop(name, None)
                self.logs.discard(name)

    def has(self, name: bytes) -> bool:
        """Return whether a version of a file has arrived."""
        return name in self.states or name in self.logs

    def remove_replaced(self, listed: Collection[bytes]) -> None:
        """Delete the files that the host no longer lists, and whose successors have arrived."""
        if all(path in listed for path in self.states):
            return
        newest_ns: dict[bytes, int] = {}
        for state in (one for one in self.states.values() if one.path in listed):
            series = series_of(state.path)
            newest_ns[series] = max(newest_ns.get(series, 0), state.modified_ns)
        for directory, states in self.rules.groups(self.states.values()).items():
            gone = [one for one in states if one.path not in listed]
            old = {one for one in gone if one.modified_ns < newest_ns.get(series_of(one.path), 0)}
            # The files that may form one checkpoint go together, or not at all.
            is_whole = len(gone) == len(states) or self.rules.checkpoint_of(states[0].path)
            numbered = [one for one in gone if numbers_in(os.path.basename(one.path))]
            parts = (one for one in numbered if self.rules.is_state(one.path))
            if not old or not old.issuperset(states if is_whole else parts):
                continue
            if is_whole and self._is_named_by_pointer(directory):
                continue
            for state in old:
                Path(self.path_of(state.path)).unlink(missing_ok=True)
                del self.states[state.path]
            remove_empty_directories(os.fsencode(self.path_of(directory + b"/")))

    def write_log(self, name: bytes, offset: int, content: bytes) -> None:
        """Extend a log in place, because its readers keep it open. Offset 0 replaces it."""
        path = self.path_of(name)
        if offset:
            with open(path, "r+b") as file:
                file.seek(offset)
                file.write(content)
            return
        if content and size_of(path) == len(content) and Path(path).read_bytes() == content:
            return
        if name not in self.logs:
            note_copies(self._files, [path])
        os.makedirs(os.path.dirname(path), exist_ok=True)
        target = Path(path) if not size_of(path) else self._files.path / "rewritten"
        target.write_bytes(content)
        target.chmod(self._mode)
        target.replace(path)
        self.logs.add(name)

    def reuse(
        self, results: PathList, make_room: Callable[[int], None], on_read: Callable[[int], None]
    ) -> set[str]:
        """Provide the fetched results, or their beginnings, as far as they are here already.

        Return those that need no verification. The copy stays, because the host may still be lost.
        """
        sizes = {size_in(state) for state in results.states}
        paths = (self.path_of(one.path) for one in self.states.values() if size_in(one) in sizes)
        inodes = {os.lstat(path).st_ino: path for path in paths}
        sources: dict[FileContent, str] = {hash_file(one, on_read): one for one in inodes.values()}
        own_links = Counter(one.st_ino for one in self._statuses())
        verified = set[str]()
        for state in (one for one in results.states if one.content):
            target = f"{self._files.files}{state.name}"
            with suppress(OSError, DataSetError):  # the file is then fetched
                os.makedirs(os.path.dirname(target), exist_ok=True)
                if state.content in sources:
                    status = os.stat(source := sources[state.content])
                    # Two results must not share an inode.
                    is_unshared = status.st_nlink == own_links[status.st_ino]
                    _link_or_copy(source, target, make_room, may_link=is_unshared)
                    verified.add(target)
                elif state.path not in self.logs:
                    os.rename(self.incoming(state), target)
                elif size_of(self.path_of(state.path)) <= size_in(state):
                    make_room(size_in(state))
                    shutil.copyfile(self.path_of(state.path), target)
        remove_tree(self._files.incoming)
        return verified

    def unshared_bytes(self) -> int:
        """Return the space that ``remove`` frees."""
        statuses = self._statuses()
        own_links = Counter(one.st_ino for one in statuses)
        sizes = {
            one.st_ino: one.st_size for one in statuses if one.st_nlink == own_links[one.st_ino]
        }
        return sum(sizes.values())

    def remove(self) -> None:
        """Delete the copy. Files that the user has put there stay."""
        remove_tree(self._files.newest)
        for name in (*self.states, *self.logs):
            Path(self.path_of(name)).unlink(missing_ok=True)
        for top in (self._files.copy, self._files.outside_copy):
            remove_empty_directories(bytes(top))

    def _statuses(self) -> list[os.stat_result]:
        return [os.lstat(self.path_of(name)) for name in self.states]

    def _is_named_by_pointer(self, directory: bytes) -> bool:
        """A pointer arrives after the new checkpoint, and must stay valid until then."""
        parent, name = os.path.split(directory)
        pattern = re.compile(rb"(?<!\w)%b(?!\w)" % re.escape(name))
        beside = (one for one in self.states.values() if os.path.dirname(one.path) == parent)
        paths = (Path(self.path_of(one.path)) for one in beside if is_pointer(one))
        return any(path.exists() and pattern.search(path.read_bytes()) for path in paths)

    def _stored(self) -> Iterator[PathState]:
        copies = copies_in(self._files)
        for top, prefix in ((self._files.copy, self._project), (self._files.outside_copy, b"")):
            for parent, _, names in os.walk(bytes(top)):
                for path in (os.path.join(parent, name) for name in names):
                    status, name = os.lstat(path), prefix + path[len(bytes(top)) :]
                    if os.path.relpath(os.fsdecode(path), self._files.view) in copies:
                        yield live_state(name, status.st_size, status.st_mtime_ns)

    def _record_newest(self) -> None:
        """Record the newest checkpoint, or else the newest file, for the advice after a loss."""
        is_state = self.rules.is_state
        state = max(self.states.values(), key=lambda one: (is_state(one.path), one.modified_ns))
        path = self.path_of(self.rules.checkpoint_of(state.path) or state.path)
        name = os.fsencode(os.path.relpath(path, self._files.view))
        write_file(self._files.newest, pack(PathState(name, modified_ns=state.modified_ns)))


def _link_or_copy(
    source: str, target: str, make_room: Callable[[int], None], *, may_link: bool
) -> None:
    with suppress(OSError):
        if may_link:
            os.link(source, target)
            return
    make_room(size_of(source))
    shutil.copyfile(source, target)
