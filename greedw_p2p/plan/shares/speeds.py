"""How fast each node computes, as its reports say over time.

What a node takes for its samples is steady while it has a core, and what it waits for one is not:
where several programs share a machine, a computation of two milliseconds waits for none of the
others, or for eight milliseconds. So both are kept apart, over a window of computing and not of
rounds: a long round tells by itself what takes a hundred short ones. ``alike`` puts them together.
"""

from collections.abc import Iterable
from typing import Final

import msgspec

from greedw_p2p.ids import NodeId
from greedw_p2p.plan.shares.alike import CROWDING_US, told_apart
from greedw_p2p.plan.shares.told_speeds import TIME_NS_MAX, ToldSpeed, told_speeds
from greedw_p2p.view import RoundReport, Speed

PACE_US: Final = 1_000_000
"""A pace is that of so much computing, and at least of three rounds. On busy cores the mean of a
hundred rounds of 2 ms still differed by 4 % from that of the next hundred."""

STEP_PARTS: Final = 4
"""A report that is not far off counts as off by a quarter at most: what delays a computation is
short and frequent, and a mean that follows it makes shares wander on equal machines."""

OUTLIERS_SLOWER: Final = 3
"""So many reports in a row, each over 1.5 times slower, make the estimate jump to the nearer of the
newest two: the first may be of a round in which the node became slow. Where the kernel does not
tell how long a worker waited for a core, with four workers on two busy cores one round in eight is
that slow, one pair in forty. A report over 1.5 times faster makes it jump at once: delays make no
computation faster."""

MUCH_SLOWER_TENTHS: Final = 25
"""Two reports in a row that are over 2.5 times slower, and alike, are enough."""

SUSTAINED_PERCENT_MAX: Final = 200
"""Training for seconds on end may take so much longer than the moment did in which a speed was
measured; what is beyond that is a machine that has become slower."""

RECOVERY_PARTS: Final = 128
"""A node that was relieved for being slow does not show that it is fast again. So with each stretch
of another, this part of what held it up is forgotten, and after some minutes it is tried again.
Where it is slow for good, that costs about three stretches of 150."""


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
    """Return a speed with the node's own figures, which an older release did not keep apart."""
    if speed.core_ns:
        return speed
    return msgspec.structs.replace(speed, core_ns=speed.unit_ns, core_fixed_ns=speed.fixed_ns)


def _recovered(speed: Speed) -> Speed:
    """Return the speed of a node after a stretch in which it did nothing."""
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
        # Seconds of computing are no outlier. Whether it lasts is for ``plan.mode`` to see.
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
    """Return the time for a sample: by the report, or with as much fixed as is known, if nearer.

    What is fixed a node learns by and by. By its own word a sample would seem to take half as long
    whenever it finds that to be more.
    """
    whole_ns = told.fixed_ns + told.units * told.unit_ns
    by_known_ns = max((whole_ns - before.core_fixed_ns) // told.units, 1)
    return min(told.unit_ns, by_known_ns, key=lambda ns: abs(ns - before.core_ns))


def _scaled(told: ToldSpeed, pace: int, sample: int) -> tuple[int, int]:
    """Return what a report says of a sample and of what is fixed, at another pace than it has."""
    unit_ns, fixed_ns = (ns * pace // sample for ns in (told.unit_ns, told.fixed_ns))
    return min(max(unit_ns, 1), TIME_NS_MAX), min(fixed_ns, TIME_NS_MAX)


def _smoothed(before: Speed, told: ToldSpeed, sample: int) -> Speed:
    """Return a speed after a report that is not far off."""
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
    """Return a speed with these figures of the node's own, by which plans do not go yet."""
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
    """Return what the node waits for a core, for each second in which it has one."""
    now = told.waited_us * 1_000_000 // max(told.ran_us, 1)
    return _mean(before.crowding, now, before, told, CROWDING_US)


def _mean(known: int, new: int, before: Speed, told: ToldSpeed, window_us: int) -> int:
    """Return the mean of what was known and what is new, each for the time that it is from.

    Of what is known no more counts than the window, or than two rounds as long as the new one.
    """
    new_us = max(told.ran_us, 1)
    whole_us = min(before.ran_us, max(window_us, 2 * new_us)) + new_us
    return known + (2 * (new - known) * new_us + whole_us) // (2 * whole_us)


def _step_ns(before: Speed, sample: int) -> int | None:
    """Return where the estimate jumps after a report that is far off, None while it holds."""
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
    """Tell whether two figures differ by more than 1.5 times."""
    return 2 * max(sample, estimate) > 3 * min(sample, estimate)
