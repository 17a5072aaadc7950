"""The plan that would follow if nodes left, came, or had other links; nothing is touched."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from greedw_p2p.errors import DaemonError, Exit
from greedw_p2p.ids import NodeId
from greedw_p2p.limits import MIB
from greedw_p2p.node.telling.explanation import ForecastStatus
from greedw_p2p.node.telling.survey import (
    Survey,
    check_that_a_tree_joins_all,
    in_force,
    plan_status,
)
from greedw_p2p.plan.choice import predict
from greedw_p2p.plan.costs.network import network_of
from greedw_p2p.plan.mode import estimate_modes
from greedw_p2p.plan.what_if import Newcomer, closed_members, foreseen
from greedw_p2p.view import Stripe, View

MBIT_MIN: Final = 0.001
MBIT_MAX: Final = 1_000_000.0
"""1 kbit/s to 1 Tbit/s; the scale of costs is narrower, and what is beyond it counts as its end."""

SPEED_MIN: Final = 0.001
SPEED_MAX: Final = 1_000.0

ADDED_MAX: Final = 16

HINT: Final = (
    "say --without NODE; --rate NODE:MBIT, with a number in Mbit/s; or --add SPEED:MBIT, where 1 "
    "is the speed of the middle one of the members"
)

_OPTIONS: Final = {"drop": "--without", "rate": "--rate", "add": "--add"}
"""What the command calls the changes."""


@dataclass(slots=True)
class _Changes:
    dropped: list[NodeId] = field(default_factory=list[NodeId])
    rates: dict[NodeId, int] = field(default_factory=dict[NodeId, int])
    added: list[Newcomer] = field(default_factory=list[Newcomer])


def forecast(survey: Survey, changes: Sequence[str]) -> ForecastStatus:
    """Return the plan that would follow from changes such as "drop=lab" or "rate=pi:20".

    Without any it is the one in force.

    Raises:
        DaemonError: a change cannot be read, names no member, or contradicts another one; or no
            tree would join the members.
    """
    wanted = _read(survey, changes)
    survey = survey if changes else in_force(survey)
    view = survey.view
    after = view
    if changes:
        after = foreseen(view, wanted.dropped, wanted.rates, wanted.added)
    names = {new.node: f"new-{number}" for number, new in enumerate(wanted.added, 1)}
    survey = replace(survey, names={**survey.names, **names})
    check_that_a_tree_joins_all(survey, after)
    same_members = after.members == view.members
    is_kept = after.stripes == view.stripes and same_members
    stripes = survey.stripes if is_kept else after.stripes
    kept_ns = predict(survey.stripes, network_of(after), view.traffic) if same_members else None
    closed, ways = closed_members(view), estimate_modes(after, survey.local_units)
    alone_ns = {} if ways is None else ways.solo_ns
    old, new = _pairs(survey, survey.stripes, view), _pairs(survey, stripes, after)
    return ForecastStatus(
        entry=view.entry,
        changes=tuple(changes),
        nbytes=survey.nbytes,
        is_idle=survey.is_idle,
        before=plan_status(survey, survey.stripes, view),
        kept_ms=None if kept_ns is None else kept_ns / 1e6,
        after=plan_status(survey, stripes, after),
        is_kept=is_kept,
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
                    raise _wrong(f"{_as_told(change)} names no rate")
                node = survey.find(who)
                if node in wanted.rates:
                    raise _wrong(f"{who} is given two rates")
                wanted.rates[node] = _cost_of(mbit, change)
            case _:
                raise _wrong(f"{change!r} is no change that can be simulated")
    both = [survey.names[node] for node in wanted.dropped if node in wanted.rates]
    if both:
        raise _wrong(f"{both[0]} cannot be dropped and have another rate")
    if len(wanted.dropped) == len(survey.view.members):
        raise _wrong("nobody is left")
    if len(wanted.added) > ADDED_MAX:
        raise _wrong(f"more than {ADDED_MAX} machines are added")
    return wanted


def _newcomer(survey: Survey, speed: str, mbit: str, change: str, number: int) -> Newcomer:
    """Return a machine so many times as fast as the middle one of the members."""
    times = _number(speed)
    if not SPEED_MIN <= times <= SPEED_MAX:
        limits = f"from {SPEED_MIN:g} to {SPEED_MAX:,.0f}"
        raise _wrong(f"{speed!r} in {_as_told(change)} is no speed {limits}")
    known = sorted(speed.unit_ns for speed in survey.view.speeds)
    unit_ns = max(round(known[len(known) // 2] / times), 1) if known else 0
    # After all members: ties go to those who are there.
    node = NodeId(f"{2**128 - ADDED_MAX + number:032x}")
    return Newcomer(node, _cost_of(mbit, change), unit_ns)


def _cost_of(mbit: str, change: str) -> int:
    """Return nanoseconds per MiB of a rate as people write it."""
    rate = _number(mbit)
    if not MBIT_MIN <= rate <= MBIT_MAX:
        limits = f"from {MBIT_MIN:g} to {MBIT_MAX:,.0f} Mbit/s"
        raise _wrong(f"{mbit!r} in {_as_told(change)} is no rate {limits}")
    return round(MIB * 8 * 1000 / rate)


def _as_told(change: str) -> str:
    """Return a change as the options of the command say it."""
    what, _, rest = change.partition("=")
    return f"{_OPTIONS[what]} {rest}"


def _wrong(message: str) -> DaemonError:
    return DaemonError(message, hint=HINT, exit_code=Exit.WRONG_USAGE)


def _pairs(survey: Survey, stripes: Sequence[Stripe], view: View) -> list[tuple[str, str]]:
    """Return the pairs of nodes that any of the trees connects, by name, sorted."""
    names = [survey.names[node] for node in view.members]
    pairs = {
        (min(names[node], names[parent]), max(names[node], names[parent]))
        for stripe in stripes
        for tree in (stripe.up, stripe.down)
        for node, parent in enumerate(tree.parents)
        if node != parent
    }
    return sorted(pairs)


def _number(text: str) -> float:
    """Return a number as people write it, NaN if it is none."""
    try:
        return float(text)
    except ValueError:
        return math.nan
