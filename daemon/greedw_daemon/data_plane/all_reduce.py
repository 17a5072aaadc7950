"""One running all-reduce: all stripes of an attempt on this node.

Each stripe runs independently (``stripe.py``). This module holds what the stripes share: the
memory, the result digest (which does not depend on the striping), and completion, which requires
all stripes to finish. The round's metrics are taken from stripe 0, whose root is the leader. The
root of every stripe checks that each work unit was counted exactly once.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from greedw_daemon.data_plane.attempt_spec import (
    AttemptChunks,
    AttemptMemory,
    AttemptSpec,
    ReceiveSlots,
    bytes_of,
    checked_vector,
)
from greedw_daemon.data_plane.links import BulkLink, FrameVerdict, LinkKey
from greedw_daemon.data_plane.stripe import StripeMemory, StripeReduce
from greedw_daemon.data_plane.traced import TracedStripe
from greedw_daemon.events.spans import SpanRecorder
from greedw_daemon.system.clock import monotonic_us
from greedw_p2p.cluster.node.events import AttemptFinished
from greedw_p2p.errors import MalformedMessageError, PeerError
from greedw_p2p.ids import NodeId
from greedw_p2p.links.cell import LinkCell
from greedw_p2p.plan.view import RoundReport
from greedw_p2p.reduction.content import ContentHash
from greedw_p2p.reduction.parts import Contribution, MetricSums, SumMetadata
from greedw_p2p.wire.messages import BulkMessage, StreamOpen


class AllReduce:
    """One attempt on this node, from its start until it finishes or is aborted."""

    def __init__(
        self,
        spec: AttemptSpec,
        regions: AttemptMemory,
        chunks: AttemptChunks,
        slots: ReceiveSlots,
        *,
        recorder: SpanRecorder,
        name_of: Callable[[NodeId], str],
        check_not_suspended: Callable[[], bool],
        on_finished: Callable[["AllReduce", AttemptFinished], None],
        on_fault: Callable[["AllReduce", StripeReduce, BulkLink | None, PeerError], None],
    ) -> None:
        elements = spec.layout.elements
        own = checked_vector(regions.own, elements)
        result = checked_vector(regions.result, elements)
        self.key: Final = spec.key
        self.has_ended = False
        """Whether the attempt has ended, after which no work may be done for it."""

        self.name_of: Final = name_of
        self.check_not_suspended: Final = check_not_suspended
        self._on_finished = on_finished
        self._on_fault = on_fault
        own_bytes, result_bytes = bytes_of(own), bytes_of(result)
        self._hash = ContentHash(result_bytes, chunks.parts)
        memories = [
            StripeMemory(own, own_bytes, result, result_bytes, stripe_slots, digest)
            for stripe_slots, digest in zip(slots.of(spec, chunks), self._hash.stripes, strict=True)
        ]
        # A separate class avoids a per-chunk check while tracing is off.
        make = partial(TracedStripe, recorder=recorder) if recorder.is_recording else StripeReduce
        self._stripes: list[StripeReduce] = [
            make(spec, stripe, stripe_chunks, memory, self)
            for stripe, stripe_chunks, memory in zip(
                spec.stripes, chunks.stripes, memories, strict=True
            )
        ]
        self._by_number = {stripe.spec.number: stripe for stripe in self._stripes}
        self._running_stripes = len(self._stripes)
        self._own_finished_us: int | None = None
        self._finished_us: int | None = None

    # -- queries from the data plane ------------------------------------------------------------

    @property
    def transfer_us(self) -> int:
        """Time from the end of the local computation to the end of the attempt."""
        return _elapsed(self._own_finished_us, self._finished_us)

    @property
    def wait_us(self) -> int:
        """Time from the end of the local computation to the first chunk of the result."""
        firsts = [stripe.first_result_us for stripe in self._stripes]
        known = [first_us for first_us in firsts if first_us is not None]
        return _elapsed(self._own_finished_us, min(known, default=self._finished_us))

    def missing_links(self) -> list[LinkKey]:
        """Return the keys of the links that this node must still establish to its parents."""
        return [(p, stripe.spec.number) for stripe in self._stripes for p in stripe.missing_peers()]

    def is_using(self, link: BulkLink) -> bool:
        """Return whether the attempt depends on this link."""
        stripe = self._by_number.get(link.stripe)
        return stripe is not None and stripe.is_using(link)

    def has_used(self, link: BulkLink) -> bool:
        """Return whether this link has carried any frame of the attempt."""
        stripe = self._by_number.get(link.stripe)
        return stripe is not None and stripe.has_used(link)

    def phase(self) -> str:
        """Describe what the first unfinished stripe is waiting for (diagnostic only)."""
        stripe = next((s for s in self._stripes if not s.is_done), self._stripes[0])
        phase = stripe.phase()
        return phase if len(self._stripes) == 1 else f"{phase} (stripe {stripe.spec.number})"

    # -- local contribution ---------------------------------------------------------------------

    def own_bucket_ready(self, bucket: int) -> None:
        """Release the chunks of ``bucket`` and of all earlier buckets for sending."""
        for stripe in self._stripes:
            if not self.has_ended:
                stripe.own_bucket_ready(bucket)

    def own_finished(
        self,
        contributions: tuple[Contribution, ...],
        metrics: MetricSums,
        report: RoundReport,
        links: Sequence[LinkCell],
    ) -> None:
        """Add this node's metrics, report and link measurements, after all buckets are ready.

        ``contributions`` lists the ranges of work units that this node computed (at least one).
        """
        assert contributions, "a participant without units contributes an empty run"
        self._own_finished_us = monotonic_us()
        self._stripes[0].frames.add_reports((report,), links)
        metadata = SumMetadata(contributions, metrics)
        for stripe in self._stripes:
            if not self.has_ended:
                stripe.own_finished(metadata)

    # -- links ----------------------------------------------------------------------------------

    def use_link(self, link: BulkLink) -> None:
        """Open the stream to a parent on this link."""
        self._by_number[link.stripe].use_link(link)

    def release(self, link: BulkLink) -> bool:
        """Release a lost link and return whether the attempt can continue without it."""
        return self._by_number[link.stripe].release(link)

    def validate_frame(
        self, link: BulkLink, message: BulkMessage, body_bytes: int
    ) -> memoryview | FrameVerdict:
        """Validate a frame other than an expected chunk; ``handle_frame`` then processes it.

        Raises:
            PeerError: the plan does not allow this frame on this link.
        """
        if message.stripe != link.stripe:
            raise MalformedMessageError(
                f"a frame of stripe {message.stripe} arrived on a connection for stripe "
                f"{link.stripe}"
            )
        stripe = self._by_number.get(link.stripe)
        if stripe is None:
            if isinstance(message, StreamOpen):
                # Most likely the peer has a different plan, which is not a protocol violation.
                self._stripes[0].frames.check_opening(message, self.name_of(link.peer))
            raise MalformedMessageError(f"stripe {link.stripe} has no streams in this attempt")
        return stripe.validate_frame(link, message, body_bytes)

    def handle_frame(self, link: BulkLink) -> None:
        """Process the frame that ``validate_frame`` last accepted on this link."""
        self._by_number[link.stripe].handle_frame(link)

    # -- callbacks from stripes -----------------------------------------------------------------

    def stripe_failed(self, stripe: StripeReduce, link: BulkLink | None, error: PeerError) -> None:
        """End the attempt because a peer violated the plan."""
        self._on_fault(self, stripe, link, error)

    def stripe_finished(self, stripe: StripeReduce) -> None:
        """Count a finished stripe, and report the complete result after the last one."""
        del stripe
        self._running_stripes -= 1
        if self._running_stripes:
            return
        self._finished_us = monotonic_us()
        first = self._stripes[0]
        assert first.final_metrics is not None
        metrics, metadata = first.final_metrics
        index, ballot = self.key
        finished = AttemptFinished(index, ballot, self._hash.digest(), metrics)
        if metadata is not None:
            summary = first.frames.part_summary(metadata)
            finished = AttemptFinished(
                index,
                ballot,
                finished.digest,
                finished.outcome,
                tuple(sorted(summary.contributions, key=lambda c: (c.start, c.units, c.member))),
                summary.reports,
                summary.links,
            )
        self._on_finished(self, finished)


def _elapsed(since_us: int | None, until_us: int | None) -> int:
    """Return the time between two timestamps, or 0 if one is missing or they are reversed."""
    return 0 if since_us is None or until_us is None else max(until_us - since_us, 0)
