"""Testbed in which nodes measure a fluid network model while all-reduces run over it."""

import random
from collections.abc import Iterable, Sequence

from greedw_p2p.cluster.log.durable import DurableState
from greedw_p2p.cluster.membership.heartbeat import Heartbeat
from greedw_p2p.cluster.membership.peers import Peers
from greedw_p2p.cluster.membership.roster import Roster
from greedw_p2p.cluster.node.context import Boot, Context
from greedw_p2p.cluster.node.effects import Note, Send
from greedw_p2p.cluster.node.events import DeliveryRateSeen, TrafficSeen
from greedw_p2p.cluster.node.outbox import Outbox
from greedw_p2p.cluster.node.peers.link_monitor import LinkMonitor, MeasurementMessage, OtherTraffic
from greedw_p2p.config import Address, Config, Member
from greedw_p2p.ids import NO_ENTRY, NO_STATE, ClusterId, EntryIndex, Incarnation, LineageId, NodeId
from greedw_p2p.limits import MIB, TICK_US
from greedw_p2p.links.cell import CODE_UNKNOWN, LinkCell
from greedw_p2p.links.flows import FlowMeter, Window
from greedw_p2p.links.scale import cost_ns_per_mib
from greedw_p2p.links.table import LinkTable
from greedw_p2p.wire.messages import ControlMessage, ProbeChunk, ProbeTiming
from tests.support.fluid_network import (
    STEP_US,
    FluidAllReduce,
    FluidConnections,
    FluidNetwork,
    FluidTree,
)

SAMPLE_US = 20_000
LINEAGE = LineageId("e" * 32)
MEMBERS = tuple(
    Member(NodeId(f"{n:032x}"), Incarnation(1), f"node-{n}", Address("127.0.0.1", 1_000 + n))
    for n in range(16)
)
NODES = tuple(member.node for member in MEMBERS)

MBIT = 0.125
"""One Mbit/s in bytes per microsecond."""


class TrafficTestbed:
    """Link monitors, their network and a simulated clock. Gossip takes one tick."""

    def __init__(self, network: FluidNetwork, seed: int = 1) -> None:
        self.network = network
        self.is_probing = True
        self.now_us = 1_000_000
        self.probes: list[tuple[int, int, int]] = []
        count = len(network.up)
        self.members = MEMBERS[:count]
        self._rng = random.Random(seed)  # noqa: S311 - seeded, not secret
        self._jitter = 0.0
        self._connections = FluidConnections(NODES[:count])
        self._contexts = [self._context(member) for member in self.members]
        self.nodes = [LinkMonitor(context) for context in self._contexts]
        self._meters = [FlowMeter() for _ in self.members]
        self._running: FluidAllReduce | None = None
        self._is_round = self._has_job = False
        self.checks: list[str] = []
        """The findings of all link checks."""

        self.paused_us = 0
        self.busy_nodes: set[int] = set()
        """The nodes that keep receiving content."""

        for number in range(count):
            self._send_heartbeat(number)

    def jitter(self, part: float) -> None:
        """Vary all bandwidths randomly by up to the fraction ``part`` every 100 ms."""
        self._jitter = part

    def probe_all(self) -> None:
        """Advance time until no node has a probe pending."""
        sent = -1
        while sent != len(self.probes):
            sent = len(self.probes)
            self.idle(2_000_000)

    def idle(self, duration_us: int) -> None:
        """Advance time without round traffic."""
        for _ in range(duration_us // STEP_US):
            self._step()

    def all_reduce(
        self, nbytes: int, trees: Sequence[tuple[int, ...]], *, window_bytes: float = 8e6
    ) -> int:
        """Run a round over equally weighted trees and return its duration in microseconds."""
        part = nbytes / len(trees)
        return self.run([FluidTree(part, parents) for parents in trees], window_bytes)

    def run(self, stripes: Sequence[FluidTree], window_bytes: float = 8e6) -> int:
        """Run a round over ``stripes`` and return its duration in microseconds."""
        self._running = FluidAllReduce(
            self.network,
            stripes,
            self._connections,
            window_bytes=window_bytes / len(stripes),
            slot_bytes=8 * 65_536,
        )
        self._is_round = self._has_job = True
        start_us = self.now_us
        while not self._running.is_done:
            self._running.step()
            self._step()
            assert self.now_us - start_us < 600_000_000, "the all-reduce did not finish"
        took_us = self.now_us - start_us
        self._running, self._is_round = None, False
        for number in range(len(self.nodes)):
            self._read(number)
            self._report_windows(number, ended=True)
        for monitor in self.nodes if self.is_probing else ():
            monitor.probe(quiet=False)
            self._deliver()
        self.idle(60_000)
        while any(context.checks_links for context in self._contexts):
            self.paused_us += STEP_US
            assert self.paused_us < 60_000_000, "a pause did not end"
            self._step()
        return took_us

    def record_series(self, node: int, windows: Sequence[Window]) -> None:
        """Report the traffic windows of a series of short attempts to a node."""
        self.nodes[node].record_traffic(TrafficSeen(tuple(windows)))
        self._publish(node)

    # -- published estimates -----------------------------------------------------------------

    def cell(self, writer: int, peer: int) -> LinkCell | None:
        """Return the newest cell that ``writer`` published about a link or about itself."""
        return self._contexts[writer].links.get(writer=NODES[writer], peer=NODES[peer])

    def up(self, node: int) -> float:
        """Return a node's published upload capacity in bytes per microsecond."""
        cell = self.cell(node, node)
        assert cell is not None
        return _rate(cell.sent_cost)

    def down(self, node: int) -> float:
        """Return a node's published download capacity in bytes per microsecond."""
        cell = self.cell(node, node)
        assert cell is not None
        return _rate(cell.cost)

    def pair(self, sender: int, receiver: int) -> float:
        """Return the published bandwidth of a link direction in bytes per microsecond."""
        cell = self.cell(receiver, sender)
        assert cell is not None
        return _rate(cell.cost)

    def versions(self) -> list[int]:
        """Return the highest cell version that each node has published."""
        return [
            max(cell.version for cell in context.links.cells() if cell.writer == context.me.node)
            for context in self._contexts
        ]

    # -- time ----------------------------------------------------------------------------------

    def _step(self) -> None:
        self.now_us += STEP_US
        if self.now_us % 100_000 < STEP_US:
            self.network.jitter = 1 + self._rng.uniform(-self._jitter, self._jitter)
        if self._running is not None and self.now_us % SAMPLE_US < STEP_US:
            for number in range(len(self.nodes)):
                self._read(number)
                if self._meters[number].is_full:
                    self._report_windows(number, ended=False)
        for number in range(len(self.nodes)):
            if (self.now_us + number * 30_000) % TICK_US < STEP_US:
                self._tick(number)

    def _tick(self, number: int) -> None:
        self._contexts[number].now_us = self.now_us
        self._publish(number)
        if self.is_probing and not self._is_round:
            self.nodes[number].probe(quiet=not self._has_job)
        self._deliver()

    def _advance_checks(self, number: int) -> bool:
        self._contexts[number].now_us = self.now_us
        has_changed = self.nodes[number].checks.advance(
            is_in_round=self._is_round, has_traffic=number in self.busy_nodes
        )
        if has_changed:
            self._publish(number)
            self._send_heartbeat(number)
        return has_changed

    def _send_heartbeat(self, number: int) -> None:
        context, sender = self._contexts[number], self.members[number]
        heartbeat = Heartbeat(
            *(EntryIndex(0), NO_ENTRY, NO_STATE, True, (), (), True, False, False, 0, 0, 0, 0, 0),
            checks_links=context.checks_links,
            is_quiet=context.is_quiet,
        )
        for other, monitor in zip(self._contexts, self.nodes, strict=True):
            if other is not context:
                other.peers.record_message(sender.id, heartbeat, self.now_us)
                monitor.checks.on_heartbeat(sender.node, heartbeat)

    def _publish(self, number: int) -> None:
        cells = self.nodes[number].cells()
        for other in self._contexts:
            other.links.merge(cells)

    def _read(self, number: int) -> None:
        self._meters[number].read(self._connections.readings_of(number), self.now_us)

    def _report_windows(self, number: int, *, ended: bool) -> None:
        windows = self._meters[number].take(ended=ended)
        self._contexts[number].now_us = self.now_us
        if windows:
            self.nodes[number].record_traffic(TrafficSeen(windows))
            self._publish(number)
        self._deliver()

    def _deliver(self) -> None:
        """Deliver messages until no more are sent. Only probes take time."""
        waiting = True
        while waiting:
            waiting = False
            for sender, context in enumerate(self._contexts):
                waiting |= self._advance_checks(sender)
                effects = context.out.take()
                self.checks += [dict(e.fields)["reason"] for e in effects if isinstance(e, Note)]
                waiting |= bool(effects)
                self._transmit(sender, [effect for effect in effects if isinstance(effect, Send)])

    def _transmit(self, sender: int, sends: Iterable[Send]) -> None:
        chunks: dict[int, int] = {}
        for send in sends:
            receiver = NODES.index(send.to.node)
            context = self._contexts[receiver]
            context.now_us = self.now_us
            if isinstance(send.message, ProbeChunk):
                chunks[receiver] = chunks.get(receiver, 0) + send.message.size
                if send.message.number == 0:
                    self.probes.append((self.now_us, sender, receiver))
                rate = self.network.bandwidth_of((sender, receiver))
                context.now_us += int(chunks[receiver] / rate)
            self._dispatch(sender, receiver, send.message)
            context.now_us = self.now_us

    def _dispatch(self, sender: int, receiver: int, message: ControlMessage) -> None:
        node, sender_id = self.nodes[receiver], self.members[sender].id
        match message:
            case ProbeChunk():
                node.on_probe(sender_id, message)
            case ProbeTiming():
                rate = round(1e6 * self.network.bandwidth_of((receiver, sender)))
                node.record_delivery_rate(DeliveryRateSeen(sender_id.node, rate))
                node.on_message(sender_id, message, OtherTraffic.BUSY)
            case _:
                assert isinstance(message, MeasurementMessage), (
                    "link monitors send only measurement messages"
                )
                load = OtherTraffic.UNKNOWN if self._has_job else OtherTraffic.IDLE
                node.on_message(sender_id, message, OtherTraffic.BUSY if self._is_round else load)
                self._publish(receiver)

    def _context(self, me: Member) -> Context:
        durable = DurableState(LINEAGE, EntryIndex(0), Config(self.members))
        context = Context(
            me=me,
            boot=Boot(ClusterId("c" * 32), "test", durable, ()),
            rng=random.Random(1),  # noqa: S311 - seeded, not secret
            out=Outbox(me.id),
            peers=Peers(me.id),
            roster=Roster(me),
            links=LinkTable(),
            lineage=LINEAGE,
            ledger=None,
            durable=durable,
            now_us=self.now_us,
        )
        for member in self.members:
            if member != me:
                context.peers.record_connect(member, self.now_us)
        return context


def _rate(code: int) -> float:
    assert code != CODE_UNKNOWN
    return MIB / cost_ns_per_mib(code) * 1_000
