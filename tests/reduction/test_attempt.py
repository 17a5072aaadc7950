"""One node's reduction state machine, tested event by event."""

from collections.abc import Iterable
from typing import Any

import pytest
from msgspec.structs import replace

from greedw_p2p.errors import ContributionError, PeerError
from greedw_p2p.ids import Incarnation, MemberId, NodeId
from greedw_p2p.reduction.attempt import (
    Action,
    AttemptPhase,
    ChildChunkArrived,
    ChildFinished,
    Event,
    Finish,
    OwnChunksReady,
    OwnFinished,
    Reduce,
    ResultChunkArrived,
    ResultFinished,
    ResumeChild,
    SendDown,
    SendPartSummary,
    SendResultSummary,
    StripeAttempt,
    StripeShape,
)
from greedw_p2p.reduction.parts import Contribution, MetricSums, SumMetadata


def member(number: int) -> MemberId:
    return MemberId(NodeId(f"{number:032x}"), Incarnation(1))


def shape(**changes: Any) -> StripeShape:
    base = StripeShape(
        chunks=2,
        children=1,
        down_children=1,
        is_root=True,
        window_chunks=4,
        participants=(member(0), member(1)),
        total_units=4,
    )
    return replace(base, **changes)


def part(*ranges: tuple[int, int, int]) -> SumMetadata:
    return SumMetadata(
        tuple(Contribution(member(number), start, units) for number, start, units in ranges),
        MetricSums(1, 1.0, 1),
    )


def feed(machine: StripeAttempt, events: Iterable[Event]) -> list[Action]:
    return [action for event in events for action in machine.handle(event)]


def root_with_parts(own: SumMetadata, child: SumMetadata, **changes: Any) -> list[Action]:
    machine = StripeAttempt(shape(chunks=0, **changes))
    return feed(machine, [OwnChunksReady(0), OwnFinished(own), ChildFinished(0, child)])


def test_root_accepts_parts_that_cover_the_round_exactly_in_any_order() -> None:
    actions = root_with_parts(part((0, 3, 1)), part((1, 0, 3)))
    assert [type(action) for action in actions] == [SendResultSummary, Finish]


def test_root_accepts_several_ranges_from_a_participant_that_took_over_work() -> None:
    own, child = part((0, 4, 2), (0, 0, 1), (0, 7, 1)), part((1, 6, 1), (1, 1, 3))
    (_, finish) = root_with_parts(own, child, total_units=8)
    assert isinstance(finish, Finish)
    assert finish.metadata is not None
    assert finish.metadata.contributions == own.contributions + child.contributions


def test_root_accepts_a_participant_without_units() -> None:
    assert root_with_parts(part((0, 0, 4)), part((1, 4, 0)))


@pytest.mark.parametrize(
    ("own", "child", "message"),
    [
        (part((0, 0, 4)), part(), "lacks 00000000/1"),
        (part((0, 0, 1)), part((1, 2, 2)), "leave a gap at 1"),
        (part((0, 0, 1)), part((1, 1, 2)), "3 units were summed, the round has 4"),
        (part((0, 0, 2)), part((1, 2, 3)), "5 units were summed, the round has 4"),
        (part((0, 1, 1)), part((1, 2, 2)), "leave a gap at 0"),
    ],
)
def test_root_refuses_missing_contributors_and_missing_units(
    own: SumMetadata, child: SumMetadata, message: str
) -> None:
    with pytest.raises(ContributionError, match=message) as caught:
        root_with_parts(own, child)
    assert caught.value.child is None


@pytest.mark.parametrize(
    ("child", "message"),
    [
        (part((1, 2, 2), (2, 4, 0)), "is not a participant"),
        (part((0, 0, 2), (1, 2, 2)), "in the sum twice"),
        (part((1, 2, 1), (1, 0, 0)), "in the sum twice"),
        (part((1, 0, 0), (1, 0, 0)), "in the sum twice"),
        (part((1, 2, 2), (1, 2, 2)), "overlap at 2"),
        (part((1, 2, 2), (1, 3, 1)), "overlap at 3"),
        (part((1, 1, 3)), "overlap at 1"),
    ],
)
def test_non_participants_and_duplicates_are_refused_and_the_child_is_named(
    child: SumMetadata, message: str
) -> None:
    with pytest.raises(ContributionError, match=message) as caught:
        root_with_parts(part((0, 0, 2)), child)
    assert caught.value.child == 0


def test_other_incarnation_of_a_participant_is_refused() -> None:
    other_incarnation = MemberId(member(1).node, Incarnation(2))
    stale = SumMetadata((Contribution(other_incarnation, 2, 2),), MetricSums(1, 1.0, 1))
    with pytest.raises(ContributionError, match="00000000/2 is not a participant"):
        root_with_parts(part((0, 0, 2)), stale)


def test_inner_node_refuses_a_duplicate_before_it_reaches_the_root() -> None:
    machine = StripeAttempt(
        shape(chunks=0, children=2, is_root=False, participants=(member(0), member(1)))
    )
    machine.handle(ChildFinished(0, part((1, 0, 2))))
    with pytest.raises(ContributionError) as caught:
        machine.handle(ChildFinished(1, part((1, 0, 2))))
    assert caught.value.child == 1


def test_root_without_children_sums_only_its_own_part() -> None:
    machine = StripeAttempt(shape(children=0, down_children=0, participants=(member(0),)))
    events: list[Event] = [OwnChunksReady(1), OwnChunksReady(2), OwnFinished(part((0, 0, 4)))]
    actions = feed(machine, events)
    assert actions == [
        Reduce(0, 1),
        Reduce(1, 2),
        Finish(MetricSums(1, 1.0, 1), part((0, 0, 4))),
    ]


def test_a_chunk_is_summed_when_the_last_part_of_it_arrives_and_not_before() -> None:
    machine = StripeAttempt(shape(children=2, is_root=False))
    assert feed(machine, [ChildChunkArrived(0), OwnChunksReady(2)]) == []
    assert machine.handle(ChildChunkArrived(1)) == [Reduce(0, 1)]


def test_child_without_free_slots_is_resumed_only_after_a_chunk_is_summed() -> None:
    machine = StripeAttempt(shape(chunks=4, receive_slots=2))
    assert feed(machine, [ChildChunkArrived(0), ChildChunkArrived(0)]) == []
    assert not machine.has_free_slot(0)
    assert machine.handle(OwnChunksReady(1)) == [Reduce(0, 1), ResumeChild(0)]
    assert machine.has_free_slot(0)


def test_leaf_sends_one_more_chunk_for_each_result_chunk() -> None:
    machine = StripeAttempt(
        shape(chunks=3, children=0, down_children=0, is_root=False, window_chunks=1)
    )
    assert machine.handle(OwnChunksReady(3)) == [Reduce(0, 1)]
    assert machine.wait_state().phase is AttemptPhase.BROADCAST
    assert machine.handle(ResultChunkArrived()) == [Reduce(1, 2)]
    assert machine.handle(ResultChunkArrived()) == [Reduce(2, 3)]


def test_leaf_of_the_reduce_tree_sends_its_own_part_and_forwards_the_result() -> None:
    machine = StripeAttempt(shape(chunks=2, children=0, down_children=2, is_root=False))
    assert feed(machine, [OwnChunksReady(2), OwnFinished(part((0, 0, 4)))]) == [
        Reduce(0, 2),
        SendPartSummary(part((0, 0, 4))),
    ]
    assert feed(machine, [ResultChunkArrived(), ResultChunkArrived()]) == [
        SendDown(0),
        SendDown(1),
    ]
    metrics = MetricSums(1, 1.0, 1)
    assert machine.handle(ResultFinished(metrics)) == [
        SendResultSummary(metrics),
        Finish(metrics, None),
    ]


def test_leaf_of_the_broadcast_tree_sums_and_forwards_nothing() -> None:
    machine = StripeAttempt(shape(chunks=1, children=1, down_children=0, is_root=False))
    events: list[Event] = [OwnChunksReady(1), ChildChunkArrived(0), ResultChunkArrived()]
    assert feed(machine, events) == [Reduce(0, 1)]


def test_inner_node_respects_its_window_and_forwards_a_result_before_summing_more() -> None:
    # Its children may receive the result much earlier, over another path.
    machine = StripeAttempt(shape(chunks=3, is_root=False, window_chunks=1))
    arrivals: list[Event] = [OwnChunksReady(3), *[ChildChunkArrived(0)] * 3]
    assert feed(machine, arrivals) == [Reduce(0, 1)]
    assert machine.wait_state().phase is AttemptPhase.BROADCAST
    assert machine.handle(ResultChunkArrived()) == [SendDown(0), Reduce(1, 2)]


@pytest.mark.parametrize(
    "events",
    [
        [ResultChunkArrived()],
        [OwnChunksReady(1), ChildChunkArrived(0), ResultChunkArrived(), ResultChunkArrived()],
        [ChildFinished(0, part((1, 0, 4)))],
        [ChildChunkArrived(0), ChildChunkArrived(0), ChildChunkArrived(0)],
        [
            ChildChunkArrived(0),
            ChildChunkArrived(0),
            ChildFinished(0, part((1, 0, 2))),
            ChildFinished(0, part((1, 0, 2))),
        ],
        [ResultFinished(MetricSums(1, 1.0, 1))],
        [OwnChunksReady(2), ChildChunkArrived(0), ResultFinished(MetricSums(1, 1.0, 1))],
    ],
)
def test_premature_or_surplus_message_raises_a_peer_error(events: list[Event]) -> None:
    machine = StripeAttempt(shape(is_root=False))
    feed(machine, events[:-1])
    with pytest.raises(PeerError):
        machine.handle(events[-1])


def test_wait_state_names_the_children_that_are_behind() -> None:
    machine = StripeAttempt(shape(children=3))
    feed(machine, [OwnChunksReady(2), ChildChunkArrived(1)])
    waiting = machine.wait_state()
    assert (waiting.phase, waiting.chunk, waiting.children) == (AttemptPhase.REDUCE, 0, (0, 2))
