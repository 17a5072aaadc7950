"""One stripe of a running all-reduce: its pure machine, tied to memory and to links.

``greedw_p2p.reduction.attempt`` decides; this file moves the bytes. Chunks of children are received
into slots and summed into the result region, chunks of the result straight into their place, and
what is sent are views of the regions, never copies.

Two neighbours have one connection for the stripe, whatever they are to each other in its two trees,
and one of them opens it (``StripeOrder``). The other answers on it.
"""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Final, Protocol

import msgspec
import numpy as np
from numpy.typing import NDArray

from greedw_daemon.data_plane.frames import StripeFrames
from greedw_daemon.data_plane.lanes import Lane, summary_out_of_place, wrong_chunk
from greedw_daemon.data_plane.links import BulkLink, FrameVerdict
from greedw_daemon.data_plane.order import (
    AttemptOrder,
    StripeOrder,
    StripePieces,
    Vector,
    bytes_of,
    cut,
)
from greedw_daemon.system.clock import monotonic_us
from greedw_p2p.errors import (
    MalformedFrameError,
    MalformedMessageError,
    PeerError,
    ViewMismatchError,
)
from greedw_p2p.ids import NodeId
from greedw_p2p.kernels.lines import sum_line_slots
from greedw_p2p.kernels.summation import sum_integer_slots, sum_slots
from greedw_p2p.reduction import attempt
from greedw_p2p.reduction.attempt import AttemptPhase, Shape, StripeAttempt
from greedw_p2p.reduction.content import StripeHash
from greedw_p2p.reduction.layout import ELEMENT_BYTES, BucketLayout, ChunkSpan, ElementKind
from greedw_p2p.reduction.parts import Part, Tally
from greedw_p2p.wire.codec import encode
from greedw_p2p.wire.messages import (
    BulkMessage,
    PartChunk,
    PartSummary,
    ResultChunk,
    ResultSummary,
    StreamOpen,
)


class Arrivals:
    """Counts the elements that are what they will be, and tells of each bucket that is whole.

    Nobody writes a bucket any more in this attempt once it was told of. Whether its bytes are those
    that the root made shows only when the attempt is finished.
    """

    def __init__(self, layout: BucketLayout, tell: Callable[[int], None]) -> None:
        self._missing = list(layout.buckets)
        self._tell: Final = tell

    def made_final(self, chunk: ChunkSpan) -> None:
        """Take note of a chunk of the result, whole and in its place, of whichever stripe."""
        self._missing[chunk.bucket] -= chunk.stop - chunk.start
        if not self._missing[chunk.bucket]:
            self._tell(chunk.bucket)


_NO_BODY: Final = memoryview(b"")
_RESULT_ARRIVED: Final = attempt.ResultChunkArrived()


class StripeOwner(Protocol):
    """The attempt that a stripe is a part of."""

    @property
    def is_over(self) -> bool:
        """Tell whether the attempt has ended, for whatever reason: nothing may be done any more."""
        ...

    def name_of(self, node: NodeId, /) -> str:
        """Return a node's name for people."""
        ...

    def is_awake(self) -> bool:
        """Tell whether the process has run all the time; if not, the attempt is given up now."""
        ...

    def stripe_finished(self, stripe: "StripeReduce") -> None:
        """Take note that the stripe's part is whole here, and was sent on to all who wait."""
        ...

    def stripe_failed(
        self, stripe: "StripeReduce", link: BulkLink | None, error: PeerError
    ) -> None:
        """Take note of what a peer did wrong: who is at the end of ``link``, if it is given."""
        ...


class StripeMemory(msgspec.Struct, frozen=True):
    """Where a stripe's bytes are: both whole regions, and its slots (children, slots, elements).

    ``digest`` is taken of its part of the result; ``arrivals`` counts that of all stripes, if
    anybody wants to know.
    """

    own: Vector
    own_bytes: memoryview
    result: Vector
    result_bytes: memoryview
    slots: NDArray[np.float32]
    digest: StripeHash
    arrivals: Arrivals | None


class StripeReduce:
    """One stripe of one attempt at this node."""

    def __init__(
        self,
        order: AttemptOrder,
        stripe: StripeOrder,
        pieces: StripePieces,
        memory: StripeMemory,
        owner: StripeOwner,
    ) -> None:
        self.order: Final = stripe
        self.frames: Final = StripeFrames(order, stripe, pieces.heads)
        self.finished: tuple[Tally, Part | None] | None = None
        """The round's figures, and its parts at the root, once the result is whole here."""

        self.first_result_us: int | None = None
        """When the first chunk of the result was here."""

        self._owner: Final = owner
        self._spans: Final = pieces.spans
        self._is_root: Final = stripe.is_root
        # A node without children in the tree up sends its own chunks as they are.
        self._is_sum: Final = stripe.is_root or bool(stripe.up_children)
        self._is_integer: Final = order.layout.kind is ElementKind.INT64
        self._sum: Final = sum_line_slots if order.layout.kind is ElementKind.LINES else sum_slots
        self._divisor: Final = np.float32(order.divisor if stripe.is_root else 1)
        self._send_buffer_bytes: Final = order.send_buffer_bytes
        self._ready: Final = pieces.ready
        self._own = memory.own
        self._result = memory.result
        self._slots = memory.slots
        self._digest = memory.digest
        self._arrivals: Final = memory.arrivals
        self._result_bytes = memory.result_bytes
        self._up_bytes = self._result_bytes if self._is_sum else memory.own_bytes
        self._slots_bytes = bytes_of(memory.slots.reshape(-1))
        self._machine = StripeAttempt(
            Shape(
                chunks=len(pieces.spans),
                children=len(stripe.up_children),
                down_children=len(stripe.down_children),
                is_root=stripe.is_root,
                window_chunks=order.window_chunks,
                participants=order.participants,
                total_units=order.total_units,
                receive_slots=memory.slots.shape[1],
            )
        )
        self._arrived = [attempt.ChildChunkArrived(n) for n in range(len(stripe.up_children))]
        self._events: deque[tuple[attempt.Event, BulkLink | None]] = deque()
        self._is_draining = False
        self._resumed: list[BulkLink] = []
        self._is_resuming = False
        self._lanes: dict[BulkLink, Lane] = {}
        self._link_to: dict[NodeId, BulkLink] = {}
        self._up_link: BulkLink | None = None
        self._down_links: list[BulkLink] = []
        self._up_summary = b""
        self._down_summary = b""

    # -- what the attempt asks ------------------------------------------------------------------

    @property
    def is_done(self) -> bool:
        """Tell whether the result is whole here, and sent to everybody who has it from here."""
        return self.finished is not None and self._is_down_linked

    def missing(self) -> tuple[NodeId, ...]:
        """Return the neighbours to whom this node must open a stream, and has no link."""
        return tuple(peer for peer in self.order.opened_here if peer not in self._link_to)

    def is_using(self, link: BulkLink) -> bool:
        """Tell whether the stripe depends on this link: not any more once the result is here."""
        return self.finished is None and link in self._lanes

    def has_used(self, link: BulkLink) -> bool:
        """Tell whether anything of this stripe went over this link."""
        return link in self._lanes

    def phase(self) -> str:
        """Say what is waited for, for people."""
        waiting = self._machine.waiting()
        missing = self.missing()
        if missing and waiting.phase is not AttemptPhase.COMPUTE:
            return f"{waiting.phase}: connecting to {self._names(missing)}"
        due = "the summary" if waiting.chunk is None else f"chunk {waiting.chunk}"
        match waiting.phase:
            case AttemptPhase.FINISHED if not self.is_done:
                absent = [c for c in self.order.down_children if c not in self._link_to]
                return f"broadcast: waiting for {self._names(absent)} to connect"
            case AttemptPhase.FINISHED:
                return "finished"
            case AttemptPhase.COMPUTE:
                return f"compute: waiting for {due} of this node"
            case AttemptPhase.REDUCE:
                behind = [self.order.up_children[place] for place in waiting.children]
                return f"reduce: waiting for {due} of {self._names(behind)}"
            case AttemptPhase.BROADCAST:
                parent = self.order.down_parent
                return f"broadcast: waiting for {due} of {self._names([parent] if parent else [])}"

    # -- own part -------------------------------------------------------------------------------

    def own_bucket_ready(self, bucket: int) -> None:
        """Let the chunks of ``bucket`` and of those that travel before it go."""
        self._feed(attempt.OwnChunksReady(self._ready[bucket]))

    def own_finished(self, part: Part) -> None:
        """Add the own figures; all buckets were ready before."""
        self._feed(attempt.OwnFinished(part))

    # -- links ----------------------------------------------------------------------------------

    def use_link(self, link: BulkLink) -> None:
        """Open the stream to a parent on this link: nothing has been taken from us before."""
        self._open_lane(link, is_opened_here=True)
        self._open_stream(link)
        if link.peer == self.order.up_parent:
            for span in self._spans[: self._machine.sent_up]:
                link.send(self.frames.sums[span.index], cut(self._up_bytes, span))
            if self._up_summary:
                link.send(self._up_summary)

    def release(self, link: BulkLink) -> bool:
        """Forget a lost link; tell whether the stripe can go on without it.

        It can once the result is here, and as long as the parent has not opened its stream on it:
        then nothing that was sent has been used, and all of it is still in its place, to be sent
        again on another link.
        """
        lane = self._lanes.pop(link, None)
        if lane is None or self.finished is not None:
            return True
        if not lane.is_opened_here or lane.is_open:
            return False
        del self._link_to[link.peer]
        if link is self._up_link:
            self._up_link = None
        if lane.takes_results:
            self._down_links.remove(link)
        return True

    def _open_lane(self, link: BulkLink, *, is_opened_here: bool) -> Lane:
        """Use a link for all that this node and its peer have to do with each other."""
        order, peer = self.order, link.peer
        lane = self._lanes[link] = Lane(
            child=order.up_children.index(peer) if peer in order.up_children else None,
            gives_results=peer == order.down_parent,
            takes_results=peer in order.down_children,
            is_opened_here=is_opened_here,
        )
        self._link_to[peer] = link
        if peer == order.up_parent:
            self._up_link = link
        if lane.takes_results:
            self._down_links.append(link)
        return lane

    @property
    def _is_down_linked(self) -> bool:
        return len(self._down_links) == len(self.order.down_children)

    # -- frames in ------------------------------------------------------------------------------

    def chunk_began(self, link: BulkLink, head: bytes) -> memoryview | FrameVerdict:
        """Return the place of a chunk that is due on this link, and has begun to come."""
        lane = self._lanes[link]
        lane.is_result_coming = head == lane.result_head
        if lane.is_result_coming:
            span = self._spans[lane.results_in]
            if lane.results_in >= self._machine.sent_up:
                raise PeerError(f"chunk {span.index} of the result came before it was summed here")
            return cut(self._result_bytes, span)
        assert lane.child is not None
        if not self._machine.can_take(lane.child):
            return FrameVerdict.HOLD
        _, count, elements = self._slots.shape
        slot = lane.child * count + lane.sums_in % count
        first = slot * elements * ELEMENT_BYTES
        return self._slots_bytes[first : first + self._spans[lane.sums_in].nbytes]

    def chunk_ended(self, link: BulkLink) -> None:
        """Count a chunk that is whole now."""
        if not self._owner.is_awake():
            return
        lane = self._lanes[link]
        if lane.is_result_coming:
            span = self._spans[lane.results_in]
            lane.results_in += 1
            self._expect_chunks(link, lane)
            self._made_final(span)
            self._feed(_RESULT_ARRIVED, link)
        else:
            assert lane.child is not None
            lane.sums_in += 1
            self._expect_chunks(link, lane)
            self._feed(self._arrived[lane.child], link)

    def announced(self, link: BulkLink, message: BulkMessage, body_bytes: int) -> memoryview:
        """Check any other frame of this stripe; it is taken in ``received``.

        Raises:
            PeerError: the plan does not allow this frame here.
        """
        lane = self._lanes.get(link)
        if isinstance(message, PartChunk | ResultChunk):
            raise wrong_chunk(lane, message, body_bytes, self._spans)
        if body_bytes:
            raise MalformedFrameError(f"{type(message).__name__} with a body of {body_bytes} bytes")
        if isinstance(message, StreamOpen):
            lane = self._check_opening(link, lane, message)
        else:
            error = summary_out_of_place(lane, message, len(self._spans))
            if error is not None:
                raise error
        assert lane is not None
        lane.arriving = message
        return _NO_BODY

    def received(self, link: BulkLink) -> None:
        """Take the frame that was announced last on this link."""
        lane = self._lanes[link]
        message, lane.arriving = lane.arriving, None
        match message:
            case None:
                raise AssertionError("chunks are taken by ``chunk_ended``")
            case StreamOpen():
                lane.is_open = True
                self._expect_chunks(link, lane)
                if not lane.is_opened_here:
                    self._answer(link, lane)
            case PartSummary():
                assert lane.child is not None
                lane.is_up_closed = True
                self.frames.carry(message.reports, message.links)
                part = Part(message.contributions, message.outcome)
                self._feed(attempt.ChildFinished(lane.child, part), link)
            case ResultSummary():
                lane.is_down_closed = True
                self._take_result_summary(link, message)

    def _expect_chunks(self, link: BulkLink, lane: Lane) -> None:
        """Let the link know the heads of the chunks that are due."""
        chunks = len(self._spans)
        due: tuple[bytes, ...] = ()
        if lane.child is not None and lane.sums_in < chunks:
            due = (self.frames.sums[lane.sums_in],)
        lane.result_head = None
        if lane.gives_results and lane.results_in < chunks:
            lane.result_head = self.frames.results[lane.results_in]
            due += (lane.result_head,)
        link.expect(self, due)

    def _take_result_summary(self, link: BulkLink, message: ResultSummary) -> None:
        """End here if the bytes received are those that the root made."""
        mine = self._digest.digest()
        if message.digest != mine:
            error = PeerError(
                f"the result over the link from {self._owner.name_of(link.peer)} has digest"
                f" {mine.hex()}, the root made {message.digest.hex()}"
            )
            self._owner.stripe_failed(self, link, error)
            return
        self._feed(attempt.ResultFinished(message.outcome), link)

    def _check_opening(self, link: BulkLink, lane: Lane | None, message: StreamOpen) -> Lane:
        """Check that the peer has this node's view and plan, and is a neighbour by them."""
        name = self._owner.name_of(link.peer)
        is_expected = self.order.is_opened_by(link.peer)
        if lane is not None and lane.is_open:
            raise MalformedMessageError("opened the same stream twice")
        if lane is None and is_expected and not self.frames.is_same_plan(message):
            # The peer must find out as well, rather than wait for a result.
            self._open_stream(link)
        self.frames.check_opening(message, name)
        if lane is not None:
            return lane
        if not is_expected:
            raise ViewMismatchError(f"{name} opened a stream, but is no child by this node's plan")
        if link.peer in self._link_to:
            raise MalformedMessageError("opened the same stream on two connections")
        return self._open_lane(link, is_opened_here=False)

    # -- the machine ----------------------------------------------------------------------------

    def _feed(self, event: attempt.Event, source: BulkLink | None = None) -> None:
        """Give an event to the machine and do what it says, one event after the other.

        An action may bring in the next event, so events queue up: the actions of one are done
        before the next is looked at. Children that have a slot again are read only then: whether
        their next chunk has one too shows when the machine knows of this one. Nothing is done any
        more once the attempt is over, which any step may bring about.
        """
        events, owner = self._events, self._owner
        events.append((event, source))
        if self._is_draining:
            return
        self._is_draining = True
        try:
            while events and not owner.is_over:
                event, source = events.popleft()
                for action in self._machine.handle(event):
                    if owner.is_over:
                        return
                    self._perform(action)
        except PeerError as error:
            owner.stripe_failed(self, source, error)
        finally:
            self._is_draining = False
        if self._resumed and not self._is_resuming:
            self._resume()

    def _resume(self) -> None:
        """Read the children again, in turn: nested, those of a large star overflow the stack."""
        self._is_resuming = True
        try:
            while self._resumed and not self._owner.is_over:
                self._resumed.pop().retry()
        finally:
            self._is_resuming = False

    def _perform(self, action: attempt.Action) -> None:
        """Carry out one action of the machine."""
        match action:
            case attempt.Reduce(first, stop):
                for span in self._spans[first:stop]:
                    self._reduce(span)
            case attempt.SendDown(chunk):
                self._send_result(self._spans[chunk])
            case attempt.ResumeChild(child):
                link = self._link_to.get(self.order.up_children[child])
                if link is not None:
                    self._resumed.append(link)
            case attempt.CloseUp(part):
                self._up_summary = encode(self.frames.part_summary(part))
                if self._up_link is not None:
                    self._up_link.send(self._up_summary)
            case attempt.CloseDown(figures):
                self._down_summary = self.frames.result_summary(figures, self._digest.digest())
                for link in self._down_links:
                    link.send(self._down_summary)
            case attempt.Finish(figures, part):
                self.finished = figures, part
                self._tell_if_done()

    def _reduce(self, span: ChunkSpan) -> None:
        """Sum one chunk into its place in the result, where there is anything to add; send it."""
        if self._is_sum:
            slot = span.index % self._slots.shape[1]
            place = slot, span.start, span.stop
            if self._is_integer:
                sum_integer_slots(self._result, self._own, self._slots, *place)
            else:
                self._sum(self._result, self._own, self._slots, *place, self._divisor)
        if self._is_root:
            self._made_final(span)
            self._send_result(span)
        elif self._up_link is not None:
            self._up_link.send(self.frames.sums[span.index], cut(self._up_bytes, span))

    def _made_final(self, span: ChunkSpan) -> None:
        """Take note of a chunk of the result that is whole and in its place."""
        if self.first_result_us is None:
            self.first_result_us = monotonic_us()
        self._digest.made_final(span.nbytes)
        if self._arrivals is not None:
            self._arrivals.made_final(span)

    def _tell_if_done(self) -> None:
        """Tell that the stripe is through, once everybody who has the result from here is there."""
        if self.is_done:
            for link in self._lanes:
                link.expect(self, ())
            self._owner.stripe_finished(self)

    # -- frames out -----------------------------------------------------------------------------

    def _open_stream(self, link: BulkLink) -> None:
        """Name all that both ends must share, before the first chunk."""
        link.set_send_buffer(self._send_buffer_bytes)
        link.send(self.frames.opening())

    def _answer(self, link: BulkLink, lane: Lane) -> None:
        """Open the other direction, and send what there is of the result to who has it from here.

        Where the trees differ, it may come late: nobody sums anything of it here.
        """
        self._open_stream(link)
        if not lane.takes_results:
            return
        for span in self._spans[: self._machine.next_result]:
            link.send(self.frames.results[span.index], cut(self._result_bytes, span))
        if self._down_summary:
            link.send(self._down_summary)
        self._tell_if_done()

    def _send_result(self, span: ChunkSpan) -> None:
        """Send a chunk of the result to every child that is there. Each has its own queue."""
        for link in self._down_links:
            link.send(self.frames.results[span.index], cut(self._result_bytes, span))

    def _names(self, nodes: Sequence[NodeId]) -> str:
        """Return neighbours' names for people."""
        return ", ".join(map(self._owner.name_of, nodes)) or "nobody"
