"""Each member reports the plan that the rounds use."""

import pytest

from greedw_p2p.cluster.log.entry import EntryKind
from greedw_p2p.cluster.node import effects
from greedw_p2p.description.mode import PlanStyle
from greedw_p2p.errors import DaemonError
from greedw_p2p.plan.explain.explanation import explain
from greedw_p2p.plan.explain.snapshot import stripe_statuses
from greedw_p2p.testing.cluster import FaultHooks, SimCluster
from greedw_p2p.testing.host import SimHost
from tests.support.node.solo_training import training

SECOND_US = 1_000_000


class Rounds(FaultHooks):
    """Records the stripes that the data planes were last told to use."""

    def __init__(self, cluster: SimCluster) -> None:
        self.names = {host.node_id: host.name for host in cluster.hosts}
        self.stripes = ()
        cluster.fault_hooks = self

    def after(self, host: SimHost, effect: effects.Effect) -> None:
        del host
        if isinstance(effect, effects.BeginAttempt) and effect.kind is EntryKind.ROUND:
            names = [self.names[node] for node in effect.plan.nodes]
            self.stripes = stripe_statuses(effect.plan.stripes, names)


def running(hosts: int, **job) -> tuple[SimCluster, Rounds]:
    cluster = SimCluster.formed(hosts, seed=5)
    for host in cluster.hosts:
        host.unit_us = 20_000  # few rounds keep the test quick
    rounds = Rounds(cluster)
    cluster.submit(0, samples=16_000, **job)
    assert cluster.run_until(lambda: bool(rounds.stripes), within_us=20 * SECOND_US)
    cluster.run_for(SECOND_US)
    return cluster, rounds


def explanation_of(cluster: SimCluster, number: int, member: str | None = None):
    node = cluster.hosts[number].node
    assert node is not None
    return explain(node.survey(cluster.agenda.now_us), member)


@pytest.mark.slow_variants
@pytest.mark.parametrize("style", [PlanStyle.STAR, PlanStyle.RING, PlanStyle.SHARDED_STAR])
def test_survivors_report_their_own_trees_after_the_hub_has_died(style: PlanStyle) -> None:
    cluster, rounds = running(4, style=style)
    assert {status.topology.trees == rounds.stripes for status in cluster.statuses()} == {True}
    hub = rounds.stripes[0].root
    cluster.crash(next(n for n, host in enumerate(cluster.hosts) if host.name == hub))
    cluster.run_for(3 * SECOND_US)
    for status in cluster.statuses():
        tree = status.topology
        assert (len(status.members), tree.unreachable) == (4, (hub,))
        assert tree.trees == rounds.stripes
        ends = {name for link in tree.links for name in (link.one, link.other)}
        assert ends == set(tree.shares) == set(rounds.names.values()) - {hub}
    survivor = next(n for n, host in enumerate(cluster.hosts) if host.is_up)
    assert explanation_of(cluster, survivor).plan.stripes == rounds.stripes
    with pytest.raises(DaemonError, match=f"{hub} is not in the current plan"):
        explanation_of(cluster, survivor, hub)


def test_excluded_member_reports_the_trees_of_the_others() -> None:
    cluster, rounds = running(4, without=[2])
    tree = cluster.status(2).topology
    assert (tree.trees, tree.unreachable) == (rounds.stripes, ())
    assert "host-2" not in tree.shares


@pytest.mark.slow
def test_reported_trees_avoid_a_broken_link() -> None:
    cluster, rounds = running(4, style=PlanStyle.CHAIN)
    stripe = rounds.stripes[0]
    pair = next(edge for edge in stripe.up.items() if stripe.root not in edge)
    one, other = (int(name[-1]) for name in pair)
    cluster.block(one, other)
    cluster.block(other, one)
    assert cluster.run_until(lambda: rounds.stripes != (stripe,), within_us=20 * SECOND_US)
    cluster.run_for(5 * SECOND_US)
    for status in cluster.statuses():
        assert status.topology.trees == rounds.stripes
        assert set(pair) not in [{link.one, link.other} for link in status.topology.links]


def test_followers_are_linked_to_the_solo_trainer() -> None:
    cluster = training(100, 100_000, 100_000)
    cluster.run_until(lambda: cluster.status(1).topology.replica_links, within_us=20 * SECOND_US)
    status = cluster.status(1)
    mode = status.jobs[-1].mode
    assert mode is not None
    assert mode.solo_trainer == "host-0"
    pairs = sorted((link.one, link.other) for link in status.topology.replica_links)
    assert pairs == [("host-0", "host-1"), ("host-0", "host-2")]


def test_cpu_limit_is_reported_before_any_job() -> None:
    cluster = SimCluster.formed(2, seed=5)
    cluster.hosts[1].allowed_percent = 35
    cluster.run_for(SECOND_US)
    for status in cluster.statuses():
        assert [member.allowed_percent for member in status.members] == [100, 35]
