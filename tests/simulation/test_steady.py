"""A healthy simulated cluster keeps its plan, leader, shares and mode under constant conditions."""

import random
from dataclasses import replace

import pytest

from greedw_p2p.ids import NodeId
from greedw_p2p.links.scale import mbit_of_ns
from greedw_p2p.plan.costs.network import network_of
from greedw_p2p.plan.costs.retention import RESULTS_USUAL
from greedw_p2p.testing.campaign import CampaignSpec, run_seed
from greedw_p2p.testing.network import Agenda, NetworkOptions
from greedw_p2p.testing.steady.changes import ChangeKind
from greedw_p2p.testing.steady.conditions import Hiccup, draw_conditions
from greedw_p2p.testing.steady.network import SharedNetwork
from greedw_p2p.testing.steady.run import SteadyRun


@pytest.mark.boundary(cases=1)
@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 0, *range(2, 12)])  # the first is short, and has a hiccup
def test_healthy_cluster_keeps_its_speed_under_constant_conditions(seed: int) -> None:
    assert run_seed(CampaignSpec(seed, seed + 1, profile="steady"), seed).fault == ""


def running(**changes) -> SteadyRun:
    """Return four equal hosts after 25 rounds, in which a link needs 0.4 s for a result."""
    usual = {
        "speeds": (1.0,) * 4,
        "mbit": (40.0,) * 4,
        "result_bytes": 2_000_000,
        "batch": 48,
        "step_us": 6_000_000,
        "rounds": 10_000,
        "keep_every": 5_000,
        "evaluate_rounds": 5_000,
        "submitter": 0,
        "spike_rate": 0.0,
        "hiccup": None,
    }
    run = SteadyRun(replace(draw_conditions(0, 4), **usual | changes))
    run.start()
    assert run.run_to_round(25)
    return run


def planned_mbit(run: SteadyRun, number: int) -> tuple[float, float]:
    view = run.log.view
    network, rank = network_of(view), view.members.index(run.cluster.hosts[number].node_id)
    return mbit_of_ns(network.upload[rank]), mbit_of_ns(network.download[rank])


@pytest.mark.slow
def test_slower_link_and_its_recovery_are_each_followed_within_five_rounds() -> None:
    run = running(step_us=30_000_000)
    for rounds, mbit in ((30, 8), (35, 40)):
        run.cluster.set_bandwidth(2, mbit)
        assert run.run_to_round(rounds)
        assert max(planned_mbit(run, 2)) == pytest.approx(mbit, rel=0.25)
        for other in (0, 1, 3):
            assert planned_mbit(run, other) == pytest.approx((40, 40), rel=0.15)
    assert not run.log.counts()[ChangeKind.STATE_FETCH]


@pytest.mark.slow
def test_slower_host_is_relieved_within_five_rounds_and_gets_its_share_back() -> None:
    run = running()
    for rounds, factor, share in ((30, 3, 4), (36, 1, 12)):
        run.cluster.set_slowdown(1, factor)
        assert run.run_to_round(rounds)
        assert run.log.shares[rounds - 1][1] == pytest.approx(share, abs=1)


@pytest.mark.slow
@pytest.mark.parametrize(("seconds", "waits"), [(25, False), (55, True)])
def test_member_catches_up_from_results_and_rounds_wait_only_before_they_expire(seconds, waits):
    run = running(step_us=1_600_000, result_bytes=200_000, hiccup=Hiccup(30, seconds * 10**6))
    was_held = False
    for rounds in range(26, 140):
        assert run.run_to_round(rounds)
        was_held |= any(
            holds._budgets for holds in (h.node._admissions.holds for h in run.cluster.hosts)
        )
    absent = [n for n, shares in run.log.shares.items() if not shares[run.paused_host]]
    assert len(absent) > 2 * RESULTS_USUAL
    assert run.log.shares[138][run.paused_host] > 0
    assert not run.log.counts()[ChangeKind.STATE_FETCH]
    assert was_held == waits


def test_flows_share_an_uplink_fairly_and_follow_a_change_of_its_bandwidth() -> None:
    agenda = Agenda()
    network = SharedNetwork(agenda, random.Random(0), NetworkOptions(0, 0, 0))  # noqa: S311
    sender, fast, slow = NodeId("a"), NodeId("b"), NodeId("c")
    for node, mbit in ((sender, 8), (fast, 8), (slow, 2)):
        network.set_bandwidth(node, mbit)
    arrived_us = {}
    network.send(sender, fast, "bulk", lambda: arrived_us.update(fast=agenda.now_us), 75_000)
    network.send(sender, slow, "bulk", lambda: arrived_us.update(slow=agenda.now_us), 75_000)
    network.send(sender, slow, "control", lambda: arrived_us.update(control=agenda.now_us))
    agenda.at(200_000, lambda: network.set_bandwidth(sender, 1))
    while agenda.step():
        pass
    assert arrived_us == pytest.approx({"control": 0, "fast": 100_000, "slow": 400_000}, abs=2)
