"""Peer probing (SWIM): direct and indirect pings before suspicion, and stall handling.

Rules:

1. A peer whose heartbeat is overdue is pinged every tick, directly and through up to ``HELPERS``
   reachable peers. A suspected peer is pinged only every ``SELDOM_TICKS``. So is a disconnected
   member, through other peers.
2. A node that receives an indirect probe pings the target, and replies once any message from the
   target arrives.
3. A suspicion is gossiped, so that the suspected node can refute it. A peer that others reach is
   not suspected: only its link to this node is down.
4. If gossip reports a newer incarnation of a peer, this node immediately stops waiting for the old
   one, which counts as dead unless it answers a new ping.
5. A node that stalled for longer than the suspicion timeout aborts its attempt, and treats no peer
   as alive until that peer answers a new ping. It must first catch up on what it missed.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from greedw_p2p.config import Member
from greedw_p2p.ids import LineageId, MemberId, NodeId
from greedw_p2p.limits import SUSPECT_AFTER_TICKS, TICK_US
from greedw_p2p.membership.peers import Condition, Peer
from greedw_p2p.membership.rumour import Liveness, Rumour
from greedw_p2p.node.context import Context
from greedw_p2p.node.effects import GiveUpOn, Severity
from greedw_p2p.node.standing import quorum_needed
from greedw_p2p.wire.messages import Ping, PingFor, Pong, PongFor

HELPERS: Final = 3
"""SWIM's k: the number of peers that probe a silent peer indirectly."""

SELDOM_TICKS: Final = 4
"""Interval between probes of a suspected or disconnected peer."""

FROZEN_TICKS: Final = 2
"""Ticks without a quorum before that is logged. A node that resumes briefly reaches no peer."""

ABSENT_ASKED_MAX: Final = 8
"""Maximum number of disconnected members that are probed at a time, in round-robin order."""

ASLEEP_US: Final = SUSPECT_AFTER_TICKS * TICK_US
"""Stall duration after which peers suspect this node and its knowledge of them is stale."""

RELAY_US: Final = 4_000_000
"""Timeout of an indirect probe."""

RELAYS_MAX: Final = 1024


@dataclass(frozen=True, slots=True)
class _Question:
    """A pending indirect probe that this node performs for another node."""

    nonce: int
    until_us: int


class Vigilance:
    """Sends and answers direct and indirect pings, and reports lost peers."""

    def __init__(
        self,
        context: Context,
        on_lost: Callable[[Member, str], None],
        on_awake: Callable[[str], None],
    ) -> None:
        self._context = context
        self._on_lost = on_lost
        self._on_awake = on_awake
        self._questions: dict[MemberId, dict[MemberId, _Question]] = {}
        self._indirect: set[MemberId] = set()
        self._copies: set[Member] = set()
        self._refuted = 0
        self._heard_quorum_of: LineageId | None = None
        self._unheard_ticks = 0
        self._ticks = 0
        self._turn = 0

    def tick(self, lag_us: int, heard: tuple[NodeId, ...]) -> None:
        """Run the failure detector, and ping the peers whose heartbeats are overdue."""
        context = self._context
        self._ticks += 1
        context.peers.stood_still(context.now_us, lag_us)
        if lag_us >= ASLEEP_US:
            self._wake(lag_us)
        for node in heard:
            peer = context.peers.find(node)
            if peer is not None and context.peers.bytes_came(node, context.now_us):
                self._note_return(peer.member)
        self._feel_missed()
        late, suspected = context.peers.judge(context.now_us)
        for peer in suspected:
            self._lose(peer)
        self._ask(late)
        self._ask_about_absent()
        self._note_indirect()
        self._note_quorum()
        self._forget_questions()

    def heard(self, sender: MemberId, *, comes_back: bool) -> None:
        """Answer pending indirect probes of a message's sender, and log the end of a suspicion."""
        context = self._context
        questions = self._questions.pop(sender, None)
        for asker, question in sorted(questions.items()) if questions else ():
            context.out.send(asker, PongFor(question.nonce, sender))
        peer = context.peers.get(sender) if comes_back else None
        if peer is not None:
            self._note_return(peer.member)

    def on_message(self, sender: MemberId, message: Ping | Pong | PingFor | PongFor) -> None:
        """Answer a ping, relay an indirect probe, or record a reply."""
        context = self._context
        match message:
            case Ping(nonce):
                context.out.send(sender, Pong(nonce))
            case Pong(nonce):
                # The nonce is this node's clock at the time of the ping, so pings need no state.
                if context.peers.answered(sender, nonce, context.now_us):
                    self.heard(sender, comes_back=True)
            case PingFor(nonce, target):
                self._relay(sender, nonce, target)
            case PongFor(nonce, target):
                if 0 <= context.now_us - nonce <= RELAY_US:
                    context.peers.detector.reached_by(target, sender, context.now_us)

    def on_rumours(self, rumours: tuple[Rumour, ...]) -> None:
        """Check gossip for replaced incarnations, and for a second process with this node's id."""
        for rumour in rumours:
            if rumour.member.node == self._context.me.node:
                self._meet_copy(rumour.member)
            else:
                self._doubt_replaced(rumour)

    def _doubt_replaced(self, rumour: Rumour) -> None:
        context = self._context
        peer = context.peers.find(rumour.member.node)
        if peer is None or not peer.connected:
            return
        newer = rumour.member.incarnation > peer.member.incarnation
        if newer and not context.peers.detector.is_replaced(peer.member.id):
            context.peers.doubt(peer.member.id, context.now_us)
            context.peers.detector.asked(peer.member.id, context.now_us)
            context.out.send(peer.member.id, Ping(context.now_us))
            context.out.emit(GiveUpOn(peer.member.id, "its daemon has restarted", hang_up=False))

    def _meet_copy(self, member: Member) -> None:
        """Log an error if a later incarnation or another address uses this node's id."""
        context = self._context
        mine = context.me
        is_later = member.incarnation > mine.incarnation
        is_elsewhere = member.incarnation == mine.incarnation and member.address != mine.address
        if (not is_later and not is_elsewhere) or member in self._copies:
            return
        self._copies.add(member)
        context.out.note(
            Severity.ERROR,
            "identity met elsewhere",
            address=str(member.address),
            incarnation=member.incarnation,
            reason=(
                "two processes are running on copies of one state directory: stop one of them, "
                "and restart it with a new, empty directory"
            ),
        )

    def _wake(self, lag_us: int) -> None:
        context = self._context
        seconds = lag_us / 1e6
        context.out.note(Severity.WARNING, "woke up", seconds=round(seconds, 1))
        context.peers.doubt_all(context.now_us)
        self._on_awake(f"this machine was stalled for {seconds:.1f} s")

    def _feel_missed(self) -> None:
        """Penalize this node's local health if others have suspected it, as it may be slow."""
        refuted = self._context.roster.refutations
        if refuted > self._refuted:
            self._context.peers.detector.health.trouble(self._context.now_us)
        self._refuted = refuted

    def _lose(self, peer: Peer) -> None:
        context = self._context
        rumour = context.roster.rumour_of(peer.member.node)
        is_over = rumour is not None and rumour.member.incarnation > peer.member.incarnation
        through = context.peers.through(peer.member.id)
        if not through and not is_over:
            context.roster.declare(peer.member, Liveness.SUSPECT)
        reason = "its daemon has restarted" if is_over else "silent"
        if through:
            reason = f"link down, reachable through {self._names(through)}"
        self._on_lost(peer.member, reason)
        context.out.emit(GiveUpOn(peer.member.id, reason, hang_up=is_over))

    def _ask(self, late: tuple[Peer, ...]) -> None:
        context = self._context
        for peer in late:
            target = peer.member.id
            if peer.silent and self._ticks % SELDOM_TICKS:
                continue
            context.peers.detector.asked(target, context.now_us)
            context.out.send(target, Ping(context.now_us))
            self._ask_others(target)

    def _ask_about_absent(self) -> None:
        """Probe disconnected members indirectly, because only the link may be down."""
        context = self._context
        config = context.config
        if config is None or self._ticks % SELDOM_TICKS:
            return
        absent = [
            member.id
            for member in config.members
            if member.id != context.id
            and context.peers.condition(member.id) in (Condition.FAILED, Condition.INDIRECT)
            and ((peer := context.peers.get(member.id)) is None or not peer.connected)
        ]
        for step in range(min(ABSENT_ASKED_MAX, len(absent))):
            self._ask_others(absent[(self._turn + step) % len(absent)])
        self._turn += ABSENT_ASKED_MAX

    def _ask_others(self, target: MemberId) -> None:
        context = self._context
        helpers = [
            peer.member.id
            for peer in context.peers.all()
            if peer.member.id != target and context.peers.is_reachable(peer.member.id)
        ]
        for helper in context.rng.sample(helpers, min(HELPERS, len(helpers))):
            context.out.send(helper, PingFor(context.now_us, target))

    def _relay(self, asker: MemberId, nonce: int, target: MemberId) -> None:
        context = self._context
        peer = context.peers.get(target)
        if peer is None or not peer.connected or target == asker:
            return
        if len(self._questions) >= RELAYS_MAX and target not in self._questions:
            return
        question = _Question(nonce, context.now_us + RELAY_US)
        self._questions.setdefault(target, {})[asker] = question
        context.out.send(target, Ping(context.now_us))

    def _forget_questions(self) -> None:
        now_us = self._context.now_us
        for target in sorted(self._questions):
            kept = {a: q for a, q in self._questions[target].items() if q.until_us > now_us}
            if kept:
                self._questions[target] = kept
            else:
                del self._questions[target]

    def _note_return(self, member: Member) -> None:
        self._context.out.note(
            Severity.INFO, "peer heard again", peer=self._context.name_of(member.node)
        )

    def _note_indirect(self) -> None:
        """Log once that a member is reachable only through other nodes."""
        context = self._context
        members = () if context.config is None else context.config.members
        now = {m.id for m in members if context.peers.condition(m.id) is Condition.INDIRECT}
        for member in sorted(now - self._indirect):
            name = context.name_of(member.node)
            context.out.note(
                Severity.WARNING,
                "link down",
                peer=name,
                link=f"{context.my_name} - {name}",
                through=self._names(context.peers.through(member)),
            )
        self._indirect = now

    def _note_quorum(self) -> None:
        """Log when this member loses or regains a quorum."""
        context = self._context
        config = context.config
        if config is None or not context.is_member:
            self._heard_quorum_of, self._unheard_ticks = None, 0
            return
        if context.hears_quorum:
            if self._heard_quorum_of == context.lineage and self._unheard_ticks >= FROZEN_TICKS:
                context.out.note(Severity.INFO, "quorum back", members=len(config.members))
            self._heard_quorum_of, self._unheard_ticks = context.lineage, 0
            return
        self._unheard_ticks += 1
        # A node that has never reached a quorum in this lineage has just joined, and is still
        # establishing its connections.
        if self._heard_quorum_of == context.lineage and self._unheard_ticks == FROZEN_TICKS:
            context.out.note(
                Severity.WARNING,
                "frozen",
                reachable=sum(context.peers.is_reachable(member) for member in config.ids),
                members=len(config.members),
                needed=quorum_needed(context, config),
            )

    def _names(self, members: tuple[MemberId, ...]) -> str:
        return ", ".join(self._context.name_of(member.node) for member in members)
