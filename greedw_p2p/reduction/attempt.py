"""The state machine of the all-reduce for one stripe of one attempt at one node; it does no I/O.

Rules
-----

1. This module makes every decision to sum, send or finalize a chunk. The daemon receives the bytes,
   reports each arrival as an event, and executes the returned actions in order before the next
   event.
2. Partial sums go up the *reduce tree* and the result comes down the *broadcast tree*. The two may
   be the same. Both have the same root and span all nodes, but a node's positions in them are
   independent: it may have children in one and none in the other.
3. The state machine knows positions, not node ids: its children in the reduce tree by index, its
   parent, and the number of its children in the broadcast tree. The caller sorts the children, and
   chunks are added in that order, starting with the local chunk. The bits of a result therefore
   depend only on the reduce tree, not on arrival order or timing.
4. Chunk c is summed only when the local chunk c and chunk c of every child are present, and this
   node does not modify it afterward. An incomplete sum is never sent.
5. Each edge of each tree carries a fixed sequence: chunks 0, 1, ..., n - 1, then one summary.
   Events therefore need no chunk number. The daemon detects a peer that deviates by comparing each
   frame with the chunk expected here.
6. A protocol violation by a peer raises ``PeerError``, after which the state machine must not be
   used. Misuse by the daemon fails an ``assert``.

Theory of operation
-------------------

Four monotonically increasing counters describe the progress::

    own_ready     chunks that this node's worker has finished
    arrived[i]    chunks that child i has delivered
    summed        chunks summed and sent up: <= own_ready and <= every arrived[i]
    returned      result chunks available here: <= summed, and = summed at the root

A leaf of the reduce tree sends its local chunks unchanged. A non-root node sums and sends only
while ``summed < returned + window``. This sliding window bounds the memory of all trees: no node
has more than ``window`` chunks summed, queued or in flight in either direction, so no edge needs
credit-based flow control. If both trees are the same, the window only ever blocks leaves. It cannot
deadlock: consider the lowest chunk that some node has not summed. Every node has summed all earlier
chunks, so their results reach every node, and every window is at least one chunk.

An inner node sums chunk c in the buffer that will receive its result. This is safe by causality:
result c cannot arrive before this node's sum of c has been sent.

A child's chunks wait in ``receive_slots`` slots from arrival until they are summed; chunk c uses
slot c modulo the slot count. ``has_free_slot`` returns whether the next chunk has a free slot, and
``ResumeChild`` signals that a slot is free again. If the result and a child's chunks arrive on the
same connection, a chunk without a slot blocks the result chunks behind it, but never one that is
needed to free a slot. The sender of chunk c already had result c - window and forwarded it first
(see the order in ``_on_result_chunk``), so no later frame is needed to open this node's window.

Once the local metrics and all children's summaries are present and the last sum has been sent, a
non-root node sends a summary with the merged metrics to its parent. The root instead sends the
summary down the broadcast tree, after two checks (``parts``): the sum contains exactly the given
participants, each once, and their work units cover the round without overlaps or gaps. A result
therefore contains every sample exactly once, or there is no result.
"""

from enum import StrEnum

import msgspec

from greedw_p2p.errors import PeerError
from greedw_p2p.ids import MemberId
from greedw_p2p.limits import RECEIVE_SLOTS
from greedw_p2p.reduction.parts import (
    MetricSums,
    SumMetadata,
    check_partial_sums,
    check_round,
    merge,
)


class StripeShape(msgspec.Struct, frozen=True, gc=False):
    """One node's parameters for a stripe: tree positions, chunk counts and expected inputs.

    ``children`` counts the children in the reduce tree, and ``down_children`` those in the
    broadcast tree.
    """

    chunks: int
    children: int
    down_children: int
    is_root: bool
    window_chunks: int
    participants: tuple[MemberId, ...]
    total_units: int
    receive_slots: int = RECEIVE_SLOTS

    def __post_init__(self) -> None:
        assert self.chunks >= 0
        assert self.children >= 0
        assert self.down_children >= 0
        assert self.window_chunks >= 1
        assert self.receive_slots >= 1
        assert len(set(self.participants)) == len(self.participants) >= 1


# -- events -------------------------------------------------------------------------------------


class OwnChunksReady(msgspec.Struct, frozen=True, gc=False):
    """The first ``count`` chunks of the local gradient are final."""

    count: int


class OwnFinished(msgspec.Struct, frozen=True, gc=False):
    """The local computation has finished; all its chunks were already reported as ready."""

    metadata: SumMetadata


class ChildChunkArrived(msgspec.Struct, frozen=True, gc=False):
    """The child's next chunk has been fully received into its slot."""

    child: int


class ChildFinished(msgspec.Struct, frozen=True, gc=False):
    """The child sent its summary, which ends its reduce phase."""

    child: int
    metadata: SumMetadata


class ResultChunkArrived(msgspec.Struct, frozen=True, gc=False):
    """The next chunk of the result has been fully received into the result buffer."""


class ResultFinished(msgspec.Struct, frozen=True, gc=False):
    """The parent sent its summary, and the result's digest matches the one in the summary."""

    metrics: MetricSums


Event = (
    OwnChunksReady
    | OwnFinished
    | ChildChunkArrived
    | ChildFinished
    | ResultChunkArrived
    | ResultFinished
)


# -- actions ------------------------------------------------------------------------------------


class Reduce(msgspec.Struct, frozen=True, gc=False):
    """Sum the chunks [first, stop), sending each one before starting the next.

    Each output chunk is the local chunk + child 0's + child 1's + ...; a leaf of the reduce tree
    has nothing to add. The root normalizes each chunk and sends it to its children in the broadcast
    tree. Every other node sends it to its parent in the reduce tree.
    """

    first: int
    stop: int


class SendDown(msgspec.Struct, frozen=True, gc=False):
    """Forward a result chunk from the parent to every child in the broadcast tree."""

    chunk: int


class ResumeChild(msgspec.Struct, frozen=True, gc=False):
    """Resume reading from a child whose slots were all full and that has a free slot again."""

    child: int


class SendPartSummary(msgspec.Struct, frozen=True, gc=False):
    """Send the subtree's summary to the parent, ending the reduce phase."""

    metadata: SumMetadata


class SendResultSummary(msgspec.Struct, frozen=True, gc=False):
    """Send the summary with the round's ``metrics`` to every child in the broadcast tree."""

    metrics: MetricSums


class Finish(msgspec.Struct, frozen=True, gc=False):
    """The result is complete.

    ``metadata`` covers the whole round at the root, and is None elsewhere.
    """

    metrics: MetricSums
    metadata: SumMetadata | None


Action = Reduce | SendDown | ResumeChild | SendPartSummary | SendResultSummary | Finish


# -- wait state, for diagnostics -----------------------------------------------------------------


class AttemptPhase(StrEnum):
    """The current phase of an attempt."""

    COMPUTE = "compute"
    REDUCE = "reduce"
    BROADCAST = "broadcast"
    FINISHED = "finished"


class AttemptWaitState(msgspec.Struct, frozen=True, gc=False):
    """The awaited input: ``chunk`` (None for the summary) from ``children`` or the parent.

    In COMPUTE, the node waits for its own worker, and ``children`` lists the children in the reduce
    tree that are also behind.
    """

    phase: AttemptPhase
    chunk: int | None
    children: tuple[int, ...]


class StripeAttempt:
    """The all-reduce of one stripe of one attempt at one node."""

    def __init__(self, shape: StripeShape) -> None:
        self._shape = shape
        self._own_ready: int = 0
        self._arrived: list[int] = [0] * shape.children
        self._summed: int = 0
        self._returned: int = 0
        self._own_metadata: SumMetadata | None = None
        self._child_metadata: list[SumMetadata | None] = [None] * shape.children
        self._is_reduce_done = False
        self._finished = False

    @property
    def is_finished(self) -> bool:
        """Whether the result is complete and verified."""
        return self._finished

    @property
    def next_result(self) -> int:
        """The index of the next result chunk; all earlier ones have arrived."""
        return self._returned

    @property
    def sent_up(self) -> int:
        """The number of chunks released for sending up the reduce tree."""
        return self._summed

    def next_chunk_of(self, child: int) -> int:
        """Return the next chunk expected from ``child``; after the last, the chunk count."""
        return self._arrived[child]

    def has_free_slot(self, child: int) -> bool:
        """Return whether the next chunk of ``child`` has a free slot."""
        return self._arrived[child] - self._summed < self._shape.receive_slots

    def wait_state(self) -> AttemptWaitState:
        """Return the input that the attempt is waiting for, for status messages."""
        if self._finished:
            return AttemptWaitState(AttemptPhase.FINISHED, None, ())
        if self._summed < self._shape.chunks:
            return self._waiting_for_chunk(self._summed)
        missing = tuple(i for i, metadata in enumerate(self._child_metadata) if metadata is None)
        if self._own_metadata is None:
            return AttemptWaitState(AttemptPhase.COMPUTE, None, missing)
        if missing:
            return AttemptWaitState(AttemptPhase.REDUCE, None, missing)
        next_chunk = self._returned if self._returned < self._shape.chunks else None
        return AttemptWaitState(AttemptPhase.BROADCAST, next_chunk, ())

    def handle(self, event: Event) -> list[Action]:
        """Apply one event and return the actions that the daemon must execute, in order.

        Raises:
            ContributionError: the combined contributions do not match the round.
            PeerError: a peer sent a message that is invalid at this point.
        """
        assert not self._finished, f"{event} after the end of the attempt"
        match event:
            case ChildChunkArrived(child):
                assert self.has_free_slot(child), "a child was read although its slots were full"
                arrived = self._arrived[child]
                if arrived >= self._shape.chunks:
                    raise PeerError(f"sent an extra chunk after all {arrived} chunks")
                self._arrived[child] = arrived + 1
            case ResultChunkArrived():
                return self._on_result_chunk()
            case OwnChunksReady(count):
                assert self._own_ready <= count <= self._shape.chunks
                self._own_ready = count
            case OwnFinished(metadata):
                assert self._own_metadata is None, "the local computation finished twice"
                assert self._own_ready == self._shape.chunks, (
                    "the local computation finished before its last chunk"
                )
                self._own_metadata = metadata
                if any(self._child_metadata):  # the local metadata alone needs no check
                    self._check_metadata()
            case ChildFinished(child, metadata):
                self._on_child_summary(child, metadata)
            case ResultFinished(metrics):
                return self._on_result_summary(metrics)
        return self._advance()

    def _waiting_for_chunk(self, chunk: int) -> AttemptWaitState:
        """Return the reason why ``chunk`` cannot be sent up yet."""
        if not self._shape.is_root and chunk >= self._returned + self._shape.window_chunks:
            return AttemptWaitState(AttemptPhase.BROADCAST, self._returned, ())
        lagging_children = tuple(i for i, count in enumerate(self._arrived) if count <= chunk)
        if self._own_ready <= chunk:
            return AttemptWaitState(AttemptPhase.COMPUTE, chunk, lagging_children)
        assert lagging_children, "no input is missing, so the chunk should have been sent"
        return AttemptWaitState(AttemptPhase.REDUCE, chunk, lagging_children)

    def _advance(self) -> list[Action]:
        """Return all actions that the counters currently allow."""
        shape = self._shape
        limit = min(self._own_ready, *self._arrived) if self._arrived else self._own_ready
        if not shape.is_root:
            limit = min(limit, self._returned + shape.window_chunks)
        actions: list[Action] = []
        first = self._summed
        if limit > first:
            full = first + shape.receive_slots
            actions.append(Reduce(first, limit))
            self._summed = limit
            if shape.is_root:
                self._returned = limit
            actions += [ResumeChild(i) for i, count in enumerate(self._arrived) if count >= full]
        if self._summed == shape.chunks:
            self._finish_reduce(actions)
        return actions

    def _finish_reduce(self, actions: list[Action]) -> None:
        """Send the merged summary after the last chunk; at the root, finish the attempt."""
        shape = self._shape
        if self._is_reduce_done:
            return
        expected = (self._own_metadata, *self._child_metadata)
        received = [metadata for metadata in expected if metadata is not None]
        if len(received) < len(expected):
            return
        self._is_reduce_done = True
        merged = merge(received)
        if not shape.is_root:
            actions.append(SendPartSummary(merged))
            return
        check_round(merged.contributions, shape.participants, shape.total_units)
        if shape.down_children:
            actions.append(SendResultSummary(merged.metrics))
        actions.append(Finish(merged.metrics, merged))
        self._finished = True

    def _on_result_chunk(self) -> list[Action]:
        """Forward a result chunk first, then send the sums that the advanced window allows."""
        assert not self._shape.is_root
        if self._returned >= self._summed:
            raise PeerError(f"chunk {self._returned} of the result came before it was summed here")
        chunk = self._returned
        self._returned += 1
        forwarded: list[Action] = [SendDown(chunk)] if self._shape.down_children else []
        return forwarded + self._advance()

    def _on_child_summary(self, child: int, metadata: SumMetadata) -> None:
        """Record a child's summary, which ends its reduce phase."""
        if self._child_metadata[child] is not None:
            raise PeerError("sent its summary twice")
        missing = self._shape.chunks - self._arrived[child]
        if missing:
            raise PeerError(f"sent its summary with {missing} chunks missing")
        self._child_metadata[child] = metadata
        self._check_metadata(faulty_child=child)

    def _on_result_summary(self, metrics: MetricSums) -> list[Action]:
        """Forward the parent's summary and finish the attempt."""
        assert not self._shape.is_root
        if not self._is_reduce_done or self._returned < self._shape.chunks:
            raise PeerError("the result summary came before the result was complete")
        self._finished = True
        forwarded: list[Action] = [SendResultSummary(metrics)] if self._shape.down_children else []
        return [*forwarded, Finish(metrics, None)]

    def _check_metadata(self, faulty_child: int | None = None) -> None:
        """Reject non-participants and duplicates early, while the faulty child is known."""
        received = [
            metadata
            for metadata in (self._own_metadata, *self._child_metadata)
            if metadata is not None
        ]
        check_partial_sums(received, self._shape.participants, faulty_child)
