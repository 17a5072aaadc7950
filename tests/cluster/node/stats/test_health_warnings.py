"""A cluster that trains far below its expected throughput warns and names the cause."""

import pytest

from greedw_p2p.cluster.node.effects import Send
from greedw_p2p.cluster.node.status import HealthWarning
from greedw_p2p.testing.cluster import SimCluster
from greedw_p2p.testing.host import SimHost
from greedw_p2p.testing.network import NetworkOptions
from greedw_p2p.wire.messages import Accept, Heartbeat
from tests.support.node.clusters import set_sample_time

pytestmark = pytest.mark.usefixtures("full_size_probes")

SECOND_US = 1_000_000
SLOW_LINKS = NetworkOptions(
    delay_us_min=5_000, delay_us_max=80_000, jitter_us_max=20_000, bytes_per_us=2
)


def training(hosts: int, seed: int, *, unit_us: int = 200_000) -> SimCluster:
    cluster = SimCluster.formed(hosts, seed)
    set_sample_time(cluster, unit_us)
    cluster.submit(0, epochs=100_000)
    cluster.run_until(lambda: cluster.oracle.rounds >= 5, within_us=20 * SECOND_US)
    return cluster


def warnings_of(cluster: SimCluster) -> list[tuple[HealthWarning, ...]]:
    return [status.health_warnings for status in cluster.statuses()]


def collect_warnings(cluster: SimCluster, seconds: int) -> set[str]:
    """Run for ``seconds``, and return the texts of all health warnings on any host."""
    texts: set[str] = set()
    for _ in range(seconds):
        cluster.run_for(SECOND_US)
        texts |= {warning.text for warnings in warnings_of(cluster) for warning in warnings}
    return texts


@pytest.mark.slow
def test_slow_links_slow_machine_join_and_crash_cause_no_warnings() -> None:
    cluster = SimCluster(5, 3, SLOW_LINKS)
    cluster.found()
    for number in (1, 2, 3):
        cluster.join(number)
    cluster.run_until(lambda: cluster.are_members(0, 1, 2, 3), within_us=30 * SECOND_US)
    set_sample_time(cluster, 50_000)
    cluster.hosts[1].unit_us = 200_000
    cluster.submit(0, epochs=100_000)
    assert collect_warnings(cluster, 40) == set()
    cluster.join(4)
    assert collect_warnings(cluster, 40) == set()
    cluster.crash(2)
    assert collect_warnings(cluster, 10) == set()
    cluster.restart(2)
    assert collect_warnings(cluster, 40) == set()


@pytest.mark.slow
def test_every_member_warns_when_rounds_take_far_longer_than_predicted() -> None:
    cluster = training(3, seed=4, unit_us=10_000)
    proposed: set[tuple[str, str, int]] = set()

    def loses_the_first(host: SimHost, send: Send) -> bool:
        """Drop the first ACCEPT of each entry, so that the leader must resend it."""
        if not isinstance(send.message, Accept) or send.to == host.member.id:
            return False
        key = (host.name, send.to.node, send.message.entry.index)
        is_first = key not in proposed
        proposed.add(key)
        return is_first

    cluster.loses = loses_the_first
    cluster.run_for(70 * SECOND_US)
    for warnings in warnings_of(cluster):
        (warning,) = warnings
        assert warning.subject == "rounds"
        assert "machine and link speeds predict" in warning.text
    cluster.loses = lambda _host, _send: False
    set_sample_time(cluster, 200_000)
    cluster.run_for(70 * SECOND_US)
    assert warnings_of(cluster) == [(), (), ()]


@pytest.mark.slow
def test_warning_names_repeatedly_failing_link_until_it_is_stable() -> None:
    cluster = training(3, seed=5)
    for _ in range(10):
        cluster.run_for(5 * SECOND_US)
        cluster.drop_bulk(0, 1)
        cluster.drop_bulk(0, 2)
    named = [c for warnings in warnings_of(cluster) for c in warnings if c.subject == "attempts"]
    assert named
    assert all("host-0" in warning.text for warning in named)
    cluster.run_for(125 * SECOND_US)
    assert warnings_of(cluster) == [(), (), ()]


@pytest.mark.slow
def test_warning_names_member_that_responds_but_sends_no_heartbeats() -> None:
    cluster = training(3, seed=6)
    mute = cluster.hosts[1]
    cluster.loses = lambda host, send: host is mute and isinstance(send.message, Heartbeat)
    cluster.run_for(40 * SECOND_US)
    for number in (0, 2):
        texts = [warning.text for warning in cluster.status(number).health_warnings]
        assert any("host-1 responds but has sent no heartbeat" in text for text in texts)


def test_daemon_warns_when_its_own_tick_loop_has_stalled() -> None:
    cluster = training(2, seed=7)
    node = cluster.hosts[1].node
    assert node is not None
    (warning,) = node.status(cluster.agenda.now_us + 60 * SECOND_US).health_warnings[:1]
    assert "greedwd on host-1 has been stalled" in warning.text
    assert warning.advice.startswith("restart greedwd on host-1")


@pytest.mark.slow
def test_failed_worker_is_reported_by_its_node_and_the_leader_and_later_by_all() -> None:
    cluster = training(3, seed=8)
    leader = next(n for n in range(3) if cluster.status(0).leader == f"host-{n}")
    idle, third = (n for n in range(3) if n != leader)
    job = cluster.jobs(0)[-1].id
    cluster.hosts[idle].kill_worker(job, "worker died: signal 9\nits last lines")
    cluster.run_for(30 * SECOND_US)
    (own,) = cluster.status(idle).health_warnings
    assert own.text == f"job {job} continues without host-{idle}: worker died: signal 9"
    (at_leader,) = cluster.status(leader).health_warnings
    assert at_leader.text == f"the job continues without host-{idle}: worker died: signal 9"
    assert cluster.status(third).health_warnings == ()
    cluster.run_for(40 * SECOND_US)
    (warning,) = cluster.status(third).health_warnings
    assert warning.text.startswith(f"host-{idle} has not computed for ")
