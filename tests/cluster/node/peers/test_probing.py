"""SWIM probing of peers, and a node's detection of its own stalls."""

from collections.abc import Sequence

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from greedw_p2p.cluster.membership.gossip_update import GossipUpdate, Liveness
from greedw_p2p.cluster.node import events
from greedw_p2p.cluster.node.core import Node
from greedw_p2p.cluster.node.effects import (
    BeginAttempt,
    CancelAttempt,
    Effect,
    GiveUpOn,
    Note,
    Send,
)
from greedw_p2p.config import Address, Member
from greedw_p2p.ids import Incarnation, MemberId, NodeId
from greedw_p2p.limits import SUSPECT_AFTER_TICKS, TICK_US
from greedw_p2p.testing.cluster import SimCluster
from greedw_p2p.testing.host import SimHost
from greedw_p2p.wire.messages import (
    AttemptFailureReport,
    Gossip,
    Heartbeat,
    IndirectPing,
    IndirectPong,
    Ping,
    Pong,
)

SECOND_US = 1_000_000
SUSPECT_US = SUSPECT_AFTER_TICKS * TICK_US


class IsolatedNode:
    """A node of a formed cluster that receives events only from the test."""

    def __init__(self, hosts: int = 3, *, seed: int = 5, training: bool = False) -> None:
        self.cluster = SimCluster.formed(hosts, seed=seed)
        if training:
            self.cluster.submit(0, samples=100_000, batch=100_000)
            self.cluster.run_until(
                lambda: self.cluster.job_state(0) == "running", within_us=20 * SECOND_US
            )
            self.cluster.run_for(500_000)
        self.host = self.cluster.hosts[0]
        self.others = tuple(sorted(host.member.id for host in self.cluster.hosts[1:]))
        self.now_us = self.host.now_us

    @property
    def node(self) -> Node:
        assert self.host.node is not None
        return self.host.node

    def handle(self, event: events.Event, after_us: int = 0) -> list[Effect]:
        self.now_us += after_us
        return self.node.handle(event, self.now_us)

    def tick(self, *reachable: NodeId, lag_us: int = 0) -> list[Effect]:
        return self.handle(events.Ticked(lag_us, 0, reachable), TICK_US + lag_us)

    def receive(
        self, sender: MemberId, message: Gossip | Ping | Pong | IndirectPing | IndirectPong
    ) -> list[Effect]:
        return self.handle(events.MessageReceived(sender, self.node.lineage, message))

    def states(self) -> dict[str, str]:
        return {member.name: member.state for member in self.node.status(self.now_us).members}

    def name(self, member: MemberId) -> str:
        return next(host.name for host in self.cluster.hosts if host.node_id == member.node)


def sent(effects: Sequence[Effect], kind: type) -> list[tuple[MemberId, object]]:
    return [(e.to, e.message) for e in effects if isinstance(e, Send) and type(e.message) is kind]


def notes(effects: Sequence[Effect], event: str) -> list[Note]:
    return [e for e in effects if isinstance(e, Note) and e.event == event]


def host_notes(host: SimHost, event: str) -> list[Note]:
    return [note for note in host.notes if note.event == event]


def test_late_peer_is_probed_directly_and_indirectly_before_it_is_suspected() -> None:
    subject = IsolatedNode(5)
    silent, *others = subject.others
    nodes = tuple(member.node for member in others)
    probe_ticks: list[int] = []
    for number in range(1, SUSPECT_AFTER_TICKS + 3):
        effects = subject.tick(*nodes)
        pings = [to for to, _ in sent(effects, Ping)]
        asked = sent(effects, IndirectPing)
        if pings:
            probe_ticks.append(number)
            assert pings == [silent]
            assert len(asked) == 3
            assert {to for to, _ in asked} <= set(others)
            assert {
                message.target for _, message in asked if isinstance(message, IndirectPing)
            } == {silent}
        if subject.states()[subject.name(silent)] == "suspected":
            break
    assert subject.states()[subject.name(silent)] == "suspected"
    assert probe_ticks[0] <= 4
    assert len(probe_ticks) >= 3
    assert set(subject.states().values()) == {"alive", "suspected"}


def test_peer_with_traffic_on_any_connection_is_not_suspected() -> None:
    subject = IsolatedNode(3)
    congested, silent = subject.others
    for _ in range(4 * SUSPECT_AFTER_TICKS):
        subject.tick(congested.node)
    assert subject.states()[subject.name(congested)] == "alive"
    assert subject.states()[subject.name(silent)] == "suspected"


def test_indirect_ping_is_answered_once_after_target_responds() -> None:
    subject = IsolatedNode(3)
    requester, target = subject.others
    effects = subject.receive(requester, IndirectPing(77, target))
    assert [to for to, _ in sent(effects, Ping)] == [target]
    assert sent(effects, IndirectPong) == []
    effects = subject.receive(target, Pong(subject.now_us))
    assert sent(effects, IndirectPong) == [(requester, IndirectPong(77, target))]
    assert sent(subject.receive(target, Pong(subject.now_us)), IndirectPong) == []


def test_indirect_ping_expires_when_target_does_not_respond() -> None:
    subject = IsolatedNode(3)
    requester, target = subject.others
    subject.receive(requester, IndirectPing(77, target))
    for _ in range(40):
        subject.tick(requester.node)
    assert sent(subject.receive(target, Pong(subject.now_us)), IndirectPong) == []


def test_indirectly_reachable_peer_is_not_suspected_and_its_link_is_reported_down() -> None:
    subject = IsolatedNode(4)
    far, *others = subject.others
    nodes = tuple(member.node for member in others)
    effects: list[Effect] = []
    for _ in range(SUSPECT_AFTER_TICKS):
        effects += subject.tick(*nodes)
        for to, message in sent(effects, IndirectPing):
            assert isinstance(message, IndirectPing)
            if subject.now_us - message.nonce < TICK_US and to in others:
                effects += subject.receive(to, IndirectPong(message.nonce, far))
    status = {m.name: m for m in subject.node.status(subject.now_us).members}[subject.name(far)]
    assert status.state == "indirect"
    assert set(status.through) <= {subject.name(other) for other in others}
    assert status.through
    [note] = notes(effects, "link down")
    assert note.fields["peer"] == subject.name(far)
    heartbeats = [m for _, m in sent(subject.tick(*nodes), Heartbeat) if isinstance(m, Heartbeat)]
    assert all(far.node in message.unreachable for message in heartbeats)
    subject.receive(far, Pong(subject.now_us))
    assert subject.states()[subject.name(far)] == "alive"


def test_stalled_node_cancels_attempt_and_requires_fresh_replies_from_peers() -> None:
    subject = IsolatedNode(3, training=True)
    effects = subject.tick(*(m.node for m in subject.others), lag_us=SUSPECT_US)
    kinds = [type(effect) for effect in effects]
    assert CancelAttempt in kinds
    assert BeginAttempt not in kinds
    assert Send not in kinds[: kinds.index(CancelAttempt)]
    [woke] = notes(effects, "woke up")
    assert woke.fields["seconds"] == SUSPECT_US / 1e6
    assert {to for to, _ in sent(effects, Ping)} == set(subject.others)
    assert set(subject.states().values()) == {"alive", "unknown"}
    assert not subject.node.status(subject.now_us).hears_quorum
    assert {
        message.peer
        for _, message in sent(effects, AttemptFailureReport)
        if isinstance(message, AttemptFailureReport)
    } == {subject.host.node_id}
    one, other = subject.others
    subject.receive(one, Pong(1))  # a reply to a ping from before the stall
    assert not subject.node.status(subject.now_us).hears_quorum
    subject.receive(one, Pong(subject.now_us))
    assert subject.node.status(subject.now_us).hears_quorum
    assert subject.states()[subject.name(one)] == "alive"
    assert subject.states()[subject.name(other)] == "unknown"


def test_short_lag_does_not_count_as_a_stall() -> None:
    subject = IsolatedNode(3, training=True)
    effects = subject.tick(*(m.node for m in subject.others), lag_us=SUSPECT_US - 1)
    assert notes(effects, "woke up") == []
    assert CancelAttempt not in [type(effect) for effect in effects]


def test_silent_incarnation_is_abandoned_after_gossip_about_a_newer_one() -> None:
    subject = IsolatedNode(3)
    old, gossiper = subject.others
    member = next(h.member for h in subject.cluster.hosts if h.member.id == old)
    newer = msgspec.structs.replace(member, incarnation=Incarnation(member.incarnation + 1))
    update = Gossip((GossipUpdate(newer, 0, Liveness.ALIVE),), (), requests_reply=False)
    effects = subject.receive(gossiper, update)
    assert [(e.peer, e.hang_up) for e in effects if isinstance(e, GiveUpOn)] == [(old, False)]
    assert [to for to, _ in sent(effects, Ping)] == [old]
    assert subject.states()[subject.name(old)] == "unknown"
    # Repeated gossip has no effect, and the node hangs up within two ticks.
    assert not any(isinstance(e, GiveUpOn) for e in subject.receive(gossiper, update))
    effects = subject.tick(gossiper.node) + subject.tick(gossiper.node)
    assert [(e.peer, e.hang_up) for e in effects if isinstance(e, GiveUpOn)] == [(old, True)]


def test_responding_incarnation_is_kept_despite_gossip_about_a_newer_one() -> None:
    subject = IsolatedNode(3)
    old, gossiper = subject.others
    member = next(h.member for h in subject.cluster.hosts if h.member.id == old)
    newer = msgspec.structs.replace(member, incarnation=Incarnation(member.incarnation + 1))
    subject.receive(
        gossiper, Gossip((GossipUpdate(newer, 0, Liveness.ALIVE),), (), requests_reply=False)
    )
    subject.receive(old, Pong(subject.now_us))
    assert subject.states()[subject.name(old)] == "alive"
    effects = subject.tick(old.node, gossiper.node) + subject.tick(old.node, gossiper.node)
    assert not any(isinstance(e, GiveUpOn) for e in effects)


def test_duplicate_node_id_is_reported_once() -> None:
    subject = IsolatedNode(3)
    gossiper = subject.others[0]
    mine = subject.host.member
    elsewhere = Member(mine.node, mine.incarnation, mine.name, Address("10.9.9.9", 7946))
    later = msgspec.structs.replace(mine, incarnation=Incarnation(mine.incarnation + 1))
    for copy in (elsewhere, later):
        gossip = Gossip((GossipUpdate(copy, 0, Liveness.ALIVE),), (), requests_reply=False)
        [note] = notes(subject.receive(gossiper, gossip), "identity met elsewhere")
        assert note.fields["address"] == str(copy.address)
        assert notes(subject.receive(gossiper, gossip), "identity met elsewhere") == []
    own = Gossip((GossipUpdate(mine, 3, Liveness.SUSPECT),), (), requests_reply=False)
    assert notes(subject.receive(gossiper, own), "identity met elsewhere") == []


@pytest.mark.slow
@settings(max_examples=20, deadline=None)
@given(jumps=st.lists(st.integers(-(10**9), 10**7), min_size=1, max_size=20))
def test_node_time_is_monotonic_despite_clock_jumps(jumps: list[int]) -> None:
    subject = IsolatedNode(2)
    stamps: list[int] = []
    for jump in jumps:
        subject.now_us = max(0, subject.now_us + jump)
        for _, message in sent(subject.node.handle(events.Ticked(), subject.now_us), Heartbeat):
            assert isinstance(message, Heartbeat)
            stamps.append(message.sent_us)
    assert stamps == sorted(stamps)


def test_paused_host_is_suspected_within_two_seconds_and_refutes_it_on_resume() -> None:
    cluster = SimCluster.formed(4, seed=11)
    cluster.pause(1, for_us=6 * SECOND_US)
    cluster.run_for(SUSPECT_US + 2 * TICK_US)
    for number in (0, 2, 3):
        states = {m.name: m.state for m in cluster.status(number).members}
        assert states["host-1"] == "suspected"
    cluster.run_for(6 * SECOND_US)
    for number in range(4):
        assert {m.state for m in cluster.status(number).members} == {"alive"}
        assert cluster.status(number).hears_quorum
    assert host_notes(cluster.hosts[1], "woke up")
    assert host_notes(cluster.hosts[0], "peer heard again")


def test_broken_link_causes_no_suspicion_and_both_ends_list_their_relays() -> None:
    cluster = SimCluster.formed(4, seed=13)
    cluster.block(0, 1)
    cluster.block(1, 0)
    cluster.run_for(6 * SECOND_US)
    for here, there in ((0, 1), (1, 0)):
        member = {m.name: m for m in cluster.status(here).members}[f"host-{there}"]
        assert member.state == "indirect"
        assert set(member.through) <= {"host-2", "host-3"}
        assert len(host_notes(cluster.hosts[here], "link down")) == 1
    for number in (2, 3):
        assert {m.state for m in cluster.status(number).members} == {"alive"}
    cluster.unblock(0, 1)
    cluster.unblock(1, 0)
    cluster.run_for(6 * SECOND_US)
    for number in range(4):
        assert {m.state for m in cluster.status(number).members} == {"alive"}


@pytest.mark.slow
def test_idle_cluster_suspects_no_member() -> None:
    cluster = SimCluster.formed(5, seed=17)
    cluster.run_for(60 * SECOND_US)
    for host in cluster.hosts:
        assert not host_notes(host, "peer lost")
        assert not host_notes(host, "woke up")
