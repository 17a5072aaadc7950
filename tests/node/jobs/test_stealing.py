"""What a node says to those who steal from it, and to whom it steals from, at one moment each."""

from collections.abc import Sequence

import pytest

from greedw_p2p.ids import Ballot, ContentDigest, EntryIndex, Incarnation, JobId, LineageId, NodeId
from greedw_p2p.ids import MemberId as Member
from greedw_p2p.jobs.spec import JobSpec
from greedw_p2p.log.entry import EntryKind
from greedw_p2p.node.effects import BeginAttempt
from greedw_p2p.node.jobs.stealing import (
    REPLY_TIMEOUT_US,
    AbortStealingAttempt,
    Action,
    SendStealingMessage,
    WorkStealing,
)
from greedw_p2p.plan.plan import NodeUnits, Plan
from greedw_p2p.plan.shares.stealable_blocks import (
    BLOCKS_MAX,
    OVERHEAD_MULTIPLE_MIN,
    SPLIT_US_MIN,
    split_into_blocks,
)
from greedw_p2p.reduction.parts import UnitRun
from greedw_p2p.testing.share import SimShare
from greedw_p2p.view import Speed, Stripe, Tree
from greedw_p2p.wire.messages import StealGrant, StealRequest, StragglerNotice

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


def order_of(plan: Plan) -> BeginAttempt:
    lineage, index, ballot = ATTEMPT
    return BeginAttempt(
        lineage=lineage,
        index=index,
        ballot=ballot,
        kind=EntryKind.ROUND,
        plan=plan,
        spec=JobSpec(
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
    """One node in the middle of its share; time is told by hand."""

    def __init__(self, speeds: tuple[Speed, ...] = SPEEDS) -> None:
        self.now_us = 0
        order = order_of(plan_of(SHARE))
        division = split_into_blocks(order.plan, ME.node, speeds, 1)
        assert division is not None
        self.block = division.block_units
        self.share = SimShare(division, [UnitRun(0, SHARE)], lambda: self.now_us, lambda: None)
        self.stealing = WorkStealing(ME, order, division, self.share)

    def compute(self, blocks: int, slower: int = 1) -> None:
        """Do so many blocks, and begin the next."""
        units = self.share.next()
        for _ in range(blocks):
            self.now_us += units * UNIT_US * slower
            units = self.share.next()

    def look(self) -> Sequence[Action]:
        return self.stealing.poll(self.now_us)

    def hear(
        self, sender: Member, message: StragglerNotice | StealRequest | StealGrant
    ) -> Sequence[Action]:
        return self.stealing.on_message(sender, message, self.now_us)


@pytest.fixture
def node() -> Node:
    return Node()


def test_a_share_is_cut_where_that_costs_little_and_sums_can_still_leave_in_time() -> None:
    def cut(share: int, **changes: int) -> tuple[int, int] | None:
        division = split_into_blocks(plan_of(share, **changes), ME.node, SPEEDS, 1)
        return None if division is None else (division.block_units, division.last_block_units)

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
    grains = split_into_blocks(plan_of(SHARE), ME.node, SPEEDS, 16)
    assert grains is not None
    assert (grains.block_units, grains.last_block_units) == (32, 32)
    costly = split_into_blocks(plan_of(SHARE), ME.node, SPEEDS, 1, fixed_units=2)
    assert costly is not None
    assert costly.block_units == 2 * OVERHEAD_MULTIPLE_MIN


def test_who_is_on_time_says_nothing(node: Node) -> None:
    for _ in range(BLOCKS_MAX - 1):
        node.compute(0)
        node.now_us += node.block * UNIT_US
        assert node.look() == []


def test_who_falls_behind_tells_the_others_once_and_cedes_each_its_part(node: Node) -> None:
    node.compute(3)
    node.compute(1, slower=4)
    told = node.look()
    assert [action.to for action in told if isinstance(action, SendStealingMessage)] == [
        FAST,
        OTHER,
    ]
    assert node.look() == []
    left = node.share.progress()
    assert left is not None
    ceded: list[int] = []
    for number, thief in enumerate((FAST, OTHER), start=1):
        (answer,) = node.hear(thief, StealRequest(*ATTEMPT, number))
        assert isinstance(answer, SendStealingMessage)
        assert isinstance(answer.message, StealGrant)
        ceded += range(answer.message.start, answer.message.start + answer.message.units)
        assert node.hear(thief, StealRequest(*ATTEMPT, number)) == []  # it came twice
    assert len(ceded) == len(set(ceded)) > left.left / 2
    assert sum(run.units for run in node.share.runs) == SHARE - len(ceded)


def test_the_time_for_applying_a_result_is_no_head_start() -> None:
    applying = Speed(ME.node, UNIT_US * 1000, 80_000_000, 0, 0)
    node = Node((applying, *SPEEDS[1:]))
    node.compute(1)
    node.compute(1, slower=4)
    assert [action.to for action in node.look() if isinstance(action, SendStealingMessage)] == [
        FAST,
        OTHER,
    ]


def test_a_host_that_pauses_is_told_of_no_units_and_shares_none() -> None:
    speeds = (*SPEEDS[:2], Speed(OTHER.node, UNIT_US * 1000, 0, 0, 0, allowed_percent=0))
    assert split_into_blocks(plan_of(SHARE), OTHER.node, speeds, 1) is None
    node = Node(speeds)
    node.compute(4)
    node.compute(1, slower=4)
    assert [action.to for action in node.look() if isinstance(action, SendStealingMessage)] == [
        FAST
    ]


def test_who_has_begun_all_its_units_cedes_none(node: Node) -> None:
    node.compute(4)
    node.compute(1, slower=4)
    assert node.look()
    while not node.share.is_closed:
        node.compute(1)
    assert node.hear(FAST, StealRequest(*ATTEMPT, 1)) == [
        SendStealingMessage(FAST, StealGrant(*ATTEMPT, 1, 0, 0))
    ]


def test_units_of_another_are_asked_for_and_added_by_who_is_done_earlier(node: Node) -> None:
    node.compute(4)
    soon, late = (StragglerNotice(*ATTEMPT, us) for us in (UNIT_US, 10 * SHARE * UNIT_US))
    assert node.hear(OTHER, soon) == []
    assert node.hear(OTHER, late) == [SendStealingMessage(OTHER, StealRequest(*ATTEMPT, 1))]
    assert node.hear(FAST, late) == []  # one question at a time
    assert node.hear(FAST, StealGrant(*ATTEMPT, 1, 200, 8)) == []  # who was not asked
    assert node.share.runs == [UnitRun(0, SHARE)]
    assert node.hear(OTHER, StealGrant(*ATTEMPT, 1, 440, 40)) == []
    assert node.share.runs == [UnitRun(0, SHARE), UnitRun(440, 40)]


def test_units_that_cannot_be_break_the_attempt_and_name_who_ceded_them(node: Node) -> None:
    node.compute(4)
    assert node.hear(OTHER, StragglerNotice(*ATTEMPT, 2**62))
    (found,) = node.hear(OTHER, StealGrant(*ATTEMPT, 1, 470, 2**62))
    assert isinstance(found, AbortStealingAttempt)
    assert found.peer == OTHER.node
    assert node.share.runs == [UnitRun(0, SHARE)]


def test_an_answer_that_does_not_come_breaks_the_attempt_before_the_share_is_summed(
    node: Node,
) -> None:
    node.compute(4)
    assert node.hear(OTHER, StragglerNotice(*ATTEMPT, 2**40))
    node.now_us += REPLY_TIMEOUT_US - 1
    assert node.look() == []
    node.now_us += 1
    (found,) = node.look()
    assert isinstance(found, AbortStealingAttempt)
    assert found.peer == OTHER.node
    node.compute(SHARE)  # more blocks than there are
    assert not node.share.is_closed, "sums without the units that may be its own would leave"
    node.stealing.end()
    node.compute(1)
    assert node.share.is_closed


def test_messages_of_another_attempt_or_of_who_takes_no_part_say_nothing(node: Node) -> None:
    node.compute(4)
    lineage, index, _ = ATTEMPT
    stale = StragglerNotice(lineage, index, Ballot(1, ME.node), 2**40)
    stranger = Member(NodeId("f" * 32), Incarnation(1))
    assert node.hear(OTHER, stale) == []
    assert node.hear(stranger, StragglerNotice(*ATTEMPT, 2**40)) == []
