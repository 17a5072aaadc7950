"""A job continues while a quorum is alive: a backoff ends early if it blocks the others."""

import pytest

from greedw_p2p.cluster.node.consensus import holds
from greedw_p2p.testing.cluster import SimCluster
from greedw_p2p.testing.runner import STALL_US_MAX, JobStalledError, JobStallMonitor
from greedw_p2p.wire.messages import Accept

SECOND_US = 1_000_000


def slow_down(cluster: SimCluster, number: int, times: int) -> None:
    """Slow down all links of a host in both directions."""
    one = cluster.hosts[number].node_id
    for host in cluster.hosts:
        if host.node_id != one:
            cluster.network.congestion[one, host.node_id] = times
            cluster.network.congestion[host.node_id, one] = times


def events_of(cluster: SimCluster, number: int) -> list[str]:
    return [note.event for note in cluster.hosts[number].notes]


@pytest.mark.slow
def test_lagging_member_ends_its_backoff_when_rounds_wait_for_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(holds, "SEGMENTS_ENDED_MAX", -1)  # every budget is used up, so no holds
    cluster = SimCluster.formed(3, seed=1)
    for host in cluster.hosts:
        host.results_kept = 2
        host.unit_us = 10_000
    cluster.submit(0, epochs=100_000)
    cluster.run_until(lambda: cluster.oracle.rounds >= 5, within_us=20 * SECOND_US)
    late = next(n for n in (1, 2) if cluster.status(0).leader != f"host-{n}")
    cluster.hosts[late].apply_us = 300_000
    slow_down(cluster, late, 20)
    cluster.pause(late, 3 * SECOND_US)
    cluster.run_until(
        lambda: events_of(cluster, late).count("fell behind") == 4, within_us=40 * SECOND_US
    )
    fetched = events_of(cluster, late).count("state installed")
    cluster.run_for(2 * SECOND_US)
    assert events_of(cluster, late).count("state installed") == fetched, "it must back off"
    cluster.crash(3 - late)
    reached = cluster.oracle.rounds
    cluster.run_until(lambda: cluster.oracle.rounds > reached + 2, within_us=4 * SECOND_US)


@pytest.mark.slow_variants
@pytest.mark.parametrize("seed", range(4))
def test_round_is_retried_as_soon_as_the_required_worker_is_back(seed: int) -> None:
    cluster = SimCluster.formed(3, seed)
    for host in cluster.hosts:
        host.unit_us = 100_000
    cluster.submit(0, epochs=100_000)
    cluster.run_until(lambda: cluster.oracle.rounds >= 2, within_us=20 * SECOND_US)
    leader = next(n for n in range(3) if cluster.status(0).leader == f"host-{n}")
    needed, gone = (n for n in range(3) if n != leader)
    cluster.crash(gone)
    cluster.run_for(SECOND_US)
    for _ in range(9):  # repeated failures would normally increase the backoff
        cluster.run_for(150_000)
        job = cluster.jobs(needed)[-1].id
        cluster.hosts[needed].crash_worker(job, "worker died: signal 9", restart_after_us=100_000)
        cluster.run_for(100_000)
    reached = cluster.oracle.rounds
    share_us = 16 // 2 * 100_000
    cluster.run_until(
        lambda: cluster.oracle.rounds > reached, within_us=share_us + 2 * SECOND_US // 10
    )


@pytest.mark.slow
@pytest.mark.usefixtures("full_size_probes")
def test_simulator_detects_job_that_stalls_although_a_quorum_could_continue() -> None:
    cluster = SimCluster.formed(3, seed=3)
    cluster.submit(0, epochs=100_000)
    cluster.run_until(lambda: cluster.oracle.rounds >= 5, within_us=20 * SECOND_US)
    waits = JobStallMonitor(cluster, round_us=SECOND_US)

    def watch(for_us: int) -> None:
        for _ in range(for_us // 100_000):
            cluster.run_for(100_000)
            waits.check()

    watch(2 * SECOND_US)
    cluster.block(0, 1)
    cluster.block(1, 2)
    cluster.block(2, 0)
    watch(2 * STALL_US_MAX)  # no quorum can continue
    for one, other in ((0, 1), (1, 2), (2, 0)):
        cluster.unblock(one, other)
    watch(2 * SECOND_US)
    cluster.loses = lambda _host, send: isinstance(send.message, Accept)
    with pytest.raises(JobStalledError, match="although a quorum could continue"):
        watch(2 * STALL_US_MAX)


@pytest.mark.slow
def test_member_recalled_from_standby_participates_promptly() -> None:
    cluster = SimCluster(3, seed=3)
    late = cluster.hosts[2]
    cluster.network.extra_latency_us[late.node_id] = 100_000
    cluster.found()
    for number in (1, 2):
        cluster.join(number)
    cluster.run_until(lambda: cluster.are_members(0, 1, 2), within_us=30 * SECOND_US)
    cluster.run_for(5 * SECOND_US)
    for host in cluster.hosts:
        host.unit_us = 5_000
    cluster.submit(0, epochs=100_000, alone=True)

    def standby() -> tuple[str, ...]:
        node = cluster.hosts[0].node
        assert node is not None
        assert node.ledger is not None
        return node.ledger.view.standby

    def takes_part() -> bool:
        node = cluster.hosts[0].node
        parts = () if node is None or node.ledger is None else node.ledger.entry.contributions
        return late.member.id in [part.member for part in parts]

    cluster.run_until(lambda: standby() == (late.node_id,), within_us=20 * SECOND_US)
    cluster.run_until(lambda: "state installed" in events_of(cluster, 2), within_us=9 * SECOND_US)
    cluster.network.extra_latency_us.clear()
    cluster.run_until(lambda: not standby(), within_us=20 * SECOND_US)
    cluster.run_until(takes_part, within_us=2 * SECOND_US)
