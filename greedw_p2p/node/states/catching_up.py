"""Catching up: how a node gets the state of a running job that entries alone do not give it.

That is a newcomer, a member that slept for longer than entries are kept, a member of a new lineage
without its state, or one that begins from a checkpoint. Rules:

1. A node that lacks the state goes on committing entries without it, so that it knows who the
   members are and can vote on what needs no state. It loads the job meanwhile.
2. Then it asks the nearest peer that has the state for a snapshot, or takes the checkpoint on its
   own disk if that is the very state. It adopts the snapshot's entry, never a lower one. From its
   question on it commits no round before the state has come, or it knows that it does not.
3. Then it follows entry by entry, with results fetched by digest. It has measured by then how long
   a result takes to come in, and asks the leader to let rounds follow each other a little more
   slowly than that (``Admissions``): so it gains on them.
4. What has fewer bytes is fetched: the results it has not got, or the state once more. The first
   state is often too old when it is here, because no round was held back meanwhile. If results are
   not kept any more, it lacks the state again.
5. Whoever follows tells the leader of each entry at once: it is admitted, or takes part again, in
   the moment in which it holds the newest state.
6. Who followed more slowly than rounds were made, and fell behind again, leaves the others alone
   for a while, and longer each time. That ends as soon as their log stands still: they may be
   waiting for this very node, and nothing is in a hurry any more.
7. Who rests by the view follows no round. It fetches the state now and then, as a copy that goes to
   its disk, and in whatever time that takes; and at once when the others' log stands still.
8. A snapshot is served of committed state alone, by whoever has that state: also by one whose
   worker has failed, for it may be the only one left. It is asked after those that compute.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from greedw_p2p.ids import NO_STATE, EntryIndex, JobId, MemberId, StateDigest
from greedw_p2p.jobs.registry import layout_of
from greedw_p2p.jobs.spec import JobSpec, JobState
from greedw_p2p.limits import TICK_US
from greedw_p2p.links.cell import CODE_UNKNOWN
from greedw_p2p.links.scale import latency_us
from greedw_p2p.log.checkpoint import Checkpoint, fault_of
from greedw_p2p.log.ledger import Ledger
from greedw_p2p.node.agreement.voting import Voting
from greedw_p2p.node.context import Context
from greedw_p2p.node.effects import InstallState, KeepState, LoadJob, Severity
from greedw_p2p.node.events import JobLoaded, StateInstalled, StateNotInstalled
from greedw_p2p.node.peers.reach import nearest_first
from greedw_p2p.node.states.last_state import LastState
from greedw_p2p.wire.messages import CatchUp, Entries, GetSnapshot, Snapshot

ANSWER_TICKS = 8
"""How long a peer may take to say which snapshot it serves; it computes one step at most first."""

LOAD_AGAIN_US = 15_000_000
"""A worker that loads does not begin anew when it is asked again."""

AGAIN_TICKS = 4
"""Pause when every peer in reach has failed, unless another one comes."""

REST_S_MAX = 64
"""Longest rest of a node for which rounds are held back no longer, and that fell behind again."""

COPY_EVERY_US = 30_000_000
"""How old the state of a node that rests becomes, at least, before it fetches another one."""

COPY_PARTS = 8
"""It spends no more than such a part of its time on that."""

STANDSTILL_TICKS = 2
"""The others' log stands still when nothing was committed for so long, and for longer than this
node takes to follow a round."""


@dataclass(slots=True)
class _Load:
    """The job's worker here, asked for by this part of the node."""

    job: JobId
    is_ready: bool = False
    again_us: int = 0


@dataclass(frozen=True, slots=True)
class _Asked:
    holder: MemberId
    deadline_us: int


@dataclass(frozen=True, slots=True)
class _Coming:
    holder: MemberId
    spec: JobSpec
    state: StateDigest
    is_paced: bool
    """Rounds were held back for this node while it came."""


class CatchingUp:
    """Asks for a snapshot, follows from there, and serves one."""

    def __init__(
        self,
        context: Context,
        voting: Voting,
        last_state: LastState,
        tell: Callable[[MemberId], None],
    ) -> None:
        self._context = context
        self._voting = voting
        self._last_state = last_state
        """It takes over where the job has ended."""

        self._tell = tell
        """Sends a heartbeat now."""

        self._load: _Load | None = None
        self._asked: _Asked | None = None
        self._coming: _Coming | None = None
        self._failed: set[MemberId] = set()
        """Peers that did not give the state, since one of them last did or all had failed."""

        self._again_us: int | None = None
        """When those that failed are asked again, once all have."""

        self._rests_until_us = self._copy_again_us = 0
        """Until when it leaves the others alone: after it fell behind, and while it rests by the
        view. Who is called back from that does not wait for the next copy."""

        self._moved: tuple[EntryIndex, int] | None = None
        """The newest entry that was committed while the state is missing, and when."""

        self._follows = False
        self._was_paced = False
        self._told: tuple[EntryIndex, bool] | None = None
        self._stride = Stride()
        self._times_too_slow = 0
        self._askers: list[MemberId] = []

    # -- serving --------------------------------------------------------------------------------

    def on_get_snapshot(self, sender: MemberId) -> None:
        """Serve the newest committed state, as soon as it is computed."""
        if sender not in self._askers:
            self._askers.append(sender)

    def _serve(self, ledger: Ledger) -> None:
        context = self._context
        askers, self._askers = self._askers, []
        if ledger.running_job is None:
            self._askers = self._last_state.serve(ledger, askers)
            return
        never_comes = context.is_blind and context.state is None
        if never_comes or context.awaits_state:
            # It has not heard of it yet. From the newest entry it sees what it can do.
            for asker in askers:
                context.out.send(asker, Entries((ledger.entry,), ledger.view))
            return
        if context.state is None:
            self._askers = askers
            return
        checkpoint = Checkpoint(ledger.entry, ledger.view, context.state, ledger.trail)
        context.out.emit(KeepState(context.state))
        for asker in askers:
            context.out.send(asker, Snapshot(checkpoint))

    # -- what happens ---------------------------------------------------------------------------

    def tick(self) -> None:
        """Give up on who does not answer, and on who is not heard any more."""
        self._last_state.tick()
        context = self._context
        asked, coming = self._asked, self._coming
        if asked is not None and context.now_us >= asked.deadline_us:
            self._fail(asked.holder, "it did not answer")
        # If nobody else has the state, what has come of it may be the last there is.
        others = [] if coming is None or context.ledger is None else self._holders(context.ledger)
        if coming is not None and others and not context.peers.is_reachable(coming.holder):
            self._fail(coming.holder, "it is not heard any more")
        if self._follows and context.ledger is not None:
            # What the leader says between two ticks may be all that is missing.
            self._ask_for_entries(context.leader, context.ledger)

    def advance(self) -> None:
        """Do what can be done now; called after every event."""
        context = self._context
        ledger = context.ledger
        job = None if ledger is None else ledger.running_job
        if ledger is not None:
            self._last_state.advance(ledger)
        if ledger is not None and self._askers:
            self._serve(ledger)
        if ledger is None or job is None or job.spec.id == context.lost_job:
            self._load = None  # if the job may be loaded after all, that happens at once
            self._end()
            return
        if not context.awaits_state:
            self._asked = self._coming = None  # it was for a job that has ended, or came
        if context.lacks_state:
            self._seek(ledger, job)
        elif self._follows:
            self._follow(ledger, job)

    def loaded(self, event: JobLoaded) -> None:
        """Go on: the worker is ready."""
        if self._load is not None and self._load.job == event.spec.id:
            self._load.is_ready = True

    def on_snapshot(self, sender: MemberId, message: Snapshot) -> None:
        """Take a committed state over, unless this node's log is further on."""
        self._last_state.on_snapshot(sender, message)
        context, asked, checkpoint = self._context, self._asked, message.checkpoint
        ledger = context.ledger
        if asked is None or asked.holder != sender or ledger is None:
            return
        self._asked = None
        reason = fault_of(checkpoint, ledger)
        if reason:
            self._fail(sender, reason)
            return
        job = checkpoint.entry.job
        is_loaded = job is not None and self._load is not None and self._load.job == job.spec.id
        if checkpoint.index > ledger.index:
            self._voting.adopt(
                checkpoint.entry, checkpoint.view, checkpoint.trail, state_follows=is_loaded
            )
        else:
            ledger.trail = checkpoint.trail
        running = ledger.running_job
        if running is None:
            return  # what was held of the log has ended it
        if is_loaded and context.awaits_state:
            self._install(running, checkpoint.state, sender)
        else:
            self._voting.lack_state()

    def installed(self, event: StateInstalled) -> None:
        """The state is here: follow the log from it."""
        self._last_state.installed(event)
        context, coming, ledger = self._context, self._coming, self._context.ledger
        if coming is None or ledger is None or coming.state != event.state:
            return
        self._coming = None
        self._failed.clear()
        self._measure(coming.spec, event.elapsed_us)
        if context.rests:
            self._last_state.keep_copy(event.state)
            pause_us = max(COPY_EVERY_US, COPY_PARTS * event.elapsed_us)
            self._copy_again_us = context.now_us + pause_us
        context.out.note(
            Severity.INFO,
            "state installed",
            job=event.job,
            entry=ledger.index,
            source=context.name_of(coming.holder.node),
            seconds=event.elapsed_us / 1e6,
        )
        if not coming.is_paced and self._is_too_old(ledger, coming.spec):
            if coming.holder == context.id:
                self._failed.add(context.id)  # the checkpoint on disk gets no younger
            self._voting.lack_state()
            self._tell_leader()
            return
        self._follows = True
        self._was_paced = coming.is_paced
        self._told = None
        self._stride.begin()
        context.is_behind = True
        self._voting.on_state(event.state)
        source = context.leader if coming.holder == context.id else coming.holder
        self._ask_for_entries(source, ledger)

    def not_installed(self, event: StateNotInstalled) -> None:
        """The state did not come: ask another node."""
        self._last_state.not_installed(event)
        coming = self._coming
        if coming is not None and coming.state == event.state:
            self._fail(coming.holder, event.reason)

    # -- asking ---------------------------------------------------------------------------------

    def _seek(self, ledger: Ledger, job: JobState) -> None:
        context = self._context
        if self._follows:
            self._fell_behind(ledger)
        if self._load is None or self._load.job != job.spec.id:
            self._load = _Load(job.spec.id)
        if not self._load.is_ready:
            self._ask_to_load(self._load, job.spec)
            return
        if self._rests(ledger):
            return
        here = self._checkpoint_of(ledger, job)
        if here is not None and context.id not in self._failed:
            if ledger.trail is None:
                ledger.trail = here.trail  # a state says nothing of the rounds that led to it
            self._install(job, here.state, context.id)
            return
        holders = self._holders(ledger)
        if not holders:
            self._say(f"no peer in reach has the state of job {job.spec.id} yet")
        untried = self._untried(holders)
        if not untried:
            return
        holder = untried[0]
        self._asked = _Asked(holder, context.now_us + ANSWER_TICKS * TICK_US)
        self._say(f"asking {context.name_of(holder.node)} for the state of job {job.spec.id}")
        # From here on it stays where it is, or the answer would be older than its log.
        self._voting.await_state()
        context.out.send(holder, GetSnapshot())

    def _ask_to_load(self, load: _Load, spec: JobSpec) -> None:
        """Have the job loaded; ask now and then, for an earlier worker may be on its way out."""
        context = self._context
        if context.now_us < load.again_us:
            return
        load.again_us = context.now_us + LOAD_AGAIN_US
        self._say(f"loading job {spec.id}")
        context.out.emit(LoadJob(spec, NO_STATE, context.me.node))

    def _rests(self, ledger: Ledger) -> bool:
        """Tell whether to leave the others alone for now, for they get on too fast."""
        now_us = self._context.now_us
        if self._moved is None or self._moved[0] != ledger.index:
            self._moved = ledger.index, now_us
        if now_us >= (self._copy_again_us if self._context.rests else self._rests_until_us):
            return False
        standstill_us = max(STANDSTILL_TICKS * TICK_US, self._context.pace_us)
        if now_us - self._moved[1] < standstill_us:
            return True
        self._rests_until_us = self._copy_again_us = 0
        return False

    def _untried(self, holders: list[MemberId]) -> list[MemberId]:
        """Return whom to ask: who has not failed; after a moment, all whom there are then."""
        now_us = self._context.now_us
        untried = [member for member in holders if member not in self._failed]
        if untried or not self._failed:
            self._again_us = None
        elif self._again_us is None:
            self._again_us = now_us + AGAIN_TICKS * TICK_US
        elif now_us >= self._again_us:
            self._again_us = None
            self._failed.clear()
            return holders
        return untried

    def _holders(self, ledger: Ledger) -> list[MemberId]:
        """Return the peers that have a state that is not older than this node's log.

        Those without a worker come last: what they have is left behind by the next round.
        """
        context = self._context
        capable: list[MemberId] = []
        holding: list[MemberId] = []
        for peer in context.peers.all():
            told, member = peer.heartbeat, peer.member.id
            if told is None or not context.peers.is_reachable(member):
                continue
            if told.capable and peer.committed + 1 >= ledger.index:
                capable.append(member)
            elif told.state and peer.committed >= ledger.index:
                holding.append(member)
        links, me = context.links, context.me.node
        return [*nearest_first(links, me, capable), *nearest_first(links, me, holding)]

    def _checkpoint_of(self, ledger: Ledger, job: JobState) -> Checkpoint | None:
        """Return the checkpoint here, if it is of the state after the newest entry."""
        here = self._context.boot.checkpoint
        if here is None or not here.state or here.state != ledger.named_state:
            return None
        is_of_job = here.entry.job is not None and here.entry.job.spec.id == job.spec.id
        return here if is_of_job else None

    def _install(self, job: JobState, state: StateDigest, holder: MemberId) -> None:
        context = self._context
        self._coming = _Coming(holder, job.spec, state, is_paced=context.pace_us > 0)
        self._voting.await_state()
        name = (
            "this node's own checkpoint" if holder == context.id else context.name_of(holder.node)
        )
        self._say(f"fetching the state of job {job.spec.id} from {name}")
        context.out.emit(InstallState(job.spec, state, holder.node))

    def _fail(self, holder: MemberId, reason: str) -> None:
        """Go on without this holder."""
        context = self._context
        self._failed.add(holder)
        self._asked = self._coming = None
        context.out.note(
            Severity.WARNING,
            "state not fetched",
            peer=context.name_of(holder.node),
            reason=reason,
        )
        self._voting.lack_state()

    # -- following ------------------------------------------------------------------------------

    def _follow(self, ledger: Ledger, job: JobState) -> None:
        """Tell the leader of each step, until this node takes part again as the others do."""
        context, entry = self._context, self._voting.open
        if entry is not None and entry.attempt is not None and context.state is not None:
            self._end()
            return
        newest = self._newest_heard(ledger)
        context.is_behind = newest > ledger.index or context.state is None
        # The view may have an earlier life of this node: this one is still to be admitted then.
        if ledger.view.alone is not None and context.is_member and not context.is_behind:
            self._end()  # no attempt will ask for it
            return
        self._say(f"following job {job.spec.id}: entry {ledger.index} of {newest}")
        has_result = ledger.entry.kind.trains
        self._stride.step(ledger.index, newest, context.now_us, has_result=has_result)
        if self._stride.us and not context.rests:
            context.pace_us = self._stride.pace_us
        step = (ledger.index, context.is_behind)
        if context.state is not None and step != self._told:
            self._told = step
            self._tell_leader()

    def _newest_heard(self, ledger: Ledger) -> EntryIndex:
        newest = max(ledger.index, self._context.newest_heard)
        for peer in self._context.peers.all():
            told = peer.heartbeat
            if told is not None and told.committed > newest and peer.connected:
                newest = told.committed
        return EntryIndex(newest)

    def _is_too_old(self, ledger: Ledger, spec: JobSpec) -> bool:
        """Tell whether the results since this node's newest entry are more bytes than a state."""
        layout = layout_of(spec)
        missing = self._newest_heard(ledger) - ledger.index
        return missing * layout.gradient.nbytes > layout.state_bytes

    def _measure(self, spec: JobSpec, elapsed_us: int) -> None:
        """Estimate from a state how long following a round takes, until that is measured."""
        context, layout = self._context, layout_of(spec)
        if context.rests:
            return  # no round waits for it
        leader = context.leader
        cell = (
            None if leader is None else context.links.get(writer=context.me.node, peer=leader.node)
        )
        unknown = cell is None or cell.latency == CODE_UNKNOWN
        round_trip_us = 0 if cell is None or unknown else 2 * latency_us(cell.latency)
        result_us = elapsed_us * layout.gradient.nbytes // max(layout.state_bytes, 1)
        self._stride.expected_us = result_us + round_trip_us
        context.pace_us = self._stride.pace_us

    def _fell_behind(self, ledger: Ledger) -> None:
        """Note that results were gone before they were fetched: rounds must slow down."""
        context = self._context
        self._follows = False
        context.is_behind = False
        if context.rests:
            context.pace_us = 0
            return
        if self._was_paced:
            self._times_too_slow += 1
            rest_us = min(1 << self._times_too_slow, REST_S_MAX) * 1_000_000
            self._rests_until_us = context.now_us + rest_us
            self._moved = None
            self._stride.slower()
            context.pace_us = context.pace_us * 3 // 2
        context.out.note(
            Severity.INFO,
            "fell behind",
            entry=ledger.index,
            pace_ms=context.pace_us // 1000,
        )
        self._tell_leader()

    def _tell_leader(self) -> None:
        leader = self._context.leader
        if leader is not None and leader != self._context.id:
            self._tell(leader)

    def _ask_for_entries(self, source: MemberId | None, ledger: Ledger) -> None:
        if source is not None and source != self._context.id:
            self._context.out.send(source, CatchUp(ledger.index, fresh=False))

    def _say(self, text: str) -> None:
        self._context.catching_up = text

    def _end(self) -> None:
        """Stop: this node is up to date, or the job has ended or is lost to it."""
        context = self._context
        if self._follows and context.ledger is not None and context.ledger.running_job is not None:
            context.out.note(Severity.INFO, "caught up", entry=context.ledger.index)
        self._asked = self._coming = None
        self._follows = False
        self._failed.clear()
        self._stride = Stride()
        self._times_too_slow = self._rests_until_us = self._copy_again_us = 0
        context.is_behind = False
        context.pace_us = 0
        self._say("")


PACE_PERCENT: Final = 107
"""Rounds may follow each other after so many hundredths of the time that it takes to follow one: of
fifteen, one is gained. With the newcomer in them they take as long."""

PACE_PERCENT_MAX: Final = 400

NEAR: Final = 2
"""Entries that a node lags behind for good that follows as fast as rounds are made, and is so far
away that the next one is made while it fetches the result."""

NEAR_ROUNDS_MAX: Final = 8
"""After so many rounds like that it asks for more time."""


class Stride:
    """Measures it: the transfer of a result, applying it, and all that lies between.

    Only rounds count that were there to be followed when the one before was done; else the time
    would contain a wait for the others. It is the mean of all of them: a node that keeps up with
    the mean keeps up.
    """

    def __init__(self) -> None:
        self._percent = PACE_PERCENT
        self.expected_us = 0
        """What counts before a round does: where others are far away, none may ever do."""

        self.begin()

    def begin(self) -> None:
        """Measure anew: another state is here to go on from."""
        self._rounds = self._near = 0
        self._sum_us = 0
        self._index: EntryIndex | None = None
        self._since_us = 0
        self._has_next = False

    def slower(self) -> None:
        """Ask for more time from now on: with what was asked for, this node has not got there."""
        if self._percent < PACE_PERCENT_MAX:
            self._percent = self._percent * 3 // 2

    @property
    def us(self) -> int:
        """Microseconds, 0 where nothing is known."""
        return -(-self._sum_us // self._rounds) if self._rounds else self.expected_us

    @property
    def pace_us(self) -> int:
        """How long rounds should take then, 0 where nothing is known."""
        return self.us * self._percent // 100

    def step(self, index: EntryIndex, newest: EntryIndex, now_us: int, *, has_result: bool) -> None:
        """Take note of the newest entry that was followed, and of the newest that there is."""
        if index == self._index:
            return
        if self._has_next and has_result:
            self._rounds += 1
            self._sum_us += now_us - self._since_us
        self._near = self._near + 1 if newest - index <= NEAR else 0
        if self._near == NEAR_ROUNDS_MAX:
            self._near = 0
            if self._rounds or self._percent == PACE_PERCENT:  # else it may never get there
                self.slower()
        self._index, self._since_us = index, now_us
        self._has_next = newest > index
