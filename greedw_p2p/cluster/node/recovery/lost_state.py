"""Rollback to a checkpoint after every copy of a job's state was lost with its worker.

Rules:

1. The state counts as lost if this member lacks it, every other member is proven dead or reports
   lacking it, and so does every connected non-member. The state does not count as lost while this
   node is loading the job and has a checkpoint of that state, or while it is writing a checkpoint.
2. The job rolls back to a checkpoint when the members end their incarnations
   (``reincarnation.py``). A member does so after ``CONFIRMATION_US`` if every member's machine is
   reachable and the job has run in this lineage. Otherwise a missing node may have the state, or a
   peer may still be loading it after a recovery, and the member waits longer.
3. A member without a usable checkpoint waits twice as long, and ends its incarnation only after a
   peer has started a new one. If no peer has done so by then, the member reports that it
   cannot compute the job, which then fails with that reason.
4. A checkpoint is not usable if ``ROLLBACKS_MAX`` lineages have started since it was written.
   Otherwise a worker that always dies in the same round would repeat the rounds before it forever.
5. If an ended job's state was lost before its last checkpoint was written, that checkpoint is
   written again once the state has been fetched from a peer.
"""

from collections.abc import Callable
from typing import Final

from greedw_p2p.cluster.log.checkpoint import Checkpoint
from greedw_p2p.cluster.log.ledger import Ledger
from greedw_p2p.cluster.log.succession import Incarnations, dead_members
from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.effects import WriteCheckpoint
from greedw_p2p.cluster.node.events import CheckpointEnded, StateInstalled
from greedw_p2p.cluster.node.lineage_state import known_incarnations, lineage_peers
from greedw_p2p.diagnosis import Diagnosis
from greedw_p2p.errors import Cause
from greedw_p2p.ids import EntryIndex, JobId, LineageId, MemberId

CONFIRMATION_US: Final = 3_000_000
"""Time for which all members must report lacking the state, because heartbeats may be stale."""

ROLLBACKS_MAX: Final = 3
"""Maximum number of consecutive rollbacks to the same checkpoint."""


class LostStateMonitor:
    """Detects that the running job's state is lost, and decides how this member responds."""

    def __init__(self, context: Context, fail_job: Callable[[JobId, str, Diagnosis], None]) -> None:
        self._context = context
        self._fail_job = fail_job
        self._writing: dict[EntryIndex, Checkpoint] = {}
        self._newest_checkpoint = context.boot.checkpoint
        self._failed_checkpoint: Checkpoint | None = None
        self._trained_in: LineageId | None = None
        """The newest lineage in which this node has seen the job run."""

        self._confirming_since_us: int | None = None
        self._incarnations: Incarnations | None = None
        """The known incarnations when this node began to lack the state."""

    def checkpoint_started(self, checkpoint: Checkpoint) -> None:
        """Record that a checkpoint is being written."""
        self._writing[checkpoint.index] = checkpoint

    def checkpoint_ended(self, event: CheckpointEnded) -> None:
        """Record the outcome of a write."""
        checkpoint = self._writing.pop(event.index, None)
        if checkpoint is not None and not event.error:
            self._newest_checkpoint = checkpoint
        self._failed_checkpoint = checkpoint if event.error else None

    def state_installed(self, event: StateInstalled) -> None:
        """Repeat an ended job's failed checkpoint, if its state has arrived (rule 5)."""
        failed, ledger = self._failed_checkpoint, self._context.ledger
        if failed is None or ledger is None or ledger.running_job is not None:
            return
        # After a later entry, the scheduler writes a checkpoint of that entry anyway.
        if failed.index == ledger.index and failed.state == event.state:
            self._context.out.emit(WriteCheckpoint(failed))

    def is_lost(self) -> bool:
        """Return whether no node can supply this member with the running job's state."""
        context, ledger = self._context, self._context.ledger
        if ledger is None or ledger.running_job is None or not context.is_member:
            return False
        if not context.is_log_only or context.state is not None:
            return False
        if self._writing or self._is_loading_checkpoint(ledger):
            return False
        peers = context.peers.all()
        if any(not lacks_state(context, peer.member.id) for peer in peers if peer.connected):
            return False
        dead = dead_members(ledger.config, known_incarnations(context))
        members = (m for m in ledger.config.ids if m != context.id and m not in dead)
        return all(lacks_state(context, member) for member in members)

    def tick(self) -> bool:
        """Apply rules 2 and 3; return whether this incarnation should end now."""
        context, ledger = self._context, self._context.ledger
        job = None if ledger is None else ledger.running_job
        if ledger is None or job is None or context.state is not None:
            self._incarnations = self._confirming_since_us = None
            return False
        if ledger.entry.kind.trains or context.lost_states.get(job.spec.id) == context.lineage:
            self._trained_in = context.lineage
        if self._incarnations is None:
            self._incarnations = known_incarnations(context)
        if job.spec.id == context.lost_job or not self._is_certainly_lost(ledger):
            self._confirming_since_us = None
            return False
        if self._confirming_since_us is None:
            self._confirming_since_us = context.now_us
        waited_us = context.now_us - self._confirming_since_us
        obstacle, before = self._rollback_obstacle(job.spec.id), self._incarnations
        has_peer_restarted = any(
            before.get(n, i) < i for n, i in known_incarnations(context).items()
        )
        if not obstacle or has_peer_restarted:
            return waited_us >= CONFIRMATION_US
        if waited_us >= 2 * CONFIRMATION_US:
            self._fail_job(job.spec.id, obstacle, Diagnosis(Cause.STATE_LOST))
        return False

    def _is_certainly_lost(self, ledger: Ledger) -> bool:
        context = self._context
        if self._trained_in != context.lineage or not self.is_lost():
            return False
        present = {context.me.node, *(peer.member.node for peer in lineage_peers(context))}
        return present.issuperset(ledger.config.nodes)

    def _is_loading_checkpoint(self, ledger: Ledger) -> bool:
        """Return whether the worker is starting, and will get the state from the local disk."""
        context, job, checkpoint = self._context, ledger.running_job, self._context.boot.checkpoint
        if job is None or checkpoint is None or job.spec.id == context.lost_job:
            return False
        is_loaded = context.loaded_job == job.spec.id
        return not is_loaded and checkpoint.state == ledger.logged_state_digest

    def _rollback_obstacle(self, job: JobId) -> str:
        """Return why this node cannot roll the job back to a checkpoint; empty if it can."""
        checkpoint = self._newest_checkpoint
        saved = None if checkpoint is None else checkpoint.entry.job
        if checkpoint is None or saved is None or saved.spec.id != job:
            return (
                "the job's state was lost with its worker before the first checkpoint, and no "
                "other machine has it; start the job again"
            )
        replaced = [ancestor.lineage for ancestor in self._context.durable.ancestors]
        if checkpoint.lineage in replaced[: max(0, len(replaced) - ROLLBACKS_MAX + 1)]:
            return (
                "the job's state was lost with its worker again, after repeated rollbacks to the "
                f"checkpoint of round {saved.next_round}; find the cause in the log, then continue "
                "with greedw resume"
            )
        return ""


def lacks_state(context: Context, member: MemberId) -> bool:
    """Return whether a peer is reachable and reports that it lacks the job's state."""
    peer = context.peers.get(member)
    if peer is None or peer.heartbeat is None or not context.peers.is_reachable(member):
        return False
    return not peer.heartbeat.capable and not peer.heartbeat.state
