"""Shares in a simulated cluster follow the agreed throughput of its hosts."""

import random
from itertools import pairwise

import pytest

from greedw_p2p.testing.cluster import SimCluster
from greedw_p2p.testing.host import FIXED_US

SECOND_US = 1_000_000
BATCH = 256


def training(hosts: int, seed: int) -> SimCluster:
    """Return a cluster of equal hosts with a running job."""
    cluster = SimCluster(hosts, seed)
    cluster.found()
    cluster.run_for(300_000)
    for number in range(1, hosts):
        cluster.join(number)
    cluster.run_until(lambda: cluster.are_members(*range(hosts)), within_us=30 * SECOND_US)
    cluster.submit(0, samples=40 * BATCH, epochs=2, batch=BATCH)
    cluster.run_until(lambda: round_of(cluster) >= 3, within_us=20 * SECOND_US)
    return cluster


def round_of(cluster: SimCluster) -> int:
    jobs = cluster.jobs(0)
    return jobs[-1].round if jobs else 0


def shares_at(cluster: SimCluster, round_number: int) -> list[int]:
    """Run until a future round, and return each host's share in that round."""
    cluster.run_until(lambda: round_of(cluster) >= round_number, within_us=20 * SECOND_US)
    assert round_of(cluster) == round_number
    shares = {member.name: member.share for member in cluster.status(0).members}
    return [shares[host.name] for host in cluster.hosts]


def finish_us(cluster: SimCluster, shares: list[int]) -> list[int]:
    return [
        FIXED_US + share * host.unit_us for share, host in zip(shares, cluster.hosts, strict=True)
    ]


@pytest.mark.slow
def test_shares_of_equal_hosts_are_equal() -> None:
    cluster = training(4, seed=5)
    assert [shares_at(cluster, number) for number in (3, 10, 40)] == [[64] * 4] * 3


@pytest.mark.slow_variants
@pytest.mark.parametrize("victim", range(4))
def test_shares_rebalance_within_three_rounds_of_a_fourfold_slowdown(victim: int) -> None:
    cluster = training(4, seed=7)
    first_round = round_of(cluster)
    cluster.hosts[victim].unit_us *= 4
    # The current round may be computed already, so the next round is the first slow one.
    shares = shares_at(cluster, first_round + 4)
    ends = finish_us(cluster, shares)
    assert sum(shares) == BATCH
    assert max(ends) - min(ends) <= cluster.hosts[victim].unit_us
    assert shares_at(cluster, first_round + 12) == shares


def test_host_regains_its_share_within_three_rounds_of_speeding_up() -> None:
    cluster = training(3, seed=9)
    cluster.hosts[1].unit_us *= 4
    assert shares_at(cluster, round_of(cluster) + 6)[1] < BATCH // 8
    cluster.hosts[1].unit_us //= 4
    shares = shares_at(cluster, round_of(cluster) + 4)
    assert max(shares) - min(shares) <= 1


def test_hosts_of_unequal_speed_finish_together_from_the_second_round_on() -> None:
    cluster = SimCluster(3, 11)
    form_cluster(cluster, [20, 80, 30])
    cluster.submit(0, samples=40 * BATCH, epochs=1, batch=BATCH)
    ends = finish_us(cluster, shares_at(cluster, 1))
    assert max(ends) - min(ends) <= 80


@pytest.mark.slow
def test_shares_change_at_most_six_times_in_sixty_rounds_with_low_noise() -> None:
    cluster = SimCluster(4, 13)
    sample_times_us = [1_000, 1_000, 2_000, 4_000]
    form_cluster(cluster, sample_times_us)
    cluster.submit(0, samples=80 * BATCH, epochs=1, batch=BATCH)
    # 2% noise is typical of an otherwise idle machine.
    noise = random.Random(13)  # noqa: S311
    seen = [shares_at(cluster, 2)]
    for number in range(3, 63):
        for host, unit_us in zip(cluster.hosts, sample_times_us, strict=True):
            host.unit_us = round(unit_us * noise.gauss(1, 0.02))
        seen.append(shares_at(cluster, number))
    assert sum(before != after for before, after in pairwise(seen)) <= 6
    for host, unit_us in zip(cluster.hosts, sample_times_us, strict=True):
        host.unit_us = unit_us
    assert idle_fraction(cluster, seen[0]) <= 0.08
    assert max(idle_fraction(cluster, shares) for shares in seen) <= 0.08


def test_proportional_shares_remove_most_idle_time_of_equal_shares() -> None:
    cluster = SimCluster(4, 17)
    form_cluster(cluster, [1_000, 1_000, 2_000, 4_000])
    cluster.submit(0, samples=40 * BATCH, epochs=1, batch=BATCH)
    assert 0.4 < idle_fraction(cluster, [BATCH // 4] * 4) < 0.6
    assert idle_fraction(cluster, shares_at(cluster, 2)) <= 0.08
    cluster.hosts[0].unit_us *= 4
    # The current round may be computed already, so the next round is the first slow one.
    assert idle_fraction(cluster, shares_at(cluster, 6)) <= 0.12


def test_host_throttled_to_half_counts_as_half_as_fast_from_next_round() -> None:
    cluster = training(3, seed=19)
    cluster.hosts[2].allowed_percent = 50
    first, second, third = shares_at(cluster, round_of(cluster) + 2)
    ends = finish_us(cluster, [first, second, third])
    assert abs(2 * ends[2] - ends[0]) <= 2 * cluster.hosts[2].unit_us
    cluster.hosts[2].allowed_percent = 100
    shares = shares_at(cluster, round_of(cluster) + 2)
    assert max(shares) - min(shares) <= 1


def test_paused_host_gets_no_share_unless_all_hosts_are_paused() -> None:
    cluster = training(3, seed=23)
    cluster.hosts[1].allowed_percent = 0
    assert shares_at(cluster, round_of(cluster) + 2) == [128, 0, 128]
    for host in cluster.hosts:
        host.allowed_percent = 0
    assert min(shares_at(cluster, round_of(cluster) + 2)) > 80
    cluster.hosts[1].allowed_percent = 100
    assert shares_at(cluster, round_of(cluster) + 2) == [0, 256, 0]


def form_cluster(cluster: SimCluster, sample_times_us: list[int]) -> None:
    """Form one cluster from hosts with the given compute times per sample."""
    cluster.found()
    cluster.run_for(300_000)
    for number, unit_us in enumerate(sample_times_us):
        cluster.hosts[number].unit_us = unit_us
        if number:
            cluster.join(number)
    all_hosts = range(len(sample_times_us))
    cluster.run_until(lambda: cluster.are_members(*all_hosts), within_us=30 * SECOND_US)


def idle_fraction(cluster: SimCluster, shares: list[int]) -> float:
    """Return the mean fraction of a round's compute time that the hosts spend waiting."""
    ends = finish_us(cluster, shares)
    return 1 - sum(ends) / len(ends) / max(ends)
