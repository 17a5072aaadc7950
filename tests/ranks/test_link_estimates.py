"""The effect of the ranks' sums on the link estimates, on a fluid network model."""

import pytest

from greedw_daemon.ranks.hosting.summation import link_evidence
from greedw_p2p.node.events import TrafficSeen
from tests.links import traffic_bed
from tests.links.traffic_bed import MBIT, TrafficTestbed
from tests.support.fluid_network import FluidNetwork


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("mbit", "nbytes", "estimated"),
    [(20, 1_000_000, 100), (20, 6_000_000, 20), (300, 12_000_000, 300)],
)
def test_only_long_sums_lower_an_estimate_but_short_ones_raise_it(
    monkeypatch, mbit, nbytes, estimated
):
    monkeypatch.setattr(traffic_bed, "TrafficSeen", lambda seen: link_evidence(TrafficSeen(seen)))
    bed = TrafficTestbed(FluidNetwork([100 * MBIT] * 4, [100 * MBIT] * 4))
    bed.probe_all()
    bed.is_probing = False
    for rates in (bed.network.up, bed.network.down):
        rates[:] = [1000 * MBIT] * 3 + [mbit * MBIT]

    for _ in range(6):
        bed.all_reduce(nbytes, [(0, 0, 0, 1)])

    assert bed.up(3) / MBIT == pytest.approx(estimated, rel=0.15)
