"""Deliveries of whole runs without daemons: a test gives the results."""

import os
import time
from pathlib import Path
from types import SimpleNamespace

from msgspec.structs import replace

from greedw_daemon.whole_runs.directories import SentFiles
from greedw_daemon.whole_runs.origin import delivery
from greedw_daemon.whole_runs.origin.delivery_records import read_missing
from greedw_daemon.whole_runs.path_lists import PathKind, PathList, PathState
from greedw_p2p.record import pack

DIRECTORY = object()


def write(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def contents(top):
    return {
        str(p.relative_to(top)): p.read_text("latin-1")
        for p in top.rglob("*")
        if p.is_file() and p.name != "reasons.txt"
    }


class Run:
    """A submission of a project, with fetched results: texts, link targets, or None to remove."""

    def __init__(self, project, name, results, *words, sent=(), named=(), omitted=()):
        """``sent`` and ``named`` are paths outside the project, and ``omitted`` names in it."""
        self.results = results
        self.area = project / "greedw-runs" / name
        self._command = SimpleNamespace(
            project=bytes(project),
            working=bytes(project),
            is_detached=False,
            places={bytes(path): bytes(path) for path in sent},
            new_paths=tuple(map(bytes, named)),
            source_paths=(),
            absolute_paths={},
            temporary_paths={},
            words=tuple(map(os.fsencode, words)),
        )
        self._project = project
        # The time has whole seconds, so other runs would seem to have ended before the submission.
        self._submitted_s = int(time.time()) if omitted else 0
        paths = (*sent, *(path for top in (project, *sent) for path in top.rglob("[!.]*")))
        paths = (one for one in paths if not {"greedw-runs", *omitted} & {*one.parts})
        self._submitted = PathList.of(PathState.read(str(path)) for path in paths)
        self._end(SentFiles(project.parent / "state", name, 1), results)

    def resume(self, results):
        """Add an attempt that has continued in the same directory."""
        self._end(SentFiles(self.files.state_dir, self.files.run, self.files.number + 1), results)

    def _end(self, files, results):
        self.files = files
        paths = {os.path.normpath(self._project / name): new for name, new in results.items()}
        states = [self._fetch(path, new) for path, new in paths.items()]
        files.path.mkdir(parents=True, exist_ok=True)
        files.results.write_bytes(pack(PathList.of(states, continues=files.number > 1)))

    def _fetch(self, path, new):
        if new is DIRECTORY:
            return PathState(path.encode(), PathKind.DIRECTORY, mode=0o700)
        if isinstance(new, Path):
            return PathState(path.encode(), PathKind.LINK, None, bytes(new))
        if new is not None:
            write(Path(f"{self.files.files}{path}"), new)
        return replace(PathState.read(f"{self.files.files}{path}"), path=path.encode())

    def add_to_submission(self, path):
        self._submitted = PathList.of([*self._submitted.states, PathState.read(str(path))])

    def deliver(self):
        submission = self._command, self._submitted, str(self._project), self._submitted_s
        delivery.deliver_to(self.files, *submission)
        return self.files.read_receipt()

    @property
    def missing(self):
        return read_missing(self.files)

    def reasons(self):
        """Return the reason for each staged file."""
        path, prefix = self.area / "reasons.txt", f"greedw-runs/{self.area.name}/files/"
        lines = path.read_text().splitlines() if path.exists() else []
        return dict(line.removeprefix(prefix).split(": ", 1) for line in lines)


class Crash(BaseException):
    """The end of the delivering process."""
