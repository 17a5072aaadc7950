"""The tie-breaking vote moves to a chosen node, and returns to it after restarts."""

import pytest

from greedw_p2p.cluster.node import effects, events
from greedw_p2p.testing.cluster import SimCluster
from greedw_p2p.testing.faults import KINDS
from greedw_p2p.testing.profiles import TIE_BREAKER
from greedw_p2p.testing.run_plan import plan_seed
from greedw_p2p.testing.runner import run
from greedw_p2p.wire.messages import RequestFault, TieBreakerRequest

SECOND_US = 1_000_000
WAIT_US = 40 * SECOND_US


def choose(cluster: SimCluster, asked: int, name: str) -> effects.Reply:
    request, replies = cluster.choose_tie_breaker(asked, name), cluster.hosts[asked].replies
    cluster.run_until(lambda: any(r.request == request for r in replies), within_us=WAIT_US)
    return next(reply for reply in replies if reply.request == request)


def wait_for_vote(cluster: SimCluster, name: str, *, is_chosen: bool = True) -> None:
    def has_vote() -> bool:
        votes = {(s.state, s.tie_breaker, s.is_tie_breaker_chosen) for s in cluster.statuses()}
        return votes == {("member", name, is_chosen)}

    cluster.run_until(has_vote, within_us=WAIT_US)


def wait_for_rounds(cluster: SimCluster) -> None:
    rounds = cluster.oracle.rounds + 5
    cluster.run_until(lambda: cluster.oracle.rounds >= rounds, within_us=WAIT_US)


def training(hosts: int) -> SimCluster:
    cluster = SimCluster.formed(hosts, seed=3)
    for host in cluster.hosts:
        host.unit_us = 30_000
    cluster.submit(0, epochs=100_000)
    wait_for_rounds(cluster)
    return cluster


@pytest.mark.parametrize("asked", [0, 1])
def test_chosen_member_trains_while_the_oldest_sleeps(asked: int) -> None:
    cluster = training(2)
    wait_for_vote(cluster, "host-0", is_chosen=False)
    assert not choose(cluster, asked, "host-1").error
    assert cluster.status(asked).tie_breaker == "host-1"
    cluster.pause(0, 10 * WAIT_US)
    wait_for_rounds(cluster)
    cluster.hosts[0].wake()
    wait_for_vote(cluster, "host-1")


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("hosts", "restarted"), [(2, [0]), (2, [1]), (2, [0, 1]), (4, [1]), (4, [0, 1, 2, 3])]
)
def test_vote_returns_to_the_chosen_node_after_restarts(hosts: int, restarted: list[int]) -> None:
    cluster = training(hosts)
    assert not choose(cluster, 0, cluster.hosts[1].node_id).error
    wait_for_rounds(cluster)
    for number in restarted:
        cluster.lose_power(number)
    for number in restarted:
        cluster.restart(number)
    wait_for_vote(cluster, "host-1")
    wait_for_rounds(cluster)


def test_choice_survives_a_coordinated_restart() -> None:
    cluster = training(2)
    assert not choose(cluster, 0, "host-1").error
    restart = events.Restart(cluster.status(0).committed + 2)
    for host in cluster.hosts:
        host.deliver(restart)
    cluster.run_until(
        lambda: all(host.disk.incarnation == 2 for host in cluster.hosts), within_us=WAIT_US
    )
    wait_for_vote(cluster, "host-1")


def test_oldest_member_has_the_vote_while_the_chosen_node_is_no_member() -> None:
    cluster = SimCluster.formed(2, seed=3)
    assert not choose(cluster, 0, "host-1").error
    cluster.leave(1)
    wait_for_vote(cluster, "host-0")
    cluster.crash(0)
    cluster.restart(0)
    wait_for_vote(cluster, "host-0")
    cluster.restart(1)
    wait_for_vote(cluster, "host-1")


@pytest.mark.parametrize("asked", [0, 1])
def test_request_waits_for_a_node_that_is_joining(asked: int) -> None:
    cluster = SimCluster(2, seed=3)
    cluster.found()
    cluster.join(1)
    assert not choose(cluster, asked, "host-1").error
    wait_for_vote(cluster, "host-1")


def test_delayed_request_does_not_undo_a_later_choice() -> None:
    cluster = SimCluster.formed(2, seed=3)
    delayed = TieBreakerRequest(cluster.hosts[1].node_id, cluster.status(0).committed)
    for name in ("host-1", "host-0", "host-0"):
        assert not choose(cluster, 1, name).error
    for host, sender in zip(cluster.hosts, reversed(cluster.hosts), strict=True):
        host.deliver(events.MessageReceived(sender.member.id, host.node.lineage, delayed))
    cluster.run_for(5 * SECOND_US)
    wait_for_vote(cluster, "host-0")


@pytest.mark.slow
def test_failed_requests_say_why_and_change_nothing() -> None:
    cluster = training(2)
    unknown = choose(cluster, 0, "desk")
    assert unknown.fault is RequestFault.USAGE
    assert "the members are host-0, host-1" in unknown.error
    cluster.hosts[1].kill_worker(cluster.jobs(0)[-1].id, "out of memory")
    cluster.run_for(SECOND_US)
    assert "would lose its quorum" in choose(cluster, 0, "host-1").error
    cluster.block(0, 1)
    cluster.block(1, 0)
    assert "host-0 cannot reach it" in choose(cluster, 0, "host-1").error
    assert "host-1 does not reach a quorum" in choose(cluster, 1, "host-1").error
    assert cluster.oracle.liveness.newest_config().chosen_tie_breaker is None
    wait_for_rounds(cluster)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_invariants_hold_while_the_vote_moves_under_faults(seed: int) -> None:
    assert run(plan_seed(seed, TIE_BREAKER, nodes=None, kinds=frozenset(KINDS))).fault == ""
