"""Moves staged results to their paths, so that neither an edit nor a crash loses any content.

::

    greedw-runs/<run>/files/      the results that have not entered the project
                      outside/    the same for the paths outside the project
                      replaced/   the local files that results have replaced or removed
                      replaced-outside/    the same for the paths outside the project
                      recovered/  the files that a run on another device has written to the copy
                      renamed/    the results whose names the file system refuses
                      command, output.log    the last versions from the run's view
                      .plan       the ``DeliveryPlan``; renamed to ``.done`` when it is applied

While the command runs, ``<run>`` is a link to its view. The directory replaces that link, complete
and with its plan, by one rename. A group first moves all its local files away and checks them
there. If one has changed, they all return. Only then do the new ones move in. No rename overwrites
a file, and every step can be repeated.

A rename cannot leave its file system. For a path that may be on another one, the new and the old
file therefore have hidden names beside that path, until ``collect`` takes them to this directory.

All functions and methods block, and raise OSError.
"""

import errno
import fcntl
import os
import re
import shutil
import time
from collections.abc import Callable, Collection, Generator, Iterable, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from greedw_daemon.system.file_systems import rename_without_replacing, sync_paths
from greedw_daemon.whole_runs.activity import ActivityFile
from greedw_daemon.whole_runs.origin.appended_rows import AppendedRows, append_once
from greedw_daemon.whole_runs.origin.delivery_plan import (
    DeliveryPlan,
    LocalFiles,
    PathChange,
    open_for_writing,
)
from greedw_daemon.whole_runs.origin.fetched_results import FetchedResults
from greedw_daemon.whole_runs.path_lists import (
    RECOVERED,
    RESULTS_DIRECTORY,
    PathKind,
    PathState,
)
from greedw_daemon.whole_runs.result_kinds import is_logger_link
from greedw_daemon.whole_runs.sparse_files import copy_sparse
from greedw_p2p.compute.shipping.file_layout import entry_key, is_within
from greedw_p2p.errors import MalformedMessageError
from greedw_p2p.record import pack, unpack

_PLAN: Final = ".plan"
_JOURNAL: Final = ".appending-"
_DISK_ERRORS: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.EROFS})
"""The errors that end a delivery, which is then repeated. Any other one concerns a single path."""

_STAGED_KINDS: Final = frozenset({PathKind.FILE, PathKind.LINK})
_CHANGED: Final = "it has changed during the delivery"
_UNPORTABLE: Final = re.compile(r"[^A-Za-z0-9._=-]")
_NAME_CHARS_MAX: Final = 100
_LOCK_POLL_S: Final = 0.02


@contextmanager
def locked_project(
    project: str, *, is_shared: bool = False, on_wait: Callable[[], None] = lambda: None
) -> Generator[None]:
    """Keep deliveries apart from each other and from submissions, which share the lock.

    ``on_wait`` is called at intervals, and may end the wait with an exception.
    """
    descriptor = os.open(project, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        while not _try_to_lock(descriptor, fcntl.LOCK_SH if is_shared else fcntl.LOCK_EX):
            on_wait()
            time.sleep(_LOCK_POLL_S)
        yield
    finally:
        os.close(descriptor)


def interrupted_plans(project: str) -> list[Path]:
    """Return the plans that have been recorded in a project, and not applied."""
    return sorted(Path(project, RESULTS_DIRECTORY).glob(f"[!.]*/{_PLAN}"))


def finish_interrupted(project: str) -> None:
    """Apply the plans that have been recorded in a locked project."""
    for plan in interrupted_plans(project):
        StagingArea(project, plan.parent.name, ActivityFile(Path(os.devnull))).apply()


class StagingArea:
    """One attempt's directory in a locked project."""

    def __init__(self, project: str, name: str, activity: ActivityFile) -> None:
        self.project: Final = project
        self.path: Final = Path(project, RESULTS_DIRECTORY, name)
        self.files: Final = self.path / "files"
        self.outside: Final = self.path / "outside"
        self.replaced: Final = self.path / "replaced"
        self.replaced_outside: Final = self.path / "replaced-outside"
        self.recovered: Final = self.path / "recovered"
        self.log: Final = self.path / "output.log"
        self.reasons: Final = self.path / "reasons.txt"
        self._pointer: Final = self.path.with_name(f"{name}.txt")
        self._done: Final = self.path / ".done"
        self._errors: Final = self.path / ".errors"
        self._activity = activity
        self._owner = os.stat(project)
        self._planned_for = ""
        """The project of the plan that is being applied."""

        self._is_on_own_disk = cache(self._has_own_device)
        self._directories = set[str]()
        self._failures: dict[bytes, str] = {}
        self._local = LocalFiles(
            lambda _: activity.progress("checking the files that they replace")
        )

    def link(self, view: Path) -> None:
        """Lead to a running attempt's view. On a disk without links, a text file names it."""
        self._make_directory(str(self.path.parent))
        self._hide_from_git()
        try:
            self.path.symlink_to(view)
        except FileExistsError:
            if self.path.readlink() != view:
                raise
        except OSError:
            self._pointer.write_bytes(b"Until its end, the run's files are in %b\n" % bytes(view))
            raise

    def create(self, plan: DeliveryPlan, fetched: FetchedResults, kept: Sequence[Path]) -> None:
        """Stage the fetched results, the ``kept`` files of the view and the plan."""
        draft = StagingArea(self.project, f".{self.path.name}", self._activity)
        shutil.rmtree(draft.path, ignore_errors=True)
        try:
            self._make_directory(str(draft.path))
            with suppress(OSError):  # FAT has no permissions
                draft.path.chmod(0o700)  # the files may come from private directories
            draft.fill(plan, fetched, kept)
            if kept:
                self._hide_from_git()
            self._pointer.unlink(missing_ok=True)
            if self.path.is_symlink():
                self.path.unlink()
            draft.path.rename(self.path)
        finally:
            shutil.rmtree(draft.path, ignore_errors=True)
        sync_paths([str(self.path)], Path(self.project))

    def fill(self, plan: DeliveryPlan, fetched: FetchedResults, kept: Sequence[Path]) -> None:
        """Do the work of ``create`` in a draft."""
        skipped = {*plan.equal, *plan.links}
        results = fetched.results.states
        states = [one for one in results if one.kind in _STAGED_KINDS and one.path not in skipped]
        paths: list[str] = []
        for state in states:
            self._activity.count("copying them to the project's disk", len(paths), len(states))
            paths.append(self._stage(state, fetched))
        for source in kept:
            paths.append(str(self.path / source.name))
            with suppress(OSError):  # the state directory has the output too
                _link_or_copy(str(source), paths[-1], self._activity)
                self.give_to_owner(paths[-1])
        (self.path / _PLAN).write_bytes(pack(_without_failures(plan, self._failures)))
        self._activity.progress("writing them to the project's disk")
        sync_paths([*paths, str(self.path / _PLAN)], self.path)

    def staged(self, state: PathState) -> str:
        """Return the place of a result in this directory."""
        name = state.name
        if state.path.startswith(RECOVERED + b"/"):
            name = os.sep + name.split(os.sep, 3)[-1]
            return f"{self.recovered}{name[len(self.project) :] if self._has(name) else name}"
        if self._has(name):
            return f"{self.files}{name[len(self.project) :]}"
        return f"{self.outside}{name}"

    def renamed(self, state: PathState) -> str:
        """Return the place of a result that cannot have its own name."""
        name = _UNPORTABLE.sub("_", os.path.basename(state.name))[-_NAME_CHARS_MAX:].rstrip(".")
        return f"{self.path}/renamed/{entry_key(state.path).hex()}-{name}"

    def backup(self, state: PathState) -> str:
        """Return the place for a path's earlier file."""
        if self._has(state.name):
            return f"{self.replaced}{state.name[len(self.project) :]}"
        return f"{self.replaced_outside}{state.name}"

    def apply(self) -> None:
        """Apply the plan."""
        plan = unpack((self.path / _PLAN).read_bytes(), DeliveryPlan)
        self._planned_for = os.fsdecode(plan.project)
        changes = plan.changes
        written = open_for_writing(changes)
        for group in plan.groups:
            self._apply_group(group, written)
        for rows in plan.appends:
            with self._noting_failure(rows.new):
                self._append(rows)
        backups = (self._old_place(change.new) for change in changes if change.is_replacement)
        self._activity.progress("writing them to the project's disk")
        self._sync([*(change.new.name for change in changes), *backups])
        if self._failures:
            with suppress(OSError):  # the receipt then lacks the errors' texts
                failures = *plan.failures, *self._failures.items()
                self._errors.write_bytes(pack(replace(plan, failures=failures)))
        (self.path / _PLAN).rename(self._done)

    def collect(self) -> None:
        """After ``apply``, take the files that are beside their paths to this directory."""
        plan = self.applied_plan()
        far = [change for change in plan.changes if self._is_far(change.new)]
        new = [(self._new_place(change.new), self.staged(change.new)) for change in far]
        old = [(self._old_place(change.new), self.backup(change.new)) for change in far]
        self._transfer([one for one in (*new, *old) if os.path.lexists(one[0])])
        if not plan.failures:
            _finish_directories([change for change in far if change.old.kind is PathKind.DIRECTORY])

    def applied_plan(self) -> DeliveryPlan:
        """Return the plan after ``apply``, with its failures."""
        with suppress(FileNotFoundError, MalformedMessageError):
            return unpack(self._errors.read_bytes(), DeliveryPlan)
        return unpack(self._done.read_bytes(), DeliveryPlan)

    def close(self) -> None:
        """Remove the plan and the empty directories."""
        self._errors.unlink(missing_ok=True)
        self._done.unlink(missing_ok=True)
        for journal in self.path.glob(f"{_JOURNAL}*"):
            journal.unlink()
        directories = [directory for directory, _, _ in os.walk(self.path, topdown=False)]
        for directory in (*directories, str(self.path.parent)):
            with suppress(OSError):
                os.rmdir(directory)

    def give_to_owner(self, path: str | Path) -> None:
        """Under a system service, the delivering command runs as root."""
        if os.geteuid() == 0 and (self._owner.st_uid or self._owner.st_gid):
            with suppress(OSError):
                os.lchown(path, self._owner.st_uid, self._owner.st_gid)

    def _hide_from_git(self) -> None:
        path = self.path.with_name(".gitignore")
        with suppress(OSError), path.open("x") as file:
            file.write("*\n")
            self.give_to_owner(path)

    def _has(self, name: str) -> bool:
        return is_within(name, self.project)

    # -- staging ----------------------------------------------------------------------------------

    def _stage(self, state: PathState, fetched: FetchedResults) -> str:
        """Stage one file or link, and return its path. A file may have to stay where it is."""
        with self._noting_failure(state):
            return self._put(state, fetched, self.staged(state))
        if state.kind is PathKind.FILE:
            with self._noting_failure(state):
                return self._put(state, fetched, self.renamed(state))
        return str(self.path)

    def _put(self, state: PathState, fetched: FetchedResults, path: str) -> str:
        self._make_staging_directory(os.path.dirname(path))
        if state.kind is PathKind.LINK:
            os.symlink(state.link_text, path)
        else:
            _link_or_copy(fetched.path_of(state), path, self._activity)
            with suppress(OSError):  # FAT has no permissions
                state.apply_attributes(path)
        self.give_to_owner(path)
        return path

    def _make_staging_directory(self, path: str) -> None:
        if path not in self._directories and path != str(self.path):
            self._make_staging_directory(os.path.dirname(path))
            if os.path.islink(path):
                raise OSError(errno.ELOOP, "the host lists a result below a link")
            self._make_directory(path)

    # -- other file systems -----------------------------------------------------------------------

    def _is_far(self, state: PathState) -> bool:
        return not (self._has(state.name) and self._is_on_own_disk(os.path.dirname(state.name)))

    def _has_own_device(self, directory: str) -> bool:
        try:
            return os.stat(directory).st_dev == self._owner.st_dev
        except OSError:
            return self._is_on_own_disk(os.path.dirname(directory))

    def _new_place(self, state: PathState) -> str:
        """Return the place from which a result is renamed to its path."""
        return self._beside(state, "new") if self._is_far(state) else self.staged(state)

    def _old_place(self, state: PathState) -> str:
        """Return the place to which a local file is renamed."""
        return self._beside(state, "old") if self._is_far(state) else self.backup(state)

    def _beside(self, state: PathState, suffix: str) -> str:
        key = entry_key(bytes(self.path) + state.path).hex()
        return f"{os.path.dirname(state.name)}/.greedw-{key}.{suffix}"

    def _bring_near(self, changes: Iterable[PathChange]) -> None:
        """Move staged results to the file systems of their paths."""
        copied: list[tuple[str, str]] = []
        for state in (change.new for change in changes if self._is_far(change.new)):
            if state.kind in _STAGED_KINDS and os.path.lexists(source := self.staged(state)):
                with self._noting_failure(state):
                    self._copy(source, self._new_place(state))
                    copied.append((source, self._new_place(state)))
        self._remove_sources(copied)

    def _transfer(self, moves: Sequence[tuple[str, str]]) -> None:
        for source, target in moves:
            self._copy(source, target)
        self._remove_sources(moves)

    def _copy(self, source: str, target: str) -> None:
        self._make_directory(os.path.dirname(target))
        draft = f"{os.path.dirname(target)}/.greedw-{entry_key(os.fsencode(target)).hex()}.part"
        Path(draft).unlink(missing_ok=True)
        if os.path.islink(source):
            os.symlink(os.readlink(source), draft)
        else:
            _link_or_copy(source, draft, self._activity)
            with suppress(OSError):  # FAT has no permissions
                shutil.copystat(source, draft)
        self.give_to_owner(draft)
        Path(target).unlink(missing_ok=True)  # a rename keeps both names of one file
        os.rename(draft, target)

    def _remove_sources(self, moves: Sequence[tuple[str, str]]) -> None:
        self._sync([target for _, target in moves])
        for source, _ in moves:
            os.unlink(source)
        self._sync([source for source, _ in moves])

    def _sync(self, paths: Iterable[str]) -> None:
        by_top: dict[str, list[str]] = {}
        for path in paths:
            parent = os.path.dirname(path)
            is_near = self._has(path) and self._is_on_own_disk(parent)
            by_top.setdefault(self.project if is_near else parent, []).append(path)
        for top, inner in by_top.items():
            with suppress(FileNotFoundError, PermissionError):  # the path has a failure
                sync_paths(inner, Path(top))

    # -- applying ---------------------------------------------------------------------------------

    def _append(self, rows: AppendedRows) -> None:
        """The removal of the staged file marks the rows as appended."""
        if not os.path.lexists(staged := self.staged(rows.new)):
            return
        if not self._is_reachable(rows.new):
            self._failures[rows.new.path] = _CHANGED
            return
        append_once(rows, staged, self.path / f"{_JOURNAL}{entry_key(rows.new.path).hex()}")
        os.unlink(staged)

    def _apply_group(self, group: Sequence[PathChange], written: Collection[bytes]) -> None:
        waiting = [change for change in group if self._is_waiting(change)]
        replacing = [change for change in waiting if change.is_replacement]
        others = [change for change in waiting if not change.is_replacement]
        if changed := [c for c in waiting if c.new.path in written or not self._is_in_place(c)]:
            self._failures |= {change.new.path: _CHANGED for change in changed}
            self._move_back(replacing)
            return
        self._bring_near(waiting)
        try:
            is_free = not any(change.new.path in self._failures for change in replacing)
            is_free = is_free and all(map(self._try_to_move_away, replacing))
        except OSError:
            self._move_back(replacing)
            raise
        if not is_free:
            self._move_back(replacing)
        if any(self._failures.get(change.new.path) == _CHANGED for change in replacing):
            return
        moving = [*replacing, *others] if is_free else others
        for number, change in enumerate(moving):
            self._activity.count("moving them into the project", number, len(moving))
            with self._noting_failure(change.new):
                self._move_in(change)
        _finish_directories(group)

    def _is_waiting(self, change: PathChange) -> bool:
        has_file = change.new.kind in _STAGED_KINDS
        places = {self.staged(change.new), self._new_place(change.new)}
        return not has_file or any(map(os.path.lexists, places))

    def _is_reachable(self, state: PathState) -> bool:
        parent = os.path.dirname(state.name)
        # The plan may also be in a copy of the project for which it was made.
        is_own = self._has(parent) or self._planned_for == self.project
        return is_own and self._local.is_real(parent)

    def _is_in_place(self, change: PathChange) -> bool:
        """Return whether a path is still where it was planned, and no new file has taken it."""
        is_new_file = (
            change.old.kind is PathKind.ABSENT and change.new.kind is not PathKind.DIRECTORY
        )
        is_taken = is_new_file and os.path.lexists(change.new.name)
        return self._is_reachable(change.new) and not is_taken

    def _try_to_move_away(self, change: PathChange) -> bool:
        with self._noting_failure(change.new):
            if self._move_away(change.old):
                return True
            self._failures[change.new.path] = _CHANGED
        return False

    def _move_away(self, old: PathState) -> bool:
        """Move a local file to its backup. Return whether it is the one that the plan has seen."""
        backup = self._old_place(old)
        if not os.path.lexists(backup):
            is_link = old.kind is PathKind.LINK
            if not os.path.lexists(old.name) or (is_link and not _is_link_like(old)):
                return False
            self._make_directory(os.path.dirname(backup))
            rename_without_replacing(old.name, backup)
        moved = self._local.state(backup)
        return moved.has_content_of(old) or moved.kind is old.kind is PathKind.LINK

    def _move_back(self, changes: Iterable[PathChange]) -> None:
        for change in changes:
            if self._is_in_place(change):
                with suppress(OSError):  # it has not left, or the user has saved a newer file
                    rename_without_replacing(self._old_place(change.old), change.old.name)

    def _move_in(self, change: PathChange) -> None:
        new = change.new
        if new.kind is PathKind.DIRECTORY:
            self._make_directory(new.name)
        elif new.kind is not PathKind.ABSENT:
            self._make_directory(os.path.dirname(new.name))
            rename_without_replacing(self._new_place(new), new.name)
            if change.old.kind is new.kind is PathKind.LINK and is_logger_link(new.name):
                os.unlink(self._old_place(new))

    @contextmanager
    def _noting_failure(self, state: PathState) -> Generator[None]:
        try:
            yield
        except OSError as error:
            # A problem of another disk must not block all deliveries to the project.
            if error.errno in _DISK_ERRORS and not (self._planned_for and self._is_far(state)):
                raise
            self._failures.setdefault(state.path, error.strerror or str(error))

    def _make_directory(self, path: str) -> None:
        if path not in self._directories and not os.path.isdir(path):
            self._make_directory(os.path.dirname(path))
            os.mkdir(path)
            self.give_to_owner(path)
        self._directories.add(path)


def _try_to_lock(descriptor: int, kind: int) -> bool:
    try:
        fcntl.flock(descriptor, kind | fcntl.LOCK_NB)
    except OSError as error:  # without locks, groups can mix, but no content is lost
        return not isinstance(error, BlockingIOError)
    return True


def _without_failures(plan: DeliveryPlan, failures: Mapping[bytes, str]) -> DeliveryPlan:
    """Remove the paths that cannot be staged. Beside a file that stays, no other is replaced."""
    groups: list[tuple[PathChange, ...]] = []
    obstacles = list(plan.obstacles)
    for group in plan.groups:
        failed = (change for change in group if change.new.path in failures)
        stuck = [change.new.path for change in failed if change.old.kind is PathKind.FILE]
        movable = (change for change in group if change.new.path not in failures)
        groups.append(tuple(one for one in movable if not (stuck and one.is_replacement)))
        obstacles += stuck
    errors = tuple(failures.items())
    return replace(plan, groups=tuple(groups), obstacles=tuple(obstacles), failures=errors)


def _is_link_like(old: PathState) -> bool:
    return os.path.islink(old.path) and os.path.realpath(old.path) == old.target


def _finish_directories(group: Sequence[PathChange]) -> None:
    for change in reversed(group):
        with suppress(OSError):  # a removed directory stays if it has other files
            if change.old.kind is PathKind.DIRECTORY:
                os.rmdir(change.old.name)
            elif change.new.kind is PathKind.DIRECTORY:
                change.new.apply_attributes(change.new.name)


def _link_or_copy(source: str, target: str, activity: ActivityFile) -> None:
    with suppress(OSError):  # the project may be on another disk
        if os.stat(source).st_uid == os.geteuid():
            os.link(source, target)
            return
    progress = f"copying {os.path.basename(source)} to the project's disk"
    with open(target, "xb") as writer:
        try:
            copy_sparse(source, writer, lambda: activity.progress(progress))
        except OSError:
            os.unlink(target)
            raise
