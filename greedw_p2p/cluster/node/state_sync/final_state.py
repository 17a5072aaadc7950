"""Transfer of a job's final state to nodes that were behind when the job ended.

Rules:

1. Nothing waits for this transfer. The job's worker exits with the job and other jobs may start, so
   the state is copied as plain bytes from a peer's checkpoint to a local one.
2. A node needs the final state if the job ended during its current incarnation, if it has an older
   checkpoint of the job, or if an earlier incarnation was a member and was down when the job ended.
   It does not need the state if its worker had failed, or if the job saves no final state. An
   excluded node needs it only if it has submitted the job, and no script fetches the state.
3. Of the peers that announce the state in their heartbeats, the nearest is asked first. That peer
   has no worker either, so it replies once it has written its own checkpoint.
4. Failed peers are retried after a pause, for up to ``RETRY_PERIOD_US``. After that, or when
   another job starts, the node continues without the state and logs that once. After the timeout, a
   peer that appears later is still asked.
"""

from collections import Counter
from dataclasses import dataclass, field

from greedw_p2p.cluster.log.checkpoint import Checkpoint
from greedw_p2p.cluster.log.ledger import Ledger
from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.effects import InstallState, KeepState, Severity, UnloadJob
from greedw_p2p.cluster.node.events import StateInstalled, StateNotInstalled
from greedw_p2p.cluster.node.peers.reachability import nearest_first
from greedw_p2p.cluster.node.scheduling.job_logging import log_missing_final_state
from greedw_p2p.cluster.node.state_sync.checkpointing import CheckpointScheduler, saves_final_state
from greedw_p2p.description.progress import JobPhase, JobState
from greedw_p2p.ids import NO_STATE, JobId, MemberId, StateDigest
from greedw_p2p.limits import TICK_US
from greedw_p2p.plan.costs.snapshots import slow_disk_us
from greedw_p2p.wire.messages import Entries, GetSnapshot, SnapshotOffer

SNAPSHOT_TIMEOUT_TICKS = 20
"""Timeout for a peer to announce its snapshot, beyond the time to write it to a slow disk."""

RETRY_TICKS = 4
"""Pause after all reachable holders have failed."""

RETRY_PERIOD_US = 120_000_000
"""Period during which failed peers are retried, beyond the time to write the state."""


@dataclass(frozen=True, slots=True)
class SaveStatus:
    """Status of a job's final checkpoint: the ``pending`` step, or the ``error``.

    Both are empty if the checkpoint is written, or if this node is not expected to have one.
    """

    pending: str = ""
    error: str = ""


@dataclass(slots=True)
class _Search:
    """State of the search for a missing final state."""

    job: JobState
    until_us: int
    """Time after which failed peers are not retried."""

    failed_holders: set[MemberId] = field(default_factory=set[MemberId])
    retry_us: int = 0
    reason: str = "no reachable peer has it"
    is_reported: bool = False
    holder: MemberId | None = None
    """The peer from which the state is currently requested."""

    state: StateDigest = NO_STATE
    """The state digest that the current holder announces."""

    reply_deadline_us: int = 0
    is_transferring: bool = False


class FinalStateTransfer:
    """Fetches the newest job's final state if it is missing, and serves it otherwise."""

    def __init__(self, context: Context, checkpointing: CheckpointScheduler) -> None:
        self._context = context
        self._checkpointing = checkpointing
        self._search: _Search | None = None
        self._knows_log = False
        self._job_ended_before_start: JobId | None = None
        """The job that had already ended when this incarnation first saw the log."""

    def serve(self, ledger: Ledger, requesters: list[MemberId]) -> list[MemberId]:
        """Answer snapshot requests while no job runs. Return the requesters that must wait."""
        context, job = self._context, ledger.job
        if job is not None and self._checkpointing.is_writing(job):
            return requesters
        state = NO_STATE if job is None else self._checkpointing.final_state(job)
        if not state:
            # The requester may not know that the job has ended. The newest entry shows it.
            for requester in requesters:
                context.out.send(requester, Entries((ledger.entry,), ledger.view))
            return []
        context.out.emit(KeepState(state))
        snapshot = SnapshotOffer(Checkpoint(ledger.entry, ledger.view, state, ledger.trail))
        for requester in requesters:
            context.out.send(requester, snapshot)
        return []

    def save_status(self, job_id: JobId) -> SaveStatus:
        """Return the status of a job's final checkpoint, if it is the newest job and has ended."""
        context, checkpointing, search = self._context, self._checkpointing, self._search
        job = None if context.ledger is None else context.ledger.job
        if job is None or job.spec.id != job_id or job.phase is JobPhase.RUNNING:
            return SaveStatus()
        if not saves_final_state(job) or checkpointing.final_state(job):
            return SaveStatus()
        is_computing = context.state is None and context.computes_state(job_id)
        if is_computing or (
            checkpointing.is_writing(job) and job_id != self._job_ended_before_start
        ):
            return SaveStatus(pending="this machine is writing its last checkpoint")
        if search is None or search.job != job:
            return SaveStatus(error=checkpointing.error_of(job))
        # If the job ended before this incarnation, all holders of its state may be switched off.
        is_old = job_id == self._job_ended_before_start
        if search.is_reported or is_old or self._is_lost_with_fault(search):
            return SaveStatus(error=f"its final state was not fetched: {search.reason}")
        return SaveStatus(pending="this machine is fetching its final state")

    def _is_lost_with_fault(self, search: _Search) -> bool:
        """Return whether a fault has ended the job, and no reachable member has kept its state."""
        context, ledger = self._context, self._context.ledger
        if ledger is None or search.job.phase in {JobPhase.FINISHED, JobPhase.STOPPED}:
            return False
        peers = (context.peers.get(m) for m in ledger.config.ids if context.peers.is_reachable(m))
        heartbeats = (peer.heartbeat for peer in peers if peer is not None)
        return search.holder is None and not any(
            one is not None and (one.state or one.committed < ledger.job_changed_at)
            for one in heartbeats
        )

    def tick(self) -> None:
        """Ask the next peer, or fail the current one if it timed out or is unreachable."""
        context, search = self._context, self._search
        if search is None:
            return
        if search.holder is None:
            self._request_state(search)
        elif not context.peers.is_reachable(search.holder):
            if (
                not search.is_transferring or self._holders()[1]
            ):  # else its bytes may be the last copy
                self._fail(search, "it is no longer reachable")
        elif not search.is_transferring and context.now_us >= search.reply_deadline_us:
            self._fail(search, "it did not respond")

    def advance(self, ledger: Ledger) -> None:
        """Request the newest job's final state if it is missing. Called after every event."""
        context, job, search = self._context, ledger.job, self._search
        if search is not None and search.job != job:
            self._search = None
            if job is not None and job.spec.id != search.job.spec.id:
                self._give_up(search)  # otherwise a new lineage continues the same job
        has_ended = job is not None and job.phase is not JobPhase.RUNNING
        if not self._knows_log:
            self._knows_log, self._job_ended_before_start = (
                True,
                job.spec.id if job and has_ended else None,
            )
        if job is None or not has_ended or context.reported_state or self._search is not None:
            return
        context.reported_state = self._checkpointing.final_state(job)
        if not context.reported_state and self._needs_final_state(job):
            period_us = RETRY_PERIOD_US + slow_disk_us(job.spec.state_bytes)
            self._search = _Search(job, context.now_us + period_us)
            self._request_state(self._search)

    def on_snapshot(self, sender: MemberId, message: SnapshotOffer) -> None:
        """Start the transfer if the snapshot holds the requested state."""
        context, search, checkpoint = self._context, self._search, message.checkpoint
        ledger = context.ledger
        if search is None or search.holder != sender or search.is_transferring or ledger is None:
            return
        if (checkpoint.lineage, checkpoint.entry.job, checkpoint.state) != (
            context.lineage,
            search.job,
            search.state,
        ):
            self._fail(search, "it now has a different state")
            return
        if ledger.trail is None:
            ledger.trail = checkpoint.trail
        search.is_transferring = True
        context.out.emit(InstallState(search.job.spec, search.state, sender.node, is_last=True))

    def installed(self, event: StateInstalled) -> None:
        """Write the fetched state as a checkpoint."""
        context, search = self._context, self._search
        if search is None or not search.is_transferring or search.state != event.state:
            return
        assert search.holder is not None, "an installed state has a source"
        self._search = None
        context.reported_state = event.state
        self._checkpointing.write_fetched(event.state)
        context.out.log(
            Severity.INFO,
            "last state fetched",
            job=event.job,
            round=search.job.next_round,
            source=context.name_of(search.holder.node),
            seconds=event.elapsed_us / 1e6,
        )

    def keep_copy(self, state: StateDigest) -> None:
        """Write a standby member's copy of the running job's state as a checkpoint."""
        self._checkpointing.write_fetched(state)

    def not_installed(self, event: StateNotInstalled) -> None:
        """Handle a failed transfer, so that another peer is tried."""
        search = self._search
        if search is not None and search.is_transferring and search.state == event.state:
            self._fail(search, event.reason)

    def _needs_final_state(self, job: JobState) -> bool:
        """Return whether this node should have the final state of an ended job."""
        context, spec = self._context, job.spec
        if job.excludes(context.me.node):
            return spec.id == context.submitted_job and spec.run is None and saves_final_state(job)
        if spec.id == context.lost_job:
            return False
        local_checkpoint = context.boot.checkpoint
        has_older_checkpoint = (
            local_checkpoint is not None
            and local_checkpoint.entry.job is not None
            and local_checkpoint.entry.job.spec == spec
        )
        before = context.boot.durable.config
        was_member = before is not None and before.find(context.me.node) is not None
        return saves_final_state(job) and (
            spec.id != self._job_ended_before_start or has_older_checkpoint or was_member
        )

    def _request_state(self, search: _Search) -> None:
        context, now_us = self._context, self._context.now_us
        state, holders = self._holders()
        untried = [member for member in holders if member not in search.failed_holders]
        if untried:
            search.holder, search.state, search.is_transferring = untried[0], state, False
            write_us = slow_disk_us(search.job.spec.state_bytes)
            search.reply_deadline_us = now_us + write_us + SNAPSHOT_TIMEOUT_TICKS * TICK_US
            context.out.send(untried[0], GetSnapshot())
        elif now_us >= search.until_us:
            self._report_missing(search, search.reason)
        elif now_us >= search.retry_us:
            search.failed_holders.clear()

    def _holders(self) -> tuple[StateDigest, list[MemberId]]:
        """Return the final state that most peers announce, and those peers, nearest first."""
        context, ledger = self._context, self._context.ledger
        if ledger is None:
            return NO_STATE, []
        announced = {
            peer.member.id: peer.heartbeat.state
            for peer in context.peers.all()
            if peer.heartbeat is not None
            and peer.heartbeat.state
            and peer.heartbeat.committed >= ledger.job_changed_at
            and context.peers.is_reachable(peer.member.id)
        }
        counts = Counter(announced.values())
        state = max(sorted(counts), key=lambda digest: counts[digest], default=NO_STATE)
        holders = [member for member in sorted(announced) if announced[member] == state]
        return state, nearest_first(context.links, context.me.node, holders)

    def _fail(self, search: _Search, reason: str) -> None:
        """Record that the current holder failed."""
        assert search.holder is not None, "a request is pending"
        context, name = self._context, self._context.name_of(search.holder.node)
        search.failed_holders.add(search.holder)
        search.holder, search.is_transferring = None, False
        search.retry_us = context.now_us + RETRY_TICKS * TICK_US
        search.reason = f"the last request went to {name}: {reason}"
        context.out.log(Severity.DEBUG, "last state not fetched", peer=name, reason=reason)

    def _give_up(self, search: _Search) -> None:
        """Abandon the search, because the peers now serve the states of another job."""
        if search.is_transferring:
            self._context.out.emit(UnloadJob(search.job.spec.id, None))
        self._report_missing(search, "another job has started")

    def _report_missing(self, search: _Search, reason: str) -> None:
        """Log once that the final state is missing."""
        if search.is_reported:
            return
        search.is_reported = True
        log_missing_final_state(self._context, search.job.spec.id, reason)
