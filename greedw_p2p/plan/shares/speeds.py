"""Estimate each node's compute speed from its round reports.

CPU time per sample is steady, but run-queue wait is not: on a shared machine, a computation of 2 ms
waits either not at all or for 8 ms. The two are therefore estimated separately. Both are averaged
over a window of compute time rather than of rounds, because one long round is as informative as a
hundred short ones. ``speed_groups.py`` combines them.

A script's reports are converted to the times of typical samples
(``greedw_p2p.description.passes.meter``). Samples may also differ in a cost that their size does
not show. Even long rounds are then noisy, so a node with high *jitter* between its reports is
averaged over more rounds.

Otherwise one much faster report resets an estimate, because interference can only slow a node down.
In a lab, and where the kernel does not report it, the run-queue wait counts as compute time.
"""

from collections.abc import Iterable, Sequence
from typing import Final

import msgspec

from greedw_p2p.ids import NodeId
from greedw_p2p.plan.shares.reported_speeds import TIME_NS_MAX, ReportedSpeed, reported_speeds
from greedw_p2p.plan.shares.speed_groups import RUN_QUEUE_WINDOW_US, equalize_similar
from greedw_p2p.plan.view import RoundReport, Speed

SPEED_WINDOW_US: Final = 1_000_000
"""Compute time over which a speed is averaged; the window covers at least three rounds. On busy
cores, consecutive means of 100 rounds of 2 ms still differed by 4 %."""

CLAMP_DIVISOR: Final = 4
"""A report that is not an outlier is clamped to within a quarter of the estimate. Delays are short
and frequent, and a mean that follows them makes the shares of equal machines drift."""

SLOW_OUTLIERS_TO_RESET: Final = 3
"""Number of consecutive reports over 1.5 times slower that reset the estimate.

The new estimate is the faster of the newest two reports. The first report is not used, because the
node may have become slow in the middle of that round. Measured without run-queue statistics, with
four workers on two busy cores: one round in 8 is that slow, and one pair of rounds in 40. A report
over 1.5 times faster resets the estimate immediately, because delays never speed up a computation.
"""

NOISY_PER_MILLE: Final = 100
"""Jitter above which a fast outlier must repeat like a slow one. Batches of 16 texts have 250."""

NOISY_ROUNDS: Final = 16
"""Number of rounds over which a noisy speed is averaged."""

_JITTER_ROUNDS: Final = 8
_JITTER_STEP_MAX: Final = 400
"""Largest difference that counts, so that a change of speed and its return stay below the limit."""

SUSTAINED_PERCENT_MAX: Final = 200
"""Maximum time per sample in a solo segment, in percent of the time measured before the node's
first segment. Beyond that, the machine itself is assumed to have become slower."""


def fold_speeds(
    before: Iterable[Speed],
    reports: Iterable[RoundReport],
    members: tuple[NodeId, ...],
    timings: Sequence[RoundReport] = (),
    round_units: int = 0,
) -> tuple[Speed, ...]:
    """Return the members' speeds after one entry's reports, and its timings outside the rounds.

    ``round_units`` is the size of a round, by default the reports' total.
    """
    speeds = {speed.node: _with_cpu_timings(speed) for speed in before}
    earlier = dict(speeds)
    reported = reported_speeds(reports)
    for report in sorted(reports):
        speed = speeds.get(report.node)
        if report.node in reported:
            recent = _recent_timings(speed, reported[report.node])
            speed = _fold_report(speed, report.node, reported[report.node])
            speed = _with_solo_time(msgspec.structs.replace(speed, recent=recent), report)
        if speed is not None:
            speeds[report.node] = _with_limit_and_apply_time(speed, report)
    # If all participants change at once, or from their timing at loading, the cause may be the
    # costs of rounds, which a solo step does not have.
    if any(not speeds[node].is_new and not speeds[node].outliers for node in reported):
        for node in reported:
            if speeds[node].is_new and node in earlier and not earlier[node].is_new:
                speeds[node] = _with_changed_solo_time(speeds[node], earlier[node], round_units)
    for timing in sorted(timings):
        if (speed := _fold_timing(speeds.get(timing.node), timing, round_units)) is not None:
            speeds[timing.node] = _with_limit_and_apply_time(speed, timing)
    known = tuple(speeds[node] for node in members if node in speeds)
    units = sum(report.units for report in reports if report.node in members)
    is_measured = units or any(timing.units for timing in timings)
    return equalize_similar(known, round_units or units) if known and is_measured else known


def is_clearly_faster(speed: Speed, other: Speed) -> bool:
    """Return whether a node's own time per sample, with its run-queue wait, is a fast outlier."""
    own, others = (one.cpu_unit_ns * (10**6 + one.run_queue_us_per_s) for one in (speed, other))
    return own < others and _is_outlier(own, others)


def _fold_timing(before: Speed | None, timing: RoundReport, round_units: int) -> Speed | None:
    """Update a speed with a timing. Timings are far apart, so an outlier replaces the estimate."""
    reported = reported_speeds((timing,)).get(timing.node)
    if reported is None:
        return before
    if before is None:
        return _with_solo_time(_fold_report(None, timing.node, reported), timing)
    # A former solo trainer has shown how much slower it is than in a short burst.
    sustained_ns = min(before.best_cpu_unit_ns, reported.unit_ns * SUSTAINED_PERCENT_MAX // 100)
    unit_ns = max(reported.unit_ns, sustained_ns)
    speed = _with_timings(_reset(before), reported, unit_ns, reported.fixed_ns)
    if is_clearly_faster(speed, before) or is_clearly_faster(before, speed):
        return _with_changed_solo_time(speed, before, round_units)
    speed = _smoothed(before, msgspec.structs.replace(reported, unit_ns=unit_ns), unit_ns)
    return msgspec.structs.replace(speed, is_new=before.is_new, recent=())


def _with_limit_and_apply_time(speed: Speed, report: RoundReport) -> Speed:
    """Add the values that a report has even without a share."""
    apply_ns = min(1_000 * report.apply_us, TIME_NS_MAX) or speed.apply_ns
    costs = report.work.costs if report.work.costs.typical else speed.costs
    return msgspec.structs.replace(
        speed, allowed_percent=report.allowed_percent, apply_ns=apply_ns, costs=costs
    )


def _recent_timings(before: Speed | None, reported: ReportedSpeed) -> tuple[tuple[int, int], ...]:
    """Return ``Speed.recent`` after a report. A first report is usually a timing at loading."""
    if before is None or reported.is_from_segment:
        return ()
    cpu_time_us = max(reported.cpu_time_us, 1)
    unit_ns, fixed_ns = _scaled(reported, cpu_time_us + reported.run_queue_us, cpu_time_us)
    return (*before.recent, (fixed_ns, unit_ns))[-SLOW_OUTLIERS_TO_RESET:]


def _with_solo_time(speed: Speed, report: RoundReport) -> Speed:
    """Add the facts of a job's first report, or replace its solo time by that of a segment."""
    if report.solo_us or report.is_origin:
        solo_ns = min(1_000 * report.solo_us, TIME_NS_MAX)
        return msgspec.structs.replace(speed, solo_ns=solo_ns, is_origin=report.is_origin)
    if report.solo_rounds:
        solo_ns = report.work.typical_time(1_000 * report.busy_us)
        return msgspec.structs.replace(speed, solo_ns=min(solo_ns, TIME_NS_MAX))
    return speed


def _with_cpu_timings(speed: Speed) -> Speed:
    """Fill in the CPU timings, which an older release did not store separately."""
    if speed.cpu_unit_ns:
        return speed
    return msgspec.structs.replace(speed, cpu_unit_ns=speed.unit_ns, cpu_fixed_ns=speed.fixed_ns)


def _with_changed_solo_time(speed: Speed, before: Speed, round_units: int) -> Speed:
    """Let the solo time follow a change of the machine's speed.

    It is scaled only upward, because it may not have followed the slowdown that has now ended.
    """
    solo_ns = (
        before.solo_ns * max(speed.cpu_unit_ns, before.cpu_unit_ns) // max(before.cpu_unit_ns, 1)
    )
    extrapolated_ns = speed.cpu_fixed_ns + round_units * speed.cpu_unit_ns
    if round_units:
        return msgspec.structs.replace(speed, solo_ns=min(solo_ns, extrapolated_ns, TIME_NS_MAX))
    return speed


def _reset(speed: Speed) -> Speed:
    """Return a speed without its estimates."""
    return Speed(
        speed.node,
        0,
        0,
        0,
        0,
        is_new=True,
        best_cpu_unit_ns=speed.best_cpu_unit_ns,
        solo_ns=speed.solo_ns,
        is_origin=speed.is_origin,
        apply_ns=speed.apply_ns,
        costs=speed.costs,
    )


def _fold_report(before: Speed | None, node: NodeId, reported: ReportedSpeed) -> Speed:
    """Update a node's speed with one report."""
    best_cpu_unit_ns = 0 if before is None else before.best_cpu_unit_ns
    fresh = _reset(before or Speed(node, 0, 0, 0, 0))
    if reported.is_from_segment:
        # A segment lasts seconds, so it is never an outlier. ``plan.mode`` decides whether a
        # slowdown persists.
        speed = _with_timings(fresh, reported, reported.unit_ns, reported.fixed_ns)
        if before is not None and not best_cpu_unit_ns:
            best_cpu_unit_ns = before.cpu_unit_ns * SUSTAINED_PERCENT_MAX // 100
        return msgspec.structs.replace(
            speed, best_cpu_unit_ns=min(best_cpu_unit_ns or reported.unit_ns, reported.unit_ns)
        )
    if before is None:
        return _with_timings(fresh, reported, reported.unit_ns, reported.fixed_ns)
    observed_ns = _observed_unit_ns(before, reported)
    jitter = next_jitter(before.jitter_per_mille, before.last_ns or observed_ns, observed_ns)
    before, fresh = (
        msgspec.structs.replace(one, last_ns=observed_ns, jitter_per_mille=jitter)
        for one in (before, fresh)
    )
    if (before.outlier_ns < before.cpu_unit_ns) != (observed_ns < before.cpu_unit_ns):
        before = msgspec.structs.replace(before, outlier_ns=0, outliers=0)
    if not _is_outlier(observed_ns, before.cpu_unit_ns):
        return _smoothed(before, reported, observed_ns)
    reset_ns = _reset_ns(before, observed_ns)
    if reset_ns is not None:
        return _with_timings(fresh, reported, *_scaled(reported, reset_ns, observed_ns))
    return msgspec.structs.replace(
        before,
        outlier_ns=observed_ns,
        outliers=before.outliers + 1,
        run_queue_us_per_s=_run_queue_wait(before, reported),
    )


def next_jitter(per_mille: int, last: int, new: int) -> int:
    """Return the moving mean of the relative differences between consecutive times."""
    difference = min(2_000 * abs(new - last) // max(new + last, 1), _JITTER_STEP_MAX)
    return per_mille + (difference - per_mille) // _JITTER_ROUNDS


def _window_us(before: Speed, reported: ReportedSpeed) -> int:
    """Return the largest weight of the earlier reports."""
    rounds = NOISY_ROUNDS if before.jitter_per_mille > NOISY_PER_MILLE else 2
    return max(SPEED_WINDOW_US, rounds * reported.cpu_time_us)


def _observed_unit_ns(before: Speed, reported: ReportedSpeed) -> int:
    """Return the observed time per sample.

    It is the reported time, or the time that the known fixed cost implies if that is closer to the
    estimate. A node estimates its fixed cost gradually, and each increase of that estimate could
    otherwise look like a twofold speedup.
    """
    total_ns = reported.fixed_ns + reported.units * reported.unit_ns
    implied_ns = max((total_ns - before.cpu_fixed_ns) // reported.units, 1)
    return min(reported.unit_ns, implied_ns, key=lambda ns: abs(ns - before.cpu_unit_ns))


def _scaled(reported: ReportedSpeed, target_ns: int, observed_ns: int) -> tuple[int, int]:
    """Return a report's unit time and fixed time, scaled by ``target_ns`` / ``observed_ns``."""
    unit_ns, fixed_ns = (
        ns * target_ns // observed_ns for ns in (reported.unit_ns, reported.fixed_ns)
    )
    return min(max(unit_ns, 1), TIME_NS_MAX), min(fixed_ns, TIME_NS_MAX)


def _smoothed(before: Speed, reported: ReportedSpeed, observed_ns: int) -> Speed:
    """Return the speed after a report that is not an outlier."""
    estimate_ns, clamped_ns = before.cpu_unit_ns, observed_ns
    if not before.is_new:
        limit = max(estimate_ns // CLAMP_DIVISOR, 1)
        clamped_ns = min(max(observed_ns, estimate_ns - limit), estimate_ns + limit)
    scaled = _scaled(reported, clamped_ns, observed_ns)
    unit_ns, fixed_ns = (
        _weighted_mean(known, new, before, reported, _window_us(before, reported))
        for known, new in zip((estimate_ns, before.cpu_fixed_ns), scaled, strict=True)
    )
    speed = msgspec.structs.replace(before, outlier_ns=0, outliers=0, is_new=False)
    return _with_timings(speed, reported, max(unit_ns, 1), fixed_ns)


def _with_timings(before: Speed, reported: ReportedSpeed, unit_ns: int, fixed_ns: int) -> Speed:
    """Return a speed with these per-node timings, before similar nodes are equalized."""
    return msgspec.structs.replace(
        before,
        unit_ns=unit_ns,
        fixed_ns=fixed_ns,
        cpu_unit_ns=unit_ns,
        cpu_fixed_ns=fixed_ns,
        cpu_time_us=min(before.cpu_time_us + reported.cpu_time_us, _window_us(before, reported)),
        run_queue_us_per_s=_run_queue_wait(before, reported),
    )


def _run_queue_wait(before: Speed, reported: ReportedSpeed) -> int:
    """Return the node's mean run-queue wait in microseconds per second of CPU time."""
    observed = reported.run_queue_us * 1_000_000 // max(reported.cpu_time_us, 1)
    return _weighted_mean(
        before.run_queue_us_per_s, observed, before, reported, RUN_QUEUE_WINDOW_US
    )


def _weighted_mean(
    known: int, new: int, before: Speed, reported: ReportedSpeed, window_us: int
) -> int:
    """Return the mean of the old and the new value, each weighted by its CPU time.

    The old value's weight is capped at the window, or at twice the new round's time if that is
    more.
    """
    new_us = max(reported.cpu_time_us, 1)
    total_us = min(before.cpu_time_us, max(window_us, 2 * new_us)) + new_us
    return known + (2 * (new - known) * new_us + total_us) // (2 * total_us)


def _reset_ns(before: Speed, observed_ns: int) -> int | None:
    """Return the estimate to jump to after an outlier, or None to keep the current one."""
    if observed_ns < before.cpu_unit_ns:
        if before.jitter_per_mille <= NOISY_PER_MILLE:
            return observed_ns
        has_repeated = before.outliers + 1 >= SLOW_OUTLIERS_TO_RESET
        return max(observed_ns, before.outlier_ns) if has_repeated else None
    has_repeated = before.outliers + 1 >= SLOW_OUTLIERS_TO_RESET
    return min(observed_ns, before.outlier_ns) if has_repeated else None


def _is_outlier(observed_ns: int, estimate: int) -> bool:
    """Return whether two values differ by a factor of more than 1.5."""
    return 2 * max(observed_ns, estimate) > 3 * min(observed_ns, estimate)
