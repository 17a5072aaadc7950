"""The bandwidth and the load of the links that a plan uses."""

import pytest
from msgspec.structs import replace

from greedw_p2p.plan.costs.network import network_of
from greedw_p2p.plan.explain.used_links import UsedLinks
from greedw_p2p.plan.planner import star_stripes
from tests.support.views import node_cell, pair_cell, view_of


def star_of(*cells):
    view = replace(view_of([(200.0, 200.0)] * 3), links=cells, link_updated_at=(0,) * len(cells))
    network = network_of(view)
    return UsedLinks(star_stripes(network, 0), network, view.link_of).statuses("abc")


def test_link_is_as_slow_as_its_end_although_its_own_probe_is_older():
    pairs = [pair_cell(a, b, 200) for a in range(3) for b in range(3) if a != b]
    slow, fast = star_of(*pairs, node_cell(0, 200, 200), node_cell(2, 20, 40))
    assert (slow.other, slow.percent, fast.other) == ("c", 100, "b")
    rates = slow.forward_mbit, slow.backward_mbit, fast.forward_mbit, fast.percent
    assert rates == pytest.approx((40, 20, 200, 10), rel=0.1)


def test_unmeasured_link_has_no_bandwidth():
    assert [(link.forward_mbit, link.latency_ms) for link in star_of()] == [(None, None)] * 2
