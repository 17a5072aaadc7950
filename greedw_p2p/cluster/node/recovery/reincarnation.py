"""Reincarnation: a running node gives up its votes so that recovery can replace its lineage.

Rules:

1. A member may give up its votes if its newest committed config can never choose another entry,
   because the proven-dead members are a quorum. So may a node that is not a member according to its
   own log. No other node may, except under the rules below.
2. A running member may also do so if no live quorum is visible, and the proven-dead members are a
   quorum only together with the visible running members. It first waits
   ``MISSING_MEMBERS_WAIT_US``, because the missing members may return with their votes and with
   entries that only they know. Ending an incarnation is safe at any time, like any restart. Without
   this rule, four of five machines could stall forever.
3. Under rules 1 and 2, a node gives up its votes only if a recovery needs this incarnation to end.
   The incarnation ends as in a restart: the state is written as a checkpoint, and the next
   incarnation's higher number proves to all nodes that the old one is dead.
4. A member whose worker has failed and that has no state to lose ends its incarnation without a
   request if a proposed round can never be chosen. That is the case if it cannot vote on the round,
   and such members together with the proven-dead ones are a quorum. Every later ballot must propose
   the accepted round again, so no other value can be chosen either, however many members are
   connected. The member also waits ``MISSING_MEMBERS_WAIT_US``, because others may still obtain the
   state. The same applies if the round lacks the votes of missing members, and rule 2 lets the
   others recover without them once this incarnation has ended.
5. A member that lacks the job's state also ends its incarnation if no node can have that state
   (``lost_state.py``). This happens if the workers of all its holders died, or if half of the
   members, including the tie-breaker, chose a round and then all failed. The job then resumes from
   a checkpoint.
6. If the checkpoint cannot be written, the node keeps its state, logs an error and retries later.
7. For an upgrade, all members end their incarnations after the same entry, on an operator's
   request. They take part in no later entry, so their checkpoints hold the newest state. A member
   that times out waiting for that entry ends at its current entry, since other members have the
   requested one. A solo segment ends early for the restart.
"""

from greedw_p2p.cluster.log.checkpoint import Checkpoint
from greedw_p2p.cluster.log.succession import dead_members
from greedw_p2p.cluster.node.consensus.voting import Voting
from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.effects import Severity, Stopped, WriteCheckpoint
from greedw_p2p.cluster.node.events import CheckpointEnded
from greedw_p2p.cluster.node.lineage_state import (
    is_quorum_visible,
    known_incarnations,
    state_in_memory,
)
from greedw_p2p.cluster.node.peers.reachability import peers_reaching
from greedw_p2p.cluster.node.recovery.lost_state import LostStateMonitor, lacks_state
from greedw_p2p.config import Config
from greedw_p2p.ids import EntryIndex, MemberId
from greedw_p2p.limits import TICK_US
from greedw_p2p.plan.costs.snapshots import disk_allowance_us, transfer_allowance_us

CONFIG_DEAD_TICKS = 10
"""Time for which a config must appear dead, because this node may not yet know a later config with
a live quorum."""

MISSING_MEMBERS_WAIT_US = 60_000_000
"""Time to wait for missing members (rules 2, 4 and 5). Rules 4 and 5 add the time to load a large
checkpoint, because a member reports lacking the state until it has loaded it."""

WRITE_RETRY_US = 30_000_000
"""Delay before retrying a failed checkpoint write."""

WRITE_TIMEOUT_US = 60_000_000
"""Time after which a checkpoint is requested again, beyond the time to write a large state."""

RESTART_TIMEOUT_US = 600_000_000
"""Timeout for reaching the entry of a coordinated restart, beyond the time to transfer a large
state. A round may take minutes."""

LINGER_US = 5_000_000
"""Maximum time that a restart waits for members still receiving the last result from this node.
It does not grow with the state: they can fetch it from the next incarnation."""


class Reincarnation:
    """Decides whether this incarnation may end, and ends it."""

    def __init__(self, context: Context, voting: Voting, lost_state: LostStateMonitor) -> None:
        self._context = context
        self._voting = voting
        self._lost_state = lost_state
        self._dead_since_us: int | None = None
        self._stuck_since_us: int | None = None
        self._blocked_since_us: int | None = None
        self._writing_index: EntryIndex | None = None
        self._restart_by_us = 0
        self._restarting_since_us: int | None = None
        self._retry_us = 0
        self._has_stopped = False

    def tick(self) -> None:
        """Track how long the log has been blocked, and end this incarnation under rules 4 and 5."""
        now_us = self._context.now_us
        if not self._config_is_dead():
            self._dead_since_us = None
        elif self._dead_since_us is None:
            self._dead_since_us = now_us
        if not self._is_stuck():
            self._stuck_since_us = None
        elif self._stuck_since_us is None:
            self._stuck_since_us = now_us
        if self._has_stopped:
            return
        if self._lost_state.tick():
            self._stop()
        elif not self._blocks_round() and not self._lost_state.is_lost():
            self._blocked_since_us = None
        elif self._blocked_since_us is None:
            self._blocked_since_us = now_us
        else:
            loading_us = disk_allowance_us(self._context.state_bytes)
            if now_us - self._blocked_since_us >= MISSING_MEMBERS_WAIT_US + loading_us:
                self._stop()

    def restart(self, after: EntryIndex) -> None:
        """Schedule the end of this incarnation and its process after an entry (rule 7).

        The lowest requested index wins: a node that has missed that entry, and with it the others'
        restart, can only follow them.
        """
        context = self._context
        if context.restart_after is None or after < context.restart_after:
            context.restart_after = after
            timeout_us = RESTART_TIMEOUT_US + transfer_allowance_us(context.state_bytes)
            self._restart_by_us = context.now_us + timeout_us

    def advance(self) -> None:
        """End this incarnation if the coordinated restart is reached and no member needs it."""
        if not self.is_restarting:
            return
        if self._restarting_since_us is None:
            self._restarting_since_us = self._context.now_us
        has_lingered = self._context.now_us - self._restarting_since_us >= LINGER_US
        if has_lingered or not self._has_lagging_member():
            self.end()

    def _has_lagging_member(self) -> bool:
        """Return whether a reachable member has yet to receive the newest entry's result."""
        context, ledger = self._context, self._context.ledger
        if ledger is None or ledger.running_job is None:
            return False
        reached = (context.peers.get(m) for m in ledger.config.ids if context.peers.is_reachable(m))
        return any(peer is not None and peer.committed < ledger.index for peer in reached)

    @property
    def is_restarting(self) -> bool:
        """Whether this node takes part in no further entry, because it is about to restart."""
        after, ledger = self._context.restart_after, self._context.ledger
        if after is None:
            return False
        if ledger is None or ledger.running_job is None:
            return True  # without a job the entry may never come, and no state can be lost
        return ledger.index >= after or self._context.now_us >= self._restart_by_us

    @property
    def config_has_ended(self) -> bool:
        """Whether this member's config has been proven dead for at least ``CONFIG_DEAD_TICKS``."""
        since_us = self._dead_since_us
        if since_us is None or not self._context.is_member:
            return False
        return self._context.now_us - since_us >= CONFIG_DEAD_TICKS * TICK_US

    @property
    def has_wait_expired(self) -> bool:
        """Whether the wait for missing members has expired (rule 2)."""
        since_us = self._stuck_since_us
        if since_us is None or not self._context.is_member:
            return False
        return self._context.now_us - since_us >= MISSING_MEMBERS_WAIT_US

    @property
    def may_end(self) -> bool:
        """Whether this incarnation may give up its votes (rules 1, 2 and 7)."""
        return (
            not self._context.is_member
            or self.config_has_ended
            or self.has_wait_expired
            or self._context.restart_after is not None
        )

    def end(self) -> None:
        """End this incarnation as soon as its state is on disk."""
        context = self._context
        if self._has_stopped or not self.may_end or context.now_us < self._retry_us:
            return
        if self._is_computing():
            return
        checkpoint = self._checkpoint()
        if checkpoint is None:
            self._stop()
            return
        self._writing_index = checkpoint.index
        self._retry_us = context.now_us + WRITE_TIMEOUT_US + disk_allowance_us(context.state_bytes)
        context.out.emit(WriteCheckpoint(checkpoint))

    def checkpoint_ended(self, event: CheckpointEnded) -> None:
        """End this incarnation, or keep running if the write failed and the state would be lost."""
        context = self._context
        if self._writing_index is None or event.index != self._writing_index:
            return
        self._writing_index = None
        if event.error:
            self._retry_us = context.now_us + WRITE_RETRY_US
            context.out.log(
                Severity.ERROR,
                "votes not given up",
                reason=f"the state cannot be written: {event.error}",
            )
            if is_quorum_visible(context):
                # Cancel the restart, so that a failing disk does not block the job.
                context.restart_after = None
        elif self.may_end:
            self._stop()

    def _stop(self) -> None:
        self._has_stopped = True
        severity = Severity.WARNING if self._context.restart_after is None else Severity.INFO
        self._context.out.log(severity, "votes given up", life=self._context.me.incarnation)
        if self._context.restart_after is None:
            self._context.out.emit(Stopped("its lineage needs a successor", reincarnates=True))
        else:
            self._context.out.emit(Stopped("coordinated restart", reincarnates=True, restarts=True))

    def _is_computing(self) -> bool:
        """Return whether this node's state digest is still being computed or awaited."""
        context = self._context
        return context.state is None and not context.is_log_only and context.ledger is not None

    def _checkpoint(self) -> Checkpoint | None:
        """Return the checkpoint that must be written before this incarnation ends, if any."""
        context = self._context
        checkpoint = state_in_memory(context)
        if checkpoint is None or not checkpoint.state:
            return None
        return None if checkpoint == context.boot.checkpoint else checkpoint

    def _is_stuck(self) -> bool:
        """Return whether recovery is possible only if running members end their incarnations."""
        context, config = self._context, self._context.config
        if config is None or not context.is_member or is_quorum_visible(context):
            return False
        dead = dead_members(config, known_incarnations(context))
        return bool(dead) and config.is_quorum((*dead, *self._visible_members(config)))

    def _visible_members(self, config: Config) -> tuple[MemberId, ...]:
        """Return the members that this node reaches directly or that a reachable peer reaches."""
        context = self._context
        return tuple(
            m
            for m in config.ids
            if context.peers.is_reachable(m) or peers_reaching(context, m.node)
        )

    def _blocks_round(self) -> bool:
        """Return whether the proposed round needs votes that members like this one cannot cast."""
        context, open_entry, ledger = self._context, self._voting.open, self._context.ledger
        if open_entry is None or ledger is None or not context.is_member:
            return False
        job = ledger.running_job
        if not open_entry.cannot_vote_on_round or job is None or job.spec.id != context.lost_job:
            return False
        config = ledger.config
        dead = dead_members(config, known_incarnations(context))
        unable = tuple(m for m in config.ids if m == context.id or lacks_state(context, m))
        able = tuple(m for m in self._visible_members(config) if m not in unable and m not in dead)
        return not config.is_quorum(able) and config.is_quorum((*dead, *unable, *able))

    def _config_is_dead(self) -> bool:
        config = self._context.config
        return config is not None and config.is_quorum(
            dead_members(config, known_incarnations(self._context))
        )
