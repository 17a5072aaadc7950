"""Moves staged results into a project, so that neither an edit nor a crash loses any content.

::

    greedw-runs/<run>/files/      the results that have not entered the project
                      outside/    the results for paths outside the project
                      replaced/   the local files that results have replaced or removed
                      .plan       the ``DeliveryPlan``; renamed to ``.done`` when it is applied

The directory appears complete and with its plan, by one rename. Each change first moves the local
file away and checks it there, and then moves the new one in. No rename overwrites a file, and every
step can be repeated. All functions and methods block, and raise OSError.
"""

import errno
import fcntl
import os
import shutil
from collections.abc import Generator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from greedw_daemon.system.file_systems import rename_without_replacing
from greedw_daemon.whole_runs.delivery_plan import DeliveryPlan, PathChange, local_state
from greedw_daemon.whole_runs.path_lists import (
    RESULTS_DIRECTORY,
    PathKind,
    PathList,
    PathState,
    sync_paths,
)
from greedw_p2p.record import pack, unpack
from greedw_p2p.shipping.file_layout import is_within

_PLAN: Final = ".plan"


@contextmanager
def locked_project(project: str, *, is_shared: bool = False) -> Generator[None]:
    """Keep deliveries apart from each other and from submissions, which share the lock."""
    descriptor = os.open(project, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        with suppress(OSError):  # without locks, groups can mix, but no content is lost
            fcntl.flock(descriptor, fcntl.LOCK_SH if is_shared else fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def finish_interrupted(project: str) -> None:
    """Apply the plans that have been recorded in a locked project."""
    for plan in sorted(Path(project, RESULTS_DIRECTORY).glob(f"[!.]*/{_PLAN}")):
        StagingArea(project, plan.parent.name).apply()


class StagingArea:
    """One attempt's directory in a locked project."""

    def __init__(self, project: str, name: str) -> None:
        self.project: Final = project
        self.path: Final = Path(project, RESULTS_DIRECTORY, name)
        self.files: Final = self.path / "files"
        self.outside: Final = self.path / "outside"
        self.replaced: Final = self.path / "replaced"
        self.log: Final = self.path / "output.log"
        self._done: Final = self.path / ".done"

    def create(
        self, plan: DeliveryPlan, results: PathList, fetched: Path, outputs: Sequence[Path]
    ) -> None:
        """Stage the fetched results, the command's ``outputs`` and the plan."""
        draft = StagingArea(self.project, f".{self.path.name}")
        shutil.rmtree(draft.path, ignore_errors=True)
        try:
            self._make_directory(draft.path)
            skipped = {*plan.equal, *plan.links}
            paths = [draft.add(s, fetched) for s in results.states if s.path not in skipped]
            for output in outputs:
                with output.open("rb") as source, draft.log.open("ab") as log:
                    shutil.copyfileobj(source, log)
                self._give_to_owner(draft.log)
            (draft.path / _PLAN).write_bytes(pack(plan))
            sync_paths([*paths, str(draft.log), str(draft.path / _PLAN)], draft.path)
            draft.path.rename(self.path)
        finally:
            shutil.rmtree(draft.path, ignore_errors=True)
        sync_paths([str(self.path)], Path(self.project))

    def add(self, state: PathState, fetched: Path) -> str:
        """Stage one file or link, and return its path."""
        path = self.staged(state)
        if state.kind not in {PathKind.FILE, PathKind.LINK}:
            return str(self.path)
        self._make_directory(path.parent)
        if path.parent.resolve() != self.path.resolve() / path.parent.relative_to(self.path):
            raise OSError(errno.ELOOP, "the host lists a result below a link", state.name)
        if state.kind is PathKind.LINK:
            path.symlink_to(state.link_text)
        else:
            _link_or_copy(Path(f"{fetched}{state.name}"), path)
            with suppress(PermissionError):  # FAT has no permissions
                state.apply_attributes(str(path))
        self._give_to_owner(path)
        return str(path)

    def staged(self, state: PathState) -> Path:
        """Return the place of a result in this directory."""
        if is_within(state.name, self.project):
            return self.files / os.path.relpath(state.name, self.project)
        return Path(f"{self.outside}{state.name}")

    def backup(self, state: PathState) -> Path:
        """Return the place for a path's earlier file."""
        return self.replaced / os.path.relpath(state.name, self.project)

    def apply(self) -> None:
        """Apply the plan. A group ends at the first path that has changed since the decision."""
        plan = unpack((self.path / _PLAN).read_bytes(), DeliveryPlan)
        paths: list[str] = []
        for group in plan.groups:
            if all(map(self._try_change, group)):
                _finish_directories(group)
            paths += (path for one in group for path in (one.new.name, str(self.backup(one.new))))
        sync_paths(paths, Path(self.project))
        (self.path / _PLAN).rename(self._done)

    def applied_plan(self) -> DeliveryPlan:
        """Return the plan after ``apply``."""
        return unpack(self._done.read_bytes(), DeliveryPlan)

    def close(self) -> None:
        """Remove the plan and the empty directories."""
        self._done.unlink(missing_ok=True)
        directories = [directory for directory, _, _ in os.walk(self.path, topdown=False)]
        for directory in (*directories, str(self.path.parent)):
            with suppress(OSError):
                os.rmdir(directory)

    def _try_change(self, change: PathChange) -> bool:
        parent = os.path.dirname(change.new.name)
        # The plan may also be in a copy of the project for which it was made.
        if not is_within(parent, self.project) or os.path.realpath(parent) != parent:
            return False
        try:
            return self._change(change)
        except OSError as error:
            if error.errno in {errno.ENOSPC, errno.EDQUOT, errno.EIO}:
                raise
            return False  # such as a new file in its place, or a directory on another disk

    def _change(self, change: PathChange) -> bool:
        old, new = change.old, change.new
        if new.kind is PathKind.DIRECTORY:
            self._make_directory(Path(new.name))
        if PathKind.DIRECTORY in {old.kind, new.kind}:
            return True
        has_file = new.kind is not PathKind.ABSENT
        if has_file and not os.path.lexists(self.staged(new)):
            return True
        if old.kind is not PathKind.ABSENT and not self._move_away(old):
            return False
        if has_file:
            self._make_directory(Path(new.name).parent)
            rename_without_replacing(str(self.staged(new)), new.name)
        return True

    def _move_away(self, old: PathState) -> bool:
        """Move a local file to its backup. Return False, and leave it, if it has changed."""
        backup = self.backup(old)
        if not os.path.lexists(backup):
            if old.kind is PathKind.LINK and not local_state(old.name).has_content_of(old):
                return False
            self._make_directory(backup.parent)
            rename_without_replacing(old.name, str(backup))
        moved = PathState.read(str(backup))
        if moved.has_content_of(old) or moved.kind is old.kind is PathKind.LINK:
            return True
        rename_without_replacing(str(backup), old.name)
        return False

    def _make_directory(self, path: Path) -> None:
        if not path.is_dir():
            self._make_directory(path.parent)
            path.mkdir()
            self._give_to_owner(path)

    def _give_to_owner(self, path: Path) -> None:
        """Under a system service, the delivering command runs as root."""
        if os.geteuid() == 0:
            owner = os.stat(self.project)
            with suppress(PermissionError):
                os.lchown(path, owner.st_uid, owner.st_gid)


def _finish_directories(group: Sequence[PathChange]) -> None:
    for change in reversed(group):
        with suppress(OSError):  # a removed directory stays if it has other files
            if change.old.kind is PathKind.DIRECTORY:
                os.rmdir(change.old.name)
            elif change.new.kind is PathKind.DIRECTORY:
                change.new.apply_attributes(change.new.name)


def _link_or_copy(source: Path, target: Path) -> None:
    with suppress(OSError):  # the project may be on another disk
        if source.stat().st_uid == os.geteuid():
            os.link(source, target)
            return
    with source.open("rb") as reader, target.open("xb") as writer:
        shutil.copyfileobj(reader, writer)
