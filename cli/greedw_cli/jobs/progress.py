"""Show a job's progress: a bar on a terminal, otherwise a line every ten seconds."""

import re
import time
from collections.abc import Callable, Sequence
from typing import Final, Self

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from greedw_cli import formatting
from greedw_cli.console import print_stderr
from greedw_cli.daemon import read_status
from greedw_cli.jobs.job_text import (
    are_devices_known,
    device_texts,
    live_loss_text,
    loss_text,
    metric_texts,
    score_text,
    scores_text,
    short_loss,
    skipped_text,
    terms_of,
    work_text,
)
from greedw_cli.jobs.member_notices import MemberNotices
from greedw_cli.jobs.program_output import ProgramOutput
from greedw_cli.jobs.throughput import ThroughputMeter
from greedw_cli.status_details import JobDetails, NodeDetails, unavailable_members
from greedw_daemon.control.client import ControlClient
from greedw_p2p.cluster.node.status import JobStage, MemberStatus, NodeState
from greedw_p2p.description.kinds import PROGRAM
from greedw_p2p.errors import DaemonError, Exit

LINE_INTERVAL_S: Final = 10.0
POLL_S: Final = 0.25

WARNING_DELAY_S: Final = 2.0
"""Delay before a warning about skipped work is printed. The cause often ends the job immediately,
and the job's error then reports that cause."""

_DIGITS: Final = re.compile(r"\d+")
_BAR_COLUMNS_MAX: Final = 40
_BAR_COLUMNS_MIN: Final = 6
"""A narrower bar is uninformative and is omitted."""

_GAP_COLUMNS: Final = 2
_MARGIN_COLUMNS: Final = 3
"""Right margin for the terminal's ``^C`` echo; a line that wraps cannot be redrawn."""

_MISSING_S_MAX: Final = 10.0
"""Grace period for a just-accepted job to appear in the daemon's list."""

_INTERRUPTED_S_MAX: Final = 60.0
"""Grace period for an interrupted job to continue after this node recovers or catches up."""


class SkipWarnings:
    """Selects the warnings about a job's skipped work so that each cause is printed once."""

    def __init__(self) -> None:
        self._pending: dict[str, tuple[float, str]] = {}
        self._printed: set[str] = set()

    def due(self, job: JobDetails, now_s: float, *, has_ended: bool) -> list[str]:
        """Return the warnings to print now; at the job's end, all pending ones and the totals."""
        for skip in job.skips:
            if skip.cause not in self._printed:
                due_s, _ = self._pending.get(skip.cause, (now_s + WARNING_DELAY_S, ""))
                self._pending[skip.cause] = due_s, skip.text
        has_error = has_ended and job.state is not JobStage.FINISHED
        in_error = {skip.cause for skip in job.skips if has_error and skip.is_in_reason}
        warnings: list[str] = []
        for cause, (due_s, text) in tuple(self._pending.items()):
            if has_ended or now_s >= due_s:
                del self._pending[cause]
                self._printed.add(cause)
                warnings += [] if cause in in_error else [text]
        totals = skipped_text(job) if has_ended else ""
        return [*warnings, totals] if totals else warnings


class DeviceLines:
    """Selects the lines that name the members' devices, so that each member is named once."""

    def __init__(self) -> None:
        self._printed: set[tuple[str, str]] = set()

    def due(self, members: Sequence[MemberStatus], *, has_trained: bool) -> list[str]:
        """Return a line with the new devices, once all are known or the first round is done."""
        new = [m for m in members if m.device and (m.name, m.device) not in self._printed]
        if not new or not (has_trained or are_devices_known(members)):
            return []
        self._printed |= {(member.name, member.device) for member in new}
        return [f"Devices: {'; '.join(device_texts(new))}."]


class Reporter:
    """Displays a job's latest state; ``detail`` supplies extra content below the bar."""

    def __init__(
        self, console: Console, detail: Callable[[], list[RenderableType]] | None = None
    ) -> None:
        self._console = console
        self._detail = detail
        self._live: Live | None = None
        if console.is_terminal:
            self._live = Live(console=console, auto_refresh=False, transient=detail is not None)
        self._is_live = False
        self._next_line_s = 0.0
        self._last_shown = ("", "")
        self.queued_until_s = 0.0
        """The monotonic time at which the job was last shown as queued."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._live is not None and self._is_live:
            self._live.stop()

    def print_lines(self, lines: Sequence[str]) -> None:
        """Print lines verbatim above the bar."""
        if lines:
            self._console.print(Text("\n".join(lines)), soft_wrap=True)

    def show(self, job: JobDetails, meter: ThroughputMeter, now_s: float) -> None:
        """Display the job's current state."""
        if job.state is JobStage.QUEUED:
            self.queued_until_s = now_s
        remaining_s = meter.seconds_left(job.rounds - job.newest_round)
        if job.saving or terms_of(job.kind).ends_on_convergence:
            remaining_s = None
        if self._live is not None:
            detail_rows = self._detail() if self._detail is not None else []
            bar = round_bar(job, remaining_s, self._console.width - _MARGIN_COLUMNS)
            rows = bar, *_metrics_row(job), *_reason(job), *detail_rows
            self._live.update(Group(*rows), refresh=self._is_live)
            if not self._is_live:  # started lazily: an empty display leaves a blank line
                self._is_live = True
                self._live.start(refresh=True)
            return
        # Ignore digits, so that "7 s ago" changing to "8 s ago" does not print a new line.
        shown = job.state, _DIGITS.sub("", _progress_reason(job))
        is_due = now_s >= self._next_line_s
        if (
            job.state is JobStage.QUEUED
        ):  # a job may wait for days, so only a new position is printed
            shown, is_due = (job.state, job.reason), False
        if shown != self._last_shown or is_due:
            self._console.print(Text(round_text(job, remaining_s)), soft_wrap=True)
            self._next_line_s = now_s + LINE_INTERVAL_S
            self._last_shown = shown


def round_text(job: JobDetails, remaining_s: float | None) -> str:
    """Return a job's progress as one line of plain text."""
    if job.state is JobStage.PREPARING:
        return job.reason if job.activities else "the machines are preparing the job"
    if job.state is JobStage.QUEUED:
        return f"queued: {job.reason}"
    parts = [f"round {job.newest_round:,} of {job.rounds:,}"]
    if job.loss is not None or live_loss_text(job):
        parts.append(loss_text(job))
    if job.accuracy is not None:
        parts.append(scores_text(job))
    reason = _progress_reason(job)
    if job.state is JobStage.RUNNING:
        if remaining_s is not None:
            parts.append(f"{formatting.duration(remaining_s)} left")
        if reason:
            parts.append(reason)
    else:
        parts.append(f"{job.state}: {reason}" if reason else job.state)
    return ", ".join(parts)


def round_bar(job: JobDetails, remaining_s: float | None, width: int) -> RenderableType:
    """Return the progress line; the bar takes the columns that the text leaves free."""
    if job.state is JobStage.PREPARING:
        return Text(f"  {round_text(job, None)} ...", no_wrap=True)
    if job.state is JobStage.QUEUED:
        return Text("  waiting for the jobs before it ...", no_wrap=True)
    prefix = f"  round {job.newest_round:,}/{job.rounds:,}"
    parts = [f"{terms_of(job.kind).loss} {short_loss(job)}"]
    if newest := live_loss_text(job):
        parts = [newest] if job.loss is None else [*parts, newest]
    if job.held_out:
        parts.append(score_text(job))
    if remaining_s is not None and not job.state.has_ended:
        parts.insert(0, f"{formatting.duration(remaining_s)} left")
    # On a narrow terminal, drop whole metrics instead of truncating them.
    while (
        free_columns := width - len(prefix) - sum(len(text) + _GAP_COLUMNS for text in parts)
    ) < 0:
        if len(parts) == 1:
            break
        del parts[0]
    free_columns -= _GAP_COLUMNS
    line = Table.grid(padding=(0, _GAP_COLUMNS))
    cells: list[RenderableType] = [prefix]
    if free_columns >= _BAR_COLUMNS_MIN:
        bar_width = min(free_columns, _BAR_COLUMNS_MAX)
        cells.append(
            ProgressBar(total=max(1, job.rounds), completed=job.newest_round, width=bar_width)
        )
    for _ in (*cells, *parts):
        line.add_column(no_wrap=True)
    line.add_row(*cells, *parts)
    return line


def follow(
    client: ControlClient, job_id: str, reporter: Reporter, meter: ThroughputMeter
) -> JobDetails:
    """Show a job's progress until it ends, and return its final status.

    Raises:
        DaemonError: the daemon stops, does not know the job, or has left its cluster.
    """
    missing_until_s = time.monotonic() + _MISSING_S_MAX
    interrupted_until_s = time.monotonic() + _INTERRUPTED_S_MAX
    has_live_peers, shown_mode = False, None
    devices, notices = DeviceLines(), MemberNotices()
    output, warnings = ProgramOutput(client, job_id), SkipWarnings()
    while True:
        try:
            status = read_status(client)
        except DaemonError as error:
            if error.exit_code != Exit.NOT_RUNNING or not has_live_peers:
                raise
            raise DaemonError(
                "the daemon on this machine has stopped; the job is left to the other machines",
                hint="greedw status on one of them shows it; greedw up here rejoins",
                exit_code=Exit.NOT_RUNNING,
            ) from error
        members = status.members
        has_live_peers = any(member.state == "alive" and not member.is_self for member in members)
        job = _job_of(status, job_id)
        now_s = time.monotonic()
        if job is None or job.state is not JobStage.INTERRUPTED:
            interrupted_until_s = now_s + _INTERRUPTED_S_MAX
        if job is None:
            if now_s > missing_until_s:
                raise DaemonError(
                    f"the daemon has no record of the job {job_id}",
                    hint="Check greedw jobs and the daemon's log.",
                )
        else:
            missing_until_s = now_s + _MISSING_S_MAX
            record_progress(meter, job, now_s)
            notices.print_mode(job)
            notices.print_quorum_advice(job)
            if job.mode is not None:
                mode = job.mode.solo_trainer, job.mode.standby, len(unavailable_members(members))
                if mode != shown_mode:
                    shown_mode = mode
                    reporter.print_lines([f"{work_text(job.mode, members)}."])
            has_ended = job.state.has_ended and (
                job.state is not JobStage.INTERRUPTED or now_s > interrupted_until_s
            )
            if job.kind == PROGRAM:
                notices.print_warnings(job)
                if job.state is not JobStage.PREPARING and job.id == status.jobs[-1].id:
                    has_trained = job.newest_round > job.first_round
                    reporter.print_lines(devices.due(members, has_trained=has_trained))
                reporter.print_lines(output.drain() if has_ended else output.read_new())
            for warning in warnings.due(job, now_s, has_ended=has_ended):
                print_stderr(f"warning: {warning}")
            reporter.show(job, meter, now_s)
            if has_ended:
                return job
        time.sleep(POLL_S)


def _job_of(status: NodeDetails, job_id: str) -> JobDetails | None:
    """Return the job from a status; None if the daemon does not list it.

    Raises:
        DaemonError: this machine has left the cluster.
    """
    job = next((job for job in status.jobs if job.id == job_id), None)
    has_left = not status.has_cluster or status.state is NodeState.LEFT
    if has_left and (job is None or not job.state.has_ended or job.state is JobStage.INTERRUPTED):
        raise DaemonError("this machine has left the cluster; the job continues without it")
    return job


def record_progress(meter: ThroughputMeter, job: JobDetails, now_s: float) -> None:
    """Record a running job's progress in ``meter``; pauses are excluded."""
    if job.state is JobStage.RUNNING or (job.state.has_ended and job.round > 0):
        meter.record(job.newest_round, now_s)
    else:
        meter.pause()


def _progress_reason(job: JobDetails) -> str:
    """Return ``job.reason``, or "" if a warning or the command's final message prints it."""
    is_error = job.state in {JobStage.FAILED, JobStage.PAUSED}
    is_skip = any(skip.is_in_reason for skip in job.skips)
    return "" if job.handing_over or is_error or is_skip else job.reason


def _metrics_row(job: JobDetails) -> list[RenderableType]:
    """Return a separate row for a program's metrics, which do not fit next to the bar."""
    texts = metric_texts(job)
    return [Text(f"  {', '.join(texts)}")] if texts else []


def _reason(job: JobDetails) -> list[RenderableType]:
    reason = _progress_reason(job)
    if not reason:
        return []
    text = reason if job.state is JobStage.RUNNING else f"{job.state}: {reason}"
    return [Text(f"  {text}", style="yellow")]
