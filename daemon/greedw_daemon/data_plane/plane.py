"""The data plane of a node: its bulk connections, and the attempt that uses them.

Rules
-----

1. At most one attempt runs. Attempts of a lineage are ordered by (entry, ballot); beginning one
   ends whatever ran before.
2. A frame says which attempt it belongs to. Frames of an attempt that ended here, or was passed
   over, are read and forgotten; frames of one that has not begun here stay unread in the socket
   until it does. So a neighbour may be ahead or behind without harm, at no cost in memory.
3. Two neighbours of a stripe have one connection for it, whatever they are to each other in its
   trees. The child dials (where each is the other's child, who sends sums), unless a connection for
   that stripe is open already, whoever opened it. A parent answers on the connection on which the
   child's stream was opened. Connections outlive attempts.
4. Every attempt ends: finished, broken (told once, with the peer and the phase), cancelled, or
   replaced, always at once: no end waits for a peer. What a peer does wrong in one stripe ends the
   attempt in all, and never raises into the caller.
5. What an attempt that did not finish has left in a queue of this process is never sent: it is a
   view of memory that the next attempt writes, and a neighbour that has not heard of the end yet
   would sum it. So that connection is cut. So is one on which nothing arrives any more, before an
   attempt can be held up by it.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, cast

from greedw_daemon.data_plane.all_reduce import AllReduce
from greedw_daemon.data_plane.links import BulkLink, FrameVerdict, LinkKey
from greedw_daemon.data_plane.order import AttemptKey, AttemptMemory, AttemptOrder, Pieces, Slots
from greedw_daemon.data_plane.seeking import Dial, Seekers
from greedw_daemon.data_plane.stripe import StripeReduce
from greedw_daemon.spans import SpanRecorder
from greedw_daemon.system.clock import boot_time_s, monotonic_us
from greedw_daemon.system.failures import carry_on
from greedw_daemon.system.log_setup import get_logger
from greedw_p2p.errors import ContributionError, PeerError, ViewMismatchError
from greedw_p2p.ids import Ballot, EntryIndex, LineageId, MemberId, NodeId
from greedw_p2p.limits import TICK_US
from greedw_p2p.links.cell import LinkCell
from greedw_p2p.node.events import AttemptBroken, AttemptFinished
from greedw_p2p.node.peers.vigilance import ASLEEP_US
from greedw_p2p.reduction.parts import Contribution, Tally
from greedw_p2p.view import RoundReport
from greedw_p2p.wire.codec import BULK_TYPES, decode
from greedw_p2p.wire.messages import BulkMessage, StreamOpen

__all__ = ["AttemptMemory", "AttemptOrder", "DataPlane"]

log = get_logger()

REDIALS_MAX: Final = 3
"""Times that an attempt may lose a fresh connection to a parent, per stripe, and seek another."""

CLOSE_TIMEOUT_S: Final = 1.0

SLEPT_S: Final = (ASLEEP_US + 2 * TICK_US) / 1e6
"""After so long without a tick this process was stopped, or its machine suspended. The node gives
the attempt up at the tick that is due, and no sum of it leaves before that."""

IDLE: Final = "idle"
_SUPERSEDED: Final = "the peer opened another connection"


class DataPlane:
    """Sums up the trees and spreads the result, one attempt at a time.

    The callbacks run in the event loop and may call back at once.
    """

    def __init__(
        self,
        *,
        me: MemberId,
        dial: Dial,
        name_of: Callable[[NodeId], str],
        on_finished: Callable[[AttemptFinished], None],
        on_broken: Callable[[AttemptBroken], None],
    ) -> None:
        self.recorder: Final = SpanRecorder()
        self._me = me
        self._name_of = name_of
        self._on_finished = on_finished
        self._on_broken = on_broken
        self._links: dict[LinkKey, list[BulkLink]] = {}
        self._every: tuple[BulkLink, ...] = ()
        """All of those, by peer and stripe; replaced when they change."""

        self._running: AllReduce | None = None
        self._lineage: LineageId | None = None
        self._old_lineages: tuple[LineageId, ...] = ()
        self._newest: AttemptKey | None = None
        self._slots = Slots()
        self._pieces: dict[bool, Pieces] = {}
        """The newest ones of attempts that sum something, and of those that do not."""

        self._seekers = Seekers(dial)
        self._redials: Counter[LinkKey] = Counter()
        self._is_closing = False
        self._sent_by_lost_links = 0
        self._received_by_lost_links = 0
        self._sent_before = 0
        self._last_sent_bytes = 0
        self._last_transfer_us = 0
        self._last_wait_us = 0
        self._ticked_s: float | None = None

    # -- attempts -------------------------------------------------------------------------------

    def make_way(self) -> None:
        """End whatever runs: nothing is read any more of the memory that the next attempt uses."""
        self._give_up()

    def begin(
        self,
        order: AttemptOrder,
        regions: AttemptMemory,
        on_bucket: Callable[[int], None] | None = None,
    ) -> None:
        """Take part in an attempt from now on; it must be newer than all before it.

        ``on_bucket`` is told of each bucket of the result that is whole here (``Arrivals``).
        """
        if self._is_closing:
            return
        assert order.me == self._me
        self._move_to(order.lineage)
        assert self._newest is None or order.key > self._newest, f"{order.key} is not newer"
        self._give_up()
        self._newest = order.key
        self._redials.clear()
        sums = bool(order.layout.buckets)
        pieces = self._pieces[sums] = Pieces.of(order, self._pieces.get(sums))
        self._running = AllReduce(
            order,
            regions,
            pieces,
            self._slots,
            recorder=self.recorder,
            name_of=self._name_of,
            is_awake=self._is_awake,
            on_finished=self._finished,
            on_fault=self._faulted,
            on_bucket=on_bucket,
        )
        self._find_links(self._running)
        self._retry_all()

    def own_bucket_ready(self, index: EntryIndex, ballot: Ballot, bucket: int) -> None:
        """Let a bucket of the own sums go up; ignored unless that attempt runs."""
        running = self._run_of(index, ballot)
        if running is not None and not self._has_slept():
            running.own_bucket_ready(bucket)

    def own_finished(
        self,
        index: EntryIndex,
        ballot: Ballot,
        contributions: tuple[Contribution, ...],
        outcome: Tally,
        report: RoundReport,
        links: Sequence[LinkCell],
    ) -> None:
        """Add the own figures, after the last bucket; ignored unless that attempt runs."""
        running = self._run_of(index, ballot)
        if running is not None and not self._has_slept():
            running.own_finished(contributions, outcome, report, links)

    def cancel(self, index: EntryIndex, ballot: Ballot) -> None:
        """End the attempt if it runs. Nobody is told; what peers still send is forgotten."""
        if self._run_of(index, ballot) is not None:
            self._give_up()
            self._retry_all()

    def own_failed(
        self, index: EntryIndex, ballot: Ballot, reason: str, peer: NodeId | None = None
    ) -> None:
        """Break the attempt, if it runs, because this node's own share will not come.

        ``peer`` is at fault, this node itself where that is None.
        """
        running = self._run_of(index, ballot)
        if running is not None:
            self._break(running, self._me.node if peer is None else peer, reason)

    def is_running(self, index: EntryIndex, ballot: Ballot) -> bool:
        """Tell whether this attempt runs."""
        return self._run_of(index, ballot) is not None

    def tick(self, now_us: int) -> None:
        """Look for connections on which nothing arrives; those that no attempt needs are cut."""
        self._is_awake()
        self._ticked_s = boot_time_s()
        for link in self._every:
            carry_on("looking after a connection", partial(self._look_after, link, now_us))

    @property
    def progress(self) -> int:
        """Bytes that were taken in or left this process; it only grows."""
        links = self._every
        received = self._received_by_lost_links + sum(link.received_bytes for link in links)
        return received + self._sent_bytes() - sum(link.queued_bytes for link in links)

    def is_at_work(self) -> bool:
        """Tell whether an attempt runs here."""
        return self._running is not None

    def phase(self) -> str:
        """Say what the running attempt waits for, for people."""
        return IDLE if self._running is None else self._running.phase()

    def last_transfer_us(self) -> int:
        """From the end of the own computation to the end of the attempt that finished last."""
        return self._last_transfer_us

    def last_wait_us(self) -> int:
        """The part of it in which nothing of the result had come yet: others were computing."""
        return self._last_wait_us

    @property
    def sent_bytes(self) -> int:
        """Bytes sent for the attempt that finished last, with those of attempts lost before it."""
        return self._last_sent_bytes

    # -- connections ----------------------------------------------------------------------------

    def adopt(self, member: MemberId, stripe: int, transport: asyncio.Transport) -> None:
        """Take over an accepted bulk connection for a stripe: handshake done, reading paused.

        Who dials has no other connection to us for that stripe that works, so those that are left
        here are dead ends. A dead end does not show while its reading is paused, but its stream,
        opened once more on the new connection, would be taken for the real one.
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
            self._find_links(running)

    def flows(self) -> list[BulkLink]:
        """Return the connections on which something may move, for sampling."""
        return [link for link in self._every if link.is_open and not link.is_superseded]

    def take_heard(self) -> tuple[NodeId, ...]:
        """Return the peers from which bytes came in since this was last asked, by node id."""
        spoken = [link for link in self._every if link.has_spoken]
        for link in spoken:
            link.has_spoken = False
        return tuple(dict.fromkeys(link.peer for link in spoken))

    def peer_lost(self, peer: NodeId, reason: str) -> None:
        """Drop the connections to a peer of which nothing is expected any more."""
        for link in self._every:
            if link.peer == peer:
                link.drop(PeerError(reason))

    async def close(self) -> None:
        """End the attempt, send what is queued, close every connection."""
        self._is_closing = True
        self._give_up()
        links = self._every
        self._set_links({})
        await asyncio.gather(*(link.close(CLOSE_TIMEOUT_S) for link in links))
        await self._seekers.close()

    # -- LinkOwner ------------------------------------------------------------------------------

    def frame_announced(
        self, link: BulkLink, kind: int, header: bytes, body_bytes: int
    ) -> memoryview | FrameVerdict:
        """Say where a frame's body goes that no attempt was waiting for as the next."""
        running = self._running
        message = cast("BulkMessage", decode(kind, header, BULK_TYPES))
        verdict = self._verdict_on(message)
        if verdict is not None:
            return verdict
        assert running is not None
        is_answer = running.has_used(link)  # then what was sent has arrived
        if isinstance(message, StreamOpen) and not is_answer and not link.delivers(monotonic_us()):
            # The result would have to go down on it. The peer dials again, at no loss.
            raise PeerError("nothing that was sent to it before arrives")
        try:
            return running.announced(link, message, body_bytes)
        except ViewMismatchError as error:
            # The peer speaks properly and may be right: it is the attempt that is lost.
            self._break(running, link.peer, str(error))
            return FrameVerdict.SKIP

    def frame_received(self, link: BulkLink) -> None:
        """Pass on that the announced frame is whole."""
        assert self._running is not None, "the frame was to be skipped when the attempt ended"
        if self._is_awake():
            self._running.received(link)

    def link_lost(self, link: BulkLink, reason: str) -> None:
        """Drop a connection; the attempt breaks if it depends on it."""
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
                self._find_links(running)
                return
        self._break(running, link.peer, reason, phase)

    # -- inside ---------------------------------------------------------------------------------

    def _look_after(self, link: BulkLink, now_us: int) -> None:
        is_needed = self._running is not None and self._running.is_using(link)
        if not link.delivers(now_us) and not is_needed:
            link.drop(PeerError("nothing that was sent to it arrives"))

    def _move_to(self, lineage: LineageId) -> None:
        """Note the lineage of the attempts to come; attempts of older ones are over."""
        if lineage == self._lineage:
            return
        if self._lineage is not None:
            self._old_lineages += (self._lineage,)
        self._lineage, self._newest = lineage, None

    def _verdict_on(self, message: BulkMessage) -> FrameVerdict | None:
        """Tell a frame of the running attempt (None) from those of older and of newer ones."""
        if message.lineage != self._lineage:
            return FrameVerdict.SKIP if message.lineage in self._old_lineages else FrameVerdict.HOLD
        key = message.index, message.ballot
        if self._running is not None and key == self._running.key:
            return None
        return (
            FrameVerdict.HOLD if self._newest is None or key > self._newest else FrameVerdict.SKIP
        )

    def _run_of(self, index: EntryIndex, ballot: Ballot) -> AllReduce | None:
        """Return the running attempt if it is this one."""
        running = self._running
        return running if running is not None and running.key == (index, ballot) else None

    def _finished(self, running: AllReduce, finished: AttemptFinished) -> None:
        """Note the figures and tell that the result is whole."""
        if running is not self._running:
            return
        self._end()
        self._last_transfer_us = running.transfer_us
        self._last_wait_us = running.wait_us
        sent = self._sent_bytes()
        self._last_sent_bytes, self._sent_before = sent - self._sent_before, sent
        self._on_finished(finished)

    def _faulted(
        self, running: AllReduce, stripe: StripeReduce, link: BulkLink | None, error: PeerError
    ) -> None:
        """End an attempt in which a peer did what the plan does not allow."""
        if running is not self._running:
            return
        if isinstance(error, ContributionError):
            children = stripe.order.up_children
            blamed = self._me.node if error.child is None else children[error.child]
            self._break(running, blamed, str(error))
        else:
            assert link is not None, f"nobody to blame for: {error}"
            link.drop(error)

    def _break(
        self, running: AllReduce, peer: NodeId, reason: str, phase: str | None = None
    ) -> None:
        """End the running attempt and tell whom it broke on, and in which phase."""
        index, ballot = running.key
        phase = running.phase() if phase is None else phase
        self._give_up()
        log.warning(
            "attempt broken",
            entry=index,
            ballot=ballot.number,
            peer=self._name_of(peer),
            phase=phase,
            reason=reason,
        )
        self._on_broken(AttemptBroken(index, ballot, peer, phase, reason))
        self._retry_all()

    def _has_slept(self) -> bool:
        """Tell whether a tick is so late that the others have gone on without this node."""
        return self._ticked_s is not None and boot_time_s() - self._ticked_s > SLEPT_S

    def _is_awake(self) -> bool:
        """Give the attempt up if this process was stopped meanwhile, before it sends anything."""
        slept = self._has_slept()
        if slept:
            self._forsake()
        return not slept

    def _forsake(self) -> None:
        """Give up an attempt that went on without this node, and let its neighbours know at once.

        Who is below waits for a result that this node was to pass on. Nobody else tells them, and
        without it they can take no part in the next entry: that held up the cluster for 5 s.
        """
        running = self._running
        self._end()
        if running is not None:
            for link in self._every:
                if running.has_used(link):
                    link.drop(PeerError("this node stood still"))

    def _give_up(self) -> None:
        """Stop the running attempt, if any, before its end (rule 5)."""
        running = self._running
        if running is not None:
            self._end()
            for link in self._every:
                if running.has_used(link) and link.queued_bytes:
                    link.drop(PeerError("the attempt was given up before it had read all"))

    def _end(self) -> None:
        """Stop the running attempt, if any. Nothing that comes in reaches its memory any more."""
        if self._running is not None:
            self._running.is_over = True
        self._running = None
        self._seekers.stop_all()
        for link in self._every:
            link.forget()
            if link.is_superseded:
                link.drop(PeerError(_SUPERSEDED))

    def _set_links(self, links: dict[LinkKey, list[BulkLink]]) -> None:
        self._links = {key: links[key] for key in sorted(links) if links[key]}
        self._every = tuple(link for same in self._links.values() for link in same)

    def _sent_bytes(self) -> int:
        """Return the bytes sent since this life began."""
        return self._sent_by_lost_links + sum(link.sent_bytes for link in self._every)

    def _retry_all(self) -> None:
        """Look again at every frame that is held: what it belongs to may have begun or ended."""
        for link in self._every:
            link.retry()

    # -- the way to the parents -----------------------------------------------------------------

    def _find_links(self, running: AllReduce) -> None:
        """Give the attempt the links that it lacks: those that are open, or else dial."""
        for key in running.missing():
            link = self._usable_link(key)
            if running is not self._running:
                return  # a link that was cut was needed
            if link is not None:
                self._seekers.stop(key)
                running.use_link(link)
            else:
                found = partial(self._found, running, key)
                self._seekers.start(key, found, partial(self._not_found, running, key))

    def _found(self, running: AllReduce, key: LinkKey, transport: asyncio.Transport) -> None:
        self._add_link(key, transport)
        self._find_links(running)

    def _not_found(self, running: AllReduce, key: LinkKey, reason: str) -> None:
        self._break(running, key[0], reason, f"connecting to {self._name_of(key[0])}")

    def _usable_link(self, key: LinkKey) -> BulkLink | None:
        """Return a connection on which what is sent arrives; those that are none are cut."""
        for link in tuple(self._links.get(key, ())):
            if link.delivers(monotonic_us()):
                return link
            if link.is_open:
                link.drop(PeerError("nothing that was sent to it before arrives"))
        return None

    def _add_link(self, key: LinkKey, transport: asyncio.Transport) -> None:
        """Keep a connection and read what comes."""
        link = BulkLink(*key, self)
        self._set_links(self._links | {key: [*self._links.get(key, ()), link]})
        link.attach(transport)
