"""Gossip updates, their dissemination, peer reachability and the heartbeat schedule."""

import itertools
import random
from collections import Counter

import msgspec
from hypothesis import given
from hypothesis import strategies as st

from greedw_p2p.cluster.membership.dissemination import RETRANSMITS_MAX, TransmitQueue
from greedw_p2p.cluster.membership.gossip_update import GossipUpdate, Liveness
from greedw_p2p.cluster.membership.heartbeat import Heartbeat, HeartbeatSchedule, spacing_ticks
from greedw_p2p.cluster.membership.peers import Condition, Peers
from greedw_p2p.cluster.membership.roster import Roster
from greedw_p2p.config import Address, Config, Member
from greedw_p2p.ids import NO_ENTRY, NO_STATE, EntryIndex, Incarnation, MemberId, NodeId
from greedw_p2p.limits import HEARTBEATS_PER_TICK, MEMBERS_MAX, SUSPECT_AFTER_TICKS, TICK_US


def member(number: int, incarnation: int = 1) -> Member:
    return Member(
        NodeId(f"{number:032x}"), Incarnation(incarnation), f"node-{number}", Address("::1", 7946)
    )


def heartbeat(*unreachable: NodeId) -> Heartbeat:
    return Heartbeat(
        committed=EntryIndex(0),
        entry_id=NO_ENTRY,
        state=NO_STATE,
        capable=False,
        unreachable=unreachable,
        newcomers=(),
        reaches_quorum=True,
        requests_admission=False,
        leaving=False,
        progress=0,
        reserved=0,
        sent_us=1,
        echo_us=0,
        echo_delay_us=0,
    )


gossip_updates = st.builds(
    GossipUpdate,
    member=st.builds(member, st.integers(1, 3), st.integers(1, 3)),
    version=st.integers(0, 2),
    liveness=st.sampled_from(Liveness),
)


@given(updates=st.lists(gossip_updates, max_size=12), data=st.data())
def test_roster_converges_regardless_of_the_order_of_updates(
    updates: list[GossipUpdate], data: st.DataObject
) -> None:
    shuffled = data.draw(st.permutations(updates))
    one, other = Roster(member(9)), Roster(member(9))
    one.merge(tuple(updates))
    for update in shuffled:
        other.merge((update, update))
    assert one.all_updates() == other.all_updates()


def test_later_incarnation_replaces_an_earlier_one_that_has_left() -> None:
    roster = Roster(member(9))
    roster.merge((GossipUpdate(member(1), 0, Liveness.LEFT),))
    assert roster.merge((GossipUpdate(member(1, 2), 0, Liveness.ALIVE),)) == (member(1, 2),)
    assert roster.merge((GossipUpdate(member(1), 5, Liveness.ALIVE),)) == ()


def test_incarnation_that_has_left_is_not_revived_by_a_higher_version() -> None:
    roster = Roster(member(9))
    roster.merge((GossipUpdate(member(1), 0, Liveness.LEFT),))
    roster.merge((GossipUpdate(member(1), 7, Liveness.ALIVE),))
    update = roster.update_of(member(1).node)
    assert update is not None
    assert update.liveness is Liveness.LEFT


def test_suspected_node_refutes_with_a_higher_version() -> None:
    me, other = Roster(member(1)), Roster(member(2))
    other.record_alive(member(1))
    other.declare(member(1), Liveness.SUSPECT)
    me.merge(other.all_updates())
    other.merge(me.all_updates())
    update = other.update_of(member(1).node)
    assert update == GossipUpdate(member(1), 1, Liveness.ALIVE)


def test_updates_are_transmitted_a_bounded_number_of_times_least_transmitted_first() -> None:
    queue: TransmitQueue[str, str] = TransmitQueue()
    queue.put("a", "A")
    assert queue.take(1, group_size=2) == ("A",)
    queue.put("b", "B")
    assert queue.take(1, group_size=2) == ("B",)
    transmitted = list(itertools.takewhile(bool, (queue.take(2, group_size=2) for _ in range(100))))
    assert 0 < len(transmitted) < 10
    assert len(queue) == 0


def test_retransmissions_are_capped_in_the_largest_cluster() -> None:
    queue: TransmitQueue[str, str] = TransmitQueue()
    queue.put("a", "A")
    transmitted = itertools.takewhile(
        bool, (queue.take(1, group_size=MEMBERS_MAX) for _ in range(100))
    )
    assert len(list(transmitted)) == RETRANSMITS_MAX


def test_update_reaches_every_node_through_gossip_alone() -> None:
    rng = random.Random(3)  # noqa: S311 - a test is seeded, not secret
    rosters = [Roster(member(number)) for number in range(32)]
    for tick in range(60):
        for roster in rosters:
            for peer in rng.sample(rosters, 3):
                peer.merge(roster.take_updates())
        if all(len(roster.all_updates()) == 32 for roster in rosters):
            assert tick < 40
            return
    raise AssertionError("some roster never received every node's update")


def ping_until_suspected(peers: Peers, from_us: int) -> int:
    """Ping late peers, which never respond, and return the time of the first suspicion."""
    for now_us in range(from_us, from_us + 100 * TICK_US, TICK_US):
        late, suspected = peers.detect_failures(now_us)
        for peer in late:
            peers.detector.record_ping(peer.member.id, now_us)
        if suspected:
            assert [peer.member for peer in suspected] == [member(1)]
            return now_us
    raise AssertionError("no peer was suspected")


def test_peer_is_suspected_after_silence_and_alive_after_its_next_message() -> None:
    peers = Peers(member(9).id)
    peers.record_connect(member(1), 0)
    now_us = ping_until_suspected(peers, 0)
    assert now_us == SUSPECT_AFTER_TICKS * TICK_US
    assert peers.detect_failures(now_us + 1)[1] == ()
    assert peers.condition(member(1).id) is Condition.SUSPECTED
    assert not peers.is_reachable(member(1).id)
    assert peers.record_message(member(1).id, heartbeat(), now_us + 2)
    assert peers.condition(member(1).id) is Condition.ALIVE
    assert not peers.record_message(member(1).id, heartbeat(), now_us + 3)


def test_incoming_bytes_keep_a_peer_alive_while_its_heartbeats_are_queued_behind_them() -> None:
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


def test_confirmations_from_other_nodes_shorten_the_suspicion_timeout() -> None:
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
    raise AssertionError("no peer was suspected")


def test_indirectly_reachable_peer_is_neither_suspected_nor_reachable() -> None:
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


def test_after_a_sleep_no_peer_is_reachable_until_it_responds() -> None:
    peers = Peers(member(9).id)
    for number in (1, 2):
        peers.record_connect(member(number), 0)
    peers.mark_all_unverified(500)
    assert peers.condition(member(1).id) is Condition.UNKNOWN
    peers.record_message(member(1).id, heartbeat(), 600)  # may have been sent before the sleep
    assert not peers.is_reachable(member(1).id)
    assert peers.record_response(member(1).id, 500, 700)
    assert peers.is_reachable(member(1).id)
    assert not peers.is_reachable(member(2).id)


def test_response_to_a_request_that_was_never_sent_is_ignored() -> None:
    peers = Peers(member(9).id)
    peers.record_connect(member(1), 0)
    peers.mark_all_unverified(500)
    assert not peers.record_response(member(1).id, 10**9, 700)
    assert not peers.record_response(member(1).id, 0, 700)
    assert not peers.is_reachable(member(1).id)


def test_closed_connection_fails_the_peer_immediately_and_a_later_incarnation_replaces_it() -> None:
    peers = Peers(member(9).id)
    peers.record_connect(member(1), 0)
    assert peers.record_disconnect(member(1).id, "end of file")
    assert not peers.record_disconnect(member(1).id, "again")
    assert peers.condition(member(1).id) is Condition.FAILED
    assert peers.record_connect(member(1, 2), 5)
    assert peers.condition(member(1).id) is Condition.FAILED
    assert peers.condition(member(1, 2).id) is Condition.ALIVE
    assert not peers.record_connect(member(1), 6)


def test_reaching_a_quorum_requires_reachability_in_both_directions() -> None:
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


# -- the heartbeat schedule


USUAL = msgspec.structs.replace(heartbeat(), capable=True)


def members(count: int) -> tuple[MemberId, ...]:
    return tuple(MemberId(NodeId(f"{number:032x}"), Incarnation(1)) for number in range(count))


def settled(me: MemberId, peers: tuple[MemberId, ...]) -> HeartbeatSchedule:
    """Return a schedule that has already sent the node's status to all peers."""
    schedule = HeartbeatSchedule(me.node)
    assert schedule.recipients(USUAL, peers, None) == peers
    return schedule


@given(count=st.integers(1, HEARTBEATS_PER_TICK))
def test_every_peer_gets_every_heartbeat_in_a_small_cluster(count: int) -> None:
    me, *others = members(count + 1)
    schedule = settled(me, tuple(others))
    assert all(schedule.recipients(USUAL, tuple(others), None) == tuple(others) for _ in range(8))


@given(count=st.integers(HEARTBEATS_PER_TICK + 1, MEMBERS_MAX - 1))
def test_peers_of_a_large_cluster_take_turns_and_the_leader_gets_every_heartbeat(
    count: int,
) -> None:
    me, *others = members(count + 1)
    leader = others[-1]
    schedule = settled(me, tuple(others))
    spacing = spacing_ticks(count)
    ticks = [schedule.recipients(USUAL, tuple(others), leader.node) for _ in range(spacing)]
    received = Counter(peer for tick in ticks for peer in tick)
    assert received == {peer: spacing if peer == leader else 1 for peer in others}
    assert max(map(len, ticks)) <= HEARTBEATS_PER_TICK + 1


def test_change_of_compute_capability_is_sent_to_all_peers_immediately() -> None:
    me, *others = members(MEMBERS_MAX)
    schedule = settled(me, tuple(others))
    lost = msgspec.structs.replace(USUAL, capable=False)
    assert len(schedule.recipients(USUAL, tuple(others), None)) < len(others)
    assert schedule.recipients(lost, tuple(others), None) == tuple(others)
    assert len(schedule.recipients(lost, tuple(others), None)) < len(others)
    assert schedule.recipients(USUAL, tuple(others), None) == tuple(others)


def test_node_that_is_catching_up_sends_every_heartbeat_to_all_peers() -> None:
    me, *others = members(MEMBERS_MAX)
    schedule = settled(me, tuple(others))
    for fields in ({"requests_admission": True}, {"requests_hold": True}, {"held_for": me.node}):
        behind = msgspec.structs.replace(USUAL, **fields)
        assert schedule.recipients(behind, tuple(others), None) == tuple(others)
        assert schedule.recipients(behind, tuple(others), None) == tuple(others)
