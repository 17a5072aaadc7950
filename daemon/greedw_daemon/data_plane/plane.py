"""A node's data plane: its bulk connections and the attempt that uses them.

A bulk connection (a "link" in this package) carries one stripe's chunks between two nodes. A stream
is one attempt's sequence of frames on a link, and starts with a ``StreamOpen`` frame.

Rules:

1. At most one attempt runs at a time. Attempts of a lineage are ordered by (entry, ballot), and
   starting one ends the previous one.
2. Every frame identifies its attempt. Frames of an attempt that has ended or was skipped on this
   node are read and discarded. Frames of an attempt that has not started yet stay unread in the
   socket until it does. A neighbor can thus safely run an older or a newer attempt than this node,
   and no frames are buffered in this process.
3. Two neighbors in a stripe share one connection for it, regardless of their roles in its trees.
   The child dials (if each is the other's child, the sender of partial sums does), unless either
   side has already opened a connection for that stripe. A parent replies on the connection on which
   the child opened its stream. Connections outlive attempts. The mesh reverses a dial to a node
   that accepts no connections, which is invisible here.
4. Every attempt ends as finished, failed (reported once, with the peer and the phase), cancelled or
   replaced. Ending never waits for a peer. A peer's protocol violation in one stripe ends the
   attempt in all stripes, and never raises an exception in the caller.
5. Frames that an unfinished attempt has left queued in this process are never sent. They are views
   of memory that the next attempt overwrites, and a neighbor that is unaware of the abort would sum
   them. A connection with such frames is therefore dropped. A stalled connection (one whose sent
   bytes are not acknowledged) is also dropped, before it can delay an attempt.
6. A child that loses a connection before its parent's reply repeats its stream on another one. If
   the parent has already finished the attempt, the result was lost with the connection. The parent
   then drops each such connection, so that the child fails instead of waiting for the result.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, NamedTuple, cast

from greedw_daemon.data_plane.all_reduce import AllReduce
from greedw_daemon.data_plane.attempt_spec import (
    AttemptChunks,
    AttemptKey,
    AttemptMemory,
    AttemptSpec,
    ReceiveSlots,
)
from greedw_daemon.data_plane.dialer import BulkDialer, Dial
from greedw_daemon.data_plane.links import BulkLink, FrameVerdict, LinkKey
from greedw_daemon.data_plane.stripe import StripeReduce
from greedw_daemon.events.spans import SpanRecorder
from greedw_daemon.system.clock import boot_time_s, monotonic_us
from greedw_daemon.system.failures import run_isolated
from greedw_daemon.system.log_setup import get_logger
from greedw_p2p.cluster.node.events import AttemptAborted, AttemptFinished
from greedw_p2p.cluster.node.peers.probing import STALL_THRESHOLD_US
from greedw_p2p.errors import ContributionError, PeerError, ViewMismatchError
from greedw_p2p.ids import Ballot, EntryIndex, LineageId, MemberId, NodeId
from greedw_p2p.limits import TICK_US
from greedw_p2p.links.cell import LinkCell
from greedw_p2p.plan.view import RoundReport
from greedw_p2p.reduction.parts import Contribution, MetricSums
from greedw_p2p.wire.codec import BULK_TYPES, decode
from greedw_p2p.wire.messages import BulkMessage, StreamOpen

__all__ = ["AttemptMemory", "AttemptSpec", "DataPlane"]

log = get_logger()

REDIALS_MAX: Final = 3
"""Maximum number of redials per attempt, parent and stripe after losing a new connection."""

CLOSE_TIMEOUT_S: Final = 1.0

SUSPEND_THRESHOLD_S: Final = (STALL_THRESHOLD_US + 2 * TICK_US) / 1e6
"""Time without a tick that indicates a stopped process or a suspended machine. The node aborts the
attempt at the next tick, and sends none of its partial sums until then."""

IDLE: Final = "idle"
_SUPERSEDED: Final = "the peer opened another connection"


class _Finished(NamedTuple):
    """A finished attempt, and the links that carried its streams."""

    lineage: LineageId | None
    key: AttemptKey
    links: tuple[BulkLink, ...]

    def is_reopened_by(self, link: BulkLink, message: BulkMessage) -> bool:
        """Return whether a frame repeats a stream. A parent's late reply comes on a known link."""
        is_mine = (message.lineage, (message.index, message.ballot)) == (self.lineage, self.key)
        return is_mine and isinstance(message, StreamOpen) and link not in self.links


class DataPlane:
    """Runs the tree all-reduce (reduce, then broadcast), one attempt at a time.

    The callbacks run in the event loop and may re-enter the data plane synchronously.
    """

    def __init__(
        self,
        *,
        me: MemberId,
        dial: Dial,
        name_of: Callable[[NodeId], str],
        on_finished: Callable[[AttemptFinished], None],
        on_aborted: Callable[[AttemptAborted], None],
    ) -> None:
        self.recorder: Final = SpanRecorder()
        self._me = me
        self._name_of = name_of
        self._on_finished = on_finished
        self._on_aborted = on_aborted
        self._links: dict[LinkKey, list[BulkLink]] = {}
        self._all_links: tuple[BulkLink, ...] = ()
        """All links, sorted by peer and stripe; replaced whenever the set changes."""

        self._running: AllReduce | None = None
        self._finished: _Finished | None = None
        self._lineage: LineageId | None = None
        self._old_lineages: tuple[LineageId, ...] = ()
        self._latest_key: AttemptKey | None = None
        self._slots = ReceiveSlots()
        self._chunks: dict[bool, AttemptChunks] = {}
        """The latest chunking of attempts with buckets (True) and without buckets (False)."""

        self._dialer = BulkDialer(dial)
        self._redials: Counter[LinkKey] = Counter()
        self._is_closing = False
        self._sent_by_lost_links = 0
        self._received_by_lost_links = 0
        self._sent_bytes_at_last_finish = 0
        self._last_sent_bytes = 0
        self._last_transfer_us = 0
        self._last_wait_us = 0
        self._last_tick_s: float | None = None

    # -- attempts -------------------------------------------------------------------------------

    def abort_running(self) -> None:
        """Abort any running attempt, so that it stops using the memory of the next attempt."""
        self._abort()

    def begin(self, spec: AttemptSpec, regions: AttemptMemory) -> None:
        """Start an attempt, which must be newer than all previous ones of its lineage."""
        if self._is_closing:
            return
        assert spec.me == self._me
        self._switch_lineage(spec.lineage)
        assert self._latest_key is None or spec.key > self._latest_key, f"{spec.key} is not newer"
        self._abort()
        self._latest_key = spec.key
        self._redials.clear()
        has_buckets = bool(spec.layout.buckets)
        chunks = self._chunks[has_buckets] = AttemptChunks.of(spec, self._chunks.get(has_buckets))
        self._running = AllReduce(
            spec,
            regions,
            chunks,
            self._slots,
            recorder=self.recorder,
            name_of=self._name_of,
            check_not_suspended=self._check_not_suspended,
            on_finished=self._handle_finished,
            on_fault=self._handle_fault,
        )
        self._assign_links(self._running)
        self._retry_held_frames()

    def own_bucket_ready(self, index: EntryIndex, ballot: Ballot, bucket: int) -> None:
        """Release a bucket of local gradients for sending, if that attempt is running."""
        running = self._running_attempt(index, ballot)
        if running is not None and not self._was_suspended():
            running.own_bucket_ready(bucket)

    def own_finished(
        self,
        index: EntryIndex,
        ballot: Ballot,
        contributions: tuple[Contribution, ...],
        metrics: MetricSums,
        report: RoundReport,
        links: Sequence[LinkCell],
    ) -> None:
        """Add the local metrics after the last bucket, if that attempt is running."""
        running = self._running_attempt(index, ballot)
        if running is not None and not self._was_suspended():
            running.own_finished(contributions, metrics, report, links)

    def cancel(self, index: EntryIndex, ballot: Ballot) -> None:
        """End the attempt if it is running, notifying no one; later frames are discarded."""
        if self._running_attempt(index, ballot) is not None:
            self._abort()
            self._retry_held_frames()

    def own_failed(
        self, index: EntryIndex, ballot: Ballot, reason: str, peer: NodeId | None = None
    ) -> None:
        """Abort the attempt, if it is running, because this node cannot deliver its share.

        ``peer`` is the node at fault; None means this node.
        """
        running = self._running_attempt(index, ballot)
        if running is not None:
            self._fail_attempt(running, self._me.node if peer is None else peer, reason)

    def is_running(self, index: EntryIndex, ballot: Ballot) -> bool:
        """Return whether this attempt is running."""
        return self._running_attempt(index, ballot) is not None

    def tick(self, now_us: int) -> None:
        """Drop the abandoned connections, and stalled ones that no running attempt is using."""
        self._check_not_suspended()
        self._last_tick_s = boot_time_s()
        for link in self._all_links:
            run_isolated("checking a connection", partial(self._drop_if_stalled, link, now_us))

    @property
    def progress(self) -> int:
        """Total number of bytes that this process has received or sent; never decreases."""
        links = self._all_links
        received = self._received_by_lost_links + sum(link.received_bytes for link in links)
        return received + self._sent_bytes() - sum(link.queued_bytes for link in links)

    def is_busy(self) -> bool:
        """Return whether any attempt is running."""
        return self._running is not None

    def phase(self) -> str:
        """Describe what the running attempt is waiting for (diagnostic only)."""
        return IDLE if self._running is None else self._running.phase()

    def last_transfer_us(self) -> int:
        """Return the last finished attempt's duration after local computation ended."""
        return self._last_transfer_us

    def last_wait_us(self) -> int:
        """Return the part of ``last_transfer_us`` spent waiting for peers to compute.

        That part ends when the first result chunk arrives.
        """
        return self._last_wait_us

    @property
    def sent_bytes(self) -> int:
        """Bytes sent for the last finished attempt, including failed attempts just before it."""
        return self._last_sent_bytes

    # -- connections ----------------------------------------------------------------------------

    def adopt(self, member: MemberId, stripe: int, transport: asyncio.Transport) -> None:
        """Take over an accepted bulk connection, after its handshake and with reading paused.

        A peer dials only if it has no working connection to this node for the stripe, so any
        existing ones are stale. A stale connection cannot be detected while its reading is paused,
        and its stream would be mistaken for the real one when the peer reopens the stream on the
        new connection.
        """
        if self._is_closing:
            transport.abort()
            return
        running = self._running
        for old in tuple(self._links.get((member.node, stripe), ())):
            old.is_superseded = True
            if running is None or not running.is_using(old):
                old.drop(PeerError(_SUPERSEDED))
        self._add_link((member.node, stripe), transport)
        if running is not None:
            self._assign_links(running)

    def flows(self) -> list[BulkLink]:
        """Return the connections that can carry traffic, for sampling."""
        return [link for link in self._all_links if link.is_open and not link.is_superseded]

    def take_active_peers(self) -> tuple[NodeId, ...]:
        """Return the peers that have sent bytes since the last call, sorted by node id."""
        active = [link for link in self._all_links if link.has_received]
        for link in active:
            link.has_received = False
        return tuple(dict.fromkeys(link.peer for link in active))

    def peer_lost(self, peer: NodeId, reason: str) -> None:
        """Drop all connections to a peer that is gone."""
        for link in self._all_links:
            if link.peer == peer:
                link.drop(PeerError(reason))

    async def close(self) -> None:
        """Abort the attempt, then flush and close every connection."""
        self._is_closing = True
        self._abort()
        links = self._all_links
        self._set_links({})
        await asyncio.gather(*(link.close(CLOSE_TIMEOUT_S) for link in links))
        await self._dialer.close()

    # -- LinkOwner ------------------------------------------------------------------------------

    def frame_announced(
        self, link: BulkLink, kind: int, header: bytes, body_bytes: int
    ) -> memoryview | FrameVerdict:
        """Return a buffer for the body of a frame other than an expected chunk, or SKIP or HOLD."""
        running = self._running
        message = cast("BulkMessage", decode(kind, header, BULK_TYPES))
        if self._finished is not None and self._finished.is_reopened_by(link, message):
            raise PeerError("it has lost the result of a finished attempt")
        verdict = self._classify_frame(message)
        if verdict is not None:
            return verdict
        assert running is not None
        is_reply = running.has_used(link)  # a reply proves that the link delivers
        if (
            isinstance(message, StreamOpen)
            and not is_reply
            and not link.is_delivering(monotonic_us())
        ):
            # The result would be sent over this stalled link. The error drops the link, and the
            # peer redials and resends its data.
            raise PeerError("data sent to it earlier is not being acknowledged")
        try:
            return running.validate_frame(link, message, body_bytes)
        except ViewMismatchError as error:
            # Either node's view may be the wrong one, so abort the attempt but keep the link.
            self._fail_attempt(running, link.peer, str(error))
            return FrameVerdict.SKIP

    def frame_received(self, link: BulkLink) -> None:
        """Pass the completed frame to the running attempt."""
        assert self._running is not None, "the frame was to be skipped when the attempt ended"
        if self._check_not_suspended():
            self._running.handle_frame(link)

    def link_lost(self, link: BulkLink, reason: str) -> None:
        """Remove a lost link; redial or abort the attempt if it depends on the link."""
        self._sent_by_lost_links += link.sent_bytes
        self._received_by_lost_links += link.received_bytes
        key = link.peer, link.stripe
        kept = [other for other in self._links.get(key, ()) if other is not link]
        self._set_links(self._links | {key: kept})
        running = self._running
        if running is None or not running.is_using(link):
            log.debug("bulk link closed", peer=self._name_of(link.peer), reason=reason)
            return
        phase = running.phase()
        if running.release(link):
            self._redials[key] += 1
            if self._redials[key] <= REDIALS_MAX:
                self._assign_links(running)
                return
        self._fail_attempt(running, link.peer, reason, phase)

    # -- internals ------------------------------------------------------------------------------

    def _drop_if_stalled(self, link: BulkLink, now_us: int) -> None:
        is_needed = self._running is not None and self._running.is_using(link)
        if link.is_superseded and link.is_held:
            link.drop(PeerError(_SUPERSEDED))
        elif not link.is_delivering(now_us) and not is_needed:
            link.drop(PeerError("data sent to it is not being acknowledged"))

    def _switch_lineage(self, lineage: LineageId) -> None:
        """Switch to a new lineage; all attempts of older lineages count as ended."""
        if lineage == self._lineage:
            return
        if self._lineage is not None:
            self._old_lineages += (self._lineage,)
        self._lineage, self._latest_key = lineage, None

    def _classify_frame(self, message: BulkMessage) -> FrameVerdict | None:
        """Return None for a frame of the running attempt, SKIP if older and HOLD if newer."""
        if message.lineage != self._lineage:
            return FrameVerdict.SKIP if message.lineage in self._old_lineages else FrameVerdict.HOLD
        key = message.index, message.ballot
        if self._running is not None and key == self._running.key:
            return None
        return (
            FrameVerdict.HOLD
            if self._latest_key is None or key > self._latest_key
            else FrameVerdict.SKIP
        )

    def _running_attempt(self, index: EntryIndex, ballot: Ballot) -> AllReduce | None:
        """Return the running attempt if it has this index and ballot, else None."""
        running = self._running
        return running if running is not None and running.key == (index, ballot) else None

    def _handle_finished(self, running: AllReduce, finished: AttemptFinished) -> None:
        """Record the attempt's timing and traffic, and report its completion."""
        if running is not self._running:
            return
        links = tuple(filter(running.has_used, self._all_links))
        self._finished = _Finished(self._lineage, running.key, links)
        self._end()
        self._last_transfer_us = running.transfer_us
        self._last_wait_us = running.wait_us
        sent = self._sent_bytes()
        self._last_sent_bytes, self._sent_bytes_at_last_finish = (
            sent - self._sent_bytes_at_last_finish,
            sent,
        )
        self._on_finished(finished)

    def _handle_fault(
        self, running: AllReduce, stripe: StripeReduce, link: BulkLink | None, error: PeerError
    ) -> None:
        """End an attempt in which a peer violated the plan."""
        if running is not self._running:
            return
        if isinstance(error, ContributionError):
            children = stripe.spec.up_children
            faulty_peer = self._me.node if error.child is None else children[error.child]
            self._fail_attempt(running, faulty_peer, str(error))
        else:
            assert link is not None, f"no link to attribute the error to: {error}"
            link.drop(error)

    def _fail_attempt(
        self, running: AllReduce, peer: NodeId, reason: str, phase: str | None = None
    ) -> None:
        """End the running attempt and report the peer at fault and the phase."""
        index, ballot = running.key
        phase = running.phase() if phase is None else phase
        self._abort()
        log.warning(
            "attempt broken",
            entry=index,
            ballot=ballot.number,
            peer=self._name_of(peer),
            phase=phase,
            reason=reason,
        )
        self._on_aborted(AttemptAborted(index, ballot, peer, phase, reason))
        self._retry_held_frames()

    def _was_suspended(self) -> bool:
        """Return whether the tick is so late that the peers have continued without this node."""
        return (
            self._last_tick_s is not None
            and boot_time_s() - self._last_tick_s > SUSPEND_THRESHOLD_S
        )

    def _check_not_suspended(self) -> bool:
        """Return whether the process ran without suspension; if not, abort the attempt."""
        was_suspended = self._was_suspended()
        if was_suspended:
            self._abort_after_suspend()
        return not was_suspended

    def _abort_after_suspend(self) -> None:
        """Abort the attempt that was running during a suspension, and drop the links it used.

        Downstream neighbors are waiting for this node to forward the result, and stop waiting only
        when their link is dropped. While they lack the result they cannot take part in the next
        entry, which would stall the cluster for 5 s.
        """
        running = self._running
        self._end()
        if running is not None:
            for link in self._all_links:
                if running.has_used(link):
                    link.drop(PeerError("this node was stalled"))

    def _abort(self) -> None:
        """Abort the running attempt, if any, and drop links with queued frames (rule 5)."""
        running = self._running
        if running is not None:
            self._end()
            for link in self._all_links:
                if running.has_used(link) and link.queued_bytes:
                    link.drop(
                        PeerError("the attempt was aborted before the peer had read all data")
                    )

    def _end(self) -> None:
        """Stop the running attempt, if any, so that incoming data cannot reach its memory."""
        if self._running is not None:
            self._running.has_ended = True
        self._running = None
        self._dialer.stop_all()
        for link in self._all_links:
            link.cancel_receive()
            if link.is_superseded:
                link.drop(PeerError(_SUPERSEDED))

    def _set_links(self, links: dict[LinkKey, list[BulkLink]]) -> None:
        self._links = {key: links[key] for key in sorted(links) if links[key]}
        self._all_links = tuple(link for same in self._links.values() for link in same)

    def _sent_bytes(self) -> int:
        """Return the number of bytes sent since this incarnation started."""
        return self._sent_by_lost_links + sum(link.sent_bytes for link in self._all_links)

    def _retry_held_frames(self) -> None:
        """Retry every held frame, because its attempt may have started or ended."""
        for link in self._all_links:
            link.retry()

    # -- links to parents -----------------------------------------------------------------------

    def _assign_links(self, running: AllReduce) -> None:
        """Give the attempt its missing links, reusing open connections or dialing new ones."""
        for key in running.missing_links():
            link = self._usable_link(key)
            if running is not self._running:
                return  # dropping a link aborted the attempt
            if link is not None:
                self._dialer.stop(key)
                running.use_link(link)
            else:
                on_connected = partial(self._dial_succeeded, running, key)
                self._dialer.start(key, on_connected, partial(self._dial_failed, running, key))

    def _dial_succeeded(
        self, running: AllReduce, key: LinkKey, transport: asyncio.Transport
    ) -> None:
        self._add_link(key, transport)
        self._assign_links(running)

    def _dial_failed(self, running: AllReduce, key: LinkKey, reason: str) -> None:
        self._fail_attempt(running, key[0], reason, f"connecting to {self._name_of(key[0])}")

    def _usable_link(self, key: LinkKey) -> BulkLink | None:
        """Return a connection that is delivering data, dropping any stalled ones found."""
        for link in tuple(self._links.get(key, ())):
            if link.is_delivering(monotonic_us()):
                return link
            if link.is_open:
                link.drop(PeerError("data sent to it earlier is not being acknowledged"))
        return None

    def _add_link(self, key: LinkKey, transport: asyncio.Transport) -> None:
        """Register a connection and start reading from it."""
        link = BulkLink(*key, self)
        self._set_links(self._links | {key: [*self._links.get(key, ()), link]})
        link.attach(transport)
