"""Delivers an attempt's fetched results to the project, and writes the receipt for its user.

The daemon runs this module as a process, because the project's disk or lock may block. A command
calls ``deliver`` itself, because a system service cannot reach the project.
"""

import errno
import os
import shlex
import shutil
import sys
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from greedw_daemon.system.lazy_imports import defer_imports

if __name__ == "__main__":
    defer_imports()

from greedw_daemon.cluster.state_files import is_disk_full, remove_tree, write_file
from greedw_daemon.system.file_systems import sync_paths
from greedw_daemon.system.terminal_text import single_line
from greedw_daemon.whole_runs.directories import SentFiles, read_sent_run, read_submission
from greedw_daemon.whole_runs.expected_files import with_changes
from greedw_daemon.whole_runs.live_rules import size_in
from greedw_daemon.whole_runs.origin.current_paths import find_project
from greedw_daemon.whole_runs.origin.delivery_plan import DeliveryPlan, DeliveryPlanner
from greedw_daemon.whole_runs.origin.delivery_records import (
    CreatedPaths,
    read_missing,
    write_missing,
)
from greedw_daemon.whole_runs.origin.fetched_results import FetchedResults
from greedw_daemon.whole_runs.origin.missed_inputs import find_missed_inputs
from greedw_daemon.whole_runs.origin.next_submission import prepare_submission
from greedw_daemon.whole_runs.origin.order_check import read_verdict
from greedw_daemon.whole_runs.origin.receipt import Receipt, is_in_project
from greedw_daemon.whole_runs.origin.run_view import complete_log, complete_view, move_users_files
from greedw_daemon.whole_runs.origin.staging import StagingArea, finish_interrupted, locked_project
from greedw_daemon.whole_runs.origin.unfetched import leave_results, read_fetched, read_reasons
from greedw_daemon.whole_runs.path_lists import (
    PathKind,
    PathList,
    PathState,
    WholeCommand,
)
from greedw_daemon.whole_runs.result_choice import BLOCK_BYTES, without_room
from greedw_daemon.whole_runs.sparse_files import Holes, data_ranges
from greedw_p2p.cluster.whole_runs.records import Goal, Submission
from greedw_p2p.disk_limit import RECORDS_BYTES
from greedw_p2p.errors import DaemonError, GreedwError, with_hint
from greedw_p2p.limits import LATE_STOP_S
from greedw_p2p.record import unpack

_NO_ROOM: Final = "the project's disk has no room for it"
_CLOCK_TICK_S: Final = 0.01
_DISTINCT_TIMES_MAX: Final = 100
"""Before Linux 6.13, change times advance in ticks. Only the newest results wait for one."""


def deliver(files: SentFiles, submission: Submission, near: Path | None = None) -> None:
    """Complete an attempt's delivery, unless it has a receipt; raises DaemonError.

    A project that has been moved is searched at and above ``near``.
    """
    attach = f"greedw run --attach {files.run}"
    try:
        command, submitted = read_submission(files.state_dir, submission)
        original = os.fsdecode(command.project)
        if (project := find_project(original, submitted, near)) is not None:
            deliver_to(files, command, submitted, project, submission.started_s)
    except (OSError, GreedwError) as error:
        remedy = "Free some space" if is_disk_full(error) else "Make the project writable again"
        raise DaemonError(
            f"the results cannot be written to the project: {error}",
            hint=f"They are kept in {files.files}. {remedy}, then: {attach}",
        ) from error
    if project is None:
        raise DaemonError(
            f"the project {original} no longer exists; it may have been moved or renamed",
            hint=f"The results are kept. To get them, run in its new place: {attach}. If it was "
            f"deleted, first run: mkdir -p {shlex.quote(original)}",
        )


def deliver_to(
    files: SentFiles, command: WholeCommand, submitted: PathList, project: str, submitted_s: int = 0
) -> None:
    """Do the work of ``deliver``; raises OSError and GreedwError."""
    with locked_project(project, on_wait=partial(_end_if_stopped, files, time.monotonic())):
        area = StagingArea(project, files.name_in_project(), files.activity)
        if files.receipt.exists():
            with suppress(OSError):  # the daemon may be deleting the view
                complete_log(files, area.log)
            return
        verdict = read_verdict(files)
        submitted = with_changes(submitted, verdict.inherited)
        delivered = [one for one in files.earlier() if one.receipt.exists()]
        if area.path.is_symlink() or not area.path.exists():
            _leave_without_room(files, project)
        attempts = list(map(read_fetched, (*delivered, files)))
        first = max((n for n, one in enumerate(attempts) if not one.continues), default=0)
        fetched = FetchedResults.of(files, command, submitted, attempts[first:], project)
        finish_interrupted(project)
        if area.path.is_symlink() or not area.path.exists():
            # Release 0.7.0 has fetched results without a view.
            kept = (
                complete_view(files, command) if command.is_detached or files.view.exists() else []
            )
            area.create(_plan(fetched, delivered[first:], submitted_s), fetched, kept)
            area.apply()
        area.collect()
        files.activity.progress("listing them")
        receipt = Receipt(area, fetched)
        _keep_undelivered(receipt.undelivered, files)
        if verdict.problem:
            lines = verdict.closing_lines(os.path.relpath(area.path, fetched.working))
        else:
            receipt.write_reasons()
            lines = list(receipt.lines(names_log=command.is_detached))
        if move_users_files(files, added := area.path / "added"):
            lines.append(
                f"Your own files from its live directory are in {os.path.relpath(added, project)}"
            )
        if len(attempts) > 1 and not attempts[-1].continues:
            lines.append("warning: it began with the submitted files, not with its earlier results")
        missing = receipt.missing()
        write_missing(files, replace(missing, error="") if verdict.problem else missing)
        write_file(files.receipt, os.fsencode("\n".join(map(single_line, lines))))
        changes = area.applied_plan().changes
        area.close()
        # The removal of a file's second name renews its change time, so it must come first.
        for directory in (files.files, files.copy, files.incoming):
            remove_tree(directory)
        _order_change_times(change.new for change in changes)
        prepare_submission(files, project, receipt.moved_files())


def _end_if_stopped(files: SentFiles, started_s: float) -> None:
    """A suspended command may hold the project's lock for ever."""
    if time.monotonic() > started_s + LATE_STOP_S:
        run = read_sent_run(files.state_dir, files.run)
        if run is not None and run.order.goal is Goal.STOP:
            raise OSError(errno.EBUSY, "another command of greedw is using the project")


def _leave_without_room(files: SentFiles, project: str) -> None:
    """Give up the results that exceed the project's own disk. For a full one, they all wait."""
    room = shutil.disk_usage(project).free - RECORDS_BYTES
    if room <= 0 or os.stat(project).st_dev == files.path.stat().st_dev:
        return
    listed = PathList.decode(files.results.read_bytes())
    left = read_reasons(files, listed)
    holes = dict(listed.holes)
    costs = {
        one.path: BLOCK_BYTES + _data_bytes(one, holes.get(one.path, ()))
        for one in listed.states
        if one.kind is not PathKind.ABSENT and one.path not in left and not is_in_project(one)
    }
    if excess := without_room(costs, room, project):
        leave_results(files, listed, left | dict.fromkeys(excess, _NO_ROOM))


def _data_bytes(state: PathState, holes: Holes) -> int:
    return sum(nbytes for _, nbytes in data_ranges(size_in(state), holes))


def _plan(fetched: FetchedResults, earlier: Sequence[SentFiles], submitted_s: int) -> DeliveryPlan:
    """Return the plan, after recording the paths that it creates."""
    created = CreatedPaths(fetched.files.state_dir, fetched.project)
    missing = [set(read_missing(one).paths) for one in earlier]
    plan = DeliveryPlanner(fetched, created, submitted_s, missing).plan()
    if read_verdict(fetched.files).problem:
        return replace(plan, groups=(), appends=())
    if missed := find_missed_inputs(fetched, submitted_s, [one.new.path for one in plan.appends]):
        return replace(plan, groups=(), appends=(), missed=tuple(missed))
    created.add([c.new for c in plan.changes if c.old.kind is PathKind.ABSENT], fetched.path_of)
    return plan


def _order_change_times(results: Iterable[PathState]) -> None:
    """Let ``max(files, key=os.path.getctime)`` find the result that the run has written last."""
    states = sorted(results, key=lambda state: state.modified_ns)
    previous_ns = 0
    for number, state in enumerate(states, start=_DISTINCT_TIMES_MAX - len(states)):
        with suppress(OSError):  # the run has removed it
            os.lchown(state.path, -1, -1)  # renews only the change time
            if number >= 0 and os.lstat(state.path).st_ctime_ns == previous_ns:
                time.sleep(_CLOCK_TICK_S)
                os.lchown(state.path, -1, -1)
            previous_ns = os.lstat(state.path).st_ctime_ns


def _keep_undelivered(targets: Mapping[str, str], files: SentFiles) -> None:
    """Move fetched files out of the directory that the daemon deletes after the receipt."""
    for source, target in targets.items():
        files.undelivered.mkdir(exist_ok=True)
        if not os.path.exists(target):
            os.rename(source, target)
    sync_paths(list(targets.values()), files.path)


def main(state_dir: str, run: str, number: str, packed: str) -> None:
    """Deliver one attempt. An error goes to standard error."""
    submission = unpack(bytes.fromhex(packed), Submission)
    try:
        deliver(SentFiles(Path(state_dir), run, int(number)), submission)
    except DaemonError as error:
        sys.exit(with_hint(error, error.hint))


if __name__ == "__main__":
    main(*sys.argv[1:])
