"""The files of whole runs, as ``greedw clean`` lists them."""

import os
from collections import defaultdict
from contextlib import suppress
from pathlib import Path
from typing import Final

from greedw_daemon.store.entries import Kind
from greedw_daemon.store.project_copies import ProjectCopy
from greedw_daemon.whole_runs.directories import (
    HOSTED,
    SENT,
    UNDELIVERED,
    VIEW,
    RunResults,
    SentFiles,
    read_host_queue,
    read_sent_run,
)
from greedw_daemon.whole_runs.host.spare_files import unlisted_files
from greedw_p2p.cluster.whole_runs.records import HostPhase
from greedw_p2p.cluster.whole_runs.sent_run import SentPhase
from greedw_p2p.errors import StateDirError


class WholeRunFiles:
    """The directories of both sides, by run.

    Attributes:
        results: the results that have not reached their project.
        others: the output, and the files that serve only a resume.
        lost: the runs whose results include the copy from an evicted host.
        refusals: the reasons why runs cannot be removed.
        unfinished_trainings: the shared trainings of this node whose states a resume may need.
        copies: the directories of projects. The strays of each one are its results.
        used_copies: those in which a command is running.
    """

    def __init__(self, state_dir: Path) -> None:
        """Read a state directory; raises StateDirError."""
        self.results: Final = defaultdict[str, list[Path]](list)
        self.others: Final = defaultdict[str, list[Path]](list)
        self.lost: Final[set[str]] = set()
        self.refusals: Final[dict[str, str]] = {}
        self.unfinished_trainings: Final[set[str]] = set()
        self.copies: Final[list[Path]] = []
        self.used_copies: Final[list[Path]] = []
        for path in (state_dir / SENT).glob("[!.]*"):
            self.others[path.name].append(path)
            self.results[path.name] += path.glob("*/files")
            self.results[path.name] += path.glob(f"*/{UNDELIVERED}")
            with suppress(StateDirError):  # a damaged record can only be removed
                for view in path.glob(f"*/{VIEW}"):
                    self._add_view(SentFiles(state_dir, path.name, int(view.parent.name)))
                run = read_sent_run(state_dir, path.name)
                if run is not None and run.phase < SentPhase.DELIVERING:
                    self.refusals[run.id] = "it has not ended"
                for earlier in run.earlier if run and run.phase < SentPhase.ENDED else ():
                    self.refusals.setdefault(earlier, "a later run of its project has not ended")
                if run and run.order.submission.is_shared and run.home and not run.is_finished:
                    self.unfinished_trainings.add(run.id)
        for path in (state_dir / HOSTED).glob("[!.]*.*"):
            name = path.name.partition(".")[0]
            self.others[name].append(path)
            if (results := RunResults(path)).released.exists():
                with suppress(FileNotFoundError):  # it is being resumed
                    self.results[name] += unlisted_files(results)
            else:
                self.results[name].append(results.files)
        attempts = read_host_queue(state_dir).attempts
        is_running = any(attempt.phase is HostPhase.RUNNING for attempt in attempts)
        for copy in map(ProjectCopy, state_dir.glob(str(Path(Kind.PROJECT_COPY).parent))):
            if is_running and copy.is_in_use:
                self.used_copies.append(copy.files)
                continue
            self.copies.append(copy.files)
            if strays := _strays_of(copy):
                self.others[copy.path.name] = []
                self.results[copy.path.name] = strays
        for attempt in attempts:
            if attempt.phase <= HostPhase.RUNNING:
                self.refusals[attempt.id.run] = "it has not ended"

    def _add_view(self, files: SentFiles) -> None:
        """The copy of a lost attempt is all that remains of its results."""
        if files.loss.exists():
            self.lost.add(files.run)
            self.results[files.run] += files.copy, files.outside_copy
        link = Path(files.read_link())
        if link.is_symlink() and link.resolve() == files.view.resolve():
            self.others[files.run].append(link)


def _strays_of(copy: ProjectCopy) -> list[Path]:
    try:
        return [Path(os.fsdecode(copy.root + name)) for name in copy.strays()]
    except FileNotFoundError:  # it is being evicted, or an attempt has just taken it
        return []
