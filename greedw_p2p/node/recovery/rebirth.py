"""Rebirth: how a node that still runs gives up its votes, so that its lineage can be succeeded.

Rules:

1. A member whose newest committed config can never choose again, because its proven-dead members
   are a quorum, and a node that is no member by its own knowledge, may give up their votes. Nobody
   else may.
2. So may a member that lives where the proven-dead members are no quorum, but are one together with
   the living ones in sight, while no quorum lives: after a long wait, for those who are missing may
   come back with their memory, and with what they alone know. An end is safe at any time, like any
   restart; without this rule four of five machines could stand still for ever.
3. They do so only where a succession needs the end of this very life. It ends like any other: the
   state becomes a checkpoint, the next life begins with a higher number, which tells everybody.
4. A member whose worker has failed, and that has no state to give up, ends its life by itself where
   a round is proposed that can never be chosen with it: it does not vote for one, and those like it
   and the proven dead are a quorum. Who has accepted the round is bound by it, so nothing else can
   be chosen either, however many hear each other. It waits as long, for others may get the state.
   The same holds where the round lacks the votes of members that are missing, and the others can
   do without these by rule 2 once this life has ended.
5. So does a member that lacks the job's state where nobody can have it any more: every other member
   is proven dead or says that it lacks it as well, and so does who else is in reach. That comes of
   a round that half of the members with the senior one chose, of whom none is left. The job then
   goes on from an older state.
6. A state that cannot be written is not given up: the node tries again later, and says so.
7. Members that are to go over to newer code end their lives after the same entry, on an operator's
   word. From that entry on they take part in nothing, so that what is on their disks is the newest
   state there is. Who waits too long for the entry ends where it stands: others have it.
"""

from greedw_p2p.config import Config
from greedw_p2p.ids import EntryIndex, MemberId
from greedw_p2p.limits import TICK_US
from greedw_p2p.log.checkpoint import Checkpoint
from greedw_p2p.log.succession import dead_members
from greedw_p2p.node.agreement.voting import Voting
from greedw_p2p.node.context import Context
from greedw_p2p.node.effects import Severity, Stopped, WriteCheckpoint
from greedw_p2p.node.events import CheckpointEnded
from greedw_p2p.node.peers.reach import heard_by
from greedw_p2p.node.standing import lives_met, quorum_is_in_sight, state_in_memory

SURE_TICKS = 10
"""How long a config must look dead: a later one, with a quorum that lives, may only be unknown."""

PATIENCE_US = 60_000_000
"""How long those who are missing are waited for (rules 2, 4 and 5)."""

AGAIN_US = 30_000_000
"""Pause after a checkpoint that could not be written."""

WRITE_WITHIN_US = 60_000_000

RESTART_WITHIN_US = 600_000_000
"""How long an entry is waited for that all are to restart after: a round may take minutes."""

LINGER_US = 5_000_000
"""How long a node that is to restart stays for those who still receive the last result from it."""


class Rebirth:
    """Knows whether this life may end, and ends it."""

    def __init__(self, context: Context, voting: Voting) -> None:
        self._context = context
        self._voting = voting
        self._dead_since_us: int | None = None
        self._stuck_since_us: int | None = None
        self._barred_since_us: int | None = None
        self._writing: EntryIndex | None = None
        self._restart_after: EntryIndex | None = None
        self._restart_by_us = 0
        self._rests_since_us: int | None = None
        self._again_us = 0
        self._is_over = False

    def tick(self) -> None:
        """Watch how long nothing can be chosen here, and end what is in the way (rules 4 and 5)."""
        now_us = self._context.now_us
        if not self._config_is_dead():
            self._dead_since_us = None
        elif self._dead_since_us is None:
            self._dead_since_us = now_us
        if not self._is_stuck():
            self._stuck_since_us = None
        elif self._stuck_since_us is None:
            self._stuck_since_us = now_us
        if not self._bars_the_round() and not self._state_is_lost():
            self._barred_since_us = None
        elif self._barred_since_us is None:
            self._barred_since_us = now_us
        elif now_us - self._barred_since_us >= PATIENCE_US:
            self._stop()

    def restart(self, after: EntryIndex) -> None:
        """End this life after an entry, and the process with it (rule 7).

        The earliest word counts: who has missed the entry, and the others with it, can only follow.
        """
        if self._restart_after is None or after < self._restart_after:
            self._restart_after = after
            self._restart_by_us = self._context.now_us + RESTART_WITHIN_US

    def advance(self) -> None:
        """End this life if all are to restart now, and no member still needs it."""
        if not self.rests:
            return
        if self._rests_since_us is None:
            self._rests_since_us = self._context.now_us
        has_lingered = self._context.now_us - self._rests_since_us >= LINGER_US
        if has_lingered or not self._is_needed():
            self.end()

    def _is_needed(self) -> bool:
        """Tell whether a member that is heard has still to get the newest entry's result."""
        context, ledger = self._context, self._context.ledger
        if ledger is None or ledger.running_job is None:
            return False
        reached = (context.peers.get(m) for m in ledger.config.ids if context.peers.is_reachable(m))
        return any(peer is not None and peer.committed < ledger.index for peer in reached)

    @property
    def rests(self) -> bool:
        """Tell whether this node takes part in no further entry, because it is about to restart."""
        after, ledger = self._restart_after, self._context.ledger
        if after is None:
            return False
        if ledger is None or ledger.running_job is None:
            return True  # without a job the entry may never come, and there is no state to lose
        return ledger.index >= after or self._context.now_us >= self._restart_by_us

    @property
    def config_has_ended(self) -> bool:
        """Tell whether this member's config can surely never choose again."""
        since_us = self._dead_since_us
        if since_us is None or not self._context.is_member:
            return False
        return self._context.now_us - since_us >= SURE_TICKS * TICK_US

    @property
    def has_waited(self) -> bool:
        """Tell whether those who are missing have been waited for long enough (rule 2)."""
        since_us = self._stuck_since_us
        if since_us is None or not self._context.is_member:
            return False
        return self._context.now_us - since_us >= PATIENCE_US

    @property
    def may_end(self) -> bool:
        """Tell whether this life's votes may be given up (rules 1 and 2)."""
        return (
            not self._context.is_member
            or self.config_has_ended
            or self.has_waited
            or self._restart_after is not None
        )

    def end(self) -> None:
        """End this life, as soon as its state is on the disk."""
        context = self._context
        if self._is_over or not self.may_end or context.now_us < self._again_us:
            return
        if self._is_computing():
            return
        checkpoint = self._checkpoint()
        if checkpoint is None:
            self._stop()
            return
        self._writing = checkpoint.index
        self._again_us = context.now_us + WRITE_WITHIN_US
        context.out.emit(WriteCheckpoint(checkpoint))

    def checkpoint_ended(self, event: CheckpointEnded) -> None:
        """Go, or stay because the state is nowhere else."""
        context = self._context
        if self._writing is None or event.index != self._writing:
            return
        self._writing = None
        if event.error:
            self._again_us = context.now_us + AGAIN_US
            context.out.note(
                Severity.ERROR,
                "votes not given up",
                reason=f"the state cannot be written: {event.error}",
            )
            if quorum_is_in_sight(context):
                self._restart_after = None  # work goes on as before, and does not wait for a disk
        elif self.may_end:
            self._stop()

    def _stop(self) -> None:
        self._is_over = True
        severity = Severity.WARNING if self._restart_after is None else Severity.INFO
        self._context.out.note(severity, "votes given up", life=self._context.me.incarnation)
        if self._restart_after is None:
            self._context.out.emit(Stopped("its lineage needs a successor", reborn=True))
        else:
            self._context.out.emit(Stopped("all restart together", reborn=True, restarts=True))

    def _is_computing(self) -> bool:
        """Tell whether a state that this node will have is not known yet."""
        context = self._context
        return context.state is None and not context.is_blind and context.ledger is not None

    def _checkpoint(self) -> Checkpoint | None:
        """Return what must be on the disk before this life ends, None if nothing must."""
        context = self._context
        checkpoint = state_in_memory(context)
        if checkpoint is None or not checkpoint.state:
            return None
        return None if checkpoint == context.boot.checkpoint else checkpoint

    def _is_stuck(self) -> bool:
        """Tell whether only the ends of living members can let their lineage be succeeded."""
        context, config = self._context, self._context.config
        if config is None or not context.is_member or quorum_is_in_sight(context):
            return False
        dead = dead_members(config, lives_met(context))
        return bool(dead) and config.is_quorum((*dead, *self._in_sight(config)))

    def _in_sight(self, config: Config) -> tuple[MemberId, ...]:
        """Return the members that this node hears, or hears of."""
        context = self._context
        return tuple(
            m for m in config.ids if context.peers.is_reachable(m) or heard_by(context, m.node)
        )

    def _bars_the_round(self) -> bool:
        """Tell whether the round that others want cannot do without votes like this one's."""
        context, opened, ledger = self._context, self._voting.open, self._context.ledger
        if self._is_over or opened is None or ledger is None or not context.is_member:
            return False
        job = ledger.running_job
        if not opened.is_barred or job is None or job.spec.id != context.lost_job:
            return False
        config = ledger.config
        dead = dead_members(config, lives_met(context))
        unable = tuple(m for m in config.ids if m == context.id or self._lacks_state(m))
        able = tuple(m for m in self._in_sight(config) if m not in unable and m not in dead)
        return not config.is_quorum(able) and config.is_quorum((*dead, *unable, *able))

    def _state_is_lost(self) -> bool:
        """Tell whether nobody can give this member the state of the running job."""
        context, ledger = self._context, self._context.ledger
        if self._is_over or ledger is None or ledger.running_job is None:
            return False
        if not context.is_member or not context.is_blind or context.state is not None:
            return False
        if any(not self._lacks_state(p.member.id) for p in context.peers.all() if p.connected):
            return False
        dead = dead_members(ledger.config, lives_met(context))
        members = (m for m in ledger.config.ids if m != context.id and m not in dead)
        return all(self._lacks_state(member) for member in members)

    def _lacks_state(self, member: MemberId) -> bool:
        """Tell whether a member that is heard says that it does not have the job's state."""
        peer = self._context.peers.get(member)
        if peer is None or peer.heartbeat is None or not self._context.peers.is_reachable(member):
            return False
        return not peer.heartbeat.capable and not peer.heartbeat.state

    def _config_is_dead(self) -> bool:
        config = self._context.config
        return config is not None and config.is_quorum(
            dead_members(config, lives_met(self._context))
        )
