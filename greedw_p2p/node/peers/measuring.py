"""Link measurement: probes, bottleneck attribution, and this node's link table cells.

Rules:

1. A node sends at most one scheduled probe per tick. While rounds run, it probes only right after a
   round: to verify a limit, or occasionally for a link that is poorly measured or appears slow. A
   probe that arrives during an attempt never lowers a link's estimate.
2. A probe that ran at the known capacity of either node gives only a lower bound for the link.
3. If the network limited a flow during an attempt, its two ends identify the bottleneck together
   (``links.blame``).
4. If it stays unclear whether a node is the bottleneck (``links.doubt``), another path is probed
   immediately, even during an attempt.
5. Pairs that cannot connect are published as unreachable (``ShutPairs``).
"""

from collections.abc import Iterable
from typing import Final

from greedw_p2p.config import Member
from greedw_p2p.ids import MemberId, NodeId
from greedw_p2p.limits import TICK_US
from greedw_p2p.links.blame import Blamer, Held, Judged
from greedw_p2p.links.cell import CODE_UNKNOWN, LinkCell, Source
from greedw_p2p.links.episode import Level, episode_of
from greedw_p2p.links.estimate import LinkEstimator
from greedw_p2p.links.positions import NEAR_CODES, rate_codes
from greedw_p2p.links.probe import (
    CLEARLY_CODES,
    Checks,
    Probe,
    ProbeReceiver,
    ProbeSchedule,
    Sample,
    Trust,
    is_trusted,
    rated,
)
from greedw_p2p.node.context import Context
from greedw_p2p.node.events import DeliveryRateSeen, RoundTripsSeen, TrafficSeen
from greedw_p2p.node.peers.reach import heard_by
from greedw_p2p.wire.messages import (
    FlowHeld,
    FlowJudged,
    ProbeChunk,
    ProbeMe,
    ProbeRated,
    ProbeTimed,
)

AnswerableMessage = ProbeTimed | ProbeRated | ProbeMe | FlowHeld | FlowJudged

LOOK_US = 50_000
"""Minimum interval between checks of the probe schedule while rounds run."""


class Measuring:
    """Measures this node's links, and requests probes from peers."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._estimator = LinkEstimator(context.me.node, context.me.incarnation)
        self._blamer = Blamer(self._estimator.up, self._estimator.down)
        self._receiver = ProbeReceiver()
        self._look_us = 0
        self._schedule = ProbeSchedule(context.me.node)
        self._neighbours: tuple[NodeId, ...] = ()
        self._timed: dict[NodeId, int] = {}
        self._kernel_rates: dict[NodeId, int] = {}
        self._shut_pairs = ShutPairs(context)
        self.dials_only = False
        """Whether the daemon has found that no peer can dial this node."""

    def cells(self) -> tuple[LinkCell, ...]:
        """Return this node's current link table cells."""
        context = self._context
        for capacity in (self._estimator.up, self._estimator.down):
            capacity.age(context.now_us)
        self._judge()
        shut, dials_only = self._shut_pairs.look(), self.dials_only
        return self._estimator.cells(context.links, shut, dials_only=dials_only)

    def probe(self, *, quiet: bool) -> None:
        """Send a probe to a connected peer if one is scheduled.

        ``quiet`` means that no rounds are running. Otherwise only urgent probes are sent.
        """
        context = self._context
        if not quiet:
            if context.now_us < self._look_us:
                return
            self._look_us = context.now_us + LOOK_US
        peers = self._reached()
        up, now_us = self._estimator.up, context.now_us
        checks = Checks(up.check_is_due(now_us), self._neighbours, sparing=not quiet)
        nodes = [member.node for member in peers]
        probe = self._schedule.due(nodes, context.links, now_us, checks)
        if probe is None:
            return
        if probe.is_check_of_sender:
            up.checked(now_us)
        self._send(probe, peers)

    def has_rough_links(self) -> bool:
        """Return whether the estimate of an outgoing link is still provisional."""
        links, now_us = self._context.links, self._context.now_us
        return any(self._schedule.is_rough(peer.node, links, now_us) for peer in self._reached())

    def _reached(self) -> list[Member]:
        peers = self._context.peers.all()
        return [peer.member for peer in peers if peer.connected and not peer.silent]

    def took_round_trip(self, peer: NodeId, rtt_us: int) -> None:
        """Record a heartbeat's round-trip time."""
        self._estimator.add_rtt(peer, rtt_us, self._context.now_us)

    def saw_round_trips(self, seen: RoundTripsSeen) -> None:
        """Record the kernel's round-trip times, and whether peers can dial this node."""
        self.dials_only = seen.dials_only
        for peer, rtt_us in seen.rtt_us:
            self._estimator.saw_rtt(peer, rtt_us)

    def saw_traffic(self, seen: TrafficSeen) -> None:
        """Record an attempt's traffic, and report network-limited flows to their receivers."""
        context = self._context
        episode = episode_of(seen.windows)
        for peer, peak in episode.received_peaks:
            if peak.windows >= 2:  # a single window may be a burst
                self._estimator.reached(peer, peak.codes)
                context.ages.measured(context.me.node, peer, context.now_us)
        context.ages.measured(context.me.node, context.me.node, context.now_us)
        if seen.is_series:
            self._blamer.reached(episode, context.now_us)
            return
        self._neighbours = episode.neighbours
        self._judge()
        for peer, held in self._blamer.observe(episode, self._pair_out, context.now_us):
            member = context.peers.find(peer)
            if member is not None and member.connected:
                message = FlowHeld(
                    held.number, held.nbytes, held.elapsed_us, held.windows, held.own, held.alone
                )
                context.out.send(member.member.id, message)

    def on_message(self, sender: MemberId, message: AnswerableMessage, *, quiet: bool) -> None:
        """Handle a message about a probe or a flow. ``quiet`` means that no attempt is running."""
        match message:
            case ProbeTimed():
                self._on_probe_timed(sender, message)
            case ProbeRated():
                self._on_probe_rated(sender, message, quiet=quiet)
            case ProbeMe():
                self._probe_now(sender.node)
            case FlowHeld():
                self._on_held(sender, message)
            case FlowJudged():
                judged = Judged(message.number, message.blame)
                self._blamer.answered(sender.node, judged, self._context.now_us)
                self._ask_others()

    def on_probe(self, sender: MemberId, chunk: ProbeChunk) -> None:
        """Time the second half of an incoming probe, and report the result to its sender."""
        sample = self._receiver.arrived(sender.node, chunk, self._context.now_us)
        if sample is not None:
            self._timed[sender.node] = chunk.probe
            timed = ProbeTimed(chunk.probe, sample.nbytes, sample.elapsed_us)
            self._context.out.send(sender, timed)

    def saw_delivery_rate(self, seen: DeliveryRateSeen) -> None:
        """Store the kernel's delivery rate for a probe until the receiver's timing arrives."""
        self._kernel_rates[seen.peer] = seen.bytes_per_s

    def _on_probe_timed(self, receiver: MemberId, timed: ProbeTimed) -> None:
        """Record a probe's rate as a lower bound on the uplink, and send it to the receiver."""
        kernel = self._kernel_rates.pop(receiver.node, None)
        sample = Sample(timed.nbytes, timed.elapsed_us)
        trust = Trust.UNCHECKED
        if kernel:
            trust, sample = Trust.CHECKED, rated(sample, kernel)
        elif kernel == 0:
            trust = Trust.FIRST_LOOK
            self._schedule.void(receiver.node)
        if trust is Trust.CHECKED and is_trusted(sample):
            level = Level(rate_codes(sample.nbytes, sample.elapsed_us), 2)
            self._estimator.up.reached(level, self._context.now_us)
        elif trust is Trust.CHECKED:
            self._schedule.was_short(receiver.node)
        if trust is not Trust.FIRST_LOOK and receiver.node != self._blamer.up_doubt.peer:
            codes = rate_codes(sample.nbytes, sample.elapsed_us)
            self._blamer.up_doubt.settle(codes, self._context.now_us)
        message = ProbeRated(timed.probe, sample.nbytes, sample.elapsed_us, trust)
        self._context.out.send(receiver, message)

    def _on_probe_rated(self, sender: MemberId, message: ProbeRated, *, quiet: bool) -> None:
        """Record the sender's final rate for a probe that this node timed."""
        context = self._context
        if self._timed.pop(sender.node, None) != message.probe:
            return
        sample = Sample(message.nbytes, message.elapsed_us)
        codes = rate_codes(sample.nbytes, sample.elapsed_us)
        context.ages.measured(context.me.node, sender.node, context.now_us)
        if message.trust is Trust.FIRST_LOOK:
            self._estimator.looked(sender.node, codes)
            return
        if sender.node != self._blamer.down_doubt.peer:
            self._blamer.down_doubt.settle(codes, context.now_us)
        is_proof = message.trust is Trust.CHECKED and is_trusted(sample)
        if not quiet or self._is_limited_elsewhere(sender.node, codes):
            if is_proof:
                self._estimator.reached(sender.node, codes)
        else:
            self._estimator.add_transfer(sender.node, sample.nbytes, sample.elapsed_us)
        if is_proof:
            self._estimator.down.reached(Level(codes, 2), context.now_us)

    def _on_held(self, sender: MemberId, message: FlowHeld) -> None:
        """Store a sender's report of a limited flow until its bottleneck can be attributed."""
        held = Held(
            message.number,
            message.nbytes,
            message.elapsed_us,
            message.windows,
            message.own,
            message.alone,
        )
        self._blamer.complained(sender.node, held, self._context.now_us)

    def forget(self, peer: NodeId) -> None:
        """Discard the estimates for a removed node."""
        self._estimator.forget(peer)

    def forget_half_done(self, peer: NodeId) -> None:
        """Discard incomplete measurements of a disconnected peer."""
        self._receiver.forget(peer)
        self._timed.pop(peer, None)
        self._kernel_rates.pop(peer, None)
        self._schedule.forget(peer)
        self._blamer.forget(peer)

    def _judge(self) -> None:
        context = self._context
        estimator = self._estimator
        answers = self._blamer.judge(estimator.pair_codes, estimator.limited, context.now_us)
        for peer, judged in answers:
            member = context.peers.find(peer)
            if member is not None and member.connected:
                context.out.send(member.member.id, FlowJudged(judged.number, judged.blame))
        self._ask_others()

    def _ask_others(self) -> None:
        """Probe another path immediately if this node may be the bottleneck of a slow one."""
        up, down = self._blamer.up_doubt, self._blamer.down_doubt
        if (level := up.ask()) is not None:
            peer = self._elsewhere(level, up.peer, is_from_here=True)
            if peer is not None:
                self._probe_now(peer.node)
        if (level := down.ask()) is not None:
            peer = self._elsewhere(level, down.peer, is_from_here=False)
            if peer is not None:
                self._context.out.send(peer, ProbeMe())

    def _elsewhere(
        self, slow: Level, avoided: NodeId | None, *, is_from_here: bool
    ) -> MemberId | None:
        """Return the peer of the best path that was clearly faster, preferring idle paths."""
        me, links = self._context.me.node, self._context.links
        found: list[tuple[bool, int, MemberId]] = []
        for peer in self._context.peers.all():
            node = peer.member.node
            ends = (node, me) if is_from_here else (me, node)
            cell = links.get(writer=ends[0], peer=ends[1])
            if node == avoided or not peer.connected or peer.silent or cell is None:
                continue
            if cell.cost != CODE_UNKNOWN and cell.cost + CLEARLY_CODES <= slow.codes:
                found.append((node in self._neighbours, cell.cost, peer.member.id))
        return min(found)[2] if found else None

    def _probe_now(self, node: NodeId) -> None:
        """Probe a peer outside the schedule, subject to a rate limit."""
        context = self._context
        peer = context.peers.find(node)
        if peer is None:
            return
        probe = self._schedule.at_once(node, context.links, context.now_us)
        if probe is not None:
            self._send(probe, [peer.member])

    def _pair_out(self, peer: NodeId) -> float | None:
        cell = self._context.links.get(writer=peer, peer=self._context.me.node)
        return None if cell is None or cell.cost == CODE_UNKNOWN else float(cell.cost)

    def _is_limited_elsewhere(self, sender: NodeId, codes: float) -> bool:
        """Return whether a probe ran at the known capacity of its sender or of this node."""
        about = self._context.links.get(writer=sender, peer=sender)
        down = self._estimator.down
        limits: list[float] = []
        if about is not None and about.sent_source is Source.TRAFFIC:
            limits.append(float(about.sent_cost))
        if down.source is Source.TRAFFIC and down.codes is not None:
            limits.append(down.codes)
        return any(codes <= limit + NEAR_CODES for limit in limits)

    def _send(self, probe: Probe, peers: Iterable[Member]) -> None:
        to = next(member.id for member in peers if member.node == probe.peer)
        for number in range(probe.pieces):
            chunk = ProbeChunk(probe.number, number, probe.pieces, probe.size)
            self._context.out.send(to, chunk)


# Two machines behind NAT or firewalls cannot dial each other. Only a third node can distinguish
# that from a machine that is down.
#
# Rules:
#
# 1. A member forms an unreachable pair with this node if it has been unreachable for
#    ``SHUT_AFTER_TICKS``, while some reachable peer reached it throughout. That is longer than
#    redialing takes, so a member that only restarts is not affected.
# 2. The pair stays unreachable if no node reaches the member: the machine may return, but the path
#    to it will not.
# 3. The pair is cleared as soon as this node reaches the member.
SHUT_AFTER_TICKS: Final = 24
"""Ticks until a pair counts as unreachable. Dials are at most 16 ticks apart, and one of them may
have been in flight and failed."""

PAUSE_TICKS: Final = 4
"""A longer gap between two updates means that this node stalled, so the timers restart."""


class ShutPairs:
    """Tracks the members that other nodes reach but this node does not."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._missed: dict[NodeId, int] = {}
        self._shut: frozenset[NodeId] = frozenset()
        self._looked_us = 0

    def look(self) -> frozenset[NodeId]:
        """Return the members that this node cannot connect to. Must be called every tick."""
        context, config = self._context, self._context.config
        if config is None:
            return frozenset()
        now_us, before = context.now_us, self._missed
        if now_us - self._looked_us > PAUSE_TICKS * TICK_US:
            before = {}
        self._looked_us = now_us
        silent = context.peers.deaf_to(config)
        self._shut = self._shut.intersection(silent)
        self._missed = {
            node: before.get(node, now_us)
            for node in silent
            if node not in self._shut and heard_by(context, node)
        }
        long_us = SHUT_AFTER_TICKS * TICK_US
        self._shut |= {
            node for node, since_us in self._missed.items() if now_us - since_us > long_us
        }
        return self._shut
