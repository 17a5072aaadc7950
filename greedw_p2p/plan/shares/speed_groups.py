"""Noise filter for compute speeds: group the nodes whose speeds are indistinguishable.

Shares that tracked every measured difference would be unequal on identical machines and would never
settle. All nodes of a group therefore get the same speed, and so the same share.
"""

from collections.abc import Sequence
from math import isqrt
from statistics import median_high, median_low
from typing import Final

import msgspec

from greedw_p2p.plan.shares.allocation import split
from greedw_p2p.plan.shares.reported_speeds import TIME_NS_MAX
from greedw_p2p.plan.view import Speed

TIME_SLICE_US: Final = 5_000
"""Typical length of one run-queue wait in microseconds, measured on Linux with four to eight
workers on two cores."""

RUN_QUEUE_WINDOW_US: Final = 300_000
"""Averaging window of a node's run-queue wait, in microseconds of compute time; it spans at least
three rounds. The wait can change abruptly, so this window is shorter than that of the compute
speed."""

NOISE_DEVIATIONS: Final = 3
"""Number of standard deviations from the cluster's median run-queue wait within which a node's own
wait counts as noise. At twice this distance, the node's own wait is used unchanged. In between, the
result is interpolated linearly, so that shares change continuously."""

TOLERANCE_PER_MILLE: Final = 80
"""Maximum relative difference, in per mille, at which two well-measured speeds count as equal.
Equalizing them lengthens a round by at most half of this."""

INITIAL_TOLERANCE_PER_MILLE: Final = 300
"""Maximum tolerance, in per mille, for a speed that is still noisy after a short measurement."""

WELL_MEASURED_US: Final = 400_000
"""Compute time in microseconds after which a speed counts as well measured. Before that the noise
is larger; it falls with the square root of the time."""


def equalize_similar(speeds: Sequence[Speed], units: int) -> tuple[Speed, ...]:
    """Return the speeds used for planning: run-queue wait added, similar speeds equalized.

    Args:
        speeds: the known speeds of the members, in any order; the result has the same order.
        units: the size of a round. Two nodes are compared by their times for the larger share.
    """
    waits = [speed.run_queue_us_per_s for speed in speeds]
    median_wait = (median_low(waits) + median_high(waits)) // 2
    timings = [_timing(speed, median_wait) for speed in speeds]
    shares = split(timings, units, min_share=0)

    def time_ns(at: int, share: int) -> int:
        return timings[at][0] + share * timings[at][1]

    def are_within(one: int, other: int, share: int, per_mille: int) -> bool:
        faster_ns, slower_ns = sorted((time_ns(one, share), time_ns(other, share)))
        return slower_ns * 1000 <= faster_ns * (1000 + per_mille)

    def are_similar(one: int, other: int) -> bool:
        share = max(shares[one], shares[other], 1)
        tolerance = max(_tolerance_per_mille(speeds[one]), _tolerance_per_mille(speeds[other]))
        # Unlike machines may tie at one share, which grows if others go on standby.
        return all(are_within(one, other, share * n, tolerance * n) for n in (1, 2))

    equal_share = max(units // len(speeds), 1)
    order = sorted((time_ns(at, equal_share), speed.node, at) for at, speed in enumerate(speeds))
    groups: list[list[int]] = []
    for _, _, at in order:
        if not groups or not all(are_similar(groups[-1][end], at) for end in (0, -1)):
            groups.append([])
        groups[-1].append(at)
    equalized = list(speeds)
    for group in groups:
        fixed_ns, unit_ns = (sum(timings[at][of] for at in group) // len(group) for of in (0, 1))
        for at in group:
            equalized[at] = msgspec.structs.replace(speeds[at], unit_ns=unit_ns, fixed_ns=fixed_ns)
    return tuple(equalized)


def _tolerance_per_mille(speed: Speed) -> int:
    """Return the tolerance, in per mille, within which another speed counts as equal."""
    noise = (
        TOLERANCE_PER_MILLE
        * isqrt(1_000_000 * WELL_MEASURED_US // max(speed.cpu_time_us, 1))
        // 1000
    )
    return min(
        max(noise, speed.jitter_per_mille // 2, TOLERANCE_PER_MILLE), INITIAL_TOLERANCE_PER_MILLE
    )


def _timing(speed: Speed, median_wait: int) -> tuple[int, int]:
    """Return a node's (fixed_ns, unit_ns), including its run-queue wait net of noise."""
    cpu_time_us = min(max(speed.cpu_time_us, 1), RUN_QUEUE_WINDOW_US)
    common_us = cpu_time_us * median_wait // 1_000_000
    noise_us = NOISE_DEVIATIONS * isqrt((common_us + TIME_SLICE_US) * TIME_SLICE_US)
    deviation_us = cpu_time_us * speed.run_queue_us_per_s // 1_000_000 - common_us
    significant_us = min(max(abs(deviation_us) - noise_us, 0) * 2, abs(deviation_us))
    run_queue_us = common_us + (significant_us if deviation_us > 0 else -significant_us)
    fixed_ns, unit_ns = (
        min(ns * (cpu_time_us + run_queue_us) // cpu_time_us, TIME_NS_MAX)
        for ns in (speed.cpu_fixed_ns, speed.cpu_unit_ns)
    )
    return fixed_ns, max(unit_ns, 1)
