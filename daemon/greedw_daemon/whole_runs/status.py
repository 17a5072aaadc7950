"""Describes whole runs: the origin's from its records, and all others from their hosts' reports."""

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from greedw_daemon.runs.run_output import last_line
from greedw_daemon.runs.status import (
    GpuStatus,
    RunStatus,
    WholeRunDetails,
    idle_gpu_text,
)
from greedw_daemon.system.durations import format_duration
from greedw_daemon.whole_runs.directories import SentFiles
from greedw_daemon.whole_runs.origin.delivery_records import read_missing
from greedw_p2p.cluster.log.history import RunState
from greedw_p2p.cluster.whole_runs.placement import KnownHost, KnownHosts
from greedw_p2p.cluster.whole_runs.records import (
    COMMAND_CHARS_MAX,
    AttemptId,
    Ending,
    HostPhase,
    HostReport,
    RunOrder,
)
from greedw_p2p.cluster.whole_runs.sent_run import SentPhase, SentRun
from greedw_p2p.ids import NodeId

_SENT_STATES: Final = {
    SentPhase.UNPLACED: RunState.STARTING,
    SentPhase.OFFERED: RunState.STARTING,
    SentPhase.QUEUED: RunState.QUEUED,
    SentPhase.RUNNING: RunState.RUNNING,
    SentPhase.FETCHING: RunState.FINISHING,
    SentPhase.DELIVERING: RunState.FINISHING,
}
_HOSTED_STATES: Final = {
    HostPhase.RECEIVING: RunState.STARTING,
    HostPhase.QUEUED: RunState.QUEUED,
    HostPhase.RUNNING: RunState.RUNNING,
    HostPhase.ENDED: RunState.FINISHING,
}


def open_status(
    run: SentRun, state_dir: Path, hosts: KnownHosts, activity: str, problem: str
) -> RunStatus:
    """Describe a run that has not ended. ``problem`` is a failure of the origin's own work."""
    host = None if run.host is None else hosts.get(run.host)
    host_name = "" if run.host is None else run.host_name
    details = WholeRunDetails(host_name, device=run.placement.device, warnings=run.warnings)
    waits_for = ""
    if problem:
        waits_for = f"a retry after an error: {problem}"
    elif run.phase is SentPhase.UNPLACED:
        waits_for = "a connected machine that may run it"
    elif host is None and run.is_on_host:
        waits_for = activity or f"{run.host_name}, which is not connected"
    elif activity:
        waits_for = f"{activity} (on {run.host_name})" if run.is_on_host else activity
    elif host is not None and run.phase is SentPhase.QUEUED:
        waits_for, ahead = _queue_wait(run.order.attempt, host)
        could_move = run.choice.named is not None and not run.order.submission.is_shared
        idle = _idle_gpu(host, hosts) if ahead and could_move else ""
        waits_for = "; ".join(filter(None, (waits_for, idle_gpu_text(idle))))
        details = replace(details, ahead=ahead, idle_gpu=idle)
    return _sent_status(run, state_dir, _SENT_STATES[run.phase], waits_for, details)


def ended_status(run: SentRun, files: SentFiles) -> RunStatus:
    """Describe a run that has ended; raises StateDirError."""
    assert run.outcome is not None, "an ended run has an outcome"
    state = RunState.STOPPED if run.outcome.ending is Ending.STOPPED else RunState.FAILED
    missing = read_missing(files)
    state = RunState.FINISHED if run.is_finished and not missing.error else state
    reasons = run.outcome.reason.splitlines()
    if run.is_finished:
        reasons = [f"warning: {reason}" for reason in reasons]
    if missing.error:
        reasons += missing.error, missing.hint
    lines = *reasons, *files.read_receipt().splitlines()
    details = WholeRunDetails(
        run.host_name, run.outcome.exit_code, lines, run.placement.device, run.warnings
    )
    if files.loss.exists():
        details = replace(details, problems=lines, is_lost=True)
    elif run.is_outdated:
        details = replace(details, problems=lines)
    elif state is not RunState.FINISHED:
        details = replace(details, problems=tuple(reasons))
    is_closed = run.is_finished or run.is_outdated
    return replace(_sent_status(run, files.state_dir, state, "", details), is_closed=is_closed)


def resubmission_advice(run: SentRun) -> str:
    """Return the advice for a run that cannot be resumed, because it names an evicted host."""
    command = run.order.submission.command_line
    if len(command) >= COMMAND_CHARS_MAX or "****" in command:  # a part is missing
        command = "COMMAND"
    return f"submit it again in its project: greedw run --on any {command}"


def hosted_statuses(host: KnownHost, me: NodeId) -> Iterator[RunStatus]:
    """Describe the runs that a host has from other nodes than this one.

    Even the host shows none of their output, which can have any credential of their users.
    """
    for attempt in host.report.attempts:
        outcome = attempt.outcome
        if attempt.id.origin == me or attempt.phase is HostPhase.RELEASED:
            continue
        is_queued = attempt.phase is HostPhase.QUEUED
        waits_for, ahead = _queue_wait(attempt.id, host) if is_queued else ("", "")
        if outcome is not None:
            waits_for = f"{attempt.order.submission.machine} to fetch its results"
        if outcome is None or outcome.results is not None:
            code = None if outcome is None else outcome.exit_code
            warnings = tuple(f"{host.name} {one}" for one in attempt.warnings)
            details = WholeRunDetails(host.name, code, (), host.report.device.description, warnings)
            details = replace(details, ahead=ahead)
            state = _HOSTED_STATES[attempt.phase]
            status = _status(attempt.order, state, waits_for, details, is_local=False)
            yield replace(status, seconds=_seconds(attempt.started_s, attempt.ended_s))


def gpu_status(host: KnownHost) -> GpuStatus:
    """Describe the device of a host that has a GPU."""
    device = host.report.device
    usage = device.usage
    return GpuStatus(
        host.name,
        device.model,
        device.memory_bytes or None,
        None if usage is None else min(usage.used_bytes, device.memory_bytes),
        None if usage is None else usage.load_percent,
        _user_of(host.report),
        device.other_bytes,
    )


def _user_of(report: HostReport) -> str:
    running = (one.id.run for one in report.attempts if one.phase is HostPhase.RUNNING)
    return next(running, report.device.user)


def _queue_wait(attempt: AttemptId, host: KnownHost) -> tuple[str, str]:
    """Return a queued attempt's wait, and the value for ``WholeRunDetails.ahead``."""
    report = host.report
    if attempt in report.stalled:
        return f"disk space, packages or credentials on {host.name}", ""
    if report.device.is_limited:
        return f"{host.name}, whose owner limits greedw now (share or pause-load)", ""
    if (user := _user_of(report)) in {"", attempt.run}:
        return "", ""
    starts = (one.started_s for one in report.attempts if one.phase is HostPhase.RUNNING)
    seconds = _seconds(next(starts, 0), 0)
    age = "" if seconds is None else f" (age {format_duration(seconds)})"
    return f"{user}, which uses the device of {host.name}{age}", f"{user}{age}"


def _idle_gpu(first: KnownHost, hosts: KnownHosts) -> str:
    """A machine's name means only its first GPU, so a run does not move to a further one."""
    further = (one for one in hosts.values() if one.name.startswith(f"{first.name}:"))
    return min((one.name for one in further if one.is_permitted and is_idle(one)), default="")


def is_idle(host: KnownHost) -> bool:
    """Return whether a new run would have a host's device to itself at once."""
    device = host.report.device
    is_free = device.is_available and not device.other_bytes
    return is_free and all(one.phase > HostPhase.RUNNING for one in host.report.attempts)


def _seconds(started_s: int, ended_s: int) -> int | None:
    """Return a command's time. Before its end, that includes the difference of the two clocks."""
    return max((ended_s or int(time.time())) - started_s, 0) if started_s else None


def _sent_status(
    run: SentRun, state_dir: Path, state: RunState, waits_for: str, details: WholeRunDetails
) -> RunStatus:
    details = replace(details, source=run.script.hex())
    status = _status(run.order, state, waits_for, details, is_local=True)
    if run.phase < SentPhase.RUNNING:
        return status
    status = replace(status, ended=run.ended_s or None)
    seconds = _seconds(run.started_s, run.ended_s)
    if run.outcome is not None and not run.ended_s:  # its host is lost, or was of release 0.7.0
        seconds = run.outcome.duration_s
    outputs = SentFiles.of(state_dir, run).outputs
    return replace(status, seconds=seconds, last_output=last_line(outputs, state))


def _status(
    order: RunOrder, state: RunState, waits_for: str, details: WholeRunDetails, *, is_local: bool
) -> RunStatus:
    submission = order.submission
    return RunStatus(
        order.attempt.run,
        state,
        submission.command_line,
        submission.machine,
        is_local,
        submission.started_s,
        waits_for=waits_for,
        whole=replace(details, is_shared=submission.is_shared),
    )
