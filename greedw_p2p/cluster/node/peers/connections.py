"""Peer connections: dialing, heartbeats, and gossip of membership and link measurements.

Rules:

1. In each pair, the node with the smaller id dials. The other node dials after a grace period. A
   joining node always dials immediately, because no other node knows it yet.
2. Heartbeats go to the connected peers on the schedule of ``membership.heartbeat``. They echo the
   peer's timestamp to measure the round-trip time.
3. On a new connection, each side sends all its membership updates but only its own link
   measurements. A node that is connected to all others then has all measurements, and forming a
   cluster of n nodes transfers O(n³) link measurements rather than O(n⁴). Later updates are
   retransmitted a bounded number of times, to a few peers per tick. A full exchange every
   ``FULL_EXCHANGE_TICKS`` repairs losses. Between members it omits the view's measurements, which
   each takes from its own log.
4. Nodes that were known at startup, or were dropped from this node's lineage, are dialed
   indefinitely, at least once a minute, so that two lineages of one cluster discover each other.
5. Incomplete measurements of a peer are discarded when it disconnects, and all its measurements
   when it is removed. Members ignore gossiped measurements of a removed node, which would otherwise
   circulate forever.
"""

from dataclasses import dataclass, field

import msgspec

from greedw_p2p.cluster.membership.dissemination import TransmitQueue
from greedw_p2p.cluster.membership.gossip_update import Liveness
from greedw_p2p.cluster.membership.heartbeat import Heartbeat, HeartbeatSchedule, StorageReport
from greedw_p2p.cluster.membership.peers import Peer
from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.effects import Dial
from greedw_p2p.cluster.node.events import StorageReported
from greedw_p2p.cluster.node.peers.link_monitor import LinkMonitor
from greedw_p2p.config import Member
from greedw_p2p.description.spec import STEPS_MAX
from greedw_p2p.ids import NO_ENTRY, NO_STATE, EntryIndex, MemberId, NodeId
from greedw_p2p.limits import MEMBERS_MAX, TICK_US
from greedw_p2p.links.cell import LinkCell
from greedw_p2p.wire.messages import CatchUp, Gossip

DIAL_GRACE_TICKS = 4
DIAL_BACKOFF_TICKS_MAX = 16
DIAL_TRIES_MAX = 10
"""Maximum number of attempts to dial a non-member. Members are dialed indefinitely."""

FORMER_MEMBER_DIAL_INTERVAL_US = 60_000_000
"""Interval between attempts to dial a former member of this cluster (rule 4)."""

GOSSIP_FANOUT = 3
FULL_EXCHANGE_TICKS = 40
CELLS_PER_MESSAGE = 256


@dataclass(slots=True)
class _DialTarget:
    """A node to connect to, and the time of the next attempt."""

    member: Member
    next_us: int
    failures: int = 0


@dataclass(slots=True)
class _PeerTimestamp:
    """A peer's newest heartbeat timestamp and its arrival time, for the echo."""

    stamp_us: int = 0
    received_us: int = 0


@dataclass(slots=True)
class _ConnectionState:
    targets: dict[NodeId, _DialTarget] = field(default_factory=dict[NodeId, _DialTarget])
    timestamps: dict[MemberId, _PeerTimestamp] = field(
        default_factory=dict[MemberId, _PeerTimestamp]
    )


class PeerConnections:
    """Dials peers and exchanges heartbeats and gossip with them."""

    def __init__(self, context: Context, link_monitor: LinkMonitor) -> None:
        self._context = context
        self._state = _ConnectionState()
        self._schedule = HeartbeatSchedule(context.me.node)
        self._link_monitor = link_monitor
        self._cell_updates: TransmitQueue[tuple[str, str], LinkCell] = TransmitQueue()
        self._ticks = 0
        for member in context.boot.contacts:
            self._add_target(member)

    def tick(self) -> None:
        """Update the dial targets, then dial, send heartbeats, gossip and request entries."""
        self._ticks += 1
        self._update_targets()
        self._trim_roster()
        self._prune_measurements()
        self.publish_measurements()
        self._dial()
        self._send_scheduled_heartbeats()
        self._gossip()
        self._request_entries()

    def connected(self, member: Member) -> None:
        """Send the first heartbeat and gossip on a new connection."""
        context = self._context
        context.roster.record_alive(member)
        self._add_target(member)
        self._state.targets[member.node].failures = 0
        context.out.send(member.id, self._addressed_to(self._heartbeat(), member.id))
        own = context.links.written_by(context.me.node)
        context.out.send(member.id, Gossip(context.roster.all_updates(), own, requests_reply=False))

    def disconnected(self, peer: MemberId) -> None:
        """Discard the timestamp that was received on the closed connection."""
        self._state.timestamps.pop(peer, None)

    def dial_failed(self, node: NodeId) -> None:
        """Schedule the next attempt with exponential backoff and jitter."""
        target = self._state.targets.get(node)
        if target is not None:
            target.failures += 1
            wait_us = min(DIAL_BACKOFF_TICKS_MAX, 1 << min(target.failures, 8)) * TICK_US
            if target.failures > DIAL_TRIES_MAX and not self._is_required(node):
                wait_us = FORMER_MEMBER_DIAL_INTERVAL_US
            target.next_us = self._context.now_us + wait_us + self._context.rng.randrange(TICK_US)

    def on_heartbeat(self, sender: MemberId, heartbeat: Heartbeat) -> None:
        """Measure the round-trip time from the echo, and store the timestamp to echo back."""
        now_us = self._context.now_us
        self._link_monitor.checks.on_heartbeat(sender.node, heartbeat)
        if heartbeat.echo_us:
            rtt_us = now_us - heartbeat.echo_us - heartbeat.echo_delay_us
            if rtt_us >= 0:
                self._link_monitor.record_rtt(sender.node, rtt_us)
                self._context.peers.record_rtt(sender, rtt_us, heartbeat.echo_us)
        self._state.timestamps[sender] = _PeerTimestamp(heartbeat.sent_us, now_us)

    def on_gossip(self, sender: MemberId, gossip: Gossip) -> None:
        """Merge a peer's gossip, and reply with the full state if the peer requests it."""
        context = self._context
        for member in context.roster.merge(gossip.updates):
            self._add_target(member)
        self._merge_cells(self._filter_known_cells(gossip.links))
        if gossip.requests_reply:
            self._send_full_state(sender, requests_reply=False)

    def publish_measurements(self) -> None:
        """Add this node's measurements to the link table, for gossip and the next attempt."""
        self._merge_cells(self._link_monitor.cells())

    def _merge_cells(self, cells: tuple[LinkCell, ...]) -> None:
        """Merge cells into the link table, and queue the new ones for gossip."""
        changed = self._context.links.merge(cells)
        self._context.link_ages.record_received(changed, self._context.now_us)
        for cell in changed:
            self._cell_updates.put((cell.writer, cell.peer), cell)

    def _add_target(self, member: Member) -> None:
        """Add a node to the dial targets, or update it to its newest incarnation."""
        context = self._context
        if member.node == context.me.node:
            return
        target = self._state.targets.get(member.node)
        if target is None:
            dials = context.me.node < member.node or not context.is_member
            grace_us = 0 if dials else DIAL_GRACE_TICKS * TICK_US
            self._state.targets[member.node] = _DialTarget(member, context.now_us + grace_us)
        elif target.member.incarnation < member.incarnation:
            target.member = member
            target.failures = 0

    def _update_targets(self) -> None:
        """Add all members as targets; drop non-members that have left or never respond."""
        config = self._context.config
        for member in () if config is None else config.members:
            self._add_target(member)
        for node, target in sorted(self._state.targets.items()):
            if config is not None and config.find(node) is not None:
                continue
            update = self._context.roster.update_of(node)
            has_left = update is not None and update.liveness is Liveness.LEFT
            peer = self._context.peers.find(node)
            if peer is not None and peer.connected:
                continue
            is_exhausted = target.failures >= DIAL_TRIES_MAX and node not in self._former_members()
            if self._context.is_member and (has_left or is_exhausted):
                del self._state.targets[node]
                self._link_monitor.discard(node)

    def _is_required(self, node: NodeId) -> bool:
        """Return whether to keep dialing a node at the normal rate.

        This applies to every member, and to every node while this node is not a member.
        """
        config = self._context.config
        return not self._context.is_member or (config is not None and config.find(node) is not None)

    def _former_members(self) -> frozenset[NodeId]:
        """Return the nodes that are known to have belonged to this cluster (rule 4)."""
        known = (*self._context.boot.contacts, *self._context.durable.excluded)
        return frozenset(member.node for member in known)

    def _trim_roster(self) -> None:
        """Trim the roster to fit into one message, keeping members and connected peers."""
        context = self._context
        config = context.config
        excess = len(context.roster) - MEMBERS_MAX
        for node in context.roster.least_alive_first() if excess > 0 else ():
            peer = context.peers.find(node)
            is_member = config is not None and config.find(node) is not None
            if is_member or (peer is not None and peer.connected):
                continue
            context.roster.discard(node)
            context.peers.discard(node)
            self._state.targets.pop(node, None)
            excess -= 1
            if excess == 0:
                return

    def _prune_measurements(self) -> None:
        """Discard incomplete measurements of disconnected peers.

        A member also periodically discards all measurements of removed nodes.
        """
        for node in sorted(self._state.targets):
            peer = self._context.peers.find(node)
            if peer is None or not peer.connected:
                self._link_monitor.discard_incomplete(node)
        if self._context.is_member and self._ticks % FULL_EXCHANGE_TICKS == 0:
            removed = self._context.links.nodes() - self._known_nodes()
            self._context.links.discard(removed)
            self._context.link_ages.discard(removed)

    def _known_nodes(self) -> frozenset[NodeId]:
        return frozenset((*self._state.targets, self._context.me.node))

    def _filter_known_cells(self, cells: tuple[LinkCell, ...]) -> tuple[LinkCell, ...]:
        """Return the cells between known nodes. A joining node knows no nodes yet and takes all."""
        if not self._context.is_member:
            return cells
        known = self._known_nodes()
        return tuple([cell for cell in cells if cell.writer in known and cell.peer in known])

    def _dial(self) -> None:
        context = self._context
        for node, target in sorted(self._state.targets.items()):
            peer = context.peers.find(node)
            if (peer is not None and peer.connected) or context.now_us < target.next_us:
                continue
            # Count the attempt as failed until it succeeds, so that it is also retried if no result
            # arrives.
            self.dial_failed(node)
            context.out.emit(Dial(node, target.member.address))

    def send_heartbeats(self) -> None:
        """Send a heartbeat to every connected peer immediately."""
        heartbeat = self._heartbeat()
        for peer in self._connected_peers():
            self._context.out.send(peer.member.id, self._addressed_to(heartbeat, peer.member.id))

    def _send_scheduled_heartbeats(self) -> None:
        heartbeat = self._heartbeat()
        connected = tuple(peer.member.id for peer in self._connected_peers())
        leader = None if self._context.ledger is None else self._context.ledger.leader
        for peer in self._schedule.recipients(heartbeat, connected, leader):
            self._context.out.send(peer, self._addressed_to(heartbeat, peer))

    def send_heartbeat(self, to: MemberId) -> None:
        """Send a heartbeat to one peer immediately."""
        self._context.out.send(to, self._addressed_to(self._heartbeat(), to))

    def report_storage(self, event: StorageReported) -> None:
        """Record this node's disk space, and send a change to the leader, which may be waiting."""
        context, leader = self._context, self._context.leader
        # Peers reject a heartbeat with a number that is out of range.
        rounds_max = event.rounds_max and min(max(event.rounds_max, 0), STEPS_MAX)
        missing = min(max(event.missing_bytes, 0), 2**60)
        before, context.storage = context.storage, StorageReport(event.job, rounds_max, missing)
        is_new = before is None or (before.job, before.rounds_max) != (event.job, rounds_max)
        if is_new and leader is not None and leader != context.id:
            self.send_heartbeat(leader)

    def _addressed_to(self, heartbeat: Heartbeat, peer: MemberId) -> Heartbeat:
        """Return the heartbeat with an echo of the peer's newest timestamp.

        A suspected non-member also learns that its messages do not arrive. It would otherwise wait
        for the replies to its requests.
        """
        known, listed = self._context.peers.get(peer), heartbeat.unreachable
        if known is not None and known.is_suspected and peer.node not in listed:
            listed = tuple(sorted((peer.node, *listed[: MEMBERS_MAX - 1])))
            heartbeat = msgspec.structs.replace(heartbeat, unreachable=listed)
        timestamp = self._state.timestamps.get(peer)
        if timestamp is None or not timestamp.stamp_us:
            return heartbeat
        return msgspec.structs.replace(
            heartbeat,
            echo_us=timestamp.stamp_us,
            echo_delay_us=max(0, self._context.now_us - timestamp.received_us),
        )

    def _heartbeat(self) -> Heartbeat:
        context = self._context
        ledger = context.ledger
        job = None if ledger is None else ledger.running_job
        return Heartbeat(
            committed=EntryIndex(0) if ledger is None else ledger.index,
            entry_id=NO_ENTRY if ledger is None else ledger.entry_id,
            state=context.reported_state if context.state is not None else NO_STATE,
            capable=context.is_capable,
            unreachable=() if ledger is None else context.peers.unreachable_nodes(ledger.config),
            newcomers=context.peers.admission_requests(context.config) if context.is_member else (),
            reaches_quorum=context.reaches_quorum,
            requests_admission=not context.is_member and not context.leaving,
            leaving=context.leaving,
            progress=context.progress,
            reserved=0,
            sent_us=context.now_us,
            echo_us=0,
            echo_delay_us=0,
            timing=None if job is None else context.timing,
            allowed_percent=context.allowed_percent,
            rounding_signature=context.rounding_signature,
            requests_hold=context.requests_hold,
            held_for=context.held_for,
            device=context.device,
            live=context.live,
            stored_jobs=context.stored_jobs,
            storage=context.storage,
            disk_shortage=context.disk_shortage,
            checks_links=context.checks_links,
            is_quiet=context.is_quiet,
        )

    def _gossip(self) -> None:
        context = self._context
        connected = self._connected_peers()
        if not connected:
            return
        if self._ticks % FULL_EXCHANGE_TICKS == 0:
            if context.ledger is not None:
                context.links.merge(context.ledger.view.links)
            partner = connected[context.rng.randrange(len(connected))]
            self._send_full_state(partner.member.id, requests_reply=True)
            return
        if not context.roster.has_pending_updates and not self._cell_updates:
            return
        chosen = context.rng.sample(connected, min(GOSSIP_FANOUT, len(connected)))
        for peer in chosen:
            updates = context.roster.take_updates()
            cells = self._cell_updates.take(CELLS_PER_MESSAGE, len(connected) + 1)
            if updates or cells:
                context.out.send(peer.member.id, Gossip(updates, cells, requests_reply=False))

    def _send_full_state(self, to: MemberId, *, requests_reply: bool) -> None:
        """Send all known state in messages of bounded size. Only the last may request a reply."""
        context = self._context
        cells = context.links.cells()
        if context.ledger is not None and to in context.ledger.config:
            cells = context.links.newer_than(context.ledger.view.links)
        pieces = [
            cells[start : start + CELLS_PER_MESSAGE]
            for start in range(0, len(cells), CELLS_PER_MESSAGE)
        ]
        *first, last = pieces or [()]
        for piece in first:
            context.out.send(to, Gossip((), piece, requests_reply=False))
        context.out.send(to, Gossip(context.roster.all_updates(), last, requests_reply))

    def _request_entries(self) -> None:
        """Request missing log entries from the reachable peer that is furthest ahead."""
        context = self._context
        mine = -1 if context.ledger is None else context.ledger.index
        ahead = [
            (peer.reachable, peer.committed, peer.member.node, peer)
            for peer in self._connected_peers()
            if peer.heartbeat is not None and peer.heartbeat.entry_id and peer.committed > mine
        ]
        if ahead:
            peer = max(ahead, key=lambda item: item[:3])[3]
            context.out.send(
                peer.member.id, CatchUp(EntryIndex(max(mine, 0)), newest_only=mine < 0)
            )

    def _connected_peers(self) -> list[Peer]:
        return [peer for peer in self._context.peers.all() if peer.connected]
