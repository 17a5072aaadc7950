"""A local SGD job reports its efficiency, and falls back to its fastest member if that is low."""

from collections.abc import Callable

from msgspec.structs import replace

from greedw_p2p.description.mode import LocalSgd
from greedw_p2p.reduction.parts import MetricSums, NoiseSums
from greedw_p2p.testing.cluster import SimCluster

from .test_skipped_work import audit_of

HOSTS, FASTEST, ROUNDS, ROUND_SAMPLES = range(3), 1, 60, 96
Trainers = dict[int, set[int]]


def start(fraction_of: Callable[[int], int], fallback_noise: int) -> tuple[SimCluster, Trainers]:
    """Start a job whose members probe in each round. Also return each round's training hosts."""
    cluster, trainers = SimCluster.formed(len(HOSTS), seed=5), Trainers()
    for host in HOSTS:

        def probe(number: int | None, sums: MetricSums, host: int = host) -> MetricSums:
            if number is None or not sums.samples:
                return sums
            trainers.setdefault(number, set()).add(host)
            return replace(sums, noise=NoiseSums(1, fraction_of(number)))

        cluster.hosts[host].program.adjust_metrics = probe
        cluster.hosts[host].unit_us = 1_000 if host == FASTEST else 2_000
    local = LocalSgd(1, members=3, fallback_noise=fallback_noise)
    samples = ROUNDS * ROUND_SAMPLES
    cluster.submit(
        0, samples=samples, epochs=1, batch=ROUND_SAMPLES, micro_batch_size=4, local=local
    )
    return cluster, trainers


def finish(cluster: SimCluster, hosts: range = HOSTS) -> None:
    cluster.run_until(
        lambda: all(cluster.job_state(n) == "finished" for n in hosts), within_us=10**8
    )
    assert audit_of(cluster).complete


def test_all_members_report_the_same_estimate() -> None:
    cluster, _ = start(lambda _: 900, fallback_noise=500)
    finish(cluster)
    (found,) = {cluster.jobs(host)[-1].efficiency for host in HOSTS}
    assert found is not None
    assert (found.noise_scale, found.batch, found.steps) == (36, 4, 1_440)
    # Twice the fastest member's speed at a noise scale of 9 batches, with 12 local steps, needs
    # 11 / 10 * 12 ** 0.0825 = 1.35 times the samples.
    assert abs(found.one_machine_steps - 1_440 / 1.35) < 20
    assert not found.wasteful
    assert not found.fallen_back


def test_job_with_a_forced_mode_is_reported_as_wasteful_and_keeps_all_members() -> None:
    cluster, trainers = start(lambda _: 100, fallback_noise=0)
    finish(cluster)
    found = cluster.jobs(0)[-1].efficiency
    assert found is not None
    assert (found.wasteful, found.fallen_back) == (True, False)
    assert all(hosts == set(HOSTS) for hosts in trainers.values())


def test_fallback_starts_below_the_margin_and_ends_at_the_break_even_noise() -> None:
    cluster, trainers = start(lambda number: (450, 100, 450, 450, 600)[number // 12], 500)
    finish(cluster)
    solo = [number for number, hosts in sorted(trainers.items()) if hosts == {FASTEST}]
    # A decision needs 8 probes: three rounds of all members, or eight of one.
    assert solo == list(range(15, 55))
    assert trainers[14] == trainers[55] == set(HOSTS)


def test_another_member_takes_over_if_the_only_training_one_dies() -> None:
    cluster, trainers = start(lambda _: 100, fallback_noise=500)
    cluster.run_until(lambda: 10 in trainers, within_us=10**8)
    assert trainers[10] == {FASTEST}
    cluster.crash(FASTEST)
    finish(cluster, range(0, 3, 2))
    assert trainers[ROUNDS - 1] in ({0}, {2})
