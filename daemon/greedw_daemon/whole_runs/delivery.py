"""Delivers an attempt's fetched results to the project, and writes the receipt for its user.

The daemon runs this module as a process, because the project's disk or lock may block. A command
calls ``deliver`` itself, because a system service cannot reach the project.
"""

import os
import sys
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from greedw_daemon.cluster.state_files import is_disk_full, write_file
from greedw_daemon.system.terminal_text import single_line
from greedw_daemon.whole_runs.delivery_plan import DeliveryPlanner
from greedw_daemon.whole_runs.directories import SentFiles, read_submission, size_of
from greedw_daemon.whole_runs.path_lists import PathKind, PathList, PathState, WholeCommand
from greedw_daemon.whole_runs.staging import StagingArea, finish_interrupted, locked_project
from greedw_p2p.errors import DaemonError, GreedwError, with_hint
from greedw_p2p.program_errors import format_names
from greedw_p2p.record import unpack
from greedw_p2p.shipping.file_layout import is_within
from greedw_p2p.sizes import format_size
from greedw_p2p.whole_runs.records import Submission


def deliver(files: SentFiles, submission: Submission) -> None:
    """Complete an attempt's delivery, unless it has a receipt; raises DaemonError."""
    try:
        deliver_to(files, *read_submission(files.state_dir, submission))
    except (OSError, GreedwError) as error:
        remedy = "Free some space" if is_disk_full(error) else "Make the project writable again"
        raise DaemonError(
            f"the results cannot be written to the project: {error}",
            hint=f"They are kept in {files.files}. {remedy}, then: greedw run --attach {files.run}",
        ) from error


def deliver_to(files: SentFiles, command: WholeCommand, submitted: PathList) -> None:
    """Do the work of ``deliver``; raises OSError and GreedwError."""
    project, working = os.fsdecode(command.project), os.fsdecode(command.working)
    with locked_project(project):
        if files.receipt.exists():
            return
        attempts = _results_so_far(files)
        area = StagingArea(project, files.run + (f".{len(attempts)}" if len(attempts) > 1 else ""))
        first = max((n for n, one in enumerate(attempts) if not one.continues), default=0)
        finish_interrupted(project)
        if not area.path.exists():
            plan = DeliveryPlanner(project, working, submitted, attempts[first:]).plan()
            outputs = list(filter(size_of, files.outputs)) if command.is_detached else []
            area.create(plan, attempts[-1], files.files, outputs)
            area.apply()
        lines = list(_Receipt(area, working, attempts[-1]).lines())
        if len(attempts) > 1 and not attempts[-1].continues:
            lines.append("warning: it began with the submitted files, not with its earlier results")
        write_file(files.receipt, os.fsencode("\n".join(map(single_line, lines))))
        area.close()


def _results_so_far(files: SentFiles) -> list[PathList]:
    earlier = (SentFiles(files.state_dir, files.run, number) for number in range(files.number))
    attempts = [*(one for one in earlier if one.receipt.exists()), files]
    return [PathList.decode(one.results.read_bytes()) for one in attempts]


class _Receipt:
    """Describes an applied plan by the files that it has left in the staging area."""

    def __init__(self, area: StagingArea, working: str, results: PathList) -> None:
        self._area = area
        self._working = working
        self._plan = area.applied_plan()
        self._files = [state for state in results.states if state.kind is PathKind.FILE]
        self._has_changes = any(state.kind is not PathKind.DIRECTORY for state in results.states)

    def lines(self) -> Iterator[str]:
        area = self._area
        arrived = [state for state in self._files if not self._is_staged(state)]
        if arrived:
            nbytes = sum(state.content.nbytes for state in arrived if state.content)
            count = "1 file has" if len(arrived) == 1 else f"{len(arrived):,} files have"
            yield f"{count} arrived ({format_size(nbytes)}): {self._names(s.path for s in arrived)}"
        elif self._has_changes:
            yield "No results were copied into the project."
        else:
            yield "It has changed no file. Writes to paths that were not sent stay on that machine."
        changed = [change.new for group in self._plan.groups for change in group]
        backups = (state for state in changed if not area.backup(state).is_dir())
        if names := self._names(s.path for s in backups if os.path.lexists(area.backup(s))):
            yield f"The earlier content of {names} is in {self._shown(area.replaced)}"
        if area.log.exists():
            yield f"Its output is in {self._shown(area.log)}"
        yield from (f"warning: {text}" for text in self._warnings(changed))

    def _warnings(self, changed: Sequence[PathState]) -> Iterator[str]:
        area, plan = self._area, self._plan
        place = self._shown(area.files)
        if names := self._names(plan.conflicts):
            yield (
                f"conflict: {names} changed here since the submission, or had not been sent. The "
                f"run's version and the results beside it are in {place}"
            )
        if names := self._names(state.path for state in changed if self._is_staged(state)):
            yield f"{names} could not be moved into the project. The run's version is in {place}"
        if names := self._names(plan.protected):
            yield (
                f"a run cannot change source or hidden files: {names}. Any new version is in "
                f"{place}"
            )
        if names := self._names(s.path for s in self._files if not is_within(s.name, area.project)):
            yield f"results outside the project are in {self._shown(area.outside)}: {names}"
        if names := self._names(plan.links):
            yield f"links that point outside the run's files are not returned: {names}"

    def _is_staged(self, state: PathState) -> bool:
        is_moved = state.kind in {PathKind.FILE, PathKind.LINK}
        return is_moved and os.path.lexists(self._area.staged(state))

    def _shown(self, path: str | Path) -> str:
        is_inside = is_within(str(path), self._area.project)
        return os.path.relpath(path, self._working) if is_inside else str(path)

    def _names(self, paths: Iterable[bytes]) -> str:
        names = [self._shown(os.fsdecode(path)) for path in paths]
        return format_names(names) if names else ""


def main(state_dir: str, run: str, number: str, packed: str) -> None:
    """Deliver one attempt. An error goes to standard error."""
    submission = unpack(bytes.fromhex(packed), Submission)
    try:
        deliver(SentFiles(Path(state_dir), run, int(number)), submission)
    except DaemonError as error:
        sys.exit(with_hint(error, error.hint))


if __name__ == "__main__":
    main(*sys.argv[1:])
