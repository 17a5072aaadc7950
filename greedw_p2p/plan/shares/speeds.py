"""Estimate each node's compute speed from its round reports.

CPU time per sample is steady, but run-queue wait is not: on a shared machine, a computation of 2 ms
waits either not at all or for 8 ms. The two are therefore estimated separately. Both are averaged
over a window of compute time rather than of rounds, because one long round is as informative as a
hundred short ones. ``alike.py`` combines them.
"""

from collections.abc import Iterable
from typing import Final

import msgspec

from greedw_p2p.ids import NodeId
from greedw_p2p.plan.shares.alike import CROWDING_US, told_apart
from greedw_p2p.plan.shares.told_speeds import TIME_NS_MAX, ToldSpeed, told_speeds
from greedw_p2p.view import RoundReport, Speed

PACE_US: Final = 1_000_000
"""Compute time over which a speed is averaged; the window covers at least three rounds. On busy
cores, consecutive means of 100 rounds of 2 ms still differed by 4 %."""

STEP_PARTS: Final = 4
"""A report that is not an outlier is clamped to within a quarter of the estimate. Delays are short
and frequent, and a mean that follows them makes the shares of equal machines drift."""

OUTLIERS_SLOWER: Final = 3
"""Number of consecutive reports over 1.5 times slower that reset the estimate.

The estimate jumps to the closer of the newest two, because the node may have become slow in the
middle of the first round. Measured without run-queue statistics, with four workers on two busy
cores: one round in 8 is that slow, and one pair of rounds in 40. A report over 1.5 times faster
resets the estimate immediately, because delays never speed up a computation.
"""

MUCH_SLOWER_TENTHS: Final = 25
"""Slowdown, in tenths, above which two similar consecutive reports reset the estimate."""

SUSTAINED_PERCENT_MAX: Final = 200
"""Maximum time of sustained training, in percent of the time that a brief measurement predicts.
Beyond that, the machine itself is assumed to have become slower."""

RECOVERY_PARTS: Final = 128
"""Decay of a former solo trainer's slowdown: 1/128 for each segment of another node.

A node that was replaced for being slow cannot show that it has recovered. The decay retries it
after some minutes. If it is permanently slow, that costs about 3 segments in 150.
"""


def fold_speeds(
    before: Iterable[Speed], reports: Iterable[RoundReport], members: tuple[NodeId, ...]
) -> tuple[Speed, ...]:
    """Return the members' speeds after the reports of one entry."""
    speeds = {speed.node: _with_its_own(speed) for speed in before}
    told = told_speeds(reports)
    if any(speed.is_of_stretch for speed in told.values()):
        speeds |= {node: _recovered(speed) for node, speed in speeds.items() if node not in told}
    for report in sorted(reports):
        speed, allowed = speeds.get(report.node), report.allowed_percent
        if report.node in told:
            speed = _folded(speed, report.node, told[report.node])
        if speed is not None and speed.allowed_percent != allowed:
            speed = msgspec.structs.replace(speed, allowed_percent=allowed)
        if speed is not None:
            speeds[report.node] = speed
    known = tuple(speeds[node] for node in members if node in speeds)
    units = sum(report.units for report in reports if report.node in members)
    return told_apart(known, units // len(members)) if known and units else known


def _with_its_own(speed: Speed) -> Speed:
    """Fill in the node's own timings, which an older release did not store separately."""
    if speed.core_ns:
        return speed
    return msgspec.structs.replace(speed, core_ns=speed.unit_ns, core_fixed_ns=speed.fixed_ns)


def _recovered(speed: Speed) -> Speed:
    """Return a node's speed after another node's segment, with its slowdown decayed."""
    core_ns = speed.core_ns
    if 0 < speed.least_ns < core_ns:
        core_ns -= -(-(core_ns - speed.least_ns) // RECOVERY_PARTS)
    return msgspec.structs.replace(
        speed,
        core_ns=core_ns,
        core_fixed_ns=speed.core_fixed_ns * core_ns // max(speed.core_ns, 1),
        crowding=speed.crowding - speed.crowding // RECOVERY_PARTS,
    )


def _folded(before: Speed | None, node: NodeId, told: ToldSpeed) -> Speed:
    """Fold a report into a node's speed."""
    least_ns = 0 if before is None else before.least_ns
    anew = Speed(node, 0, 0, 0, 0, is_new=True, least_ns=least_ns)
    if told.is_of_stretch:
        # A segment lasts seconds, so it is never an outlier. ``plan.mode`` decides whether a
        # slowdown persists.
        speed = _at(anew, told, told.unit_ns, told.fixed_ns)
        if before is not None and not least_ns:
            least_ns = before.core_ns * SUSTAINED_PERCENT_MAX // 100
        return msgspec.structs.replace(speed, least_ns=min(least_ns or told.unit_ns, told.unit_ns))
    if before is None:
        return _at(anew, told, told.unit_ns, told.fixed_ns)
    sample = _sample_ns(before, told)
    if not _is_far(sample, before.core_ns):
        return _smoothed(before, told, sample)
    step_ns = _step_ns(before, sample)
    if step_ns is not None:
        return _at(anew, told, *_scaled(told, step_ns, sample))
    return msgspec.structs.replace(
        before,
        outlier_ns=sample,
        outliers=before.outliers + 1,
        crowding=_crowding(before, told),
    )


def _sample_ns(before: Speed, told: ToldSpeed) -> int:
    """Return the observed time per sample.

    It is the reported time, or the time that the known fixed cost implies if that is closer to the
    estimate. A node learns its fixed cost gradually, and each increase of it could otherwise look
    like a twofold speedup.
    """
    whole_ns = told.fixed_ns + told.units * told.unit_ns
    by_known_ns = max((whole_ns - before.core_fixed_ns) // told.units, 1)
    return min(told.unit_ns, by_known_ns, key=lambda ns: abs(ns - before.core_ns))


def _scaled(told: ToldSpeed, pace: int, sample: int) -> tuple[int, int]:
    """Return a report's unit time and fixed time, scaled by ``pace`` / ``sample``."""
    unit_ns, fixed_ns = (ns * pace // sample for ns in (told.unit_ns, told.fixed_ns))
    return min(max(unit_ns, 1), TIME_NS_MAX), min(fixed_ns, TIME_NS_MAX)


def _smoothed(before: Speed, told: ToldSpeed, sample: int) -> Speed:
    """Return the speed after a report that is not an outlier."""
    pace, nearer = before.core_ns, sample
    if not before.is_new:
        limit = max(pace // STEP_PARTS, 1)
        nearer = min(max(sample, pace - limit), pace + limit)
    now = _scaled(told, nearer, sample)
    unit_ns, fixed_ns = (
        _mean(known, new, before, told, PACE_US)
        for known, new in zip((pace, before.core_fixed_ns), now, strict=True)
    )
    speed = msgspec.structs.replace(before, outlier_ns=0, outliers=0, is_new=False)
    return _at(speed, told, max(unit_ns, 1), fixed_ns)


def _at(before: Speed, told: ToldSpeed, unit_ns: int, fixed_ns: int) -> Speed:
    """Return a speed with these timings of the node's own, before similar nodes are equalized."""
    return msgspec.structs.replace(
        before,
        unit_ns=unit_ns,
        fixed_ns=fixed_ns,
        core_ns=unit_ns,
        core_fixed_ns=fixed_ns,
        ran_us=min(before.ran_us + told.ran_us, max(PACE_US, 2 * told.ran_us)),
        crowding=_crowding(before, told),
    )


def _crowding(before: Speed, told: ToldSpeed) -> int:
    """Return the node's mean run-queue wait in microseconds per second of CPU time."""
    now = told.waited_us * 1_000_000 // max(told.ran_us, 1)
    return _mean(before.crowding, now, before, told, CROWDING_US)


def _mean(known: int, new: int, before: Speed, told: ToldSpeed, window_us: int) -> int:
    """Return the mean of the old and the new value, each weighted by its CPU time.

    The old value's weight is capped at the window, or at twice the new round's time if that is
    more.
    """
    new_us = max(told.ran_us, 1)
    whole_us = min(before.ran_us, max(window_us, 2 * new_us)) + new_us
    return known + (2 * (new - known) * new_us + whole_us) // (2 * whole_us)


def _step_ns(before: Speed, sample: int) -> int | None:
    """Return the estimate to jump to after an outlier, or None to keep the current one."""
    if sample < before.core_ns:
        return sample
    if not before.outliers:
        return None
    last_ns = before.outlier_ns
    nearer = min(sample, last_ns)
    if 10 * nearer > MUCH_SLOWER_TENTHS * before.core_ns and not _is_far(sample, last_ns):
        return sample
    return nearer if before.outliers + 1 >= OUTLIERS_SLOWER else None


def _is_far(sample: int, estimate: int) -> bool:
    """Return whether two values differ by a factor of more than 1.5."""
    return 2 * max(sample, estimate) > 3 * min(sample, estimate)
