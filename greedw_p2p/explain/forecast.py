"""Read-only forecasts of the round time with different members or bandwidths.

``forecast`` serves ``greedw plan``. ``find_burden`` runs the same calculation without each
suspected member to find the bottleneck that ``greedw status`` reports.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from greedw_p2p.errors import DaemonError, Exit
from greedw_p2p.explain.responses import BurdenStatus, ForecastStatus, PlanStatus
from greedw_p2p.explain.snapshot import (
    Survey,
    check_that_a_tree_joins_all,
    in_force,
    plan_status,
)
from greedw_p2p.explain.what_if import Newcomer, closed_members, foreseen
from greedw_p2p.ids import NodeId
from greedw_p2p.limits import MIB
from greedw_p2p.plan.choice import predict
from greedw_p2p.plan.costs.network import network_of
from greedw_p2p.plan.mode import estimate_modes
from greedw_p2p.view import View

MBIT_MIN: Final = 0.001
MBIT_MAX: Final = 1_000_000.0
"""Accepted bandwidths: 1 kbit/s to 1 Tbit/s. Values outside the narrower cost scale are clamped to
it."""

SPEED_MIN: Final = 0.001
SPEED_MAX: Final = 1_000.0

ADDED_MAX: Final = 16

HINT: Final = (
    "use --without NODE; --rate NODE:MBIT, with the bandwidth in Mbit/s; or --add SPEED:MBIT, "
    "where 1 is the speed of the median member"
)

_OPTIONS: Final = {"drop": "--without", "rate": "--rate", "add": "--add"}
"""The command-line option for each kind of change."""

GAIN_PERCENT: Final = 5
"""Minimum round time saved by removing a bottleneck member. It must hold both with no overlap and
with full overlap of computation and all-reduce."""

LIMITING_MAX: Final = 2
"""Maximum number of nodes at a limiting link or site for them to be suspected individually."""

MOMENTS: Final = 3
EVERY_S: Final = 10.0
"""A bottleneck is reported only if it appears in ``MOMENTS`` snapshots taken ``EVERY_S`` apart."""


@dataclass(slots=True)
class _Changes:
    dropped: list[NodeId] = field(default_factory=list[NodeId])
    rates: dict[NodeId, int] = field(default_factory=dict[NodeId, int])
    added: list[Newcomer] = field(default_factory=list[Newcomer])


def forecast(survey: Survey, changes: Sequence[str]) -> ForecastStatus:
    """Return the plan that would result from changes such as "drop=lab" or "rate=pi:20".

    With no changes, the result describes the current plan.

    Raises:
        DaemonError: a change is malformed, names an unknown member or contradicts another change,
            or no tree would connect the members.
    """
    wanted = _read(survey, changes)
    survey = survey if changes else in_force(survey)
    view = survey.view
    after = foreseen(view, wanted.dropped, wanted.rates, wanted.added) if changes else view
    names = {new.node: f"new-{number}" for number, new in enumerate(wanted.added, 1)}
    survey = replace(survey, names={**survey.names, **names})
    check_that_a_tree_joins_all(survey, after)
    same_members = after.members == view.members
    kept_ns = predict(survey.stripes, network_of(after), view.traffic) if same_members else None
    closed, ways = closed_members(view), estimate_modes(after, survey.local_units)
    alone_ns = {} if ways is None else ways.solo_ns
    old, new = _pairs(survey, view), _pairs(survey, after)
    return ForecastStatus(
        entry=view.entry,
        changes=tuple(changes),
        nbytes=survey.nbytes,
        is_idle=survey.is_idle,
        before=plan_status(survey, view),
        kept_ms=None if kept_ns is None else kept_ns / 1e6,
        after=plan_status(survey, after),
        is_kept=survey.keeps_plan(after),
        added=tuple(pair for pair in new if pair not in old),
        removed=tuple(pair for pair in old if pair not in new),
        dialling_only=tuple(survey.names[node] for node in closed) if wanted.added else (),
        alone_ms={survey.names[node]: ns / 1e6 for node, ns in alone_ns.items()},
    )


def _read(survey: Survey, changes: Sequence[str]) -> _Changes:
    wanted = _Changes()
    for change in changes:
        what, _, rest = change.partition("=")
        match what:
            case "drop":
                node = survey.find(rest)
                if node in wanted.dropped:
                    raise _wrong(f"{_as_told(change)} is given twice")
                wanted.dropped.append(node)
            case "add":
                speed, _, mbit = rest.partition(":")
                wanted.added.append(_newcomer(survey, speed, mbit, change, len(wanted.added)))
            case "rate":
                who, _, mbit = rest.rpartition(":")
                if not who:
                    raise _wrong(f"{_as_told(change)} must have the form NODE:MBIT")
                node = survey.find(who)
                if node in wanted.rates:
                    raise _wrong(f"--rate is given twice for {who}")
                wanted.rates[node] = _cost_of(mbit, change)
            case _:
                raise _wrong(f"{change!r} is not a change that can be simulated")
    both = [survey.names[node] for node in wanted.dropped if node in wanted.rates]
    if both:
        raise _wrong(f"{both[0]} cannot be given to both --without and --rate")
    if len(wanted.dropped) == len(survey.view.members):
        raise _wrong("--without must leave at least one member")
    if len(wanted.added) > ADDED_MAX:
        raise _wrong(f"at most {ADDED_MAX} machines can be added")
    return wanted


def _newcomer(survey: Survey, speed: str, mbit: str, change: str, number: int) -> Newcomer:
    """Return a hypothetical machine that is ``speed`` times as fast as the median member."""
    times = _number(speed)
    if not SPEED_MIN <= times <= SPEED_MAX:
        limits = f"from {SPEED_MIN:g} to {SPEED_MAX:,.0f}"
        raise _wrong(f"{speed!r} in {_as_told(change)} is not a speed {limits}")
    known = sorted(speed.unit_ns for speed in survey.view.speeds)
    unit_ns = max(round(known[len(known) // 2] / times), 1) if known else 0
    # The id sorts after all real ids, so existing members win ties.
    node = NodeId(f"{2**128 - ADDED_MAX + number:032x}")
    return Newcomer(node, _cost_of(mbit, change), unit_ns)


def _cost_of(mbit: str, change: str) -> int:
    """Parse a bandwidth in Mbit/s and return its cost in nanoseconds per MiB."""
    rate = _number(mbit)
    if not MBIT_MIN <= rate <= MBIT_MAX:
        limits = f"from {MBIT_MIN:g} to {MBIT_MAX:,.0f} Mbit/s"
        raise _wrong(f"{mbit!r} in {_as_told(change)} is not a bandwidth {limits}")
    return round(MIB * 8 * 1000 / rate)


def _as_told(change: str) -> str:
    """Format a change as the command-line option that the user typed."""
    what, _, rest = change.partition("=")
    return f"{_OPTIONS[what]} {rest}"


def _wrong(message: str) -> DaemonError:
    return DaemonError(message, hint=HINT, exit_code=Exit.WRONG_USAGE)


def _pairs(survey: Survey, view: View) -> list[tuple[str, str]]:
    """Return the sorted name pairs of the nodes that are adjacent in any tree."""
    names = [survey.names[node] for node in view.members]
    pairs = {
        (min(names[node], names[parent]), max(names[node], names[parent]))
        for stripe in survey.stripes_in(view)
        for tree in (stripe.up, stripe.down)
        for node, parent in enumerate(tree.parents)
        if node != parent
    }
    return sorted(pairs)


def _number(text: str) -> float:
    """Parse a float, or return NaN if the text is not a number."""
    try:
        return float(text)
    except ValueError:
        return math.nan


# -- bottleneck member --------------------------------------------------------------------------


class Burdens:
    """Recent snapshots, used to distinguish a persistent bottleneck from a briefly busy member."""

    def __init__(self, survey: Callable[[], Survey]) -> None:
        """``survey`` takes a snapshot, or raises ``DaemonError`` if the node is not a member."""
        self._survey = survey
        self._due_s = -math.inf
        self._lately: tuple[Survey, ...] = ()

    def look_now_and_then(self, now_s: float) -> None:
        """Take a snapshot if the previous one is at least ``EVERY_S`` old."""
        if now_s < self._due_s:
            return
        self._due_s = now_s + EVERY_S
        try:
            self._lately = (*self._lately, self._survey())[-MOMENTS:]
        except DaemonError:  # not a member
            self._lately = ()

    def find(self) -> BurdenStatus | None:
        """Return the member that is the bottleneck in every snapshot, with the latest estimates.

        This computes several plans per snapshot. It is safe to call from another thread.
        """
        lately = self._lately
        newest = find_burden(lately[-1]) if len(lately) == MOMENTS else None
        if newest is None:
            return None
        before = (find_burden(survey) for survey in lately[:-1])
        is_steady = all(found is not None and found.node == newest.node for found in before)
        return newest if is_steady else None


def find_burden(survey: Survey) -> BurdenStatus | None:
    """Return the member whose removal would shorten rounds most, if the gain is clear.

    When the all-reduce dominates, removing any member shortens rounds. A bottleneck's removal must
    therefore save at least twice as much as the least effective removal tried. This costs a few
    planner runs.
    """
    if survey.left_out:  # non-participants do not slow down a round
        view = foreseen(survey.view, survey.left_out, {})
        survey = replace(survey, view=view, left_out=())
    if len(survey.view.members) < 2 or not survey.units or not survey.view.speeds:
        return None
    now = plan_status(survey, survey.view)
    tried = {
        node: plan_status(survey, foreseen(survey.view, [node], {})) for node in _tried(survey, now)
    }
    # Removing a relay can disconnect the others, which makes the round time infinite.
    without = {node: then for node, then in tried.items() if math.isfinite(then.round_ms)}
    ranked = sorted(without, key=lambda node: (without[node].round_ms, node))
    worst, then = ranked[0], without[ranked[0]]
    usual_ms = max(now.round_ms - without[ranked[-1]].round_ms, 0.0)
    is_clear = (
        now.round_ms - then.round_ms >= 2 * usual_ms
        and _gains(now.round_ms, then.round_ms)
        and _gains(_overlapped(now), _overlapped(then))
    )
    return BurdenStatus(survey.names[worst], now.round_ms, then.round_ms) if is_clear else None


def _tried(survey: Survey, now: PlanStatus) -> list[NodeId]:
    """Return the suspected bottleneck members, plus one member as a baseline.

    The suspects are the member with the lowest throughput and the members that limit the
    all-reduce. The baseline is the fastest of the rest.
    """
    by_pace = sorted(survey.view.speeds, key=lambda speed: (speed.unit_ns, speed.node))
    limiting = () if now.limit is None else now.limit.nodes
    named = [survey.find(name) for name in limiting] if len(limiting) <= LIMITING_MAX else []
    suspects = [by_pace[-1].node, *named]
    others = [speed.node for speed in by_pace if speed.node not in suspects]
    return [*dict.fromkeys(suspects), *others[:1]]


def _overlapped(plan: PlanStatus) -> float:
    """Return the shortest round time, with computation and all-reduce fully overlapped."""
    return max(plan.compute_ms, plan.predicted_ms)


def _gains(now_ms: float, then_ms: float) -> bool:
    return now_ms - then_ms >= now_ms * GAIN_PERCENT / 100
