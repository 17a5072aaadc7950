"""Leaving: nobody takes the job's state or the quorum along, and nobody waits without an answer."""

import pytest

from greedw_p2p.node.effects import Send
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
    cluster.hosts[1].disk.full = True  # only the other one has a checkpoint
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


def test_leave_is_refused_with_the_reason_when_nobody_who_stays_is_reachable() -> None:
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


def test_with_the_last_member_the_cluster_ends_and_nothing_is_asked_of_who_is_left_outside() -> (
    None
):
    cluster = SimCluster.formed(2, seed=2)
    cluster.leave(1)
    cluster.run_until(lambda: cluster.hosts[1].stopped is not None, within_us=20 * SECOND_US)
    cluster.restart(1)  # it would come back
    assert cluster.oracle.liveness.must_make_progress(all_are_up=True)
    cluster.crash(1)
    cluster.leave(0)
    cluster.run_until(lambda: cluster.hosts[0].stopped is not None, within_us=20 * SECOND_US)
    cluster.restart(1)
    assert not cluster.oracle.liveness.must_make_progress(all_are_up=True)


def _with_newcomers(*, seed: int, refusal: str = "") -> SimCluster:
    """Return a cluster of one that trains, and that two others are about to join."""
    cluster = SimCluster(3, seed=seed)
    cluster.found()
    for host in cluster.hosts:
        host.unit_us = SAMPLE_US  # or one alone runs thousands of rounds a second
    cluster.submit(0, epochs=100_000)
    cluster.run_until(lambda: cluster.job_state(0) == "running", within_us=20 * SECOND_US)
    for number in (1, 2):
        cluster.hosts[number].refusal = refusal
        cluster.join(number)
    cluster.run_until(lambda: len(cluster.status(0).newcomers) == 2, within_us=20 * SECOND_US)
    return cluster


@pytest.mark.parametrize("asleep_s", [0, 7])
def test_only_member_lets_in_who_waits_for_it_before_it_leaves(asleep_s: int) -> None:
    cluster = _with_newcomers(seed=2)
    cluster.pause(0, asleep_s * SECOND_US)  # the others do not hear it any more
    request = cluster.leave(0)
    cluster.run_until(lambda: not cluster.hosts[0].is_up, within_us=30 * SECOND_US)
    assert [(r.request, r.error) for r in cluster.hosts[0].replies][-1] == (request, "")
    cluster.run_until(lambda: cluster.are_members(1, 2), within_us=30 * SECOND_US)
    rounds = cluster.jobs(1)[-1].round
    cluster.run_for(SECOND_US)
    assert cluster.jobs(1)[-1].round > rounds


def test_leave_of_the_only_member_is_refused_when_who_waits_for_it_does_not_get_ready() -> None:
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


def test_leader_stays_until_who_was_admitted_knows_it() -> None:
    cluster = SimCluster(2, seed=4)
    cluster.found()
    cluster.join(1)
    newcomer = cluster.hosts[1]

    def is_lost(host: SimHost, send: Send) -> bool:
        is_in = cluster.oracle.liveness.is_member(newcomer)
        return is_in and newcomer.node_id in (host.node_id, send.to.node)

    cluster.loses = is_lost  # what it said before holds for a while: it is heard
    both = ("host-0", "host-1")
    cluster.run_until(lambda: member_names(cluster, 0) == both, within_us=20 * SECOND_US)
    cluster.leave(0)
    cluster.run_for(2 * SECOND_US)
    assert member_names(cluster, 0) == both
    assert member_names(cluster, 1) == both[:1]
    cluster.loses = lambda _host, _send: False
    cluster.run_until(lambda: not cluster.hosts[0].is_up, within_us=20 * SECOND_US)
    assert cluster.are_members(1)


def test_newcomer_that_left_too_soon_is_not_awaited_when_all_whom_it_knew_have_left() -> None:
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
    """Let a host learn of no entry any more."""
    target = cluster.hosts[to].node_id
    kinds = Accept | Commit | Entries | Prepare | Start
    cluster.loses = lambda _, send: send.to.node == target and isinstance(send.message, kinds)


def test_member_that_goes_without_knowing_who_is_out_does_not_let_that_one_stop() -> None:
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


def test_leave_that_waits_for_a_long_round_gets_on_and_one_without_a_quorum_does_not() -> None:
    cluster = SimCluster.formed(3, seed=6)
    for host in cluster.hosts:
        host.unit_us = SECOND_US // 2
    cluster.submit(0, samples=256, batch=64, epochs=100_000)
    cluster.run_until(lambda: cluster.job_state(1) == "running", within_us=20 * SECOND_US)
    cluster.run_for(SECOND_US)
    leaving = cluster.hosts[1]
    cluster.leave(1)
    began_us = cluster.agenda.now_us
    while leaving.is_up:
        assert leaving.node is not None
        assert leaving.node.leave_stuck_us(cluster.agenda.now_us) <= SECOND_US
        cluster.run_for(SECOND_US // 2)
    assert cluster.agenda.now_us - began_us > 10 * SECOND_US, "the round was short"

    cluster.crash(2)
    cluster.leave(0)
    cluster.run_for(10 * SECOND_US)
    left = cluster.hosts[0].node
    assert left is not None
    assert left.leave_stuck_us(cluster.agenda.now_us) > 5 * SECOND_US
