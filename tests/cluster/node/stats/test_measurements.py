"""Link measurement as nodes join and leave, observed in a simulated cluster's messages."""

from itertools import pairwise

import pytest

from greedw_p2p.cluster.node import effects
from greedw_p2p.cluster.node.consensus import proposals
from greedw_p2p.ids import NodeId
from greedw_p2p.testing.cluster import SimCluster
from greedw_p2p.testing.host import SimHost
from greedw_p2p.wire.messages import Commit, Gossip, ProbeChunk

pytestmark = pytest.mark.usefixtures("full_size_probes")

SECOND_US = 1_000_000


class RecordingCluster(SimCluster):
    """A cluster that records the nodes named in link gossip, and the time of each probe."""

    def __init__(self, hosts: int, seed: int) -> None:
        super().__init__(hosts, seed)
        self.gossiped_nodes: set[NodeId] = set()
        self.probes: list[tuple[int, NodeId, NodeId]] = []

    def send_control(self, host: SimHost, effect: effects.Send) -> None:
        match effect.message:
            case Gossip(links=links):
                self.gossiped_nodes.update(
                    node for cell in links for node in (cell.writer, cell.peer)
                )
            case ProbeChunk(number=0):
                self.probes.append((self.agenda.now_us, host.node_id, effect.to.node))
            case _:
                pass
        super().send_control(host, effect)


def formed(hosts: int, seed: int) -> RecordingCluster:
    """Return a cluster in which all hosts are members and all links are measured."""
    cluster = RecordingCluster(hosts, seed)
    cluster.found()
    cluster.run_for(300_000)
    for number in range(1, hosts):
        cluster.join(number)
    cluster.run_until(lambda: cluster.are_members(*range(hosts)), within_us=30 * SECOND_US)
    cluster.run_for(30 * SECOND_US)
    return cluster


@pytest.mark.slow
def test_links_of_departed_node_are_dropped_from_gossip() -> None:
    cluster = formed(4, seed=61)
    leaver = cluster.hosts[2].node_id
    assert leaver in cluster.gossiped_nodes
    cluster.leave(2)
    cluster.run_until(lambda: cluster.hosts[2].stopped is not None, within_us=20 * SECOND_US)
    for number in (0, 1, 3):
        cluster.drop_connection(2, number)
    cluster.run_for(30 * SECOND_US)
    cluster.gossiped_nodes.clear()
    cluster.run_for(30 * SECOND_US)
    assert leaver not in cluster.gossiped_nodes
    others = [cluster.hosts[number] for number in (0, 1, 3)]
    for host in others:
        cells = host.node._context.links.cells()
        named = {node for cell in cells for node in (cell.writer, cell.peer)}
        assert named == {other.node_id for other in others}


@pytest.mark.slow
def test_links_of_restarted_member_are_probed_again_from_both_ends() -> None:
    cluster = formed(3, seed=67)
    victim = next(n for n in range(3) if cluster.status(n).name != cluster.status(n).leader)
    cluster.crash(victim)
    cluster.run_for(5 * SECOND_US)
    cluster.probes.clear()
    cluster.restart(victim)
    cluster.run_for(20 * SECOND_US)
    node = cluster.hosts[victim].node_id
    others = {host.node_id for host in cluster.hosts} - {node}
    pairs = {(sender, to) for _, sender, to in cluster.probes}
    assert pairs >= {(node, other) for other in others} | {(other, node) for other in others}


@pytest.mark.slow
def test_no_node_probes_while_it_takes_part_in_an_attempt() -> None:
    cluster = formed(3, seed=71)
    cluster.probes.clear()
    cluster.submit(0, samples=400, epochs=20, batch=40)
    cluster.run_until(lambda: cluster.job_state(0) == "running", within_us=20 * SECOND_US)
    victim = next(n for n in range(3) if cluster.status(n).name != cluster.status(n).leader)
    others = [n for n in range(3) if n != victim]
    # A paused host stalls the attempt while the reconnected link needs a new measurement.
    cluster.drop_connection(*others)
    cluster.pause(victim, for_us=3 * SECOND_US)
    before = len(cluster.probes)
    cluster.run_for(2 * SECOND_US)
    assert len(cluster.probes) == before
    cluster.run_until(lambda: cluster.job_state(0) == "finished", within_us=300 * SECOND_US)
    cluster.run_for(20 * SECOND_US)
    assert len(cluster.probes) > before


@pytest.mark.slow
def test_measurements_are_spread_over_entries_when_they_exceed_the_entry_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(proposals, "ENTRY_LINKS_MAX", 3)
    cluster = SimCluster(5, seed=5)
    published: list[int] = []

    def watch(host: SimHost, send: effects.Send) -> bool:
        if isinstance(send.message, Commit):
            published.append(len(send.message.entry.delta.links))
        return False

    cluster.loses = watch
    cluster.found()
    for number in range(1, 5):
        cluster.join(number)
    cluster.run_until(
        lambda: (t := cluster.status(4).topology).links_known == t.links_wanted == 20,
        within_us=60 * SECOND_US,
    )
    assert max(published) == 3


def test_link_is_measured_when_a_probe_takes_longer_than_the_probe_interval() -> None:
    cluster, delay_us = RecordingCluster(2, seed=7), 700_000
    far = cluster.hosts[1].node_id
    cluster.network.extra_latency_us[far] = delay_us
    cluster.found()
    cluster.join(1)
    cluster.run_until(lambda: cluster.status(0).topology.links_known == 2, within_us=60 * SECOND_US)
    cluster.run_for(10 * SECOND_US)
    sent_us = [at_us for at_us, _, to in cluster.probes if to == far]
    assert min(b - a for a, b in pairwise(sent_us)) >= 2 * delay_us
