"""Shares for padded texts, whose cost depends on the longest one in a share."""

import random
from statistics import fmean

import pytest

from greedw_daemon.worker.calibration import FixedCost
from greedw_p2p.plan.shares.allocation import allocate
from greedw_p2p.plan.shares.speeds import fold_speeds
from greedw_p2p.plan.view import RoundReport

NODES = "a" * 32, "b" * 32


def first_shares(seed, slowdowns):
    """Return the first node's share of 32 texts in each round, given its slowdown in that round."""
    draws = random.Random(seed)  # noqa: S311
    costs, speeds, shares = [FixedCost(2), FixedCost(2)], (), []
    for slowdown in slowdowns:
        reports, quotas = [], allocate(NODES, 32, speeds)
        for quota, cost, factor in zip(quotas, costs, (slowdown, 1), strict=True):
            longest = min(max(draws.lognormvariate(2.6, 0.45) for _ in range(quota.units)), 48)
            time_us = int(factor * (100_000 + 1_500 * longest * quota.units))
            cost.record_share(quota.units, time_us)
            fixed_us = cost.fixed_us_of(time_us, quota.units)
            reports.append(RoundReport(quota.node, quota.units, time_us, fixed_us, 0, 0, 0))
        speeds = fold_speeds(speeds, reports, NODES)
        shares.append(quotas[0].units)
    return shares


@pytest.mark.slow_variants
@pytest.mark.parametrize(("slowdown", "best"), [(1, 16), (2, 10.5), (4, 6)])
def test_shares_stay_near_the_optimum(slowdown, best):
    runs = (first_shares(seed, [slowdown] * 200)[20:] for seed in range(10))
    assert fmean(abs(share - best) for shares in runs for share in shares) < 0.65


def test_shares_follow_a_slowdown_and_its_end():
    for seed in range(10):
        shares = first_shares(seed, [1] * 50 + [3] * 50 + [1] * 50)
        assert max(shares[56:100]) <= 11 < min(shares[110:])
