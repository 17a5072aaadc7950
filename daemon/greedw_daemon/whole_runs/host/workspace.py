"""Turns a project's directory on the host into one run's snapshot and inherited results.

A project has one directory on each device, because databases, checkpoints and lists remember their
paths. Unchanged files stay there from run to run. Each other file comes from the spare files, or is
copied from the store. No two paths share an inode, since a script can write through a hard link.

Strays move below ``RECOVERED``, and come home with this run's results. So do the unlisted files in
the run's own directory.

All functions and methods block, and raise OSError and StateDirError.
"""

import errno
import os
import stat
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from greedw_daemon.cluster.state_files import write_file
from greedw_daemon.store.entries import COMPLETE
from greedw_daemon.store.packs import PackLocation, extent_of, locate
from greedw_daemon.store.project_copies import (
    CopiedFile,
    CopyIndex,
    Version,
    scan,
    version_of,
)
from greedw_daemon.system.file_systems import sync_paths, write_before_sync
from greedw_daemon.whole_runs.directories import HostedFiles
from greedw_daemon.whole_runs.host.home_directory import HomeDirectory
from greedw_daemon.whole_runs.host.inheritance import inherit
from greedw_daemon.whole_runs.host.input_watch import mark_unread
from greedw_daemon.whole_runs.host.spare_files import SPARE_BYTES_MIN, SpareFile, SpareFiles
from greedw_daemon.whole_runs.host.translation import PathTranslator, is_source
from greedw_daemon.whole_runs.path_lists import (
    RECOVERED,
    PathKind,
    PathList,
    PathState,
    WholeCommand,
)
from greedw_daemon.whole_runs.remembered_paths import PathSearch, RememberedPaths
from greedw_p2p.compute.shipping.file_layout import is_below
from greedw_p2p.compute.shipping.manifest import (
    DataStream,
    Extent,
    FileContent,
    hash_file,
    new_hash,
)
from greedw_p2p.limits import MIB
from greedw_p2p.record import DIGEST_BYTES, Record, pack
from greedw_p2p.sizes import format_size

_READ_BYTES: Final = 8 * MIB
_ACTIVITY: Final = "the copy of its project"


class Baseline(Record, frozen=True):
    """The versions of the copied paths before the command's start."""

    versions: dict[bytes, Version]
    continues: bool
    own_bytes: tuple[tuple[bytes, int], ...] = ()
    """The result of ``HomeDirectory.own_table_sizes``."""


class UnfinishedFiles(Record, frozen=True):
    """The names that ``fill`` writes. They are in no index if it fails."""

    names: tuple[bytes, ...]


class StoppedError(Exception):
    """The user has stopped the run before its command's start."""


class Workspace:
    """Prepares the directory for one attempt."""

    def __init__(self, files: HostedFiles, command: WholeCommand, project: PathList) -> None:
        self._copy = files.project_copy(command.project)
        self.paths: Final = PathTranslator(str(self._copy.files), command)
        self._files = files
        self._command = command
        self._project = project
        self._root = self._copy.root
        self._spare = SpareFiles(files.state_dir, self._copy.path.name)
        self._reused: dict[bytes, CopiedFile] = {}
        self._directories = set[bytes]()
        self._without_paths = set[bytes]()
        """The new files that need not be read again, to be translated and searched."""

        self._done_bytes = self._total_bytes = 0

    def fill(self) -> RememberedPaths:
        """Provide the submitted files, and the results of the run's earlier attempt over them.

        Raises:
            StoppedError: the directory is incomplete, as after any other error.
        """
        files, run = self._files, self._files.run_results
        files.activity.progress(_ACTIVITY)
        continues = run.list.exists()
        earlier = run.left_states() | run.present_states()
        project, inherited = inherit(files, self._command, self._project)
        wanted = {one.path: one for one in project.states if one.path not in earlier}
        run.write_key(self._copy.path.name)
        self._copy.begin_use()
        before = self._copy.read_index()
        stale = self._clear(before, wanted)
        self._recover_unlisted(earlier)
        index = self._empty_index(wanted)
        new = [one for one in wanted.values() if one.path not in self._reused]
        written = [one for one in new if one.kind is not PathKind.DIRECTORY]
        examined = [*written, *self._reused_to_examine(wanted, stale, before, index)]
        write_file(files.unfinished, pack(UnfinishedFiles(tuple(one.path for one in examined))))
        search = PathSearch(self._root, index.searched_for)
        self._create(new, inherited, search)
        for name in stale:
            wanted[name].apply_attributes(self._root + name)
        index.files.update(self._reused | self._examine(examined, search))
        remembered = self._remembered(index)
        for state in (one for one in new if one.kind is PathKind.DIRECTORY):
            state.apply_attributes(self._root + state.path)
        files.activity.progress(f"{_ACTIVITY}: writing it to the disk")
        # After a power failure, an incomplete copy must not look like the command's work.
        sync_paths([os.fsdecode(self._root + one.path) for one in examined], files.state_dir)
        for name, file in index.files.items() if self._command.is_watched else ():
            index.files[name] = replace(file, version=mark_unread(self._root + name))
        self._copy.write_index(index)
        versions = {name: file.version for name, file in index.files.items()}
        versions |= dict.fromkeys(self._directories, ())
        own_bytes = HomeDirectory(files, self.paths.root, self._command).own_table_sizes()
        write_file(files.baseline, pack(Baseline(versions, continues, tuple(own_bytes.items()))))
        # A stored attempt of 0.7.0 has run in the directory of its results, and may remember it.
        search = PathSearch(self._root, index.searched_for, bytes(run.files))
        self._restore(earlier, remembered, search)
        return remembered

    # -- the files of the previous run ------------------------------------------------------------

    def _clear(self, index: CopyIndex, wanted: Mapping[bytes, PathState]) -> set[bytes]:
        """Remove all that cannot be reused. Return the reused files with other attributes."""
        stale = set[bytes]()
        unused: dict[bytes, FileContent] = {}
        directories: list[bytes] = []
        for name, status in scan(self._root):
            if stat.S_ISDIR(status.st_mode):
                self._files.activity.progress(_ACTIVITY)
                directories.append(name)
            elif (file := index.unchanged(name, status)) is None:
                with suppress(PermissionError):  # it then counts as this run's result
                    self._clear_stray(name, status, index.files.get(name))
            elif (state := wanted.get(name)) is not None and self._fits(file, status, state):
                self._reused[name] = file
                if not state.has_attributes_of(status):
                    stale.add(name)
            elif file.content is not None and status.st_nlink == 1:
                unused[name] = file.content
            else:
                os.unlink(self._root + name)
        self._put_aside(unused, wanted)
        for name in reversed(directories):
            if name not in wanted or wanted[name].kind is not PathKind.DIRECTORY:
                with suppress(OSError):  # it has a reused file, or a recovered one
                    os.rmdir(self._root + name)
        for parent in {name.rpartition(b"/")[0] for name in self._reused}:
            self._make_directory(parent)
        return stale

    def _fits(self, file: CopiedFile, status: os.stat_result, state: PathState) -> bool:
        if stat.S_ISLNK(status.st_mode):
            is_link = state.kind is PathKind.LINK
            return is_link and os.readlink(self._root + state.path) == self._link_text(state)
        return file.content is not None and file.content == state.content and status.st_nlink == 1

    def _clear_stray(self, name: bytes, status: os.stat_result, known: CopiedFile | None) -> None:
        path, content = self._root + name, None if known is None else known.content
        has_size = content and stat.S_ISREG(status.st_mode) and status.st_size == content.nbytes
        if has_size and hash_file(os.fsdecode(path)) == content:  # as after a chown or a hard link
            os.unlink(path)
        elif not name.startswith(RECOVERED + b"/"):
            self._recover(self._root, name, status, "copy")

    def _recover_unlisted(self, earlier: Mapping[bytes, PathState]) -> None:
        """Leave only the earlier attempt's results in the run's directory."""
        root = bytes(self._files.run_results.files)
        for name, status in reversed(list(scan(root))):
            if name in earlier and earlier[name].kind is not PathKind.ABSENT:
                continue
            if stat.S_ISDIR(status.st_mode):
                with suppress(OSError):  # it has a result
                    os.rmdir(root + name)
            else:
                self._recover(root, name, status, "kept")

    def _recover(self, root: bytes, name: bytes, status: os.stat_result, label: str) -> None:
        if not stat.S_ISREG(status.st_mode) or b"/__pycache__/" in name:
            os.unlink(root + name)
            return
        place = os.fsencode(f"{self._files.run.name}.{self._files.path.name}.{label}")
        move_tree(root + name, b"%b%b/%b%b" % (self._root, RECOVERED, place, name))

    def _put_aside(
        self, unused: Mapping[bytes, FileContent], wanted: Mapping[bytes, PathState]
    ) -> None:
        """Keep the files that this run has under another name, or that a later one may have."""
        contents = {state.content for state in wanted.values()} if unused else set[None]()
        moved = {name: content for name, content in unused.items() if content in contents}
        omitted = {name: content for name, content in unused.items() if name not in wanted}
        is_large = sum(content.nbytes for content in omitted.values()) >= SPARE_BYTES_MIN
        spare = moved | omitted if is_large else moved
        if spare:
            self._spare.add(self._root, spare)
        for name in unused.keys() - spare.keys():
            os.unlink(self._root + name)

    # -- the new files ----------------------------------------------------------------------------

    def _create(
        self,
        states: Collection[PathState],
        inherited: Mapping[FileContent, SpareFile],
        search: PathSearch,
    ) -> None:
        contents = {state.content for state in states if state.content}
        self._total_bytes = sum(state.content.nbytes for state in states if state.content)
        locations = locate(self._files.state_dir, contents)
        is_stored = all(at or not content.nbytes for content, at in locations.items())
        sources = dict(inherited)
        if self._total_bytes >= SPARE_BYTES_MIN or not is_stored:
            for name, file in self._reused.items():
                if file.content is not None and file.content in contents:
                    sources[file.content] = SpareFile(self._root + name, is_kept=True)
            sources |= self._spare.find(contents)
        for state in states:
            path = self._root + state.path
            is_directory = state.kind is PathKind.DIRECTORY
            self._make_directory(state.path if is_directory else state.path.rpartition(b"/")[0])
            if state.kind is PathKind.LINK:
                os.symlink(self._link_text(state), path)
            elif state.content is not None:
                self._provide(state, sources.get(state.content), locations[state.content], search)
                sources[state.content] = SpareFile(path, is_kept=True)
        if self._total_bytes >= SPARE_BYTES_MIN or not is_stored:
            self._spare.remove_exhausted()

    def _provide(
        self,
        state: PathState,
        source: SpareFile | None,
        location: PackLocation | None,
        search: PathSearch,
    ) -> None:
        content, path = state.content, self._root + state.path
        assert content is not None, "it is a regular file"
        if source is not None and not source.is_kept:
            with suppress(FileNotFoundError):  # it may have been evicted
                os.rename(source.path, path)
                self._count(content.nbytes)
                state.apply_attributes(path)
                return
        if source is not None and self._copy_file(state, (source.path, 0, content.nbytes), search):
            return
        if self._copy_file(state, extent_of(content, location), search):
            return
        if location is not None:  # the next attempt fetches that pack again
            (self._files.state_dir / location.pack / COMPLETE).unlink(missing_ok=True)
        raise OSError(errno.EIO, "the stored copy is damaged", state.name)

    def _copy_file(self, state: PathState, source: Extent, search: PathSearch) -> bool:
        """Write a file with its attributes, and return whether it is intact."""
        content, path = state.content, self._root + state.path
        assert content is not None, "it is a regular file"
        stream = DataStream([source])
        found = new_hash()
        part = b""
        with open(path, "wb") as file:
            for start in range(0, content.nbytes, _READ_BYTES):
                try:
                    part = stream.read(start, _READ_BYTES)
                except OSError:
                    return False
                found.update(part)
                write_before_sync(file, part)
                self._count(len(part))
            if found.digest()[:DIGEST_BYTES] != content.digest:
                return False
            file.flush()
            state.apply_attributes(file.fileno())
        if len(part) == content.nbytes and self.paths.is_without_paths(path, part, search):
            self._without_paths.add(state.path)
        return True

    def _count(self, nbytes: int) -> None:
        self._done_bytes += nbytes
        if self._files.activity.is_due():
            self._check_stop()
            percent = min(100 * self._done_bytes // max(self._total_bytes, 1), 100)
            share = f"{percent} % of {format_size(self._total_bytes)}"
            self._files.activity.progress(f"{_ACTIVITY}: {share}")

    def _check_stop(self) -> None:
        if self._files.stop_request.exists():
            raise StoppedError

    def _make_directory(self, name: bytes) -> None:
        if name and name not in self._directories:
            self._make_directory(name.rpartition(b"/")[0])
            with suppress(FileExistsError):
                os.mkdir(self._root + name)
            self._directories.add(name)

    def _link_text(self, state: PathState) -> bytes:
        is_sent = is_below(os.fsdecode(state.target), self.paths.sent)
        return os.fsencode(state.link_text) if is_sent else state.target

    # -- the paths in the files -------------------------------------------------------------------

    def _empty_index(self, wanted: Mapping[bytes, PathState]) -> CopyIndex:
        directories = (
            spelling
            for spelling, path in self._command.places.items()
            if spelling.startswith(b"/")
            if path not in wanted or wanted[path].kind is not PathKind.FILE
        )
        places = map(os.fsencode, self.paths.places)
        return CopyIndex({}, tuple(sorted(places)), tuple(sorted(directories)))

    def _reused_to_examine(
        self,
        wanted: Mapping[bytes, PathState],
        stale: Collection[bytes],
        before: CopyIndex,
        index: CopyIndex,
    ) -> Iterable[PathState]:
        """Return the reused files that this attempt may change, or whose search is outdated."""
        if before.searched_for != index.searched_for:
            return [wanted[name] for name in self._reused]
        has_other_places = before.translated_for != index.translated_for
        return [
            wanted[name]
            for name, file in self._reused.items()
            if name in stale
            or file.remembered
            or (has_other_places and is_source(name, file.version[0]))
        ]

    def _examine(
        self, states: Collection[PathState], search: PathSearch
    ) -> dict[bytes, CopiedFile]:
        """Translate and search files, and return their entries."""
        found: dict[bytes, CopiedFile] = {}
        for state in states:
            if self._files.activity.is_due():
                self._check_stop()
            self._files.activity.count(f"{_ACTIVITY}: checking paths", len(found), len(states))
            content, path, remembered = state.content, self._root + state.path, b""
            if content is not None and state.path not in self._without_paths:
                is_changed, remembered = self.paths.translate_input(path, search, self._files.path)
                content = None if is_changed else content
            found[state.path] = CopiedFile(version_of(os.lstat(path)), content, remembered)
        return found

    def _remembered(self, index: CopyIndex) -> RememberedPaths:
        remembered = RememberedPaths(self._root, self._command.working, self._command.given)
        for name, file in index.files.items():
            if file.remembered:
                remembered.watch(name, file.remembered)
                index.files[name] = replace(file, version=version_of(os.lstat(self._root + name)))
        return remembered

    def _restore(
        self, earlier: Mapping[bytes, PathState], remembered: RememberedPaths, search: PathSearch
    ) -> None:
        """Move the earlier attempt's results in. They are not in the baseline, so they return."""
        move_tree(bytes(self._files.run_results.files), self._root)
        for number, (name, state) in enumerate(earlier.items()):
            self._files.activity.count("its earlier results", number, len(earlier))
            if state.kind is not PathKind.FILE:
                continue
            path = self._root + name
            translated = self.paths.translate_input(path, search, self._files.path, is_result=True)
            if translated.remembered:
                remembered.watch(name, translated.remembered)


def move_tree(source: bytes, target: bytes) -> None:
    """Move a path if it exists, and merge directories. A second call completes the first."""
    if not os.path.lexists(source):
        return
    if _is_directory(source) and _is_directory(target):
        for entry in os.listdir(source):
            move_tree(os.path.join(source, entry), os.path.join(target, entry))
        with suppress(OSError):
            os.rmdir(source)
        return
    os.makedirs(os.path.dirname(target), exist_ok=True)
    os.rename(source, target)


def _is_directory(path: bytes) -> bool:
    return os.path.isdir(path) and not os.path.islink(path)
