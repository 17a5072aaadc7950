"""Lists the files that a running command has written. It changes none of them.

A checkpoint is ready when no process has one of its files open for writing, and none has just
changed. A save can pause between two files for any time. A checkpoint directory must therefore also
have all the names that its predecessor has, and a save in place must have rewritten the files of
the previous one. Any other numbered directory may belong to a separate experiment, so it waits for
those names only for a limited time.

All functions and methods block.
"""

import os
import stat
import time
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

import psutil

from greedw_daemon.store.project_copies import excess_in
from greedw_daemon.system.proc_files import open_files
from greedw_daemon.whole_runs.directories import HostedFiles
from greedw_daemon.whole_runs.live_rules import (
    LIVE_FILES_MAX,
    OPEN_LOG_MODE,
    LiveRules,
    has_log_name,
    live_state,
    numbers_in,
    series_of,
)
from greedw_daemon.whole_runs.path_lists import PathKind, PathList, PathState, WholeCommand
from greedw_p2p.limits import MIB

_QUIET_NS: Final = 10**9
_UNKNOWN_SAVE_NS: Final = 5 * 10**9
"""Time without a change after which a save of several files with unknown names counts as done."""

_SIBLING_WAIT_NS: Final = 60 * 10**9
"""Time for which a directory that may be no checkpoint waits for its predecessor's names."""

_TICK_NS: Final = 2 * 10**9
"""The resolution of the coarsest file times."""

_HOLE_BYTES_MIN: Final = 16 * MIB
_COMPRESSION_MAX: Final = 16
"""A file system that compresses also has fewer blocks than bytes."""

_NEIGHBORS_MAX: Final = 200
_ENVIRONMENT_MARKERS: Final = frozenset({b"pyvenv.cfg", b"conda-meta"})


class _Directory(NamedTuple):
    """The entries that each pass examines, while a directory has this change time."""

    changed_ns: int
    entries: Sequence[bytes]


class _Version(NamedTuple):
    """A file's last closed version, and the passes that found its predecessor and itself."""

    state: PathState | None = None
    previous_pass: int = 0
    found_pass: int = 0


class _SaveCycle:
    """The files of a group's current and previous save. A file's next version begins a new save."""

    def __init__(self) -> None:
        self._previous = Counter[bytes]()
        self._current = set[bytes]()

    def add(self, name: bytes) -> None:
        """Note a new version. The best model is saved only sometimes."""
        if b"best" in os.path.basename(name).lower():
            return
        if name in self._current:
            self._previous = Counter(map(series_of, self._current))
            self._current.clear()
        self._current.add(name)

    @property
    def is_complete(self) -> bool:
        """Whether the current save has all files of the previous one."""
        return self._previous <= Counter(map(series_of, self._current))


class LiveScan:
    """The passes over one attempt's directory."""

    def __init__(self, files: HostedFiles, command: WholeCommand) -> None:
        """Call this when the baseline exists; raises OSError."""
        self.root: Final = files.project_copy(command.project).root
        self.rules: Final = LiveRules(command)
        # The baseline's time replaces its content, which takes 60 MB for 200,000 files.
        self._started_ns = files.baseline.stat().st_mtime_ns
        self._directories: dict[bytes, _Directory] = {}
        self._closed = set[PathState]()
        self._pass = 0
        self._versions: dict[bytes, _Version] = {}
        self._cycles = defaultdict[bytes, _SaveCycle](_SaveCycle)
        self._opened_ns: dict[bytes, int] = {}
        self._first_save_ns: dict[bytes, int] = {}
        self._expected: dict[bytes, frozenset[bytes]] = {}
        self._last_names: dict[bytes, frozenset[bytes]] = {}

    def forget_directories(self) -> None:
        """Make the next pass examine all files. Only that finds one that was changed in place."""
        self._directories = {}

    def list_files(self) -> PathList:
        """Return the written files."""
        now_ns = time.time_ns()
        written = _within_limit(self._written_files(now_ns))
        found = {name: one for name, one in written.items() if stat.S_ISREG(one.st_mode)}
        states = {n: live_state(n, one.st_size, one.st_mtime_ns) for n, one in found.items()}
        self._examine(states)
        groups = self.rules.groups(states.values())
        quiet_ns = {one.path: abs(now_ns - found[one.path].st_ctime_ns) for one in self._closed}
        for name, one in found.items():
            # A logger that rewrites its file empties it first.
            is_emptied = not one.st_size and abs(now_ns - one.st_ctime_ns) < _UNKNOWN_SAVE_NS
            if is_emptied and self.rules.is_log(name):
                states[name] = PathState(name, PathKind.OTHER)
            elif name in self.rules.open_logs:
                states[name] = live_state(name, one.st_size, one.st_mtime_ns, OPEN_LOG_MODE)
        for directory in sorted(groups, key=numbers_in):
            names = [state.path for state in groups[directory]]
            held_from = self._start_of_save(directory, names, quiet_ns)
            for name in names:
                if (
                    quiet_ns.get(name, 0) < _QUIET_NS
                    or self._versions[name].found_pass >= held_from
                ):
                    states[name] = PathState(name, PathKind.OTHER)
        self._expected = {one: names for one, names in self._expected.items() if one in groups}
        for directory in self._cycles.keys() - groups.keys():
            del self._cycles[directory]
        self._first_save_ns = {one: ns for one, ns in self._first_save_ns.items() if one in groups}
        return PathList.of([*states.values(), *self._links(written.keys() - found.keys(), found)])

    def _examine(self, states: Mapping[bytes, PathState]) -> None:
        """Find the closed files, their new versions, and the logs that stay open."""
        self._pass += 1
        now_ns = time.monotonic_ns()
        members = {one for one in states.values() if not self.rules.is_log(one.path)}
        opened = self._open_for_writing(members - self._closed)
        self._closed = members - opened
        names = (one.path for one in opened if has_log_name(one.path))
        self._opened_ns = {name: self._opened_ns.get(name, now_ns) for name in names}
        # A save also opens text files, such as a vocabulary, but only briefly.
        logs = {name for name, ns in self._opened_ns.items() if now_ns - ns >= _UNKNOWN_SAVE_NS}
        self.rules.open_logs = logs | (states.keys() & self.rules.open_logs)
        self._versions = {one.path: self._versions.get(one.path, _Version()) for one in members}
        for state in sorted(self._closed, key=lambda one: one.modified_ns):
            if (known := self._versions[state.path]).state != state:
                self._versions[state.path] = _Version(state, known.found_pass, self._pass)
                if self.rules.is_state(state.path):
                    self._cycles[self.rules.group_of(state.path)].add(state.path)

    def _links(self, names: Collection[bytes], files: Collection[bytes]) -> Iterator[PathState]:
        for name in names:
            with suppress(OSError):
                text = os.readlink(self.root + name)
                target = os.path.normpath(os.path.join(os.path.dirname(name), text))
                if not os.path.isabs(text) and target in files:
                    yield PathState(name, PathKind.LINK, target=target)

    def _written_files(self, now_ns: int) -> dict[bytes, os.stat_result]:
        found: dict[bytes, os.stat_result] = {}
        directories: dict[bytes, _Directory] = {}
        pending = [(b"", os.lstat(self.root))]
        while pending:
            parent, status = pending.pop()
            names = self._names_to_examine(parent, status.st_ctime_ns)
            entries = self._written_entries(parent, names)
            # A submitted file beside a written one may be the other half of a checkpoint.
            has_files = any(stat.S_ISREG(one.st_mode) for one in entries.values())
            watched = names if has_files and len(names) <= _NEIGHBORS_MAX else list(entries)
            # A further change within the same tick would not alter the directory's time.
            if abs(now_ns - status.st_ctime_ns) > _TICK_NS:
                directories[parent] = _Directory(status.st_ctime_ns, watched)
            for entry, status in entries.items():
                name = b"%b/%b" % (parent, entry)
                if excess_in(name):
                    continue
                if stat.S_ISDIR(status.st_mode):
                    pending.append((name, status))
                elif self.rules.is_copied(name) and not _is_sparse(status):
                    found[name] = status
        self._directories = directories
        return found

    def _names_to_examine(self, parent: bytes, changed_ns: int) -> Sequence[bytes]:
        known = self._directories.get(parent)
        if known is not None and known.changed_ns == changed_ns:
            return known.entries
        try:
            names = os.listdir(self.root + parent)
        except OSError:
            return ()
        return names if _ENVIRONMENT_MARKERS.isdisjoint(names) else ()

    def _written_entries(
        self, parent: bytes, names: Sequence[bytes]
    ) -> dict[bytes, os.stat_result]:
        entries: dict[bytes, os.stat_result] = {}
        for name in names:
            try:
                status = os.lstat(b"%b%b/%b" % (self.root, parent, name))
            except OSError:
                continue
            is_file = stat.S_ISREG(status.st_mode) or stat.S_ISLNK(status.st_mode)
            if (is_file and status.st_ctime_ns > self._started_ns) or stat.S_ISDIR(status.st_mode):
                entries[name] = status
        return entries

    def _open_for_writing(self, states: Collection[PathState]) -> set[PathState]:
        paths = {os.fsdecode(self.root + state.path): state for state in states}
        processes = psutil.pids() if paths else ()
        files = (file for pid in processes for file in open_files(pid, paths.__contains__))
        return {paths[file.path] for file in files if file.flags & os.O_ACCMODE != os.O_RDONLY}

    def _start_of_save(
        self, directory: bytes, names: Sequence[bytes], quiet_ns: Mapping[bytes, int]
    ) -> int:
        """Return the pass from which a group's changes may be part of an unfinished save."""
        parts = list(filter(self.rules.is_state, names))
        if not parts:
            return self._pass + 1
        now_ns, longest_ns = time.monotonic_ns(), max(quiet_ns.get(name, 0) for name in parts)
        if longest_ns:
            self._first_save_ns.setdefault(directory, now_ns - longest_ns)
        age_ns = now_ns - self._first_save_ns.get(directory, now_ns)
        if self._lacks_names(directory, parts, age_ns) or not self._cycles[directory].is_complete:
            return 0
        is_known = bool(self.rules.checkpoint_of(parts[0]) and self._expected[directory])
        if not is_known and age_ns < _UNKNOWN_SAVE_NS:  # the first file may not stay alone
            return 0
        saves = self._saves(parts, quiet_ns)
        for start, files in saves.items():
            is_single = start == max(saves) and len(set(map(series_of, files))) == 1
            needed_ns = _QUIET_NS if is_known or is_single else _UNKNOWN_SAVE_NS
            if any(quiet_ns.get(name, 0) < needed_ns for name in files):
                return start
        return self._pass + 1

    def _saves(self, parts: Sequence[bytes], closed: Collection[bytes]) -> dict[int, list[bytes]]:
        """Return the files that are saved together, by their first pass in ascending order.

        A file that was completed twice since its neighbors' last change is not part of their save.
        """
        saves: dict[int, list[bytes]] = {}
        start, end = 0, 0
        for name in sorted(parts, key=lambda name: self._versions[name].previous_pass):
            version = self._versions[name]
            if saves and version.previous_pass > end:
                start = version.previous_pass
            saves.setdefault(start, []).append(name)
            end = max(end, version.found_pass if name in closed else self._pass)
        return saves

    def _lacks_names(self, directory: bytes, parts: Sequence[bytes], age_ns: int) -> bool:
        """Return whether a directory must wait for further files."""
        is_checkpoint = bool(self.rules.checkpoint_of(parts[0]))
        is_late = age_ns >= _SIBLING_WAIT_NS
        if not is_checkpoint and (is_late or not numbers_in(os.path.basename(directory))):
            return False
        present = self._names_in(directory)
        if directory not in self._expected:
            self._expected[directory] = self._predecessor_names(directory)
        self._last_names[series_of(directory)] = present
        # The first checkpoint of a Trainer has no predecessor, and this file comes last.
        lacks_state = b"/training_args.bin" in present and b"/trainer_state.json" not in present
        if is_checkpoint and lacks_state:
            return True
        # A directory with a running log is probably an experiment, whatever its name is.
        if is_late and any(log.startswith(directory + b"/") for log in self.rules.open_logs):
            self._expected[directory] = frozenset()
        return not present >= self._expected[directory]

    def _predecessor_names(self, directory: bytes) -> frozenset[bytes]:
        parent, series = os.path.dirname(directory), series_of(directory)
        siblings: list[bytes] = []
        with suppress(OSError):
            siblings = [b"%b/%b" % (parent, entry) for entry in os.listdir(self.root + parent)]
        members = (one for one in siblings if series_of(one) == series)
        if earlier := [one for one in members if numbers_in(one) < numbers_in(directory)]:
            return self._names_in(max(earlier, key=numbers_in))
        # The script may delete the old checkpoint before it saves the new one.
        return self._last_names.get(series, frozenset())

    def _names_in(self, directory: bytes) -> frozenset[bytes]:
        top = self.root + directory
        if not self.rules.checkpoint_of(directory + b"/"):
            # An experiment may have a large tree, and its logs are no part of a save.
            files = (b"/" + name for name in next(os.walk(top), (b"", (), ()))[2])
            parts = (one for one in files if self.rules.is_state(one) and not has_log_name(one))
            return frozenset(map(series_of, parts))
        paths = (os.path.join(parent, one) for parent, _, names in os.walk(top) for one in names)
        return frozenset(series_of(path[len(top) :]) for path in paths)


def _is_sparse(status: os.stat_result) -> bool:
    """Return whether a file is mostly holes, which only the final transfer skips."""
    return status.st_size > _HOLE_BYTES_MIN + _COMPRESSION_MAX * 512 * status.st_blocks


def _within_limit(found: Mapping[bytes, os.stat_result]) -> Mapping[bytes, os.stat_result]:
    """Omit the directories with the most files."""
    counts = Counter(map(os.path.dirname, found))
    omitted, total = set[bytes](), len(found)
    for directory, count in counts.most_common():
        if total > LIVE_FILES_MAX:
            omitted.add(directory)
            total -= count
    return {name: one for name, one in found.items() if os.path.dirname(name) not in omitted}
