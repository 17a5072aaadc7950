"""Fractional codes on the logarithmic cost and latency scales, used for local estimates.

A difference of cost codes is a ratio of bandwidths: 32 codes are a factor of 2, and 4.4 codes are
10 %. Lower is faster.
"""

import math
from typing import Final

from greedw_p2p.limits import MIB
from greedw_p2p.links.cell import COST_CODE_MAX, LATENCY_CODE_MAX
from greedw_p2p.links.scale import (
    COST_CODES_PER_DOUBLING,
    COST_NS_PER_MIB_FASTEST,
    LATENCY_CODES_PER_DOUBLING,
    LATENCY_US_SHORTEST,
)


def codes_between(ratio: float) -> float:
    """Return the difference in cost codes for a bandwidth ratio, which must be positive."""
    return COST_CODES_PER_DOUBLING * math.log2(ratio)


def cost_codes(ns_per_mib: float) -> float:
    """Return the fractional code of a cost, clamped to the scale."""
    codes = codes_between(max(ns_per_mib, 1.0) / COST_NS_PER_MIB_FASTEST)
    return min(max(codes, 0.0), float(COST_CODE_MAX))


def rate_codes(nbytes: int, elapsed_us: int) -> float:
    """Return the fractional cost code of transferring ``nbytes`` in ``elapsed_us``."""
    return cost_codes(max(elapsed_us, 1) * 1000 * MIB / max(nbytes, 1))


def latency_codes(microseconds: float) -> float:
    """Return the fractional code of a latency, clamped to the scale."""
    codes = LATENCY_CODES_PER_DOUBLING * math.log2(max(microseconds, 1.0) / LATENCY_US_SHORTEST)
    return min(max(codes, 0.0), float(LATENCY_CODE_MAX))


NOISE_CODES: Final = codes_between(1.08)
"""Two measurements closer than this (8 %) differ only by noise."""

NEAR_CODES: Final = codes_between(1.1)
"""A load within this distance (10 %) of the estimated capacity saturates it."""
