"""What members tell of how fast they compute, within bounds.

Shares follow these figures, and a member that is broken or lies may tell anything. A speed that no
machine of the cluster can have is brought back to one that it might, on every node alike; who told
it is named in the events.
"""

from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Final

import msgspec

from greedw_p2p.ids import NodeId
from greedw_p2p.view import RoundReport

FASTER_TIMES_MAX: Final = 4096
"""A core of a server is about 100 times as fast as one of the smallest board, and a worker may have
many of them."""

TIME_NS_MAX: Final = 86_400 * 10**9
"""A day: more than any round takes, and small enough for every product in a plan."""


class ToldSpeed(msgspec.Struct, frozen=True, gc=False):
    """What a report says of a speed: ``fixed_ns`` before the first unit, ``unit_ns`` for each.

    That is while it has a core: it had one for ``ran_us``, and waited for one for ``waited_us``.
    ``is_plausible`` is false where it said something else, which could not be.
    """

    units: int
    unit_ns: int
    fixed_ns: int
    ran_us: int
    waited_us: int
    is_plausible: bool
    is_of_stretch: bool


def told_speeds(reports: Iterable[RoundReport]) -> Mapping[NodeId, ToldSpeed]:
    """Return the speeds that the reports of one entry tell, of those that computed anything.

    Who says that it took no time at all tells none.
    """
    return _told_speeds(tuple(reports))


@lru_cache(1)  # the view asks, and then who tells people
def _told_speeds(reports: tuple[RoundReport, ...]) -> dict[NodeId, ToldSpeed]:
    told = {r.node: _told(r) for r in sorted(reports) if r.units and r.compute_us}
    paces = sorted(speed.unit_ns for speed in told.values())
    if len(paces) < 2:
        return told
    # Of two the slower one: too slow a word only brings its node less to do.
    least_ns = paces[len(paces) // 2] // FASTER_TIMES_MAX
    return {
        node: (
            speed
            if speed.unit_ns >= least_ns
            else msgspec.structs.replace(speed, unit_ns=least_ns, is_plausible=False)
        )
        for node, speed in told.items()
    }


def implausible(reports: Iterable[RoundReport]) -> tuple[RoundReport, ...]:
    """Return the reports whose speeds cannot be, sorted."""
    known = sorted(reports)
    told = told_speeds(known)
    return tuple(
        report
        for report in known
        if report.units and (report.node not in told or not told[report.node].is_plausible)
    )


def _told(report: RoundReport) -> ToldSpeed:
    time_us = min(report.compute_us, TIME_NS_MAX // 1000)
    # Who waited all the time computed nothing, and counts as too fast for any machine.
    waited_us = min(report.waited_us, time_us - 1)
    ran_ns = (time_us - waited_us) * 1000
    fixed_ns = min(report.fixed_us * 1000, ran_ns)
    unit_ns = max((ran_ns - fixed_ns) // report.units, 1)
    apply_us = min(report.apply_us, TIME_NS_MAX // 1000)
    is_plausible = time_us + apply_us == report.busy_us and waited_us == report.waited_us
    fixed_ns += apply_us * 1000
    known = report.units, unit_ns, fixed_ns
    rounds = max(min(report.lone_rounds, TIME_NS_MAX // 1000 // time_us), 1)
    times_us = rounds * ran_ns // 1000, rounds * waited_us
    return ToldSpeed(*known, *times_us, is_plausible, is_of_stretch=report.lone_rounds > 0)
