"""The measured times of a job's data-parallel rounds, which ``plan.mode`` compares with solo steps.

The window has the newest rounds, without the first one after a change of the mode, and without
those during a script's evaluation. Its slowest quarter does not count, which excludes the rounds
that a checkpoint, a retry or a transfer has delayed.
"""

from collections.abc import Sequence
from statistics import median_low
from typing import Final

from msgspec.structs import replace

from greedw_p2p.plan.shares.reported_speeds import TIME_NS_MAX
from greedw_p2p.plan.view import MeasuredSteps, RoundReport

WARM_UP_ROUNDS: Final = 1
WINDOW_ROUNDS: Final = 8
ROUNDS_MIN: Final = 3
"""The fewest rounds that count as a measurement."""

LASTING_ROUNDS: Final = 64
"""The number of rounds after which a retry has succeeded, so that the next one need not wait."""


def with_round(steps: MeasuredSteps, round_ns: int, transfer_ns: int) -> MeasuredSteps:
    """Add a round, for which the links predicted ``transfer_ns``."""
    entries = steps.entries + 1
    if entries <= WARM_UP_ROUNDS:
        return replace(steps, entries=entries)
    if entries == LASTING_ROUNDS:
        steps = replace(steps, retries=0)
    window = (*steps.rounds_ns, round_ns)[-WINDOW_ROUNDS:]
    return replace(steps, entries=entries, rounds_ns=window, transfer_ns=transfer_ns)


def with_only(steps: MeasuredSteps, round_ns: int, transfer_ns: int) -> MeasuredSteps:
    """Replace the window by one round, because the earlier ones had faster links or members."""
    return replace(steps, rounds_ns=(round_ns,) * ROUNDS_MIN, transfer_ns=transfer_ns)


def with_segment(steps: MeasuredSteps, segment_ns: int) -> MeasuredSteps:
    """Add a solo segment. The members' speeds have its time per round."""
    solo_ns = min(steps.solo_ns + segment_ns, TIME_NS_MAX)
    return replace(steps, entries=steps.entries + 1, solo_ns=solo_ns)


def measured_round_ns(steps: MeasuredSteps) -> int:
    """Return the time of a data-parallel round, or 0 if too few have been measured."""
    count = len(steps.rounds_ns)
    if count < ROUNDS_MIN:
        return 0
    counted = sorted(steps.rounds_ns)[: 3 * count // 4]
    return sum(counted) // len(counted)


def are_mostly_slower(steps: MeasuredSteps, other_ns: int) -> bool:
    """Return whether three quarters of the window's rounds took longer than ``other_ns``."""
    return 4 * sum(ns > other_ns for ns in steps.rounds_ns) >= 3 * len(steps.rounds_ns)


def reported_round_ns(reports: Sequence[RoundReport]) -> int:
    """Return the median duration of the newest round in a training entry's reports, or 0."""
    durations_us = [report.round_us for report in reports if report.round_us and report.units]
    return min(1_000 * median_low(durations_us), TIME_NS_MAX) if durations_us else 0
