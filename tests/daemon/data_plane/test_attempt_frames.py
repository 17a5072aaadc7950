from dataclasses import replace

from hypothesis import given
from hypothesis import strategies as st

from greedw_daemon.data_plane.attempt_spec import AttemptSpec, ChunkHeads, StripeSpec
from greedw_daemon.data_plane.frames import LINK_CELLS_MAX, StripeFrames
from greedw_p2p.cluster.log.entry import CONTRIBUTIONS_MAX
from greedw_p2p.ids import Ballot, EntryIndex, Incarnation, LineageId, MemberId, NodeId
from greedw_p2p.limits import BULK_HEADER_BYTES_MAX, MEMBERS_MAX
from greedw_p2p.links.cell import COST_CODE_MAX, LATENCY_CODE_MAX, LinkCell, Source
from greedw_p2p.plan.view import RoundReport
from greedw_p2p.reduction.layout import BucketLayout, ChunkSpan, StripePart
from greedw_p2p.reduction.parts import Contribution, MetricSums, SumMetadata
from greedw_p2p.wire.codec import encode
from greedw_p2p.wire.messages import PartChunk, ResultChunk

numbers = st.integers(0, 2**40)


def member(number: int) -> MemberId:
    return MemberId(NodeId(f"{number:032x}"), Incarnation(2**61))


STRIPE = StripeSpec(
    number=0,
    part=StripePart(()),
    up_parent=None,
    up_children=(),
    down_parent=None,
    down_children=(),
)
SPEC = AttemptSpec(
    lineage=LineageId("ab" * 16),
    index=EntryIndex(1),
    ballot=Ballot(0, member(0).node),
    view_digest=b"v" * 16,
    plan_digest=b"p" * 16,
    me=member(0),
    layout=BucketLayout(()),
    stripes=(STRIPE,),
    chunk_bytes=1024,
    window_chunks=1,
    send_buffer_bytes=0,
    divisor=1,
    total_units=1,
    participants=(member(0),),
)


@given(
    indices=st.lists(numbers, min_size=1, max_size=3),
    ballot=numbers,
    stripe=numbers,
    bucket=numbers,
    number=numbers,
    elements=numbers,
)
def test_precomputed_chunk_header_matches_the_codec_for_integers_of_any_size(
    indices: list[int], ballot: int, stripe: int, bucket: int, number: int, elements: int
) -> None:
    elements %= 1 << 16
    heads = ChunkHeads([ChunkSpan(0, bucket, number, 0, elements)])
    body = bytes(4 * elements)
    for index in indices:
        spec = replace(SPEC, index=EntryIndex(index), ballot=Ballot(ballot, member(0).node))
        frames = StripeFrames(spec, replace(STRIPE, number=stripe), heads)
        named = (spec.lineage, spec.index, spec.ballot, stripe, bucket, number)
        assert frames.sum_heads == [encode(PartChunk(*named), body)]
        assert frames.result_heads == [encode(ResultChunk(*named), body)]


def test_largest_possible_summary_fits_in_a_header() -> None:
    members = tuple(member(number) for number in range(MEMBERS_MAX))
    frames = StripeFrames(replace(SPEC, participants=members), STRIPE, ChunkHeads(()))
    largest = 2**62 - 1
    frames.add_reports(
        [
            RoundReport(
                m.node, largest, largest, largest, largest, largest, largest, largest, largest
            )
            for m in members
        ],
        [],
    )
    cells = [
        LinkCell(
            m.node,
            members[0].node,
            Incarnation(largest),
            version,
            LATENCY_CODE_MAX,
            COST_CODE_MAX,
            COST_CODE_MAX,
            Source.AT_LEAST,
            Source.AT_LEAST,
        )
        for m in members
        for version in range(largest - 11, largest + 1)
    ]
    frames.add_reports([], cells)
    runs = tuple(
        Contribution(m, largest, largest)
        for m in members
        for _ in range(CONTRIBUTIONS_MAX // MEMBERS_MAX)
    )
    part = SumMetadata(runs, MetricSums(largest, 0.1, largest))
    summary = frames.part_summary(part)
    assert len(summary.links) == LINK_CELLS_MAX
    assert len(encode(summary)) <= BULK_HEADER_BYTES_MAX


def test_reports_from_non_participants_are_dropped() -> None:
    frames = StripeFrames(SPEC, STRIPE, ChunkHeads(()))
    non_participant = member(7).node
    frames.add_reports(
        [RoundReport(non_participant, 1, 2, 3, 4, 5, 6)],
        [LinkCell(non_participant, member(0).node, Incarnation(1), 1, 2, 3)],
    )
    summary = frames.part_summary(SumMetadata((), MetricSums(0, 0.0, 0)))
    assert (summary.reports, summary.links) == ((), ())
