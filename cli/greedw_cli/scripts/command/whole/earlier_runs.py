"""The earlier runs of a project, as a new submission sees them.

A run is *open* until its results have arrived. The new run's snapshot lacks those results, so it
names the open runs, and starts after them unless they are only a sweep.
"""

import hashlib
import os
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

from greedw_daemon.whole_runs.directories import (
    SentFiles,
    read_command,
    read_sent_run,
    sent_run_ids,
)
from greedw_daemon.whole_runs.path_lists import PathList, WholeCommand
from greedw_p2p.cluster.whole_runs.records import SERIES_BYTES
from greedw_p2p.cluster.whole_runs.sent_run import SentPhase, SentRun
from greedw_p2p.compute.shipping.command_data import argument_parts
from greedw_p2p.compute.shipping.file_layout import is_within
from greedw_p2p.compute.shipping.ignore_rules import IGNORE_FILE
from greedw_p2p.errors import GreedwError
from greedw_p2p.ids import JobId, NodeId
from greedw_p2p.limits import SWEEP_S
from greedw_p2p.sizes import format_size

_LARGE_RESULTS_BYTES: Final = 10**9


class EarlierRuns:
    """The runs of one project that this machine has submitted."""

    def __init__(self, state_dir: Path, project: str) -> None:
        """Call this with the project's lock, so that no results arrive before the snapshot."""
        self._state_dir = state_dir
        self._project = os.fsencode(project)
        runs: list[SentRun] = []
        for name in sent_run_ids(state_dir):
            with suppress(GreedwError):
                runs += filter(None, [read_sent_run(state_dir, name)])
        self._runs = sorted(runs, key=lambda run: run.position)
        self.series: Final = hashlib.blake2b(self._project, digest_size=SERIES_BYTES).digest()
        awaited = (run for run in self._runs if not self._has_delivered(run))
        self._open = [run for run in awaited if self._is_own(run)]

    @property
    def open_ids(self) -> tuple[JobId, ...]:
        """The runs whose results have not arrived, in order."""
        return tuple(run.id for run in self._open)

    def may_be_passed(self, host: NodeId | None, words: Sequence[str]) -> bool:
        """Return whether a command may start before the runs that wait for its named host.

        It passes only a sweep, and only if it names none of its outputs. Single runs of different
        scripts are the steps of a pipeline, which it continues.
        """
        scripts = Counter(run.script for run in self._open)
        waiting = (run for run in self._open if run.phase <= SentPhase.QUEUED)
        ahead = (run for run in waiting if host in {run.host, run.choice.named})
        named = [os.path.abspath(part) for part in argument_parts(words) if part]
        return host is None or all(
            scripts[run.script] > 1 and not self._has_output_among(run, named) for run in ahead
        )

    def notes(self, sizes: Mapping[str, int | None]) -> Iterator[str]:
        """Yield the notes for a submission with these files."""
        nbytes = sum(sizes.get(name) or 0 for name in self._newest_results())
        if nbytes >= _LARGE_RESULTS_BYTES and 2 * nbytes > sum(filter(None, sizes.values())):
            yield (
                f"{format_size(nbytes)} of the project are new results, which this machine "
                f"stores with the run. If no run reads them, list them in {IGNORE_FILE}"
            )

    def recent_ids(self) -> Iterator[JobId]:
        """Yield the runs whose sweep a new run may continue, the newest first."""
        oldest_s = time.time() - SWEEP_S
        for run in reversed(self._runs):
            if run.order.submission.started_s >= oldest_s and self._is_own(run):
                yield run.id

    def _has_output_among(self, run: SentRun, paths: Sequence[str]) -> bool:
        """Return whether paths or patterns overlap with one that a run names and has to create."""
        if (command := self._command(run)) is None:
            return False
        parts = argument_parts(map(os.fsdecode, command.words))
        named = (Path(os.fsdecode(command.working), part) for part in parts if os.sep in part)
        return any(
            is_within(output, path) or is_within(path, output) or fnmatchcase(output, path)
            for output in map(os.path.normpath, named)
            if not os.path.exists(output)
            for path in paths
        )

    def _has_delivered(self, run: SentRun) -> bool:
        if run.phase in {SentPhase.FETCHING, SentPhase.DELIVERING}:
            return SentFiles.of(self._state_dir, run).receipt.exists()
        return run.phase is SentPhase.ENDED

    def _is_own(self, run: SentRun) -> bool:
        """Return whether a run is of this project. One of release 0.7.0 has no series."""
        series = run.order.submission.series
        return series == self.series if series else self._command(run) is not None

    def _command(self, run: SentRun) -> WholeCommand | None:
        """Return the command of a run of this project."""
        with suppress(OSError, GreedwError):
            command = read_command(self._state_dir, run.order.submission)
            return command if command.project == self._project else None
        return None

    def _newest_results(self) -> set[str]:
        """Return the results that have arrived since this machine's last submission."""
        names = set[str]()
        for run in (one for one in self._runs if one.phase >= SentPhase.FETCHING):
            files = SentFiles.of(self._state_dir, run)
            with suppress(OSError, GreedwError):
                if files.receipt.stat().st_mtime >= self._runs[-1].order.submission.started_s:
                    names.update(PathList.decode(files.results.read_bytes()).by_name())
        return names
