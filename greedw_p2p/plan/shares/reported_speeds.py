"""Validation and clamping of the compute speeds that members report.

Shares depend on these values, and a faulty or dishonest member can report anything. Every node
clamps an impossible speed to the same plausible value, and an event names the member that reported
it.
"""

from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Final

import msgspec

from greedw_p2p.ids import NodeId
from greedw_p2p.plan.view import RoundReport

SPEED_RATIO_MAX: Final = 4096
"""Maximum plausible speed as a multiple of the cluster's median. A server core is about 100 times
as fast as a core of the smallest single-board computer, and a worker may have many cores."""

TIME_NS_MAX: Final = 86_400 * 10**9
"""Cap on reported times, in ns: one day. It exceeds any round and keeps the planner's products from
overflowing."""


class ReportedSpeed(msgspec.Struct, frozen=True, gc=False):
    """The speed in one report: ``fixed_ns`` of overhead plus ``unit_ns`` per work unit.

    Both exclude run-queue wait, and are those of typical samples. ``cpu_time_us`` is the time that
    the worker ran, and ``run_queue_us`` the time that it waited for a core. ``is_plausible`` is
    false if the reported values were impossible and had to be clamped.
    """

    units: int
    unit_ns: int
    fixed_ns: int
    cpu_time_us: int
    run_queue_us: int
    is_plausible: bool
    is_from_segment: bool


def reported_speeds(reports: Iterable[RoundReport]) -> Mapping[NodeId, ReportedSpeed]:
    """Return the clamped speeds in one entry's reports, by node.

    Reports with no samples or with a compute time of zero are ignored.
    """
    return _reported_speeds(tuple(reports))


@lru_cache(1)  # called twice per entry: for the view, then for the events
def _reported_speeds(reports: tuple[RoundReport, ...]) -> dict[NodeId, ReportedSpeed]:
    speeds = {r.node: _speed_from_report(r) for r in _with_samples(reports) if r.compute_us}
    unit_times_ns = sorted(speed.unit_ns for speed in speeds.values())
    if len(unit_times_ns) < 2:
        return speeds
    # With two nodes, use the slower as the median: reporting too slow a speed only shrinks the
    # reporter's own share.
    min_unit_ns = unit_times_ns[len(unit_times_ns) // 2] // SPEED_RATIO_MAX
    return {
        node: (
            speed
            if speed.unit_ns >= min_unit_ns
            else msgspec.structs.replace(speed, unit_ns=min_unit_ns, is_plausible=False)
        )
        for node, speed in speeds.items()
    }


def implausible_reports(reports: Iterable[RoundReport]) -> tuple[RoundReport, ...]:
    """Return the reports with implausible speeds, sorted."""
    known = _with_samples(reports)
    speeds = reported_speeds(known)
    return tuple(
        report
        for report in known
        if report.node not in speeds or not speeds[report.node].is_plausible
    )


def _with_samples(reports: Iterable[RoundReport]) -> list[RoundReport]:
    return sorted(report for report in reports if report.units and not report.work.is_empty)


def _speed_from_report(report: RoundReport) -> ReportedSpeed:
    time_us = min(report.compute_us, TIME_NS_MAX // 1000)
    # A report of nothing but waiting leaves 1 us of compute time, which is then clamped as too
    # fast.
    run_queue_us = min(report.run_queue_us, time_us - 1)
    cpu_time_ns = (time_us - run_queue_us) * 1000
    typical_ns = min(report.work.typical_time(cpu_time_ns), TIME_NS_MAX)
    fixed_ns = min(report.work.typical_time(report.fixed_us * 1000), typical_ns)
    unit_ns = max((typical_ns - fixed_ns) // report.units, 1)
    apply_us = min(report.apply_us, TIME_NS_MAX // 1000)
    is_plausible = time_us + apply_us == report.busy_us and run_queue_us == report.run_queue_us
    fixed_ns += apply_us * 1000
    known = report.units, unit_ns, fixed_ns
    rounds = max(min(report.solo_rounds, TIME_NS_MAX // 1000 // time_us), 1)
    times_us = rounds * cpu_time_ns // 1000, rounds * run_queue_us
    return ReportedSpeed(*known, *times_us, is_plausible, is_from_segment=report.solo_rounds > 0)
