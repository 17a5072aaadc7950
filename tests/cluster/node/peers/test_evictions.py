"""Eviction of failed members, manual and automatic; training continues without them."""

import random

import pytest

from greedw_p2p.limits import EVICT_AFTER_US
from greedw_p2p.testing.cluster import SimCluster
from greedw_p2p.wire.messages import RequestFault

SECOND_US = 1_000_000


def training(hosts: int, seed: int) -> SimCluster:
    cluster = SimCluster.formed(hosts, seed)
    cluster.submit(seed % hosts, samples=96, epochs=4, batch=12)
    cluster.run_until(
        lambda: all(cluster.job_state(n) == "running" for n in range(hosts)),
        within_us=30 * SECOND_US,
    )
    return cluster


def finished(cluster: SimCluster, numbers: list[int]) -> bool:
    return all(cluster.job_state(number) == "finished" for number in numbers)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_training_continues_after_evicting_members_that_crashed_at_random_times(seed: int) -> None:
    rng = random.Random(seed)  # noqa: S311 - a test is seeded, not secret
    hosts = rng.randint(3, 7)
    cluster = training(hosts, seed)
    living = list(range(hosts))
    for _ in range(rng.randint(1, (hosts - 1) // 2)):
        cluster.run_for(rng.randrange(120_000))
        victim = rng.choice(living)
        living.remove(victim)
        cluster.crash(victim)
        cluster.run_for(rng.randrange(2 * SECOND_US))
        asked = rng.choice(living)
        request = cluster.evict(asked, victim)
        cluster.run_until(
            lambda: any(r.request == request for r in cluster.hosts[asked].replies),  # noqa: B023
            within_us=40 * SECOND_US,
        )
        errors = [r.error for r in cluster.hosts[asked].replies if r.request == request]
        assert errors == [""], cluster.describe()
    cluster.run_until(lambda: finished(cluster, living), within_us=120 * SECOND_US)
    cluster.run_for(SECOND_US)
    assert cluster.are_members(*living)
    assert len(set(cluster.jobs(living[0])[-1].digests.values())) == 1
    assert cluster.oracle.rounds == cluster.jobs(living[0])[-1].rounds


def test_member_that_is_alive_is_not_evicted() -> None:
    cluster = SimCluster.formed(3, seed=3)
    cluster.evict(0, 1)
    assert "is alive and reachable; run greedw leave there" in cluster.hosts[0].replies[-1].error


def test_evicting_unknown_name_fails_and_lists_the_members() -> None:
    cluster = SimCluster.formed(2, seed=3)
    cluster.hosts[1].name = "nobody"
    cluster.evict(0, 1)
    reply = cluster.hosts[0].replies[-1]
    assert reply.error.startswith("no member is named nobody; the members are")
    assert "host-1" in reply.error
    assert reply.fault is RequestFault.USAGE


@pytest.mark.slow
def test_former_member_can_be_found_for_eviction_by_name_or_id() -> None:
    cluster = SimCluster.formed(3, seed=5)
    gone = cluster.hosts[2]
    cluster.crash(2)
    cluster.run_until(lambda: cluster.are_members(0, 1), within_us=2 * EVICT_AFTER_US)
    node = cluster.hosts[0].node
    assert node is not None
    evictions = node.evictions
    assert (
        evictions.find_non_member("host-2")
        == evictions.find_non_member(gone.node_id)
        == gone.node_id
    )


def test_only_non_members_can_be_evicted_without_consensus() -> None:
    cluster = SimCluster.formed(2, seed=3)
    node = cluster.hosts[0].node
    assert node is not None
    evictions = node.evictions
    for member in cluster.hosts:
        assert (
            evictions.find_non_member(member.name)
            is evictions.find_non_member(member.node_id)
            is None
        )
    assert evictions.find_non_member("f" * 32) == "f" * 32, "an unknown node is found by its id"
    assert evictions.find_non_member("host-7") is None


def test_node_does_not_evict_itself() -> None:
    cluster = SimCluster.formed(2, seed=5)
    cluster.evict(0, 0)
    assert "greedw leave" in cluster.hosts[0].replies[-1].error


def test_minority_cannot_evict() -> None:
    cluster = SimCluster.formed(4, seed=7)
    oldest = next(n for n in range(4) if cluster.status(0).members[0].name == f"host-{n}")
    victims = [n for n in range(4) if n != oldest][:2]
    cluster.crash(oldest)
    cluster.crash(victims[0])
    cluster.run_for(SECOND_US)
    asked = next(n for n in range(4) if cluster.hosts[n].is_up)
    cluster.evict(asked, oldest)
    cluster.run_until(lambda: cluster.hosts[asked].replies != [], within_us=30 * SECOND_US)
    assert "does not reach a quorum" in cluster.hosts[asked].replies[-1].error
    assert len(cluster.status(asked).members) == 4


def test_evicted_machine_comes_back_as_a_newcomer_when_no_job_runs() -> None:
    cluster = SimCluster.formed(3, seed=11)
    cluster.run_for(8 * SECOND_US)
    cluster.crash(0)
    cluster.run_for(SECOND_US)
    cluster.evict(1, 0)
    cluster.run_until(lambda: cluster.are_members(1, 2), within_us=20 * SECOND_US)
    cluster.restart(0)
    cluster.run_until(lambda: cluster.are_members(0, 1, 2), within_us=20 * SECOND_US)


@pytest.mark.slow_variants
@pytest.mark.parametrize("seed", [13, 16, 21, 30])
def test_newcomer_that_left_during_admission_is_removed_automatically(seed: int) -> None:
    cluster = SimCluster(4, seed)
    cluster.found()
    for number in (1, 2):
        cluster.join(number)
    cluster.run_until(lambda: cluster.are_members(0, 1, 2), within_us=20 * SECOND_US)
    cluster.run_for(8 * SECOND_US)
    names = {status.name: number for number, status in enumerate(cluster.statuses())}
    leader = names[cluster.status(0).leader or ""]
    for number in {0, 1, 2} - {leader}:
        cluster.pause(number, for_us=2 * SECOND_US)
    cluster.join(3)
    cluster.run_for(750_000)
    # The admission waits for the paused members. The newcomer is not a member yet, so it may leave
    # immediately.
    cluster.leave(3)
    cluster.run_until(lambda: cluster.hosts[3].stopped is not None, within_us=10 * SECOND_US)
    cluster.run_until(lambda: cluster.are_members(0, 1, 2), within_us=10 * SECOND_US)


@pytest.mark.slow
def test_silent_member_is_removed_automatically_after_two_minutes_and_not_sooner() -> None:
    cluster = SimCluster.formed(5, seed=17)
    cluster.run_for(8 * SECOND_US)
    leader = next(n for n in range(5) if cluster.status(0).leader == f"host-{n}")
    living = [n for n in range(5) if n != leader]
    cluster.crash(leader)
    cluster.run_for(EVICT_AFTER_US - SECOND_US)
    assert len(cluster.status(living[0]).members) == 5
    cluster.run_until(lambda: cluster.are_members(*living), within_us=10 * SECOND_US)


@pytest.mark.slow
def test_minority_never_removes_members_automatically() -> None:
    cluster = SimCluster.formed(3, seed=19)
    oldest = next(n for n in range(3) if cluster.status(0).members[0].name == f"host-{n}")
    for number in {0, 1, 2} - {oldest}:
        cluster.crash(number)
    cluster.run_for(2 * EVICT_AFTER_US)
    assert len(cluster.status(oldest).members) == 3


@pytest.mark.slow
def test_member_unreachable_only_from_leader_is_not_removed() -> None:
    cluster = SimCluster.formed(4, seed=23)
    cluster.run_for(8 * SECOND_US)
    leader = next(n for n in range(4) if cluster.status(0).leader == f"host-{n}")
    other = (leader + 1) % 4
    cluster.block(leader, other)
    cluster.block(other, leader)
    cluster.run_for(2 * EVICT_AFTER_US)
    assert cluster.are_members(0, 1, 2, 3)


@pytest.mark.slow
def test_eviction_timer_resets_when_member_returns_in_time() -> None:
    cluster = SimCluster.formed(3, seed=29)
    away = next(n for n in range(3) if cluster.status(0).members[-1].name == f"host-{n}")
    for _ in range(3):
        cluster.pause(away, for_us=EVICT_AFTER_US // 2)
        cluster.run_for(EVICT_AFTER_US // 2 + 10 * SECOND_US)
    assert cluster.are_members(0, 1, 2)
