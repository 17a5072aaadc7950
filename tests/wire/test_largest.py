"""The largest cluster's longest messages fit a frame."""

import pytest

from greedw_daemon.worker.messages import PACKET_BYTES_MAX
from greedw_p2p.cluster.log.checkpoint import Checkpoint
from greedw_p2p.cluster.log.durable import AcceptedConfig, DurableState, Succession
from greedw_p2p.cluster.log.entry import (
    CONTRIBUTIONS_MAX,
    EVALUATIONS_MAX,
    LOSS_BYTES,
    SEGMENT_ROUNDS_MAX,
    Entry,
    EntryKind,
)
from greedw_p2p.cluster.log.job_queue import QueuedJob
from greedw_p2p.config import Address, Config, Member
from greedw_p2p.description.mode import PlanStyle
from greedw_p2p.ids import (
    Ballot,
    ContentDigest,
    EntryId,
    EntryIndex,
    Incarnation,
    JobId,
    LineageId,
    NodeId,
    StateDigest,
)
from greedw_p2p.limits import (
    CONTROL_HEADER_BYTES_MAX,
    ENTRIES_PER_MESSAGE,
    ENTRY_LINKS_MAX,
    MEMBERS_MAX,
    NAME_CHARS_MAX,
    QUEUE_LENGTH_MAX,
    TEXT_CHARS_MAX,
)
from greedw_p2p.links.cell import COST_CODE_MAX, LATENCY_CODE_MAX, LinkCell, Source
from greedw_p2p.plan.view import RoundReport, Speed, Stripe, Tree, View, ViewDelta, Workload
from greedw_p2p.record import pack
from greedw_p2p.reduction.parts import (
    FAULT_CHARS_MAX,
    METRICS_MAX,
    Contribution,
    Evaluation,
    MetricSums,
)
from greedw_p2p.wire.codec import encode
from greedw_p2p.wire.messages import (
    ControlMessage,
    Entries,
    RecoveryAccept,
    RecoveryPromise,
    SnapshotOffer,
)
from tests.support.specs import make_spec

LINEAGE = LineageId("a" * 32)
INCARNATION = Incarnation(2**31)
COUNT = 2**40
NODES = [NodeId(f"{number:032x}") for number in range(MEMBERS_MAX)]
ADDRESS = Address("f" * 39, 65_535)
CONFIG = Config(
    tuple(Member(node, INCARNATION, "n" * NAME_CHARS_MAX, ADDRESS) for node in NODES),
    NODES[0],
    tuple(NODES),
)
LINKS = tuple(
    LinkCell(
        a, b, INCARNATION, 2**31, LATENCY_CODE_MAX, COST_CODE_MAX, COST_CODE_MAX, Source.AT_LEAST
    )
    for a in NODES
    for b in NODES
)
BALLOT = Ballot(2**31, NODES[0])
SUMS = MetricSums(COUNT, 1.0, COUNT, 1.0, COUNT, "f" * FAULT_CHARS_MAX, ((1.0, 1.0),) * METRICS_MAX)
EVALUATIONS = (Evaluation(COUNT, SUMS),) * EVALUATIONS_MAX
LOSSES = bytes(LOSS_BYTES * SEGMENT_ROUNDS_MAX)
SPEC = make_spec(
    JobId("j" * 40),
    "k" * 40,
    "d" * TEXT_CHARS_MAX,
    ContentDigest(b"d" * 16),
    1,
    0,
    1,
    1,
    1.0,
    0.0,
    COUNT,
    excluded_nodes=tuple(NODES[::2]),
    named_nodes=tuple(NODES[1::2]),
)
QUEUE = (QueuedJob(SPEC, StateDigest(b"s" * 16), NODES[0]),) * QUEUE_LENGTH_MAX


def largest() -> list[ControlMessage]:
    speeds = tuple(Speed(node, COUNT, COUNT, COUNT, 9) for node in NODES)
    tree = Tree((MEMBERS_MAX - 1,) * MEMBERS_MAX)
    stripes = (Stripe(2**32 - 1, tree, tree),) * MEMBERS_MAX
    traffic = Workload(COUNT, PlanStyle.SHARDED_STAR)
    view = View(
        EntryIndex(COUNT),
        tuple(NODES),
        LINKS,
        (EntryIndex(COUNT),) * len(LINKS),
        speeds,
        speeds,
        speeds,
        traffic,
        stripes,
    )
    ids = CONFIG.ids
    entry = Entry(
        lineage=LINEAGE,
        index=EntryIndex(COUNT),
        kind=EntryKind.ROUND,
        previous=EntryId(b"p" * 16),
        state=StateDigest(b"s" * 16),
        result=ContentDigest(b"r" * 16),
        outcome=SUMS,
        evaluations=EVALUATIONS,
        losses=LOSSES,
        weights=LOSSES,
        contributions=tuple(
            Contribution(ids[n % MEMBERS_MAX], COUNT, COUNT) for n in range(CONTRIBUTIONS_MAX)
        ),
        config=CONFIG,
        leader=NODES[0],
        job=None,
        queue=QUEUE,
        delta=ViewDelta(
            LINKS[:ENTRY_LINKS_MAX],
            tuple(RoundReport(node, COUNT, COUNT, COUNT, COUNT, COUNT, COUNT) for node in NODES),
        ),
    )
    checkpoint = Checkpoint(entry, view, StateDigest(b"s" * 16), None)
    accepted = AcceptedConfig(EntryIndex(COUNT), BALLOT, CONFIG)
    durable = DurableState(LINEAGE, EntryIndex(COUNT), CONFIG, accepted, BALLOT, queue=QUEUE)
    return [
        Entries((entry,), view),
        Entries((entry,) * ENTRIES_PER_MESSAGE, None),
        SnapshotOffer(checkpoint),
        RecoveryPromise(BALLOT, durable, checkpoint),
        RecoveryAccept(BALLOT, Succession(LINEAGE, checkpoint, forced=False)),
    ]


@pytest.mark.parametrize("message", largest(), ids=lambda message: type(message).__name__)
def test_longest_message_of_the_largest_cluster_fits_a_frame(message: ControlMessage) -> None:
    assert len(encode(message)) <= CONTROL_HEADER_BYTES_MAX


def test_longest_solo_segment_leaves_room_for_the_job_in_a_packet_of_the_worker() -> None:
    segment_bytes = sum(len(pack(evaluation)) for evaluation in EVALUATIONS) + 2 * len(LOSSES)
    assert segment_bytes + 3 * TEXT_CHARS_MAX <= PACKET_BYTES_MAX
