"""Rumours, their dissemination, and how a node hears its peers."""

import itertools
import random
from collections import Counter

import msgspec
from hypothesis import given
from hypothesis import strategies as st

from greedw_p2p.config import Address, Config, Member
from greedw_p2p.ids import NO_ENTRY, NO_STATE, EntryIndex, Incarnation, MemberId, NodeId
from greedw_p2p.limits import HEARTBEATS_PER_TICK, MEMBERS_MAX, SUSPECT_AFTER_TICKS, TICK_US
from greedw_p2p.membership.dissemination import RETRANSMITS_MAX, TransmitQueue
from greedw_p2p.membership.gossip_update import GossipUpdate, Liveness
from greedw_p2p.membership.heartbeat import Heartbeat, HeartbeatSchedule, spacing_ticks
from greedw_p2p.membership.peers import Condition, Peers
from greedw_p2p.membership.roster import Roster


def member(number: int, incarnation: int = 1) -> Member:
    return Member(
        NodeId(f"{number:032x}"), Incarnation(incarnation), f"node-{number}", Address("::1", 7946)
    )


def heartbeat(*deaf: NodeId) -> Heartbeat:
    return Heartbeat(
        committed=EntryIndex(0),
        entry_id=NO_ENTRY,
        state=NO_STATE,
        capable=False,
        unreachable=deaf,
        newcomers=(),
        reaches_quorum=True,
        requests_admission=False,
        leaving=False,
        progress=0,
        min_round_interval_us=0,
        sent_us=1,
        echo_us=0,
        echo_delay_us=0,
    )


rumours = st.builds(
    GossipUpdate,
    member=st.builds(member, st.integers(1, 3), st.integers(1, 3)),
    version=st.integers(0, 2),
    liveness=st.sampled_from(Liveness),
)


@given(words=st.lists(rumours, max_size=12), data=st.data())
def test_roster_ends_up_the_same_whatever_the_order_of_rumours(
    words: list[GossipUpdate], data: st.DataObject
) -> None:
    shuffled = data.draw(st.permutations(words))
    one, other = Roster(member(9)), Roster(member(9))
    one.merge(tuple(words))
    for rumour in shuffled:
        other.merge((rumour, rumour))
    assert one.all_updates() == other.all_updates()


def test_later_life_replaces_an_earlier_one_even_if_that_has_left() -> None:
    roster = Roster(member(9))
    roster.merge((GossipUpdate(member(1), 0, Liveness.LEFT),))
    assert roster.merge((GossipUpdate(member(1, 2), 0, Liveness.ALIVE),)) == (member(1, 2),)
    assert roster.merge((GossipUpdate(member(1), 5, Liveness.ALIVE),)) == ()


def test_life_that_has_left_does_not_come_back_by_a_higher_word() -> None:
    roster = Roster(member(9))
    roster.merge((GossipUpdate(member(1), 0, Liveness.LEFT),))
    roster.merge((GossipUpdate(member(1), 7, Liveness.ALIVE),))
    rumour = roster.update_of(member(1).node)
    assert rumour is not None
    assert rumour.liveness is Liveness.LEFT


def test_suspected_node_refutes_with_a_higher_word() -> None:
    me, other = Roster(member(1)), Roster(member(2))
    other.record_alive(member(1))
    other.declare(member(1), Liveness.SUSPECT)
    me.merge(other.all_updates())
    other.merge(me.all_updates())
    rumour = other.update_of(member(1).node)
    assert rumour == GossipUpdate(member(1), 1, Liveness.ALIVE)


def test_news_is_told_a_bounded_number_of_times_least_told_first() -> None:
    queue: TransmitQueue[str, str] = TransmitQueue()
    queue.put("a", "A")
    assert queue.take(1, group_size=2) == ("A",)
    queue.put("b", "B")
    assert queue.take(1, group_size=2) == ("B",)
    told = list(itertools.takewhile(bool, (queue.take(2, group_size=2) for _ in range(100))))
    assert 0 < len(told) < 10
    assert len(queue) == 0


def test_news_is_told_no_more_often_in_the_largest_cluster_than_all_need_to_hear_it() -> None:
    queue: TransmitQueue[str, str] = TransmitQueue()
    queue.put("a", "A")
    told = itertools.takewhile(bool, (queue.take(1, group_size=MEMBERS_MAX) for _ in range(100)))
    assert len(list(told)) == RETRANSMITS_MAX


def test_rumour_reaches_everybody_through_gossip_alone() -> None:
    rng = random.Random(3)  # noqa: S311 - a test is seeded, not secret
    rosters = [Roster(member(number)) for number in range(32)]
    for tick in range(60):
        for roster in rosters:
            for peer in rng.sample(rosters, 3):
                peer.merge(roster.take_updates())
        if all(len(roster.all_updates()) == 32 for roster in rosters):
            assert tick < 40
            return
    raise AssertionError("some node never heard of another")


def asked_until_suspected(peers: Peers, from_us: int) -> int:
    """Return when the first peer is suspected, of peers that are asked and do not answer."""
    for now_us in range(from_us, from_us + 100 * TICK_US, TICK_US):
        late, suspected = peers.detect_failures(now_us)
        for peer in late:
            peers.detector.record_ping(peer.member.id, now_us)
        if suspected:
            assert [peer.member for peer in suspected] == [member(1)]
            return now_us
    raise AssertionError("nobody was suspected")


def test_peer_is_suspected_after_silence_and_alive_when_it_speaks_again() -> None:
    peers = Peers(member(9).id)
    peers.record_connect(member(1), 0)
    now_us = asked_until_suspected(peers, 0)
    assert now_us == SUSPECT_AFTER_TICKS * TICK_US
    assert peers.detect_failures(now_us + 1)[1] == ()
    assert peers.condition(member(1).id) is Condition.SUSPECTED
    assert not peers.is_reachable(member(1).id)
    assert peers.record_message(member(1).id, heartbeat(), now_us + 2)
    assert peers.condition(member(1).id) is Condition.ALIVE
    assert not peers.record_message(member(1).id, heartbeat(), now_us + 3)


def test_bytes_that_come_in_keep_a_peer_alive_whose_heartbeats_are_stuck_behind_them() -> None:
    peers = Peers(member(9).id)
    peers.record_connect(member(1), 0)
    for now_us in range(0, 80 * TICK_US, TICK_US):
        if not now_us % (5 * TICK_US):
            peers.record_bytes(member(1).node, now_us)
        late, suspected = peers.detect_failures(now_us)
        assert not suspected
        for peer in late:
            peers.detector.record_ping(peer.member.id, now_us)
    assert peers.is_reachable(member(1).id)


def test_others_that_do_not_hear_a_peer_either_confirm_its_silence() -> None:
    me, silent = member(9), member(1)
    peers = Peers(me.id)
    for number in range(1, 5):
        peers.record_connect(member(number), 0)
    for now_us in range(0, 100 * TICK_US, TICK_US):
        for number in range(2, 5):
            peers.record_message(member(number).id, heartbeat(silent.node), now_us)
        late, suspected = peers.detect_failures(now_us)
        for peer in late:
            peers.detector.record_ping(peer.member.id, now_us)
        if suspected:
            assert now_us == SUSPECT_AFTER_TICKS * TICK_US // 2
            return
    raise AssertionError("nobody was suspected")


def test_peer_that_only_others_reach_is_neither_suspected_nor_reachable() -> None:
    peers = Peers(member(9).id)
    peers.record_connect(member(1), 0)
    peers.record_disconnect(member(1).id, "connection reset by peer")
    assert peers.condition(member(1).id) is Condition.FAILED
    peers.detector.record_indirect_ack(member(1).id, member(2).id, 10)
    assert peers.condition(member(1).id) is Condition.INDIRECT
    assert peers.reachable_via(member(1).id) == (member(2).id,)
    assert not peers.is_reachable(member(1).id)
    peers.detect_failures(1_000 * TICK_US)
    assert peers.condition(member(1).id) is Condition.FAILED


def test_after_a_sleep_nobody_is_reachable_before_it_answers() -> None:
    peers = Peers(member(9).id)
    for number in (1, 2):
        peers.record_connect(member(number), 0)
    peers.mark_all_unverified(500)
    assert peers.condition(member(1).id) is Condition.UNKNOWN
    peers.record_message(member(1).id, heartbeat(), 600)  # sent before, perhaps
    assert not peers.is_reachable(member(1).id)
    assert peers.record_response(member(1).id, 500, 700)
    assert peers.is_reachable(member(1).id)
    assert not peers.is_reachable(member(2).id)


def test_answer_to_what_was_never_said_is_none() -> None:
    peers = Peers(member(9).id)
    peers.record_connect(member(1), 0)
    peers.mark_all_unverified(500)
    assert not peers.record_response(member(1).id, 10**9, 700)
    assert not peers.record_response(member(1).id, 0, 700)
    assert not peers.is_reachable(member(1).id)


def test_closed_connection_fails_the_peer_at_once_and_a_later_life_replaces_it() -> None:
    peers = Peers(member(9).id)
    peers.record_connect(member(1), 0)
    assert peers.record_disconnect(member(1).id, "end of file")
    assert not peers.record_disconnect(member(1).id, "again")
    assert peers.condition(member(1).id) is Condition.FAILED
    assert peers.record_connect(member(1, 2), 5)
    assert peers.condition(member(1).id) is Condition.FAILED
    assert peers.condition(member(1, 2).id) is Condition.ALIVE
    assert not peers.record_connect(member(1), 6)


def test_quorum_is_heard_only_both_ways() -> None:
    me = member(9)
    peers = Peers(me.id)
    config = Config((member(1), member(2), me))
    for number in (1, 2):
        peers.record_connect(member(number), 0)
        peers.record_message(member(number).id, heartbeat(), 0)
    assert peers.reaches_quorum(config)
    for number in (1, 2):
        peers.record_message(member(number).id, heartbeat(me.node), 0)
    assert not peers.reaches_quorum(config)


# -- who hears a heartbeat in which tick


USUAL = msgspec.structs.replace(heartbeat(), capable=True)


def members(count: int) -> tuple[MemberId, ...]:
    return tuple(MemberId(NodeId(f"{number:032x}"), Incarnation(1)) for number in range(count))


def settled(me: MemberId, peers: tuple[MemberId, ...]) -> HeartbeatSchedule:
    """Return the schedule of a node whose condition everybody has heard."""
    schedule = HeartbeatSchedule(me.node)
    assert schedule.recipients(USUAL, peers, None) == peers
    return schedule


@given(count=st.integers(1, HEARTBEATS_PER_TICK))
def test_everybody_hears_every_heartbeat_of_a_small_cluster(count: int) -> None:
    me, *others = members(count + 1)
    schedule = settled(me, tuple(others))
    assert all(schedule.recipients(USUAL, tuple(others), None) == tuple(others) for _ in range(8))


@given(count=st.integers(HEARTBEATS_PER_TICK + 1, MEMBERS_MAX - 1))
def test_each_peer_of_a_large_cluster_has_its_turn_and_the_leader_every_one(count: int) -> None:
    me, *others = members(count + 1)
    leader = others[-1]
    schedule = settled(me, tuple(others))
    spacing = spacing_ticks(count)
    ticks = [schedule.recipients(USUAL, tuple(others), leader.node) for _ in range(spacing)]
    heard = Counter(peer for tick in ticks for peer in tick)
    assert heard == {peer: spacing if peer == leader else 1 for peer in others}
    assert max(map(len, ticks)) <= HEARTBEATS_PER_TICK + 1


def test_all_hear_at_once_that_a_node_cannot_compute_any_more_and_that_it_can_again() -> None:
    me, *others = members(MEMBERS_MAX)
    schedule = settled(me, tuple(others))
    lost = msgspec.structs.replace(USUAL, capable=False)
    assert len(schedule.recipients(USUAL, tuple(others), None)) < len(others)
    assert schedule.recipients(lost, tuple(others), None) == tuple(others)
    assert len(schedule.recipients(lost, tuple(others), None)) < len(others)
    assert schedule.recipients(USUAL, tuple(others), None) == tuple(others)


def test_all_hear_each_heartbeat_of_a_node_that_catches_up() -> None:
    me, *others = members(MEMBERS_MAX)
    schedule = settled(me, tuple(others))
    for follows in ({"wants_in": True}, {"pace_us": 5}):
        behind = msgspec.structs.replace(USUAL, **follows)
        assert schedule.recipients(behind, tuple(others), None) == tuple(others)
        assert schedule.recipients(behind, tuple(others), None) == tuple(others)
