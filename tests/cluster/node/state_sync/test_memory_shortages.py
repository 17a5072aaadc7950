"""Another member computes the samples for which a member lacks the memory."""

import pytest

from greedw_p2p.errors import Cause
from greedw_p2p.testing.cluster import SimCluster
from tests.support.node.catching_up import events_of

from .large_jobs import INTERVAL_US, SECOND_US, large_job

ALL_SAMPLES = range(64)


def ledger_of(cluster):
    return cluster.hosts[0].node.ledger


def training(members, **options):
    cluster = SimCluster.formed(members, seed=4)
    for host in cluster.hosts:
        host.unit_us = 20_000
    cluster.submit(0, epochs=100_000, **options)
    cluster.run_until(lambda: cluster.oracle.rounds >= 3, within_us=60 * SECOND_US)
    return cluster


def train(cluster, rounds, within_s=60):
    """Train some rounds, and return the hosts that have computed the last one."""
    end = ledger_of(cluster).job.next_round + rounds
    cluster.run_until(
        lambda: ledger_of(cluster).job.next_round >= end, within_us=within_s * SECOND_US
    )
    nodes = {part.member.node for part in ledger_of(cluster).entry.contributions if part.units}
    return {number for number, host in enumerate(cluster.hosts) if host.node_id in nodes}


def set_long_samples(cluster, numbers, positions):
    for number in numbers:
        cluster.hosts[number].program.long_samples = positions


@pytest.mark.parametrize("micro_batch_size", [1, 4])
@pytest.mark.parametrize(
    ("members", "small"), [(2, {0}), (2, {1}), (3, {0}), (3, {0, 1}), (3, {1, 2})]
)
def test_small_members_get_no_samples_of_consecutive_rounds_and_then_compute_again(
    members, small, micro_batch_size
):
    cluster = training(members, micro_batch_size=micro_batch_size)

    set_long_samples(cluster, small, ALL_SAMPLES)
    assert train(cluster, 6) == set(range(members)) - small
    set_long_samples(cluster, small, range(0))
    assert train(cluster, 3) == set(range(members))

    named = [warning.partition(" lacks the memory")[0] for warning in cluster.jobs(0)[-1].warnings]
    assert sorted(named) == [cluster.hosts[number].name for number in sorted(small)]
    assert events_of(cluster, 0).count("member lacks memory") == len(small)
    assert not cluster.status(0).health_warnings


@pytest.mark.parametrize("large", range(3))
def test_sample_is_passed_on_until_it_reaches_the_only_large_member(large):
    cluster = training(3)
    set_long_samples(cluster, set(range(3)) - {large}, range(0, 64, 21))
    assert large in train(cluster, 8)


def test_other_members_keep_their_samples():
    cluster = training(3, stealing=False)
    before = {part for part in ledger_of(cluster).entry.contributions if part.units}
    set_long_samples(cluster, {1}, ALL_SAMPLES)
    train(cluster, 2)

    (moved,) = before - set(ledger_of(cluster).entry.contributions)
    assert moved.member.node == cluster.hosts[1].node_id


@pytest.mark.parametrize("members", [1, 3])
def test_job_ends_with_the_error_if_no_member_has_the_memory(members):
    cluster = training(members)
    set_long_samples(cluster, range(members), range(0, 64, 16))

    cluster.run_until(lambda: cluster.job_state(0) == "paused", within_us=10 * SECOND_US)

    assert "OutOfMemoryError" in cluster.jobs(0)[-1].reason
    assert ledger_of(cluster).job.diagnosis.cause is Cause.OUT_OF_MEMORY


def test_follower_computes_a_round_for_the_solo_trainer():
    cluster = large_job(2, 2, alone=True, slow=1, state_bytes=2**24)
    nodes = [host.node_id for host in cluster.hosts]
    trainer = nodes.index(ledger_of(cluster).view.solo_trainer)

    set_long_samples(cluster, {trainer}, ALL_SAMPLES)
    train(cluster, 2)
    assert train(cluster, 2) == {1 - trainer}
    set_long_samples(cluster, {trainer}, range(0))
    assert trainer in train(cluster, 3, within_s=200)


@pytest.fixture
def with_standby():
    """A cluster in which only the standby member has enough memory."""
    cluster = large_job(4, 4, alone=True, unit_us=2 * SECOND_US, slow=3)
    cluster.run_for(INTERVAL_US)
    assert ledger_of(cluster).view.standby == (cluster.hosts[3].node_id,)
    set_long_samples(cluster, range(3), ALL_SAMPLES)
    return cluster


@pytest.mark.slow
def test_standby_member_is_recalled_for_the_round(with_standby):
    assert train(with_standby, 2, within_s=120) == {3}
    set_long_samples(with_standby, range(3), range(0))
    assert train(with_standby, 2, within_s=120) >= {0, 1, 2}


@pytest.mark.slow
def test_wait_for_a_member_without_a_worker_is_explained_and_ends():
    cluster = training(3)
    (job,) = cluster.hosts[2].workers
    cluster.hosts[2].crash_worker(job, "signal 9", restart_after_us=1000 * SECOND_US)
    set_long_samples(cluster, range(2), ALL_SAMPLES)

    cluster.run_for(30 * SECOND_US)
    assert "waiting for host-2, because" in repr(cluster.status(0))
    assert cluster.job_state(0) == "waiting"
    cluster.run_until(lambda: cluster.job_state(0) == "paused", within_us=40 * SECOND_US)
