"""Finds an attempt's results in the project's directory, and moves them to the run's own.

The results are the paths that differ from the baseline. Compiled modules and new Python
environments are none, because they work only on this machine. Their list is stored before any file
moves, so another process can complete the work after a crash.

A result that cannot be listed is *left*: the list has only its reason. It moves to the run's own
directory too, where a resume finds it, and no other run does.

All functions and methods block, and raise OSError.
"""

import math
import os
import re
import stat
import time
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from greedw_daemon.cluster.state_files import remove_tree
from greedw_daemon.store.project_copies import CopiedFile, scan, version_of
from greedw_daemon.system.file_systems import ChangeTimes, change_times_at, sync_paths
from greedw_daemon.whole_runs.directories import HostedFiles
from greedw_daemon.whole_runs.host.home_directory import HomeDirectory
from greedw_daemon.whole_runs.host.host_files import HostFiles
from greedw_daemon.whole_runs.host.inheritance import starting_files, with_history
from greedw_daemon.whole_runs.host.input_watch import UsedPathSearch
from greedw_daemon.whole_runs.host.parallel_writes import ParallelWrites
from greedw_daemon.whole_runs.host.translation import PathTranslator
from greedw_daemon.whole_runs.host.workspace import Baseline, UnfinishedFiles, move_tree
from greedw_daemon.whole_runs.host.write_log import LoggedWrites, read_write_log
from greedw_daemon.whole_runs.path_lists import (
    PathKind,
    PathList,
    PathState,
    WholeCommand,
)
from greedw_daemon.whole_runs.result_choice import STOP_REASON, small_first, summarized
from greedw_daemon.whole_runs.run_inputs import RunInputs
from greedw_daemon.whole_runs.sparse_files import Holes, excess_of, hash_sparse, holes_in
from greedw_p2p.cluster.whole_runs.records import as_reason
from greedw_p2p.compute.shipping.file_layout import is_below
from greedw_p2p.compute.shipping.manifest import hash_file
from greedw_p2p.errors import StateDirError
from greedw_p2p.limits import LATE_STOP_S, RESULT_HOLE_BYTES_MAX
from greedw_p2p.record import unpack
from greedw_p2p.sizes import format_size

_ENVIRONMENT_MARKERS: Final = (b"/pyvenv.cfg", b"/conda-meta")
_ENVIRONMENT_PART: Final = re.compile(
    rb"s?bin|lib(64|exec)?|include|share|etc|man|ssl|pyvenv\.cfg|CACHEDIR\.TAG|\.gitignore|\.lock"
    rb"|conda-meta|condabin|compiler_compat|\w+-conda[\w-]*"
)
"""Any other entry of an environment's directory may be a result."""

_ACTIVITY: Final = "the list of its results"
_SPARSE: Final = f"it is sparse, and a run may have only {RESULT_HOLE_BYTES_MAX >> 30} GiB of holes"
_POLL_S: Final = 0.1


class _LeftError(Exception):
    """A file stays on this machine. The text is the reason."""


class _LateStop:
    """Notices a stop that follows the command's end. The daemon renews the request for each one."""

    def __init__(self, request: Path) -> None:
        self._request = request
        self._earlier_ns = self._requested_ns()
        self._poll_s = 0.0
        self._deadline_s = math.inf

    def is_due(self) -> bool:
        """Return whether the listing must end."""
        now_s = time.monotonic()
        if now_s >= self._poll_s:
            self._poll_s = now_s + _POLL_S
            if self._requested_ns() != self._earlier_ns:
                self._deadline_s = min(self._deadline_s, now_s + LATE_STOP_S)
        return now_s >= self._deadline_s

    def _requested_ns(self) -> int | None:
        with suppress(OSError):
            return self._request.stat().st_mtime_ns
        return None


class ResultCollector:
    """The end of one attempt."""

    def __init__(self, files: HostedFiles, command: WholeCommand, project: PathList) -> None:
        self._files = files
        self._run = files.run_results
        self._copy = files.project_copy(command.project)
        # Release 0.7.0 has run each command in the run's own directory.
        self._has_own_copy = not self._run.read_key()
        self._root = bytes(self._run.files) if self._has_own_copy else self._copy.root
        self._paths = PathTranslator(os.fsdecode(self._root), command)
        self._home = HomeDirectory(files, os.fsdecode(self._root), command)
        self._stop = _LateStop(files.stop_request)
        self._outside = HostFiles(files, os.fsdecode(self._root), command, self._stop.is_due)
        self._submitted = starting_files(files, project).by_path()
        self._inputs = UsedPathSearch(files, command, self._root) if command.is_watched else None
        self._copies: list[bytes] = []
        """The files with their submitted content that no later run can reuse."""

        self._left: dict[bytes, str] = {}
        self._holes: dict[bytes, Holes] = {}
        self._hole_bytes = 0
        self._done_bytes = self._total_bytes = 0

    def list_results(self) -> PathList:
        """Return the written and the removed paths, after making them durable."""
        listing = self._new_results() if self._files.baseline.exists() else self._earlier_results()
        holes = ((one.path, self._holes.get(one.path, ())) for one in listing.states)
        return replace(
            listing,
            holes=tuple(one for one in holes if one[1]),
            left=summarized(self._left, self._submitted),
            directory=bytes(self._run.files),
            problem=as_reason(self._outside.problem),
        )

    def put_away(self, results: PathList) -> None:
        """Move the results, and free the project's directory for the next run."""
        _unlink_all(self._root, self._copies)
        if self._has_own_copy:
            return
        if self._files.baseline.exists():
            self._files.activity.progress(f"{_ACTIVITY}: moving them")
            if results.left or not self._move_listed(results):
                self._move_directory(results)
        self._copy.end_use()

    def _move_listed(self, results: PathList) -> bool:
        """Return False if a result cannot move by itself, as on a full disk."""
        names = {state.path for state in results.states if state.kind is not PathKind.ABSENT}
        target = bytes(self._run.files)
        tops = [name for name in names if name.rpartition(b"/")[0] not in names]
        try:
            for name in tops:
                move_tree(self._root + name, target + name)
        except OSError:
            return False
        self._sync({os.path.dirname(root + n) for root in (self._root, target) for n in tops})
        return True

    def _move_directory(self, results: PathList) -> None:
        """Move all but the unchanged files by one rename, which needs no space and no listing."""
        target = bytes(self._run.files)
        with suppress(OSError):  # the rest only takes space
            self._copy.remove_unchanged(results.by_path())
        move_tree(target, self._root)
        move_tree(self._root, target)
        self._sync([target, bytes(self._copy.path)])

    def _new_results(self) -> PathList:
        baseline = unpack(self._files.baseline.read_bytes(), Baseline)
        if not self._has_own_copy:  # the start may have been interrupted
            move_tree(bytes(self._run.files), self._root)
        writes = read_write_log(self._files)
        self._collect_outside(writes)
        found = self._scan(baseline)
        skipped = set(map(os.fsdecode, self._left))
        inputs = self._inputs.find(baseline.versions, found) if self._inputs else RunInputs()
        changed = {n for n, one in found.items() if baseline.versions.get(n) != version_of(one)}
        if change_times_at(os.fsdecode(self._root)) is ChangeTimes.UNRELIABLE:
            changed |= {name for name in found.keys() - changed if self._has_other_bytes(name)}
        # A path that is not in the baseline may undo a change that has reached the project.
        results = [
            state
            for state in self._results(self._root, {name: found[name] for name in changed})
            if state.path not in baseline.versions or state != self._submitted.get(state.path)
        ]
        listed = {state.path for state in results}
        if self._has_own_copy:
            self._copies = list(found.keys() - listed - self._left.keys())
        elif touched := changed - listed - self._left.keys():
            self._copies = list(touched - self._renew({name: found[name] for name in touched}))
        self._files.activity.progress(f"{_ACTIVITY}: writing them to the disk")
        self._sync(self._root + name for name in listed)
        unseen = () if "" in skipped else self._submitted.keys() - found.keys()
        results += (PathState(one) for one in unseen if not is_below(os.fsdecode(one), skipped))
        listing = PathList.of(results, continues=baseline.continues)
        listing = with_history(listing, self._files, self._submitted, inputs)
        before = {os.fsencode(path): size or 0 for path, size in writes.sizes.items()}
        before |= baseline.own_bytes
        own_bytes = tuple(_sizes_before(results, before, self._outside.sizes))
        return replace(listing, history=replace(listing.history, own_bytes=own_bytes))

    def _earlier_results(self) -> PathList:
        """Return the results of an attempt whose command has not started."""
        previous = self._run.read_list() if self._run.list.exists() else None
        earlier = self._run.left_states() | self._run.present_states()
        # An incomplete copy may have filled the disk.
        if self._has_own_copy:
            _unlink_all(self._root, self._submitted.keys() - earlier.keys())
        elif self._files.unfinished.exists():
            names = unpack(self._files.unfinished.read_bytes(), UnfinishedFiles).names
            _unlink_all(self._root, names)
        # The parent of a removed path may now be a file or a link.
        removed = [state for state in earlier.values() if state.kind is PathKind.ABSENT]
        present = earlier.keys() - {state.path for state in removed}
        root = bytes(self._run.files)
        found = {name: one for name, one in scan(root, self._left.setdefault) if name in present}
        results = self._results(root, found)
        listing = PathList.of([*results, *removed], continues=previous is not None)
        listing = with_history(listing, self._files, {}, RunInputs())
        if previous is None or not self._files.only_results.exists():
            return listing
        # The origin may not have judged the command yet.
        used = {"inputs": previous.history.inputs, "own_bytes": previous.history.own_bytes}
        return replace(listing, history=replace(listing.history, **used))

    def _collect_outside(self, writes: LoggedWrites) -> None:
        started_ns = self._files.baseline.stat().st_mtime_ns
        outside = self._outside
        parallel = ParallelWrites()
        with outside.noting_problem("the writes of its parallel runs"):
            parallel.exchange(self._files, writes)
        outside.check_shared(parallel)
        with outside.noting_problem("its home directory"):
            self._home.remove_own_entries(outside, self._submitted, writes)
        with outside.noting_problem("its results in the host's home directory"):
            self._home.collect_own_files(outside, writes, parallel, started_ns)
        with outside.noting_problem("its results at absolute paths"):
            outside.collect_absolute_paths(writes, parallel, started_ns)
        with outside.noting_problem("its results outside the project"):
            outside.copy_results()

    def _sync(self, paths: Iterable[bytes]) -> None:
        with suppress(OSError):  # the origin verifies each file
            sync_paths(list(map(os.fsdecode, paths)), self._files.state_dir)

    def _renew(self, touched: Mapping[bytes, os.stat_result]) -> set[bytes]:
        """Index the new versions of files with their submitted state. Return the reusable ones."""
        index = self._copy.read_index()
        reusable = set[bytes]()
        for name in touched.keys() & index.files.keys():
            if not stat.S_ISREG(touched[name].st_mode):
                continue
            status = os.lstat(self._root + name)
            if version_of(status) == version_of(touched[name]) and status.st_nlink == 1:
                index.files[name] = replace(index.files[name], version=version_of(status))
                reusable.add(name)
            elif index.files[name].content is None:  # it is no stray, even after a crash
                index.files[name] = CopiedFile(version_of(status))
        try:
            self._copy.write_index(index)
        except StateDirError:  # the disk may be full
            return set()
        return reusable

    def _scan(self, baseline: Baseline) -> dict[bytes, os.stat_result]:
        """Return the paths, after deleting the new ones that are no results."""
        found: dict[bytes, os.stat_result] = {}
        for name, status in scan(self._root, self._left.setdefault):
            found[name] = status
            if stat.S_ISDIR(status.st_mode):
                self._files.activity.progress(_ACTIVITY)
        new = found.keys() - baseline.versions.keys() - self._submitted.keys()
        if not (disposable := _disposable(new)):
            return found
        self._files.activity.progress(f"{_ACTIVITY}: deleting compiled modules and environments")
        # After a crash, the marker must still identify the rest of its environment.
        for name in sorted(disposable, key=lambda name: name.endswith(_ENVIRONMENT_MARKERS)):
            remove_tree(Path(os.fsdecode(self._root + name)))
        emptied = {name.rpartition(b"/")[0] for name in disposable} & new
        for name in emptied:
            with suppress(OSError):
                os.rmdir(self._root + name)
        for name in (*new, *self._left):
            if not os.path.lexists(self._root + name):
                found.pop(name, None)
                self._left.pop(name, None)
        return found

    def _has_other_bytes(self, name: bytes) -> bool:
        """Return whether a file has changed without a new version, as through a memory map."""
        state = self._submitted.get(name)
        if state is None or state.content is None:
            return False
        self._files.activity.progress(f"{_ACTIVITY}: {os.path.basename(state.name)}")
        try:
            path = os.fsdecode(self._root + name)
            return hash_file(path, lambda _: self._check_stop()) != state.content
        except (OSError, _LeftError):
            return True

    def _results(self, root: bytes, found: Mapping[bytes, os.stat_result]) -> Iterator[PathState]:
        sizes = {name: one.st_size * stat.S_ISREG(one.st_mode) for name, one in found.items()}
        self._total_bytes = sum(sizes.values())
        for name in small_first(sizes):
            try:
                state = self._describe(root, name, found[name])
            except _LeftError as error:
                self._left[name] = str(error)
            except (OSError, RecursionError) as error:  # a chain of links can be too long
                self._left[name] = f"it cannot be read there ({_cause_of(error)})"
            else:
                if state.kind is not PathKind.OTHER:
                    yield state

    def _describe(self, root: bytes, name: bytes, status: os.stat_result) -> PathState:
        self._check_stop()
        path = os.fsdecode(root + name)
        holes = holes_in(path) if stat.S_ISREG(status.st_mode) else ()
        if holes:
            self._admit_holes(status.st_size, holes)
        with suppress(OSError):  # the host's paths then stay in the file
            self._paths.translate_result(root + name, self._files.path)
        if holes:
            holes = self._holes[name] = holes_in(path)  # the translation may have replaced the file
        state = PathState.read(path, lambda _: hash_sparse(path, holes, self._count))
        return replace(state, path=name, target=self._origin_target(state.target, root))

    def _admit_holes(self, nbytes: int, holes: Holes) -> None:
        hole_bytes = self._hole_bytes + excess_of(nbytes, holes)
        if hole_bytes > RESULT_HOLE_BYTES_MAX:
            self._total_bytes -= nbytes
            raise _LeftError(_SPARSE)
        self._hole_bytes = hole_bytes

    def _check_stop(self) -> None:
        if self._stop.is_due():
            raise _LeftError(STOP_REASON)

    def _origin_target(self, target: bytes, root: bytes) -> bytes:
        prefix = next((one for one in (root, self._root) if target.startswith(one + b"/")), None)
        return b"" if prefix is None else target.removeprefix(prefix)

    def _count(self, nbytes: int) -> None:
        self._check_stop()
        self._done_bytes += nbytes
        if self._files.activity.is_due():
            total = max(self._total_bytes, self._done_bytes)
            share = f"{100 * self._done_bytes // total} % of {format_size(total)}"
            self._files.activity.progress(f"{_ACTIVITY}: {share}")


def _cause_of(error: Exception) -> str:
    return (error.strerror or str(error)) if isinstance(error, OSError) else "too deeply nested"


def _sizes_before(
    results: Iterable[PathState], before: Mapping[bytes, int], after: Mapping[bytes, int]
) -> Iterator[tuple[bytes, int | None]]:
    """Yield the entries of ``ResultHistory.own_bytes``, given the sizes of the host's files."""
    for state in results:
        if state.content is not None and state.path in after:
            is_translated = state.content.nbytes != after[state.path]
            yield state.path, None if is_translated else before.get(state.path, 0)


def _disposable(new: Collection[bytes]) -> list[bytes]:
    """Return the directories of compiled modules, and the parts of environments."""
    markers = (name for name in new if name.endswith(_ENVIRONMENT_MARKERS))
    environments = {name.rpartition(b"/")[0] for name in markers}
    parts = ((name, *name.rpartition(b"/")) for name in new)
    return [
        name
        for name, parent, _, entry in parts
        if entry == b"__pycache__"
        or (parent in environments and _ENVIRONMENT_PART.fullmatch(entry))
    ]


def _unlink_all(root: bytes, names: Iterable[bytes]) -> None:
    for name in names:
        with suppress(OSError):  # directories stay
            os.unlink(root + name)
