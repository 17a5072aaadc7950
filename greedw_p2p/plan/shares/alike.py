"""Noise filter for compute speeds: group the nodes whose speeds are indistinguishable.

Shares that tracked every measured difference would be unequal on identical machines and would never
settle. All nodes of a group therefore get the same speed, and so the same share.
"""

from collections.abc import Sequence
from math import isqrt
from statistics import median_high, median_low
from typing import Final

import msgspec

from greedw_p2p.plan.shares.told_speeds import TIME_NS_MAX
from greedw_p2p.view import Speed

SLICE_US: Final = 5_000
"""Typical length of one run-queue wait in microseconds, measured on Linux with four to eight
workers on two cores."""

CROWDING_US: Final = 300_000
"""Averaging window of a node's run-queue wait, in microseconds of compute time; it spans at least
three rounds. The wait can change abruptly, so this window is shorter than that of the compute
speed."""

DEVIATIONS: Final = 3
"""Standard deviations from the cluster's median run-queue wait within which a node's own wait
counts as noise. The difference counts in full from twice this value and is phased in linearly in
between, so that no share jumps."""

ALIKE_PER_MILLE: Final = 80
"""Maximum relative difference, in per mille, at which two well-measured speeds count as equal.
Equalizing them lengthens a round by at most half of this."""

ALIKE_AT_FIRST_PER_MILLE: Final = 300
"""Maximum tolerance, in per mille, for a speed that is still noisy after a short measurement."""

KNOWN_WELL_US: Final = 400_000
"""Compute time in microseconds after which a speed counts as well measured. Before that the noise
is larger; it falls with the square root of the time."""


def told_apart(speeds: Sequence[Speed], units: int) -> tuple[Speed, ...]:
    """Return the speeds used for planning: run-queue wait added, similar speeds equalized.

    Args:
        speeds: the known speeds of the members, in any order; the result has the same order.
        units: an equal share of a round; nodes are compared by their time for this share.
    """
    waits = [speed.crowding for speed in speeds]
    crowding = (median_low(waits) + median_high(waits)) // 2
    paces = [_pace(speed, crowding) for speed in speeds]
    order = sorted(
        (fixed_ns + units * unit_ns, speeds[at].node, at)
        for at, (fixed_ns, unit_ns) in enumerate(paces)
    )
    groups: list[list[int]] = []
    least_ns = band = 0
    for time_ns, _, at in order:
        own_band = _band_per_mille(speeds[at])
        if not groups or time_ns * 1000 > least_ns * (1000 + max(band, own_band)):
            groups.append([])
            least_ns, band = time_ns, own_band
        groups[-1].append(at)
    found = list(speeds)
    for group in groups:
        fixed_ns, unit_ns = (sum(paces[at][of] for at in group) // len(group) for of in (0, 1))
        for at in group:
            found[at] = msgspec.structs.replace(speeds[at], unit_ns=unit_ns, fixed_ns=fixed_ns)
    return tuple(found)


def _band_per_mille(speed: Speed) -> int:
    """Return the tolerance, in per mille, within which another speed counts as equal."""
    noise = ALIKE_PER_MILLE * isqrt(1_000_000 * KNOWN_WELL_US // max(speed.ran_us, 1)) // 1000
    return min(max(noise, ALIKE_PER_MILLE), ALIKE_AT_FIRST_PER_MILLE)


def _pace(speed: Speed, crowding: int) -> tuple[int, int]:
    """Return a node's (fixed_ns, unit_ns), including its run-queue wait net of noise."""
    ran_us = min(max(speed.ran_us, 1), CROWDING_US)
    common_us = ran_us * crowding // 1_000_000
    chance_us = DEVIATIONS * isqrt((common_us + SLICE_US) * SLICE_US)
    off_us = ran_us * speed.crowding // 1_000_000 - common_us
    clear_us = min(max(abs(off_us) - chance_us, 0) * 2, abs(off_us))
    waited_us = common_us + (clear_us if off_us > 0 else -clear_us)
    fixed_ns, unit_ns = (
        min(ns * (ran_us + waited_us) // ran_us, TIME_NS_MAX)
        for ns in (speed.core_fixed_ns, speed.core_ns)
    )
    return fixed_ns, max(unit_ns, 1)
