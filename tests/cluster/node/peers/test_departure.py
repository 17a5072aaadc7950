"""A leave never loses the job's state or the quorum, and every request gets a reply."""

import pytest

from greedw_p2p.cluster.node.effects import Send
from greedw_p2p.testing.cluster import SimCluster, member_names
from greedw_p2p.testing.host import SimHost
from greedw_p2p.wire.messages import (
    Accept,
    Commit,
    Entries,
    GetSnapshot,
    Prepare,
    RequestFault,
    Start,
)

SECOND_US = 1_000_000
SAMPLE_US = 10_000


def test_member_stays_until_the_others_have_the_state_of_the_job_when_it_leaves() -> None:
    cluster = SimCluster.formed(2, seed=0)
    for host in cluster.hosts:
        host.unit_us = SAMPLE_US
    cluster.hosts[1].disk.full = True  # only host 0 has a checkpoint
    cluster.submit(0, epochs=100_000)
    cluster.run_until(lambda: cluster.job_state(1) == "running", within_us=20 * SECOND_US)
    disk = cluster.hosts[0].disk
    cluster.run_until(lambda: disk.newest_durable_index() is not None, within_us=40 * SECOND_US)
    for number in range(2):
        cluster.lose_power(number)
    one, two = (host.node_id for host in cluster.hosts)
    cluster.network.congestion[one, two] = cluster.network.congestion[two, one] = 50
    for number in range(2):
        cluster.restart(number)
    asked: list[SimHost] = []

    def watch(host: SimHost, send: Send) -> bool:
        if isinstance(send.message, GetSnapshot):
            asked.append(host)
        return False

    cluster.loses = watch
    cluster.run_until(lambda: asked == cluster.hosts[1:], within_us=60 * SECOND_US)
    cluster.leave(0)
    cluster.run_until(lambda: not cluster.hosts[0].is_up, within_us=60 * SECOND_US)
    newest = cluster.jobs(1)[-1]
    cluster.run_for(SECOND_US // 2)
    assert cluster.status(1).pause == ""
    assert cluster.jobs(1)[-1].round > newest.round


def test_leave_is_refused_with_reason_when_no_remaining_member_is_reachable() -> None:
    cluster = SimCluster.formed(2, seed=1)
    cluster.crash(1)
    cluster.run_for(SECOND_US)
    request = cluster.leave(0)
    cluster.run_until(lambda: bool(cluster.hosts[0].replies), within_us=20 * SECOND_US)
    reply = cluster.hosts[0].replies[-1]
    assert (reply.request, reply.fault) == (request, RequestFault.UNREACHABLE)
    assert "greedw evict" in reply.error
    [given_up] = [note for note in cluster.hosts[0].notes if note.event == "leave given up"]
    assert given_up.fields["reason"] == reply.error
    cluster.restart(1)
    cluster.run_until(lambda: cluster.are_members(0, 1), within_us=30 * SECOND_US)


def test_oracle_requires_no_progress_after_last_member_leaves() -> None:
    cluster = SimCluster.formed(2, seed=2)
    cluster.leave(1)
    cluster.run_until(lambda: cluster.hosts[1].stopped is not None, within_us=20 * SECOND_US)
    cluster.restart(1)  # the node can rejoin
    assert cluster.oracle.liveness.must_make_progress(all_are_up=True)
    cluster.crash(1)
    cluster.leave(0)
    cluster.run_until(lambda: cluster.hosts[0].stopped is not None, within_us=20 * SECOND_US)
    cluster.restart(1)
    assert not cluster.oracle.liveness.must_make_progress(all_are_up=True)


def _with_newcomers(*, seed: int, refusal: str = "") -> SimCluster:
    """Return a training cluster of one member, with two newcomers waiting for admission."""
    cluster = SimCluster(3, seed=seed)
    cluster.found()
    for host in cluster.hosts:
        host.unit_us = SAMPLE_US  # otherwise a single node runs thousands of rounds per second
    cluster.submit(0, epochs=100_000)
    cluster.run_until(lambda: cluster.job_state(0) == "running", within_us=20 * SECOND_US)
    for number in (1, 2):
        cluster.hosts[number].refusal_reason = refusal
        cluster.join(number)
    cluster.run_until(lambda: len(cluster.status(0).newcomers) == 2, within_us=20 * SECOND_US)
    return cluster


@pytest.mark.parametrize("asleep_s", [0, 7])
def test_sole_member_admits_waiting_newcomers_before_leaving(asleep_s: int) -> None:
    cluster = _with_newcomers(seed=2)
    cluster.pause(0, asleep_s * SECOND_US)  # the others stop receiving its heartbeats
    request = cluster.leave(0)
    cluster.run_until(lambda: not cluster.hosts[0].is_up, within_us=30 * SECOND_US)
    assert [(r.request, r.error) for r in cluster.hosts[0].replies][-1] == (request, "")
    cluster.run_until(lambda: cluster.are_members(1, 2), within_us=30 * SECOND_US)
    rounds = cluster.jobs(1)[-1].round
    cluster.run_for(SECOND_US)
    assert cluster.jobs(1)[-1].round > rounds


@pytest.mark.slow
def test_leave_of_sole_member_is_refused_when_newcomers_never_become_ready() -> None:
    cluster = _with_newcomers(seed=3, refusal="no data here")
    request = cluster.leave(0)
    replies = cluster.hosts[0].replies
    cluster.run_until(lambda: replies[-1].request == request, within_us=20 * SECOND_US)
    assert replies[-1].fault == RequestFault.UNREACHABLE
    assert all(cluster.hosts[number].name in replies[-1].error for number in (1, 2))
    assert cluster.hosts[0].is_up
    for number in (1, 2):
        cluster.crash(number)
    cluster.leave(0)
    cluster.run_until(lambda: not cluster.hosts[0].is_up, within_us=20 * SECOND_US)


def test_leader_stays_until_newcomer_learns_of_its_admission() -> None:
    cluster = SimCluster(2, seed=4)
    cluster.found()
    cluster.join(1)
    newcomer = cluster.hosts[1]

    def is_lost(host: SimHost, send: Send) -> bool:
        is_in = cluster.oracle.liveness.is_member(newcomer)
        return is_in and newcomer.node_id in (host.node_id, send.to.node)

    cluster.loses = is_lost  # the newcomer counts as reachable until its heartbeat expires
    both = ("host-0", "host-1")
    cluster.run_until(lambda: member_names(cluster, 0) == both, within_us=20 * SECOND_US)
    cluster.leave(0)
    cluster.run_for(2 * SECOND_US)
    assert member_names(cluster, 0) == both
    assert member_names(cluster, 1) == both[:1]
    cluster.loses = lambda _host, _send: False
    cluster.run_until(lambda: not cluster.hosts[0].is_up, within_us=20 * SECOND_US)
    assert cluster.are_members(1)


def test_oracle_does_not_await_former_newcomer_whose_known_peers_have_all_left() -> None:
    cluster = SimCluster(3, seed=5)
    cluster.found()
    cluster.join(1)
    cluster.leave(1)
    cluster.run_until(lambda: not cluster.hosts[1].is_up, within_us=20 * SECOND_US)
    cluster.join(2)
    cluster.run_until(lambda: cluster.are_members(0, 2), within_us=20 * SECOND_US)
    cluster.restart(1)
    assert not cluster.oracle.liveness.all_are_members()
    cluster.crash(1)
    cluster.leave(0)
    cluster.run_until(lambda: not cluster.hosts[0].is_up, within_us=20 * SECOND_US)
    cluster.restart(1)
    cluster.run_for(60 * SECOND_US)
    assert member_names(cluster, 2) == ("host-2",)
    assert cluster.oracle.liveness.all_are_members()


def _lose_entries(cluster: SimCluster, to: int) -> None:
    """Drop all messages from which a host could learn of entries."""
    target = cluster.hosts[to].node_id
    kinds = Accept | Commit | Entries | Prepare | Start
    cluster.loses = lambda _, send: send.to.node == target and isinstance(send.message, kinds)


def test_removed_member_keeps_running_while_a_leaving_member_is_unaware_of_the_removal() -> None:
    cluster = SimCluster.formed(3, seed=5)
    _lose_entries(cluster, 1)
    cluster.leave(0)
    stay = ("host-1", "host-2")
    cluster.run_until(lambda: member_names(cluster, 2) == stay, within_us=20 * SECOND_US)
    cluster.leave(1)
    cluster.run_for(SECOND_US // 10)
    cluster.crash(1)
    cluster.run_for(SECOND_US)
    assert cluster.hosts[0].is_up
    cluster.loses = lambda _host, _send: False
    cluster.restart(1)
    cluster.run_until(lambda: not cluster.hosts[0].is_up, within_us=60 * SECOND_US)
    cluster.run_until(lambda: cluster.are_members(1, 2), within_us=60 * SECOND_US)


def test_leave_counts_as_stuck_without_quorum_but_not_during_a_long_round() -> None:
    cluster = SimCluster.formed(3, seed=6)
    for host in cluster.hosts:
        host.unit_us = SECOND_US // 2
    cluster.submit(0, samples=256, batch=64, epochs=100_000)
    cluster.run_until(lambda: cluster.job_state(1) == "running", within_us=20 * SECOND_US)
    cluster.run_for(SECOND_US)
    leaving = cluster.hosts[1]
    cluster.leave(1)
    started_us = cluster.agenda.now_us
    while leaving.is_up:
        assert leaving.node is not None
        assert leaving.node.leave_stuck_us(cluster.agenda.now_us) <= SECOND_US
        cluster.run_for(SECOND_US // 2)
    assert cluster.agenda.now_us - started_us > 10 * SECOND_US, "the round was short"

    cluster.crash(2)
    cluster.leave(0)
    cluster.run_for(10 * SECOND_US)
    left = cluster.hosts[0].node
    assert left is not None
    assert left.leave_stuck_us(cluster.agenda.now_us) > 5 * SECOND_US
