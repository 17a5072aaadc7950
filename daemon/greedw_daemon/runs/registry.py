"""Shares this machine's runs and the job history with the peers, and stops scripts for them."""

import asyncio
import contextlib
import os
import time
from collections.abc import Callable, Container, Sequence
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

from msgspec.structs import replace

from greedw_daemon.history.job_history import JobHistoryStore
from greedw_daemon.runs import run_events
from greedw_daemon.runs.abandoned_jobs import StopJob, stop_abandoned_jobs
from greedw_daemon.runs.directory import DIRECTORY, RunDirectory
from greedw_daemon.runs.disk_waits import evict_for_waits
from greedw_daemon.runs.run_output import LocalDetails, modified_ns, read_details
from greedw_daemon.runs.run_times import read_times
from greedw_daemon.runs.status import RunStatus, run_statuses
from greedw_daemon.runs.termination import STOP_S_MAX
from greedw_daemon.store.local import LocalStore
from greedw_daemon.system.log_setup import get_logger
from greedw_daemon.system.tasks import TaskSet
from greedw_p2p.cluster.log.history import RunState, RunSummary
from greedw_p2p.cluster.node.core import Node
from greedw_p2p.cluster.node.status import JobStatus
from greedw_p2p.compute.shipping.file_cache import SETTLED_NS
from greedw_p2p.config import Member
from greedw_p2p.description.progress import JobState
from greedw_p2p.errors import DaemonError, Exit, GreedwError, MalformedMessageError, StateDirError
from greedw_p2p.ids import JobId, MemberId
from greedw_p2p.limits import TEXT_CHARS_MAX
from greedw_p2p.wire.messages import GetHistory, HistoryUpdate, RunMessage, StopScript

_SCAN_TICKS: Final = 4
_REQUEST_TICKS: Final = 20
"""Interval of history requests. A suspended machine can miss jobs without losing a connection."""

_STOP_TIMEOUT_S: Final = STOP_S_MAX + 5.0
"""Time for a peer to end a script, and to report that."""

_POLL_S: Final = 0.05

UNREAD_STATES_KEPT: Final = 2
RETRAINING_S_MAX: Final = 300.0
"""Most stopped runs are never resumed. One keeps only its next ``UNREAD_STATES_KEPT`` states if the
later ones took less than this time to compute."""

log = get_logger()


class _Reading(NamedTuple):
    """A local run. If it ``is_final``, it holds while its directory and output have these times."""

    run: RunSummary
    details: LocalDetails
    changes_ns: tuple[int, ...]
    is_final: bool


class RunRegistry:
    """The runs of all machines, as far as this node knows them."""

    def __init__(
        self,
        me: Member,
        node: Node,
        store: LocalStore,
        history: JobHistoryStore,
        *,
        peers: Callable[[], Sequence[Member]],
        send: Callable[[MemberId, RunMessage], None],
        on_change: Callable[[RunSummary], None],
        stop_job: StopJob,
    ) -> None:
        """``on_change`` is called with each new version of a run."""
        self._me, self._node, self._history = me, node, history
        self._store, self._state_dir = store, store.state_dir
        self._peers, self._send, self._on_change = peers, send, on_change
        self._scanning = asyncio.Lock()
        self._stop_job = stop_job
        self._stopping: asyncio.Task[None] | None = None
        self._tasks = TaskSet()
        self._ticks = 0
        self._details: dict[JobId, LocalDetails] = {}
        self._readings: dict[str, _Reading] = {}

    def tick(self) -> None:
        """Look for changes of the local runs, and ask the peers in turn for missed history."""
        if self._ticks % _SCAN_TICKS == 0 and not self._scanning.locked():
            self._tasks.start(self.refresh(), "read the runs")
            self._stop_abandoned_jobs()
        self._ticks += 1
        if self._ticks % _REQUEST_TICKS == 0 and (peers := self._peers()):
            self.request_history(peers[self._ticks // _REQUEST_TICKS % len(peers)].id)

    def request_history(self, peer: MemberId) -> None:
        """Ask a peer for the jobs and runs that this node has missed."""
        self._send(peer, self._history.request())

    def handle_message(self, sender: MemberId, message: RunMessage) -> None:
        """Handle a peer's message."""
        match message:
            case GetHistory():
                if (reply := self._history.reply_to(message)) is not None:
                    self._send(sender, reply)
            case HistoryUpdate():
                self._merge(message)
            case StopScript(run):
                self._tasks.start(self._stop_for_peer(run), f"stop {run}")

    def statuses(self, jobs: Sequence[JobStatus]) -> tuple[RunStatus, ...]:
        """Return the status entries of the runs, given those of the jobs."""
        order = {state.spec.id: n for n, state in enumerate(self._history.states())}
        jobs = sorted(jobs, key=lambda job: order.get(job.id, len(order)))
        peers = {peer.node for peer in self._peers()}
        runs = self._history.runs
        listed = [run for run in runs.values() if run.state is RunState.RUNNING or not run.is_check]
        return tuple(
            replace(
                _with_details(run, self._details.get(run.id)),
                preparation=self._preparation_of(runs[run.id]),
            )
            for run in run_statuses(listed, jobs, self._me.node, peers)
        )

    def _preparation_of(self, run: RunSummary) -> str:
        if run.state is not RunState.RUNNING or not run.own_job or run.own_steps is None:
            return ""
        return self._node.describe_loading(JobId(run.own_job))

    def submitters(self) -> dict[JobId, str]:
        """Return the machine that has submitted each hosted script."""
        return {run.id: run.submitter for run in self._history.runs.values() if run.submitter}

    def local_scripts(self) -> list[JobId]:
        """Return the runs whose scripts are running on this machine."""
        local = (run for run in self._history.runs.values() if run.origin == self._me.node)
        return [run.id for run in local if run.state is RunState.RUNNING]

    def jobs_of(self, run: JobId) -> list[JobState]:
        """Return the jobs of a run that have left the queue, oldest first."""
        states = {state.spec.id: state for state in self._history.states()}
        states |= {record.state.spec.id: record.state for record in self._node.records()[-1:]}
        return [state for state in states.values() if state.spec.run == run]

    async def refresh(self) -> None:
        """Read the local runs, and send the changed ones to the peers."""
        async with self._scanning:
            found, is_complete = await asyncio.to_thread(self._read_runs)
        known, changed = self._history.runs, list[RunSummary]()
        for run in known.values() if is_complete else ():
            if run.origin == self._me.node and run.id not in found:  # its directory is gone
                state = RunState.STOPPED if run.state is RunState.RUNNING else run.state
                found[run.id] = replace(run, state=state, is_closed=True)
        for run in found.values():
            before = known.get(run.id)
            if before is None:
                changed.append(run)
            elif (
                same := replace(run, version=before.version, started_s=before.started_s)
            ) != before:
                changed.append(replace(same, version=max(before.version + 1, run.version)))
        if changed and (kept := self._merge(HistoryUpdate(tuple(changed)))):
            for peer in self._peers():
                self._send(peer.id, HistoryUpdate(tuple(kept)))

    async def stop_script(self, run: JobId) -> None:
        """End a run's script on its machine, and mark the run as stopped.

        Raises:
            DaemonError: that machine is not connected, or the script does not end.
        """
        summary = self._history.runs.get(run)
        if summary is None or summary.origin == self._me.node:
            await self._stop_local(run)
            return
        for peer in (peer for peer in self._peers() if peer.node == summary.origin):
            self._send(peer.id, StopScript(run))
            deadline_s, open_states = (
                time.monotonic() + _STOP_TIMEOUT_S,
                {RunState.RUNNING, RunState.INTERRUPTED},
            )
            while time.monotonic() < deadline_s and peer in self._peers():
                if self._history.runs.get(run, summary).state not in open_states:
                    return
                await asyncio.sleep(_POLL_S)
        raise DaemonError(
            f"the script of {run} is on {summary.machine}, which does not respond",
            hint=f"run on {summary.machine}: greedw stop {run}",
            exit_code=Exit.UNREACHABLE,
        )

    async def close(self) -> None:
        """Cancel the background tasks."""
        await self._tasks.close()

    def _stop_abandoned_jobs(self) -> None:
        is_idle = self._stopping is None or self._stopping.done()
        if is_idle and (ledger := self._node.ledger) is not None:
            stopping = stop_abandoned_jobs(self._state_dir, ledger, self._stop_job)
            self._stopping = self._tasks.start(stopping, "stop abandoned jobs")

    def _merge(self, update: HistoryUpdate) -> list[RunSummary]:
        changed = self._history.merge(update, self._current_jobs())
        for run in changed:
            self._on_change(run)
        return changed

    def _current_jobs(self) -> Container[JobId]:
        """Return the jobs whose ends this node will learn from the log."""
        if (ledger := self._node.ledger) is None:
            return ()
        return {job.spec.id for job in (ledger.job, *ledger.entry.queue) if job is not None}

    def _read_runs(self) -> tuple[dict[JobId, RunSummary], bool]:
        """Return the local runs, and whether all were readable. A read error must close no run."""
        try:
            names = os.listdir(self._state_dir / DIRECTORY)
        except OSError as error:
            return {}, isinstance(error, FileNotFoundError)
        readings: dict[str, _Reading | None] = {}
        for name in names:
            with contextlib.suppress(OSError, MalformedMessageError):  # it is being deleted
                readings[name] = self._read_changed(name)
        self._readings = {name: one for name, one in readings.items() if one is not None}
        newest_first = sorted(self._readings.values(), key=lambda one: -one.changes_ns[0])
        self._details = {one.run.id: one.details for one in newest_first}
        # The time keeps versions rising if a crash has lost the newest ones.
        version = time.time_ns() // 1_000_000
        runs = {one.run.id: replace(one.run, version=version) for one in newest_first}
        return runs, len(readings) == len(names)

    def _read_changed(self, name: str) -> _Reading | None:
        """Read a run, unless it is closed and unchanged, as most are. A new run gives None."""
        path = os.path.join(self._state_dir, DIRECTORY, name)
        now_ns = time.time_ns()
        outputs = (modified_ns(os.path.join(path, one)) for one in ("stdout", "stderr"))
        changes_ns = os.stat(path).st_mtime_ns, *outputs
        known = self._readings.get(name)
        if known is not None and known.is_final and known.changes_ns == changes_ns:
            return known
        directory = RunDirectory(Path(path).absolute())
        earlier = directory.read()
        state, record = directory.state(), directory.read()
        is_running = state is RunState.RUNNING
        disk_wait = evict_for_waits(directory.path, self._store) if is_running else ""
        # A new run would seem to have died until its command has taken the lock. Only a record that
        # is older than ``state`` shows that it had not been launched by then.
        is_new = state is RunState.INTERRUPTED and not (earlier.interpreter or earlier.job)
        if is_new or not record.id:
            return None
        run = RunSummary(
            record.id,
            self._me.node,
            self._me.name,
            record.public_line[:TEXT_CHARS_MAX],
            record.started_s or changes_ns[0] // 10**9,
            state,
            JobId(record.job) or None,
            disk_wait or record.waits_for,
            record.lost_after,
            directory.is_closed(),
            0,
            times=read_times(directory.path),
            ranks=record.rank_status,
            own_steps=record.own_steps,
            own_job=record.own_job,
            exit_code=record.exit_code,
            submitter="" if record.hosting is None else record.hosting.submitter,
            is_check=bool(record.is_check),
        )
        # A further change within the same tick would not alter the times.
        is_final = run.is_closed and not is_running and max(changes_ns) < now_ns - SETTLED_NS
        return _Reading(run, read_details(directory, record, state), changes_ns, is_final)

    async def _stop_for_peer(self, run: JobId) -> None:
        try:
            await self._stop_local(run)
        except GreedwError as error:
            log.warning("script not stopped", run=run, reason=str(error))

    async def _stop_local(self, run: JobId) -> None:
        directory = await asyncio.to_thread(RunDirectory.named, self._state_dir, run)
        await asyncio.to_thread(directory.stop)
        for job in self.jobs_of(run)[-1:]:
            await asyncio.to_thread(_record_stop, directory, job)
        await self.refresh()


def _with_details(run: RunStatus, local: LocalDetails | None) -> RunStatus:
    """Add a run's time, and the values that only its own machine has."""
    seconds = None
    if run.state in {RunState.STARTING, RunState.RUNNING, RunState.FINISHING}:
        seconds = max(int(time.time()) - run.started, 0)
    elif run.timing is not None:
        seconds = round(run.timing.seconds)
    elif local is not None and run.state is not RunState.QUEUED:
        seconds = max(local.changed_s - run.started, 0)
    if local is None:
        return replace(run, seconds=seconds)
    reason = local.alone_reason if run.own_steps else ""
    return replace(run, seconds=seconds, last_output=local.last_output, alone_reason=reason)


def _record_stop(directory: RunDirectory, job: JobState) -> None:
    """Record a stopped run's job, and give up the unread states that are cheap to compute again."""
    spec, script = job.spec, job.spec.script
    if script is None or (lock := directory.lock()) is None:
        return
    try:
        record, done = directory.read(), spec.steps_before(job.next_round)
        lost_after = record.lost_after if record.job == spec.id else None
        steps = range(max(record.resume_step, script.first_step) + 1, done + 1)
        unread = list(islice(filter(script.keeps, steps), UNREAD_STATES_KEPT + 1))
        if lost_after is None and len(unread) > UNREAD_STATES_KEPT:
            fraction = (done - unread[-2]) / (done - script.first_step)
            if 0 <= fraction * (time.time() - record.started_s) < RETRAINING_S_MAX:
                lost_after = script.result_offset + unread[-2]
        with contextlib.suppress(StateDirError):  # the run then keeps all its states
            directory.record(run_events.ScriptStopped(spec.id, lost_after))
    finally:
        os.close(lock)
