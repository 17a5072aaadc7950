"""A healthy simulated cluster keeps its plan, leader, shares and mode under constant conditions."""

import random

import pytest

from greedw_p2p.ids import NodeId
from greedw_p2p.testing.campaign import CampaignSpec, run_seed
from greedw_p2p.testing.network import Agenda, NetworkOptions
from greedw_p2p.testing.steady.network import SharedNetwork


@pytest.mark.boundary(cases=1)
@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 0, *range(2, 12)])  # the first is short, and has a hiccup
def test_healthy_cluster_keeps_its_speed_under_constant_conditions(seed: int) -> None:
    assert run_seed(CampaignSpec(seed, seed + 1, profile="steady"), seed).fault == ""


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
