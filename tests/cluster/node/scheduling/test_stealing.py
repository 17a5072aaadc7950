"""The messages of one node in work stealing, as the straggler and as the thief."""

from collections.abc import Sequence

import pytest

from greedw_p2p.cluster.log.entry import EntryKind
from greedw_p2p.cluster.node.effects import BeginAttempt
from greedw_p2p.cluster.node.scheduling.stealing import (
    REPLY_TIMEOUT_US,
    AbortStealingAttempt,
    Action,
    SendStealingMessage,
    WorkStealing,
)
from greedw_p2p.ids import Ballot, ContentDigest, EntryIndex, Incarnation, JobId, LineageId, NodeId
from greedw_p2p.ids import MemberId as Member
from greedw_p2p.plan.plan import NodeUnits, Plan
from greedw_p2p.plan.shares.stealable_blocks import (
    BLOCKS_MAX,
    OVERHEAD_MULTIPLE_MIN,
    SPLIT_US_MIN,
    split_into_blocks,
)
from greedw_p2p.plan.view import Speed, Stripe, Tree
from greedw_p2p.reduction.parts import UnitRun
from greedw_p2p.testing.share import SimShare
from greedw_p2p.wire.messages import StealGrant, StealRequest, StragglerNotice
from tests.support.specs import make_spec

UNIT_US = 1_000
SHARE = 160
MEMBERS = tuple(Member(NodeId(f"{number:032x}"), Incarnation(1)) for number in range(3))
ME, FAST, OTHER = MEMBERS
ATTEMPT = (LineageId("ab" * 16), EntryIndex(5), Ballot(0, ME.node))
SPEEDS = tuple(Speed(member.node, UNIT_US * 1000, 0, 0, 0) for member in MEMBERS)


def plan_of(share: int, predicted_ns: int = 0) -> Plan:
    tree = Tree((0, 0, 0))
    return Plan(
        entry=EntryIndex(5),
        view_digest=b"",
        nodes=tuple(member.node for member in MEMBERS),
        stripes=(Stripe(1, tree, tree),),
        spans=tuple(NodeUnits(n * share, share, m.node) for n, m in enumerate(MEMBERS)),
        chunk_bytes=65_536,
        window_chunks=8,
        send_buffers=(0, 0, 0),
        predicted_ns=predicted_ns,
        bound_ns=0,
    )


def attempt_spec_of(plan: Plan) -> BeginAttempt:
    lineage, index, ballot = ATTEMPT
    return BeginAttempt(
        lineage=lineage,
        index=index,
        ballot=ballot,
        kind=EntryKind.ROUND,
        plan=plan,
        spec=make_spec(
            JobId("job-1"), "mnist-2nn", "", ContentDigest(b""), 480, 0, 1, 480, 0.1, 0.9, 1
        ),
        round_number=0,
        start=0,
        stop=3 * SHARE,
        participants=MEMBERS,
        links=(),
        speeds=SPEEDS,
    )


class Node:
    """One node that is computing its share, with a manually advanced clock."""

    def __init__(self, speeds: tuple[Speed, ...] = SPEEDS) -> None:
        self.now_us = 0
        spec = attempt_spec_of(plan_of(SHARE))
        blocks_plan = split_into_blocks(spec.plan, ME.node, speeds, 1)
        assert blocks_plan is not None
        self.block = blocks_plan.block_units
        self.share = SimShare(blocks_plan, [UnitRun(0, SHARE)], lambda: self.now_us, lambda: None)
        self.stealing = WorkStealing(ME, spec, blocks_plan, self.share)

    def compute(self, blocks: int, slower: int = 1) -> None:
        """Complete ``blocks`` blocks and start the next one."""
        units = self.share.next()
        for _ in range(blocks):
            self.now_us += units * UNIT_US * slower
            units = self.share.next()

    def poll(self) -> Sequence[Action]:
        return self.stealing.poll(self.now_us)

    def receive(
        self, sender: Member, message: StragglerNotice | StealRequest | StealGrant
    ) -> Sequence[Action]:
        return self.stealing.on_message(sender, message, self.now_us)


@pytest.fixture
def node() -> Node:
    return Node()


def test_share_is_split_only_if_overhead_is_low_and_gradients_can_be_sent_in_time() -> None:
    def cut(share: int, **changes: int) -> tuple[int, int] | None:
        blocks_plan = split_into_blocks(plan_of(share, **changes), ME.node, SPEEDS, 1)
        return (
            None if blocks_plan is None else (blocks_plan.block_units, blocks_plan.last_block_units)
        )

    assert cut(SHARE) == (SHARE // BLOCKS_MAX, SHARE // BLOCKS_MAX)
    assert cut(SPLIT_US_MIN // UNIT_US - 1) is None
    assert cut(SHARE, predicted_ns=50_000_000) == (SHARE // BLOCKS_MAX, 50)
    assert cut(SHARE, predicted_ns=155_000_000) is None
    later = split_into_blocks(
        plan_of(SHARE, 155_000_000), ME.node, SPEEDS, 1, overlaps_sending=False
    )
    assert later is not None
    assert later.last_block_units == later.block_units
    assert split_into_blocks(plan_of(SHARE), ME.node, (), 1) is None
    micro_batched = split_into_blocks(plan_of(SHARE), ME.node, SPEEDS, 16)
    assert micro_batched is not None
    assert (micro_batched.block_units, micro_batched.last_block_units) == (32, 32)
    costly = split_into_blocks(plan_of(SHARE), ME.node, SPEEDS, 1, fixed_units=2)
    assert costly is not None
    assert costly.block_units == 2 * OVERHEAD_MULTIPLE_MIN


def test_node_on_schedule_sends_nothing(node: Node) -> None:
    for _ in range(BLOCKS_MAX - 1):
        node.compute(0)
        node.now_us += node.block * UNIT_US
        assert node.poll() == []


def test_straggler_notifies_peers_once_and_grants_each_disjoint_units(node: Node) -> None:
    node.compute(3)
    node.compute(1, slower=4)
    actions = node.poll()
    assert [action.to for action in actions if isinstance(action, SendStealingMessage)] == [
        FAST,
        OTHER,
    ]
    assert node.poll() == []
    left = node.share.progress()
    assert left is not None
    granted: list[int] = []
    for number, thief in enumerate((FAST, OTHER), start=1):
        (answer,) = node.receive(thief, StealRequest(*ATTEMPT, number))
        assert isinstance(answer, SendStealingMessage)
        assert isinstance(answer.message, StealGrant)
        granted += range(answer.message.start, answer.message.start + answer.message.units)
        assert node.receive(thief, StealRequest(*ATTEMPT, number)) == []  # a duplicate request
    assert len(granted) == len(set(granted)) > left.left / 2
    assert sum(run.units for run in node.share.runs) == SHARE - len(granted)


def test_time_to_apply_a_result_does_not_hide_a_straggler() -> None:
    applying = Speed(ME.node, UNIT_US * 1000, 80_000_000, 0, 0)
    node = Node((applying, *SPEEDS[1:]))
    node.compute(1)
    node.compute(1, slower=4)
    assert [action.to for action in node.poll() if isinstance(action, SendStealingMessage)] == [
        FAST,
        OTHER,
    ]


def test_paused_host_gets_no_notice_and_offers_no_units() -> None:
    speeds = (*SPEEDS[:2], Speed(OTHER.node, UNIT_US * 1000, 0, 0, 0, allowed_percent=0))
    assert split_into_blocks(plan_of(SHARE), OTHER.node, speeds, 1) is None
    node = Node(speeds)
    node.compute(4)
    node.compute(1, slower=4)
    assert [action.to for action in node.poll() if isinstance(action, SendStealingMessage)] == [
        FAST
    ]


def test_node_that_has_started_all_its_units_grants_none(node: Node) -> None:
    node.compute(4)
    node.compute(1, slower=4)
    assert node.poll()
    while not node.share.is_closed:
        node.compute(1)
    assert node.receive(FAST, StealRequest(*ATTEMPT, 1)) == [
        SendStealingMessage(FAST, StealGrant(*ATTEMPT, 1, 0, 0))
    ]


def test_faster_node_requests_units_and_adds_them_to_its_share(node: Node) -> None:
    node.compute(4)
    soon, late = (StragglerNotice(*ATTEMPT, us) for us in (UNIT_US, 10 * SHARE * UNIT_US))
    assert node.receive(OTHER, soon) == []
    assert node.receive(OTHER, late) == [SendStealingMessage(OTHER, StealRequest(*ATTEMPT, 1))]
    assert node.receive(FAST, late) == []  # one request at a time
    assert node.receive(FAST, StealGrant(*ATTEMPT, 1, 200, 8)) == []  # an unsolicited grant
    assert node.share.runs == [UnitRun(0, SHARE)]
    assert node.receive(OTHER, StealGrant(*ATTEMPT, 1, 440, 40)) == []
    assert node.share.runs == [UnitRun(0, SHARE), UnitRun(440, 40)]


def test_invalid_grant_aborts_attempt_and_names_its_sender(node: Node) -> None:
    node.compute(4)
    assert node.receive(OTHER, StragglerNotice(*ATTEMPT, 2**62))
    (found,) = node.receive(OTHER, StealGrant(*ATTEMPT, 1, 470, 2**62))
    assert isinstance(found, AbortStealingAttempt)
    assert found.peer == OTHER.node
    assert node.share.runs == [UnitRun(0, SHARE)]


def test_missing_reply_aborts_attempt_before_share_is_closed(
    node: Node,
) -> None:
    node.compute(4)
    assert node.receive(OTHER, StragglerNotice(*ATTEMPT, 2**40))
    node.now_us += REPLY_TIMEOUT_US - 1
    assert node.poll() == []
    node.now_us += 1
    (found,) = node.poll()
    assert isinstance(found, AbortStealingAttempt)
    assert found.peer == OTHER.node
    node.compute(SHARE)  # more blocks than there are
    assert not node.share.is_closed, (
        "the partial sum would be sent without units that may have been granted"
    )
    node.stealing.end()
    node.compute(1)
    assert node.share.is_closed


def test_messages_from_other_attempts_or_non_participants_are_ignored(node: Node) -> None:
    node.compute(4)
    lineage, index, _ = ATTEMPT
    stale = StragglerNotice(lineage, index, Ballot(1, ME.node), 2**40)
    outsider = Member(NodeId("f" * 32), Incarnation(1))
    assert node.receive(OTHER, stale) == []
    assert node.receive(outsider, StragglerNotice(*ATTEMPT, 2**40)) == []
