"""A run's copy of its project on the host, and the search for its results.

The copy repeats the origin's absolute paths below one root, so paths such as ``../data`` work.
Source and configuration files that spell out a sent path get that root, and results lose it again.
Between attempts the copy has only the results, so a long sweep needs space for one project.

All methods block, and raise OSError.
"""

import errno
import os
import re
import stat
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from greedw_daemon.cluster.state_files import write_file
from greedw_daemon.store.entries import COMPLETE
from greedw_daemon.store.packs import PackLocation, extent_of, locate
from greedw_daemon.whole_runs.directories import HostedFiles
from greedw_daemon.whole_runs.path_lists import (
    PathKind,
    PathList,
    PathState,
    WholeCommand,
    sync_paths,
)
from greedw_p2p.errors import StateDirError
from greedw_p2p.limits import MIB
from greedw_p2p.record import DIGEST_BYTES, Record, pack, unpack
from greedw_p2p.shipping.file_layout import (
    decoded,
    is_below,
    is_translated,
    is_within,
    path_pattern,
)
from greedw_p2p.shipping.manifest import DataStream, FileContent, new_hash
from greedw_p2p.sizes import format_size

_READ_BYTES: Final = 8 * MIB
_LIST_ENDINGS: Final = (".csv", ".jsonl", ".log", ".md", ".tsv", ".txt", "/checkpoint")
_PLAIN_ROOT: Final = re.compile(r"[\w/.@+-]+")

_Version = tuple[int, ...]


class _Baseline(Record, frozen=True):
    """The versions of the copied paths before the command's start."""

    versions: dict[bytes, _Version]
    continues: bool


class Workspace:
    """The files of one attempt."""

    def __init__(self, files: HostedFiles, command: WholeCommand, project: PathList) -> None:
        self.root: Final = str(files.files)
        self._files = files
        self._project = project
        self._sent = decoded(command.places)
        new = [one for one in map(os.fsdecode, command.new_paths) if not is_below(one, self._sent)]
        self.own_paths: Final = list(filter(os.path.exists, new))
        """The command's paths that only this machine has."""

        self._places = self._sent | {path: path for path in new if path not in self.own_paths}
        self._places[self.root] = ""  # the state directory may be inside the project
        self._pattern = path_pattern(self._places)
        self._unchanged: list[str] = []

    def translate(self, text: str, *, is_quoted: bool = False) -> str:
        """Return a text whose sent paths lead to the copy."""
        if not any(place in text for place in self._places):
            return text
        result = self._pattern.sub(lambda path: self.root + self._places[path[1]] + path[2], text)
        if result != text and not (is_quoted or _PLAIN_ROOT.fullmatch(self.root)):
            problem = "the project's absolute paths need a state directory without spaces or quotes"
            raise OSError(errno.EINVAL, problem, str(self._files.state_dir))
        return result

    def fill(self) -> None:
        """Copy the project, except for the paths that an earlier attempt has changed."""
        earlier = self._earlier_results()
        kept = earlier.by_name()
        states = [state for state in self._project.states if state.name not in kept]
        locations = locate(self._files.state_dir, (s.content for s in states if s.content))
        total = sum(state.content.nbytes for state in states if state.content)
        done = 0
        for state in states:
            self._create(state, locations.get(state.content) if state.content else None)
            done += state.content.nbytes if state.content else 0
            share = f"{100 * done // max(total, 1)} % of {format_size(total)}"
            self._files.report_progress(f"the copy of its project: {share}")
        for state in (*states, *kept.values()):
            if state.content and _has_paths(
                state.name, state.content.nbytes, is_result=state.name in kept
            ):
                self._rewrite(state.name, self.translate)
        for state in (one for one in states if one.kind is PathKind.DIRECTORY):
            state.apply_attributes(self.root + state.name)
        found = {name: _version(status) for name, status in self._scan() if name not in kept}
        # After a power failure, an incomplete copy must not look like the command's work.
        sync_paths([self.root + name for name in found], self._files.state_dir)
        versions = {os.fsencode(name): version for name, version in found.items()}
        write_file(self._files.baseline, pack(_Baseline(versions, earlier.continues)))

    def collect(self) -> PathList:
        """Return the written and the removed paths, after making them durable."""
        if not self._files.baseline.exists():  # the command has not started
            earlier = self._earlier_results()
            kept = earlier.by_name()
            self._unchanged = [name for name, _ in self._project.files() if name not in kept]
            return PathList.of(self._results(kept), continues=earlier.continues)
        baseline = unpack(self._files.baseline.read_bytes(), _Baseline)
        found = {name: _version(status) for name, status in self._scan()}
        self._unchanged = [n for n in found if baseline.versions.get(os.fsencode(n)) == found[n]]
        results = list(self._results(sorted(found.keys() - self._unchanged)))
        sync_paths([self.root + state.name for state in results], self._files.state_dir)
        results += (PathState(one.path) for one in self._project.states if one.name not in found)
        return PathList.of(results, continues=baseline.continues)

    def remove_unchanged(self) -> None:
        """Delete the files that ``collect`` has found to be mere copies."""
        for name in self._unchanged:
            with suppress(OSError):  # directories stay
                os.unlink(self.root + name)

    def _earlier_results(self) -> PathList:
        if not self._files.results.exists():
            return PathList()
        return replace(unpack(self._files.results.read_bytes(), PathList), continues=True)

    def _create(self, state: PathState, location: PackLocation | None) -> None:
        path = self.root + state.name
        if state.kind is PathKind.DIRECTORY:
            os.makedirs(path, exist_ok=True)
            return
        os.makedirs(os.path.dirname(path), exist_ok=True)
        with suppress(FileNotFoundError):
            os.unlink(path)
        if state.content is None:
            target = os.fsdecode(state.target)
            os.symlink(state.link_text if is_below(target, self._sent) else target, path)
            return
        if not _copy(state.content, location, path):
            if location is not None:  # the next attempt fetches that pack again
                (self._files.state_dir / location.pack / COMPLETE).unlink(missing_ok=True)
            raise OSError(errno.EIO, "the stored copy is damaged", state.name)
        state.apply_attributes(path)

    def _results(self, names: Iterable[str]) -> Iterator[PathState]:
        submitted = self._project.by_name()
        for name in names:
            self._files.report_progress(f"the list of its results: {os.path.basename(name)}")
            with suppress(OSError, StateDirError):  # the host's paths then stay in the file
                if _has_paths(name, os.path.getsize(self.root + name), is_result=True):
                    self._rewrite(name, lambda text: text.replace(self.root + os.sep, os.sep))
            state = PathState.read(self.root + name)
            target = os.fsdecode(state.target)
            target = target.removeprefix(self.root) if is_within(target, self.root) else ""
            state = replace(state, path=os.fsencode(name), target=os.fsencode(target))
            if state.kind is not PathKind.OTHER and state != submitted.get(name):
                yield state

    def _rewrite(self, name: str, translate: Callable[[str], str]) -> None:
        path = Path(self.root + name)
        status = path.lstat()
        if not stat.S_ISREG(status.st_mode):
            return
        text = os.fsdecode(path.read_bytes())
        result = translate(text)
        if result != text and "\0" not in text:
            write_file(path, os.fsencode(result))
            path.chmod(stat.S_IMODE(status.st_mode))
            os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))

    def _scan(self) -> Iterator[tuple[str, os.stat_result]]:
        pending = [""] if os.path.isdir(self.root) else []
        while pending:
            parent = pending.pop()
            for entry in os.listdir(self.root + parent):
                name = f"{parent}/{entry}"
                status = os.lstat(self.root + name)
                needed = stat.S_IRWXU if stat.S_ISDIR(status.st_mode) else stat.S_IRUSR
                if status.st_mode & needed != needed:
                    os.chmod(self.root + name, status.st_mode | needed)
                if entry == "__pycache__":
                    continue
                yield name, status
                if stat.S_ISDIR(status.st_mode):
                    pending.append(name)


def _has_paths(name: str, nbytes: int, *, is_result: bool) -> bool:
    """Return whether a file's paths are translated. A submitted list may be training data."""
    is_list = is_result and name.endswith(_LIST_ENDINGS) and nbytes <= _READ_BYTES
    return is_list or name.endswith(".sh") or is_translated(name, nbytes)


def _version(status: os.stat_result) -> _Version:
    if stat.S_ISDIR(status.st_mode):
        return ()
    return status.st_size, status.st_mtime_ns, status.st_ctime_ns, status.st_ino


def _copy(content: FileContent, location: PackLocation | None, path: str) -> bool:
    """Write a real copy, since a script can write through a hard link. Return if it is intact."""
    stream = DataStream([extent_of(content, location)])
    found = new_hash()
    with open(path, "xb") as file:
        for start in range(0, content.nbytes, _READ_BYTES):
            try:
                part = stream.read(start, _READ_BYTES)
            except OSError:
                return False
            found.update(part)
            file.write(part)
    return found.digest()[:DIGEST_BYTES] == content.digest
