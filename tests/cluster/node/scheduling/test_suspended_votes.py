"""A job runs on a minority of the machines, while the votes of the others are suspended."""

import itertools

import pytest

from greedw_p2p.cluster.node.events import Recover
from greedw_p2p.testing.cluster import SimCluster
from tests.support.node.excluded_members import (
    JOB,
    MODES,
    REFUSAL,
    make_unsuitable,
    submit_without_first,
    wait_for_progress,
)
from tests.support.node.job_queue import LONG, SECOND_US, busy, status_of, wait_for_state


def voters(cluster):
    nodes = [host.node_id for host in cluster.hosts]
    return sorted(nodes.index(m.node) for m in cluster.oracle.liveness.newest_config().voters)


def wait_for_voters(cluster, *numbers):
    cluster.run_until(lambda: voters(cluster) == [*numbers], within_us=60 * SECOND_US)


def training(laptops=2, desktops=1, mode="auto"):
    """Return a cluster whose first host has submitted a job that only the last hosts can run."""
    cluster = SimCluster.formed(laptops + desktops, seed=6)
    for host in cluster.hosts[1:laptops]:
        make_unsuitable(host)
    submit_without_first(cluster, MODES[mode], epochs=LONG)
    wait_for_state(cluster, JOB, "running")
    wait_for_progress(cluster, 0)
    return cluster


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
def test_desktop_trains_for_two_laptops_and_returns_their_votes(mode):
    cluster = training(mode=mode)
    assert voters(cluster) == [2]
    assert status_of(cluster, 0, JOB).warnings == (f"host-1 is left out: {REFUSAL}",)
    assert {m.name for m in cluster.status(0).members if not m.is_vote_suspended} == {"host-2"}
    cluster.stop_job(1, JOB)
    wait_for_voters(cluster, 0, 1, 2)


@pytest.mark.slow
def test_queued_job_runs_on_a_minority():
    cluster, first = busy(3)
    job = cluster.submit(0, may_queue=True, without=[0], unsuitable=[1])
    wait_for_state(cluster, job, "queued")
    cluster.stop_job(0, first)
    wait_for_state(cluster, job, "finished")
    wait_for_voters(cluster, 0, 1, 2)


@pytest.mark.slow
def test_votes_return_only_when_the_laptops_are_back():
    cluster = training()
    cluster.crash(0)
    cluster.crash(1)
    wait_for_progress(cluster, 2)
    cluster.stop_job(2, JOB)
    cluster.run_for(5 * SECOND_US)
    assert (status_of(cluster, 2, JOB).state, voters(cluster)) == ("stopped", [2])
    cluster.restart(0)
    cluster.restart(1)
    wait_for_voters(cluster, 0, 1, 2)


@pytest.mark.slow
@pytest.mark.parametrize(("lost", "other"), [(3, 4), (4, 3)])
def test_job_survives_the_loss_of_either_of_two_desktops(lost, other):
    cluster = training(laptops=3, desktops=2, mode="together")
    assert voters(cluster) == [0, 3, 4]
    cluster.crash(lost)
    cluster.run_for(5 * SECOND_US)
    cluster.evict(1, lost)
    wait_for_voters(cluster, other)
    wait_for_progress(cluster, 0)


@pytest.mark.slow
@pytest.mark.parametrize("restarted", [[2], [0, 1], [0, 1, 2]])
def test_job_continues_after_restarts(restarted):
    cluster = training()
    for number in restarted:
        cluster.crash(number)
    for number in restarted:
        cluster.restart(number)
        cluster.run_for(10 * SECOND_US)
    wait_for_progress(cluster, 2)
    cluster.stop_job(2, JOB)
    wait_for_voters(cluster, 0, 1, 2)


@pytest.mark.slow
def test_unsuitable_majority_that_joins_through_a_recovery_is_left_out():
    cluster = SimCluster.formed(3, seed=6)
    submit_without_first(cluster, epochs=LONG)
    wait_for_state(cluster, JOB, "running")
    wait_for_progress(cluster, 0)
    make_unsuitable(cluster.hosts[1])
    for action, number in itertools.product((cluster.crash, cluster.restart), range(3)):
        action(number)
    wait_for_voters(cluster, 2)
    wait_for_progress(cluster, 2)


def test_laptops_continue_when_the_only_voter_leaves():
    cluster = training()
    cluster.leave(2)
    wait_for_voters(cluster, 0, 1)
    cluster.run_for(5 * SECOND_US)
    assert "greedw resume" in status_of(cluster, 0, JOB).reason


@pytest.mark.slow
def test_laptops_name_the_lost_voter_and_continue_after_a_forced_recovery():
    cluster = training()
    cluster.crash(2)
    cluster.run_for(10 * SECOND_US)
    status = cluster.status(0)
    assert "no quorum: 0 of 1 voters reachable" in status.pause
    assert "resumes automatically when host-2 at" in status.advice
    assert "greedw recover --force" in status.advice
    cluster.hosts[0].deliver(Recover(78, is_confirmed=True))
    wait_for_voters(cluster, 0, 1)
    cluster.hosts[1].refusal_reason = ""
    cluster.run_for(5 * SECOND_US)
    wait_for_state(cluster, cluster.submit(0), "finished")


@pytest.mark.slow
def test_suspended_member_can_be_chosen_to_break_ties_after_the_job():
    cluster = training()
    cluster.choose_tie_breaker(0, "host-1")
    wait_for_progress(cluster, 0)
    assert (cluster.status(0).tie_breaker, voters(cluster)) == ("host-1", [2])
    cluster.stop_job(0, JOB)
    wait_for_voters(cluster, 0, 1, 2)
    assert cluster.oracle.liveness.newest_config().tie_breaker == cluster.hosts[1].member
