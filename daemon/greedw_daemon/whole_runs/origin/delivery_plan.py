"""Decides which results of a whole run arrive at their paths.

Rules:

1. A path *conflicts* if the local content is neither the submitted nor the new one, nor one that
   an earlier attempt in the same directory has returned. Absence counts as a content. A file that
   a local process has open for writing conflicts too. A logger's link never does, and neither does
   an omitted file from before the submission, if a run has created it or it is in a hidden cache.
   Nor does a file such as ``/tmp/best.pt`` that only the source names, and each run overwrites.
2. The rows that a run has only appended to a text table arrive by themselves, and are appended to
   any local content.
3. A run's other results belong together, because the model of one run beside the vocabulary of
   another is a wrong result. One conflict therefore keeps all of them staged, with two exceptions:

   - A log, a shared table, a link such as ``best``, and a hidden path stay staged alone.
   - The run's *own directories* arrive. Such a directory is new, and the command names it. Or its
     name has a number, and its top-level directory has no conflict.

4. A host changes only the paths that ``protected_paths`` allows. If the earlier version of another
   result stays in use, as when that result stays on the host, the run replaces no other file.
5. A link arrives only if it leads to a sent or returned path. The next submission would otherwise
   send any file that the host has chosen.
"""

import errno
import os
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import cache
from typing import Final

import psutil

from greedw_daemon.system.proc_files import open_files
from greedw_daemon.whole_runs.origin.appended_rows import (
    AppendedRows,
    appended_from,
    ends_with_line,
    header_bytes,
)
from greedw_daemon.whole_runs.origin.command_source import CommandSource, TableUse
from greedw_daemon.whole_runs.origin.delivery_records import CreatedPaths
from greedw_daemon.whole_runs.origin.fetched_results import FetchedResults
from greedw_daemon.whole_runs.origin.protected_paths import ProtectedPaths
from greedw_daemon.whole_runs.path_lists import PathKind, PathState
from greedw_daemon.whole_runs.result_kinds import (
    CommandNames,
    is_in_hidden_cache,
    is_log,
    is_logger_link,
    is_numbered,
    is_shared_table,
    is_text_table,
    starts_with,
)
from greedw_p2p.compute.shipping.file_layout import is_below, is_within
from greedw_p2p.compute.shipping.manifest import FileContent, hash_file
from greedw_p2p.record import Record

_COMMON: Final = ""
"""The group of the results outside the run's own directories."""


class PathChange(Record, frozen=True, gc=False):
    """The local state of a path at the time of the decision, and its new state."""

    old: PathState
    new: PathState

    @property
    def is_replacement(self) -> bool:
        """Whether a local file or link leaves its place."""
        return self.old.kind in {PathKind.FILE, PathKind.LINK}


class DeliveryPlan(Record, frozen=True):
    """The changes by group, and the paths that stay as they are.

    Attributes:
        equal: the results that the project has already, and the links of loggers that it omits.
        conflicts: the paths of rule 1.
        protected: the paths of rule 4 in the run's places.
        links: the links that rule 5 omits.
        written: those of the conflicts that are open for writing.
        obstacles: the paths that keep other results staged.
        failures: the error for each path that cannot be staged or moved.
        foreign: the paths that were neither sent nor named.
        project: the directory for which the plan was made.
        missed: the result of ``find_missed_inputs``. With any, all results stay staged.
    """

    groups: tuple[tuple[PathChange, ...], ...]
    equal: tuple[bytes, ...]
    conflicts: tuple[bytes, ...]
    protected: tuple[bytes, ...]
    links: tuple[bytes, ...]
    written: tuple[bytes, ...] = ()
    obstacles: tuple[bytes, ...] = ()
    failures: tuple[tuple[bytes, str], ...] = ()
    appends: tuple[AppendedRows, ...] = ()
    foreign: tuple[bytes, ...] = ()
    project: bytes = b""
    missed: tuple[bytes, ...] = ()

    @property
    def changes(self) -> list[PathChange]:
        """The changes of all groups."""
        return [change for group in self.groups for change in group]


class LocalFiles:
    """Describes the paths of a project during one step of a delivery."""

    def __init__(self, on_read: Callable[[int], None]) -> None:
        self._on_read = on_read
        self.is_real: Final = cache(_is_real)

    def state(self, path: str) -> PathState:
        """Describe a path. It is ``OTHER`` if it is unreadable, or lies behind a link or a file."""
        try:
            if self.is_real(os.path.dirname(path)):
                return PathState.read(path, self._content_of)
        except OSError as error:
            if error.errno in {errno.ENAMETOOLONG, errno.EINVAL}:  # no file can have this name
                return PathState(os.fsencode(path))
        return PathState(os.fsencode(path), PathKind.OTHER)

    def _content_of(self, path: str) -> FileContent:
        return hash_file(path, self._on_read)


def open_for_writing(changes: Iterable[PathChange]) -> dict[bytes, bool]:
    """Return the replaced files that a process writes to, and whether all its writers append.

    After a replacement, the next rows of such a process would go to the backup.
    """
    names = {change.old.name for change in changes if change.old.kind is PathKind.FILE}
    found: dict[bytes, bool] = {}
    for pid in psutil.pids() if names else ():
        for file in open_files(pid, names.__contains__):
            if file.flags & os.O_ACCMODE != os.O_RDONLY:
                path = os.fsencode(file.path)
                found[path] = found.get(path, True) and bool(file.flags & os.O_APPEND)
    return found


class DeliveryPlanner:
    """Compares one attempt's results with the local files."""

    def __init__(
        self,
        fetched: FetchedResults,
        created: CreatedPaths,
        submitted_s: int,
        missing: Sequence[Collection[bytes]],
    ) -> None:
        """``missing`` has the results that have not arrived, for each earlier attempt."""
        self._fetched = fetched
        self._created = created
        self._submitted_s = submitted_s
        self._project = fetched.project
        self._working = fetched.working
        self._submitted = fetched.submitted.by_name()
        *self._earlier, newest = (results.by_name() for results in fetched.attempts)
        # A list that leaves results on the host does not show which earlier ones are gone.
        self._results = {
            name: PathState(state.path)
            for earlier in (() if fetched.results.left else self._earlier)
            for name, state in earlier.items()
            if name not in self._submitted
        } | newest
        self._arrived = self._submitted | {
            name: state
            for earlier, paths in zip(self._earlier, missing, strict=True)
            for name, state in earlier.items()
            if state.path not in paths
        }
        """The newest state of each path on the host that the user has had too."""

        self._own_bytes = dict(fetched.results.history.own_bytes)
        self._activity = fetched.files.activity
        self._local = LocalFiles(lambda _: self._activity.progress("comparing them with yours"))
        self._names = CommandNames(fetched.words, fetched.working)
        appended = set(map(os.fsdecode, fetched.inputs.appended))
        self._source = CommandSource(fetched.words, fetched.submitted.states, appended)
        self._protected = ProtectedPaths(fetched, self._source, created)
        sent = (self._submitted[one] for one in fetched.places if one in self._submitted)
        directories = (one.name for one in sent if one.kind is PathKind.DIRECTORY)
        self._unmounted = {name for name in directories if not os.path.isdir(name)}

    def plan(self) -> DeliveryPlan:
        """Return the plan for the current local files."""
        changes, protected, foreign, links = self._sort_results()
        starts = {c.new.path: at for c in changes if (at := self._appended_from(c)) is not None}
        written = open_for_writing(
            c for c in changes if c.new.path in starts or not c.old.has_content_of(c.new)
        )
        tables = [c for c in changes if c.new.path in starts]
        whole = [c for c in tables if c.new.path not in written and self._is_unchanged(c.old)]
        placed = {change.new.path for change in whole}
        rows = (
            self._rows(c, starts[c.new.path], written) for c in tables if c.new.path not in placed
        )
        appends = [one for one in rows if one is not None]
        placed.update(one.new.path for one in appends)
        changes = [c for c in changes if c.new.path not in placed]
        conflicts = [
            c
            for c in changes
            if c.new.path in written or c.new.path in starts or self._is_conflict(c)
        ]
        held = {change.new.path for change in conflicts}
        obstacles = [change.new for change in conflicts if not self._is_incidental(change)]
        groups = self._groups([c for c in changes if c.new.path not in held], obstacles)
        if not obstacles and any(map(_replaces_result, groups.get(_COMMON, ()))):
            obstacles = list(filter(self._leaves_earlier_version, (*protected, *foreign)))
            obstacles += self._replaced_on_host()
        if obstacles:
            groups.pop(_COMMON, None)
        free = [*groups.values(), *([change] for change in whole)]
        equal = [c.new.path for group in free for c in group if c.old.has_content_of(c.new)]
        harmless = {link.path for link in links if is_logger_link(link.name)}
        return DeliveryPlan(
            tuple(tuple(c for c in group if not c.old.has_content_of(c.new)) for group in free),
            (*equal, *sorted(harmless)),
            tuple(change.new.path for change in conflicts),
            tuple(state.path for state in protected),
            tuple(state.path for state in links if state.path not in harmless),
            tuple(sorted(written.keys() & held)),
            tuple(state.path for state in obstacles),
            appends=tuple(appends),
            foreign=tuple(state.path for state in foreign),
            project=os.fsencode(self._project),
        )

    def _sort_results(
        self,
    ) -> tuple[list[PathChange], list[PathState], list[PathState], list[PathState]]:
        """Return the allowed changes, and the protected paths, foreign paths and unsafe links."""
        changes: list[PathChange] = []
        protected: list[PathState] = []
        foreign: list[PathState] = []
        links: list[PathState] = []
        for number, (name, new) in enumerate(sorted(self._results.items())):
            self._activity.count("comparing them with yours", number, len(self._results))
            if new.kind is PathKind.LINK and not self._is_safe_link(new):
                links.append(new)
            elif not self._fetched.has_place_for(name):
                foreign.append(new)
            elif is_below(name, self._unmounted):
                changes.append(PathChange(PathState(new.path, PathKind.OTHER), new))
            elif (old := self._local.state(name)).has_content_of(new) or not self._protected.has(
                name
            ):
                changes.append(PathChange(old, new))
            else:
                protected.append(new)
        return changes, protected, foreign, links

    # -- tables -----------------------------------------------------------------------------------

    def _appended_from(self, change: PathChange) -> int | None:
        if change.old.kind is not PathKind.FILE or change.new.kind is not PathKind.FILE:
            return None
        is_equal = change.old.has_content_of(change.new)
        if is_equal and (self._is_unchanged(change.old) or self._protected.has(change.new.name)):
            return None
        # A file that the run has rewritten with its submitted content may belong to its model.
        sent = self._submitted.get(change.new.name)
        is_rewritten = sent is not None and sent.has_content_of(change.new)
        if is_rewritten and self._source.use_of(change.new.name) is not TableUse.KEEPS:
            return None
        base = self._arrived.get(change.new.name)
        fetched = self._fetched.path_of(change.new)
        return appended_from(change.new, base, fetched, self._source.use_of)

    def _is_unchanged(self, old: PathState) -> bool:
        return old.has_content_of(self._arrived.get(old.name) or PathState(old.path))

    def _rows(
        self, change: PathChange, start: int, written: dict[bytes, bool]
    ) -> AppendedRows | None:
        """Return the rows for a table that has changed here; None if they do not fit."""
        new = change.new
        # A local writer may overwrite the rows, or be in the middle of a line.
        if new.path in written and not (written[new.path] and ends_with_line(new.name)):
            return None
        if new.path in self._own_bytes and new.name not in self._arrived:
            assert new.content is not None, "it is a table"
            if (before := self._own_bytes[new.path]) is None:
                return None
            # A host on this machine, or with the same home directory, has written to this file.
            start = new.content.nbytes if starts_with(new.name, new.content) else before
        skipped = start or header_bytes(self._fetched.path_of(new), new.name)
        return None if skipped is None else AppendedRows(new, skipped)

    # -- groups -----------------------------------------------------------------------------------

    def _groups(
        self, changes: Sequence[PathChange], obstacles: Collection[PathState]
    ) -> dict[str, list[PathChange]]:
        """Return the changes by own directory, without the directories that have an obstacle."""
        tops = {self._top_of(state.name) for state in obstacles}

        @cache
        def own_directory(path: str) -> str:
            if not self._fetched.has_place_for(path):
                return _COMMON
            if outer := own_directory(os.path.dirname(path)):
                return outer
            return path if self._is_own(path, tops) else _COMMON

        groups: dict[str, list[PathChange]] = {}
        for change in changes:
            name = change.new.name
            directory = name if change.new.kind is PathKind.DIRECTORY else os.path.dirname(name)
            groups.setdefault(own_directory(directory), []).append(change)
        for state in obstacles:
            groups.pop(own_directory(os.path.dirname(state.name)), None)
        return groups

    def _is_own(self, directory: str, conflicting_tops: Collection[str]) -> bool:
        if is_within(self._working, directory) or not _is_unused(directory):
            return False
        is_apart = is_numbered(directory) and self._top_of(directory) not in conflicting_tops
        return is_apart or self._names.has(directory)

    def _top_of(self, name: str) -> str:
        places = (one for one in (self._working, *self._fetched.places) if is_within(name, one))
        top = max(places, key=len)
        return os.path.join(top, name[len(top) + 1 :].partition(os.sep)[0])

    # -- conflicts --------------------------------------------------------------------------------

    def _is_conflict(self, change: PathChange) -> bool:
        old, new = change.old, change.new
        kinds = {old.kind, new.kind} - {PathKind.ABSENT}
        if PathKind.OTHER in kinds or (PathKind.DIRECTORY in kinds and len(kinds) > 1):
            return True
        if _is_between_links(change) and is_logger_link(new.name):
            return False
        if is_below(new.name, self._fetched.temporary):
            return False
        return not (any(map(old.has_content_of, self._known_states(new))) or self._is_outdated(old))

    def _is_outdated(self, old: PathState) -> bool:
        """Return whether a file is an earlier run's result that the submission has omitted."""
        is_cache = is_in_hidden_cache(old.name, os.path.dirname(self._top_of(old.name)))
        with suppress(OSError):
            if old.name not in self._submitted and (is_cache or self._created.has(old.name)):
                return int(os.lstat(old.path).st_ctime) <= self._submitted_s
        return False

    def _known_states(self, new: PathState) -> Iterator[PathState]:
        name = new.name
        yield self._submitted.get(name) or PathState(new.path)
        yield new
        yield from (earlier[name] for earlier in self._earlier if name in earlier)

    def _is_incidental(self, change: PathChange) -> bool:
        name = change.new.name
        is_hidden = "/." in name.removeprefix(self._project) and name not in self._submitted
        return is_hidden or is_log(name) or _is_between_links(change) or self._is_table(change.new)

    def _is_table(self, new: PathState) -> bool:
        return is_shared_table(new, self._submitted.get(new.name), self._fetched.path_of(new))

    def _leaves_earlier_version(self, new: PathState) -> bool:
        """Return whether a result that cannot arrive differs from a file that the user has sent."""
        old = self._submitted.get(new.name)
        if old is None or old.kind is not PathKind.FILE or old.has_content_of(new):
            return False
        return new.kind is PathKind.FILE and not (is_log(new.name) or self._is_table(new))

    def _replaced_on_host(self) -> Iterator[PathState]:
        """Yield the user's files whose new versions stay on the host."""
        paths = (path for one in self._fetched.results.left for path in one.paths)
        for old in filter(None, (self._arrived.get(os.fsdecode(path)) for path in paths)):
            if old.kind is PathKind.FILE and not (is_log(old.name) or is_text_table(old.name)):
                yield old

    def _is_safe_link(self, link: PathState) -> bool:
        name = os.fsdecode(link.target)
        target = self._results.get(name) or self._submitted.get(name)
        if target is None or not all(map(self._fetched.has_place_for, (name, link.name))):
            return False
        # A host can list a result for a file that the user has withheld.
        is_known = name in self._submitted or any(name in earlier for earlier in self._earlier)
        is_own = is_known or self._created.has(name)
        is_withheld = not is_own and self._local.state(name).kind is not PathKind.ABSENT
        is_plain = target.kind in {PathKind.FILE, PathKind.DIRECTORY}
        return is_plain and not (is_withheld or self._protected.has(name))


def _is_real(path: str) -> bool:
    return os.path.realpath(path) == path


def _replaces_result(change: PathChange) -> bool:
    return change.old.kind is PathKind.FILE and not change.old.has_content_of(change.new)


def _is_between_links(change: PathChange) -> bool:
    return change.old.kind is change.new.kind is PathKind.LINK


def _is_unused(directory: str) -> bool:
    try:
        with os.scandir(directory) as entries:
            return next(entries, None) is None
    except FileNotFoundError:
        return True
    except OSError:
        return False
