"""Build a stripe's outgoing frames and validate a neighbor's StreamOpen."""

from collections.abc import Sequence
from functools import cached_property
from typing import Final

from greedw_daemon.data_plane.attempt_spec import AttemptSpec, ChunkHeads, StripeSpec
from greedw_p2p.errors import ViewMismatchError
from greedw_p2p.ids import ContentDigest, NodeId, short
from greedw_p2p.links.cell import LinkCell
from greedw_p2p.plan.view import RoundReport
from greedw_p2p.record import pack
from greedw_p2p.reduction.parts import MetricSums, SumMetadata
from greedw_p2p.wire.codec import KIND_OF, encode
from greedw_p2p.wire.messages import PartChunk, PartSummary, ResultChunk, ResultSummary, StreamOpen

LINK_CELLS_MAX: Final = 1024
"""Maximum number of link measurements per summary, which keeps its header within
BULK_HEADER_BYTES_MAX. The rest are not lost: a node resends a measurement until a view includes it.
"""

_SUM: Final = KIND_OF[PartChunk]
_RESULT: Final = KIND_OF[ResultChunk]


class StripeFrames:
    """Builds the frames of one stripe of an attempt, encoding each chunk's head only once.

    ``heads`` holds the reusable parts of the stripe's chunk heads.
    """

    def __init__(self, spec: AttemptSpec, stripe: StripeSpec, heads: ChunkHeads) -> None:
        self._spec = spec
        self._stripe: Final = stripe.number
        # Only the last two fields differ between chunks. Zeros take a byte each in msgpack.
        first = PartChunk(spec.lineage, spec.index, spec.ballot, stripe.number, 0, 0)
        header = pack(first)[:-2]
        self.sum_heads: Final = heads.of(_SUM, header)
        """The head (frame prefix and header) of each partial-sum chunk, sent up the tree."""

        self.result_heads: Final = heads.of(_RESULT, header)
        """The head of each result chunk, sent down the tree."""

        self._reports: dict[NodeId, RoundReport] = {}
        self._cells: set[LinkCell] = set()

    @cached_property
    def _participants(self) -> frozenset[NodeId]:
        return frozenset(member.node for member in self._spec.participants)

    def add_reports(self, reports: Sequence[RoundReport], links: Sequence[LinkCell]) -> None:
        """Add round reports and link measurements to the ``PartSummary`` sent to the parent.

        Items from non-participants are dropped, so the summary cannot outgrow its frame.
        """
        for report in reports:
            if report.node in self._participants:
                self._reports.setdefault(report.node, report)
        self._cells.update(cell for cell in links if cell.writer in self._participants)

    def opening(self) -> bytes:
        """Return the StreamOpen frame, which lists everything that both ends must agree on."""
        spec = self._spec
        message = StreamOpen(
            spec.lineage,
            spec.index,
            spec.ballot,
            self._stripe,
            spec.view_digest,
            spec.plan_digest,
        )
        return encode(message)

    def part_summary(self, metadata: SumMetadata) -> PartSummary:
        """Return the message that ends the reduce phase: the subtree's work units and metrics."""
        spec = self._spec
        return PartSummary(
            spec.lineage,
            spec.index,
            spec.ballot,
            self._stripe,
            metadata.contributions,
            metadata.metrics,
            tuple(self._reports[node] for node in sorted(self._reports)),
            tuple(sorted(self._cells)[:LINK_CELLS_MAX]),
        )

    def result_summary(self, metrics: MetricSums, digest: ContentDigest) -> bytes:
        """Return the summary frame that ends the broadcast phase."""
        spec = self._spec
        message = ResultSummary(
            spec.lineage, spec.index, spec.ballot, self._stripe, digest, metrics
        )
        return encode(message)

    def is_same_plan(self, message: StreamOpen) -> bool:
        """Return whether a neighbor has the same view and plan as this node."""
        spec = self._spec
        return (message.view, message.plan) == (spec.view_digest, spec.plan_digest)

    def check_opening(self, message: StreamOpen, name: str) -> None:
        """Check that a neighbor has the same view and plan as this node.

        Raises:
            ViewMismatchError: the view differs, or the plan derived from the same view differs.
        """
        spec = self._spec
        if message.view != spec.view_digest:
            raise ViewMismatchError(
                f"{name} planned entry {spec.index} from view {short(message.view)}, this node"
                f" from {short(spec.view_digest)}"
            )
        if message.plan != spec.plan_digest:
            raise ViewMismatchError(
                f"{name} has plan {short(message.plan)} for entry {spec.index}, this node has"
                f" {short(spec.plan_digest)}"
            )
