"""Says why a pending job does not take over. The texts are reasons, as in ``alone_reasons.py``."""

import math
from collections.abc import Iterable
from enum import Enum
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from greedw_cli import formatting
from greedw_cli.console import print_stderr
from greedw_cli.jobs.host_advice import alone_advice
from greedw_cli.jobs.job_text import quorum_text, without_options
from greedw_cli.jobs.jobs import reply_lines
from greedw_cli.jobs.member_notices import print_submission_warning
from greedw_cli.jobs.run_advice import command_with, step_limit_reason
from greedw_cli.waiting import WaitLine
from greedw_daemon.jobs.pending.records import Forecast, PendingStatus
from greedw_daemon.jobs.replies import SubmissionReply
from greedw_daemon.runs.record import RunRecord
from greedw_p2p.compute.shipping.hosted_scripts import script_machine
from greedw_p2p.scripts.script_process.alone_reasons import NOT_FASTER, TOO_SHORT

_NO_QUORUM: Final = (
    "the cluster has no quorum without {names}. Start or reconnect the other machines, which then "
    "join; greedw status has the details"
)
_BEHIND: Final = "{run} is ahead of it in the queue. The other machines join when that has ended"
_NO_PEERS: Final = "no other machine is connected. Start one, or add one: greedw up HOST"
_SLOW_LINKS: Final = (
    "the cluster would not be clearly faster. Methods for slow links would gain time, but may "
    "raise the final loss by about 2 %"
)
_NOT_READY: Final = "the other machines are not ready ({preparations}). They join later"
_OUTAGE: Final = "outage"

_ROUTINE_PREPARATION_S: Final = 10.0
"""A shorter transfer or installation is not worth a message."""


class MemoryShortage(Enum):
    """The reasons why a worker does not fit beside its script."""

    STEPS = (
        "its steps leave too little memory on {machine} for a worker. Use a smaller batch with "
        "more gradient accumulation"
    )
    DATA = (
        "{machine} has too little host memory for a worker, which loads the script's data again. "
        "Close other programs, or read the data from memory-mapped files"
    )


def too_short_reason(record: RunRecord) -> str:
    """Return the reason for a training that has ended before any hand-over."""
    return f"{TOO_SHORT}. To wait for the other machines: {command_with(record, '--together')}"


def busy_reason(status: PendingStatus) -> str:
    """Return the reason for a training that gains nothing without the busy members."""
    return f"other runs use {formatting.listing(status.busy)}. Each machine joins when it is free"


class PendingNotices:
    """Prints each kind of notice once for all pending jobs of a training call."""

    def __init__(self, record: RunRecord) -> None:
        self._record: Final = record
        self._printed: set[str] = set()
        self._preparing_since_s = self._progress_since_s = math.inf
        self._progress: Final = WaitLine()

    def show_progress(self, status: PendingStatus, now_s: float) -> None:
        """Show the machines' phases in the status line, and in a log file once they last."""
        text = status.activities
        if not text and status.loading and status.has_turn:
            text = f"loading the script on {formatting.listing(status.loading)}"
        if not text:
            self._progress.close()
            return
        self._progress_since_s = min(self._progress_since_s, now_s)
        is_routine = now_s - self._progress_since_s < _ROUTINE_PREPARATION_S
        self._progress.show(f"Preparing: {text}", is_routine=is_routine)

    def end_progress(self) -> None:
        """Remove the status line."""
        self._progress.close()
        self._progress_since_s = math.inf

    def print_reply(self, reply: SubmissionReply) -> None:
        """Print the new notes about a job."""
        for line in filter(self._is_new, reply_lines(reply)):
            print_stderr(line)
        self.print_step_limit(reply)

    def print_step_limit(self, reply: SubmissionReply) -> None:
        """Print the remedy if a job leaves machines idle, unless the user has chosen its parts."""
        if reply.step_limit is None or self._record.job_options.get("micro_batch"):
            return
        if self._is_new(reason := step_limit_reason(reply.step_limit, self._record)):
            print_stderr(f"note: {reason}")

    def suggest_other_machine(self, state_dir: Path) -> None:
        """Print the command that runs the whole script elsewhere, if that would help."""
        if self._is_new("other machine") and (advice := alone_advice(state_dir, self._record)):
            print_stderr(advice)

    def skip_outage(self) -> None:
        """Note that the user has been told of a missing daemon or quorum."""
        self._printed.add(_OUTAGE)

    def print_warnings(self, warnings: Iterable[str]) -> None:
        """Print the workers' new warnings."""
        for warning in filter(self._is_new, warnings):
            print_submission_warning(warning)

    def explain_outage(self, reason: str) -> str:
        """Print and return the reason why the cluster is out of reach."""
        if self._is_new(_OUTAGE):
            print_stderr(f"note: the script trains on {script_machine()} for now, because {reason}")
        return reason

    def explain_cluster(self, status: PendingStatus) -> str:
        """Print and return the reason why no other machine can load the job, if there is one."""
        if status.lacks_quorum:
            names = formatting.listing(status.absent or ["the other machines"])
            return self.explain_outage(_NO_QUORUM.format(names=names))
        if status.has_peers and not status.run_ahead:
            return ""
        reason = _BEHIND.format(run=status.run_ahead) if status.has_peers else _NO_PEERS
        if self._is_new(reason):
            print_stderr(f"The script trains on {script_machine()} for now, because {reason}")
        return reason

    def explain_preparations(self, status: PendingStatus, now_s: float) -> str:
        """Print and return the reason if too few machines have the job's files and packages."""
        if status.forecast is not None or not status.preparations:
            self._preparing_since_s = math.inf
            return ""
        self._preparing_since_s = min(self._preparing_since_s, now_s)
        if now_s - self._preparing_since_s < _ROUTINE_PREPARATION_S:
            return ""
        reason = _NOT_READY.format(preparations=status.preparations)
        if self._is_new(_NOT_READY):
            print_stderr(f"The script trains on {script_machine()} for now, because {reason}")
        return reason

    def explain_memory(self, status: PendingStatus, shortage: MemoryShortage) -> str:
        """Print and return the reason why this machine loads no worker."""
        reason = shortage.value.format(machine=status.machine)
        if self._is_new(reason):
            print_stderr(f"warning: the script stays on {script_machine()}, because {reason}")
        return reason

    def explain_forecast(
        self, status: PendingStatus, forecast: Forecast, *, is_faster: bool
    ) -> str:
        """Print a forecast that promises no gain, and return the reason."""
        if self._is_new("forecast"):
            self.print_reply(replace(forecast.reply, mode_choice=None))
            alone = formatting.millis(forecast.alone_us / 1e3)
            shared = formatting.millis(forecast.shared_us / 1e3)
            cause = "so the cluster would not be clearly faster"
            if is_faster:
                cause = "but too few steps are left for a hand-over"
            elif status.loading:
                cause += f" without {formatting.listing(status.loading)}, which may still join"
            print_stderr(
                f"Machines: {status.machine}. Mode: single-node. A step takes {alone} here and "
                f"would take {shared} if shared, {cause}."
            )
        if (limit := forecast.reply.step_limit) is not None and limit.parts == 1:
            return step_limit_reason(limit, self._record)
        if forecast.worth_excluding:
            options = without_options(forecast.worth_excluding)
            reason = quorum_text(command_with(self._record, *options))
            if self._is_new("quorum"):
                print_stderr(f"note: {reason}")
            return reason
        if is_faster:
            return too_short_reason(self._record)
        if forecast.reply.fastest_speedup:
            return f"{_SLOW_LINKS}: {command_with(self._record, '--fastest')}"
        return NOT_FASTER

    def _is_new(self, key: str) -> bool:
        is_new = key not in self._printed
        self._printed.add(key)
        return is_new
