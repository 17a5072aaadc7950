"""Read-only forecasts of the round time with different members or bandwidths.

``forecast`` serves ``greedw plan``. ``find_bottleneck`` runs the same calculation without each
suspected member to find the bottleneck that ``greedw status`` reports.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from greedw_p2p.errors import DaemonError, Exit
from greedw_p2p.ids import NodeId
from greedw_p2p.limits import MIB
from greedw_p2p.plan.costs.network import network_of
from greedw_p2p.plan.explain.responses import BottleneckStatus, ForecastStatus, PlanStatus
from greedw_p2p.plan.explain.snapshot import (
    ClusterSnapshot,
    check_connected,
    plan_status,
    without_standby,
)
from greedw_p2p.plan.explain.what_if import AddedMachine, hypothetical_view, outbound_only_members
from greedw_p2p.plan.mode import estimate_modes
from greedw_p2p.plan.stripe_selection import predict
from greedw_p2p.plan.view import View

MBIT_MIN: Final = 0.001
MBIT_MAX: Final = 1_000_000.0
"""Accepted bandwidths: 1 kbit/s to 1 Tbit/s. The planner's cost codes cover a narrower range, and
values outside that range are clamped."""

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
"""Minimum percentage of the round time that removing a bottleneck member must save, both with no
overlap and with full overlap of computation and all-reduce."""

SUSPECTS_MAX: Final = 2
"""Maximum number of nodes at the limiting link or site that are each tried as the bottleneck."""

SNAPSHOTS_REQUIRED: Final = 3
SNAPSHOT_INTERVAL_S: Final = 10.0
"""A bottleneck is reported only if it appears in ``SNAPSHOTS_REQUIRED`` snapshots taken
``SNAPSHOT_INTERVAL_S`` apart."""


@dataclass(slots=True)
class _Changes:
    dropped: list[NodeId] = field(default_factory=list[NodeId])
    rates: dict[NodeId, int] = field(default_factory=dict[NodeId, int])
    added: list[AddedMachine] = field(default_factory=list[AddedMachine])


def forecast(snapshot: ClusterSnapshot, changes: Sequence[str]) -> ForecastStatus:
    """Return the plan that would result from changes such as "drop=lab" or "rate=pi:20".

    With no changes, the result describes the current plan.

    Raises:
        DaemonError: a change is malformed, names an unknown member or contradicts another change,
            or no tree would connect the members.
    """
    parsed = _parse_changes(snapshot, changes)
    snapshot = snapshot if changes else without_standby(snapshot)
    view = snapshot.view
    after = hypothetical_view(view, parsed.dropped, parsed.rates, parsed.added) if changes else view
    names = {new.node: f"new-{number}" for number, new in enumerate(parsed.added, 1)}
    snapshot = replace(snapshot, names={**snapshot.names, **names})
    check_connected(snapshot, after)
    same_members = after.members == view.members
    kept_ns = predict(snapshot.stripes, network_of(after), view.workload) if same_members else None
    outbound_only, estimates = (
        outbound_only_members(view),
        estimate_modes(after, snapshot.local_units),
    )
    solo_ns = {} if estimates is None else estimates.solo_ns
    old, new = _tree_edges(snapshot, view), _tree_edges(snapshot, after)
    return ForecastStatus(
        entry=view.entry,
        changes=tuple(changes),
        nbytes=snapshot.nbytes,
        is_idle=snapshot.is_idle,
        before=plan_status(snapshot, view),
        kept_ms=None if kept_ns is None else kept_ns / 1e6,
        after=plan_status(snapshot, after),
        is_kept=snapshot.keeps_plan(after),
        added=tuple(pair for pair in new if pair not in old),
        removed=tuple(pair for pair in old if pair not in new),
        dialling_only=tuple(snapshot.names[node] for node in outbound_only) if parsed.added else (),
        alone_ms={snapshot.names[node]: ns / 1e6 for node, ns in solo_ns.items()},
    )


def _parse_changes(snapshot: ClusterSnapshot, changes: Sequence[str]) -> _Changes:
    parsed = _Changes()
    for change in changes:
        kind, _, rest = change.partition("=")
        match kind:
            case "drop":
                node = snapshot.find(rest)
                if node in parsed.dropped:
                    raise _usage_error(f"{_format_option(change)} is given twice")
                parsed.dropped.append(node)
            case "add":
                speed, _, mbit = rest.partition(":")
                parsed.added.append(
                    _added_machine(snapshot, speed, mbit, change, len(parsed.added))
                )
            case "rate":
                name, _, mbit = rest.rpartition(":")
                if not name:
                    raise _usage_error(f"{_format_option(change)} must have the form NODE:MBIT")
                node = snapshot.find(name)
                if node in parsed.rates:
                    raise _usage_error(f"--rate is given twice for {name}")
                parsed.rates[node] = _parse_cost(mbit, change)
            case _:
                raise _usage_error(f"{change!r} is not a change that can be simulated")
    both = [snapshot.names[node] for node in parsed.dropped if node in parsed.rates]
    if both:
        raise _usage_error(f"{both[0]} cannot be given to both --without and --rate")
    if len(parsed.dropped) == len(snapshot.view.members):
        raise _usage_error("--without must leave at least one member")
    if len(parsed.added) > ADDED_MAX:
        raise _usage_error(f"at most {ADDED_MAX} machines can be added")
    return parsed


def _added_machine(
    snapshot: ClusterSnapshot, speed: str, mbit: str, change: str, number: int
) -> AddedMachine:
    """Return a hypothetical machine that is ``speed`` times as fast as the median member."""
    factor = _parse_float(speed)
    if not SPEED_MIN <= factor <= SPEED_MAX:
        limits = f"from {SPEED_MIN:g} to {SPEED_MAX:,.0f}"
        raise _usage_error(f"{speed!r} in {_format_option(change)} is not a speed {limits}")
    known = sorted(speed.unit_ns for speed in snapshot.view.speeds)
    unit_ns = max(round(known[len(known) // 2] / factor), 1) if known else 0
    # The id sorts after all real ids, so existing members win ties.
    node = NodeId(f"{2**128 - ADDED_MAX + number:032x}")
    return AddedMachine(node, _parse_cost(mbit, change), unit_ns)


def _parse_cost(mbit: str, change: str) -> int:
    """Parse a bandwidth in Mbit/s and return its cost in nanoseconds per MiB."""
    rate = _parse_float(mbit)
    if not MBIT_MIN <= rate <= MBIT_MAX:
        limits = f"from {MBIT_MIN:g} to {MBIT_MAX:,.0f} Mbit/s"
        raise _usage_error(f"{mbit!r} in {_format_option(change)} is not a bandwidth {limits}")
    return round(MIB * 8 * 1000 / rate)


def _format_option(change: str) -> str:
    """Format a change as the command-line option that the user typed."""
    kind, _, rest = change.partition("=")
    return f"{_OPTIONS[kind]} {rest}"


def _usage_error(message: str) -> DaemonError:
    return DaemonError(message, hint=HINT, exit_code=Exit.WRONG_USAGE)


def _tree_edges(snapshot: ClusterSnapshot, view: View) -> list[tuple[str, str]]:
    """Return the sorted name pairs of the nodes that are adjacent in any tree."""
    names = [snapshot.names[node] for node in view.members]
    pairs = {
        (min(names[node], names[parent]), max(names[node], names[parent]))
        for stripe in snapshot.stripes_in(view)
        for tree in (stripe.up, stripe.down)
        for node, parent in enumerate(tree.parents)
        if node != parent
    }
    return sorted(pairs)


def _parse_float(text: str) -> float:
    """Parse a float, or return NaN if the text is not a number."""
    try:
        return float(text)
    except ValueError:
        return math.nan


# -- bottleneck member --------------------------------------------------------------------------


class BottleneckDetector:
    """Recent snapshots, used to distinguish a persistent bottleneck from a briefly busy member."""

    def __init__(self, take_snapshot: Callable[[], ClusterSnapshot]) -> None:
        """``take_snapshot`` raises ``DaemonError`` if the node is not a member."""
        self._take_snapshot = take_snapshot
        self._next_sample_s = -math.inf
        self._snapshots: tuple[ClusterSnapshot, ...] = ()

    def sample(self, now_s: float) -> None:
        """Take a snapshot if the previous one is at least ``SNAPSHOT_INTERVAL_S`` old."""
        if now_s < self._next_sample_s:
            return
        self._next_sample_s = now_s + SNAPSHOT_INTERVAL_S
        try:
            self._snapshots = (*self._snapshots, self._take_snapshot())[-SNAPSHOTS_REQUIRED:]
        except DaemonError:  # not a member
            self._snapshots = ()

    def find(self) -> BottleneckStatus | None:
        """Return the member that is the bottleneck in every snapshot, with the latest estimates.

        This computes several plans per snapshot. It is safe to call from another thread.
        """
        snapshots = self._snapshots
        newest = find_bottleneck(snapshots[-1]) if len(snapshots) == SNAPSHOTS_REQUIRED else None
        if newest is None:
            return None
        before = (find_bottleneck(snapshot) for snapshot in snapshots[:-1])
        is_persistent = all(found is not None and found.node == newest.node for found in before)
        return newest if is_persistent else None


def find_bottleneck(snapshot: ClusterSnapshot) -> BottleneckStatus | None:
    """Return the member whose removal would shorten rounds most, if the gain is clear.

    When the all-reduce dominates, removing any member shortens rounds. A bottleneck's removal must
    therefore save at least twice as much as the least effective removal tried. This costs a few
    planner runs.
    """
    if snapshot.non_participants:  # non-participants do not slow down a round
        view = hypothetical_view(snapshot.view, snapshot.non_participants, {})
        snapshot = replace(snapshot, view=view, non_participants=())
    if len(snapshot.view.members) < 2 or not snapshot.units or not snapshot.view.speeds:
        return None
    current = plan_status(snapshot, snapshot.view)
    tried = {
        node: plan_status(snapshot, hypothetical_view(snapshot.view, [node], {}))
        for node in _candidates(snapshot, current)
    }
    # Removing a relay can disconnect the others, which makes the round time infinite.
    without = {node: reduced for node, reduced in tried.items() if math.isfinite(reduced.round_ms)}
    ranked = sorted(without, key=lambda node: (without[node].round_ms, node))
    worst, reduced = ranked[0], without[ranked[0]]
    baseline_gain_ms = max(current.round_ms - without[ranked[-1]].round_ms, 0.0)
    is_clear = (
        current.round_ms - reduced.round_ms >= 2 * baseline_gain_ms
        and _is_clear_gain(current.round_ms, reduced.round_ms)
        and _is_clear_gain(_overlapped_ms(current), _overlapped_ms(reduced))
    )
    return (
        BottleneckStatus(snapshot.names[worst], current.round_ms, reduced.round_ms)
        if is_clear
        else None
    )


def _candidates(snapshot: ClusterSnapshot, current: PlanStatus) -> list[NodeId]:
    """Return the suspected bottleneck members, plus one member as a baseline.

    The suspects are the member with the lowest throughput and the members that limit the
    all-reduce. The baseline is the fastest of the rest.
    """
    by_throughput = sorted(snapshot.view.speeds, key=lambda speed: (speed.unit_ns, speed.node))
    limiting = () if current.limit is None else current.limit.nodes
    named = [snapshot.find(name) for name in limiting] if len(limiting) <= SUSPECTS_MAX else []
    suspects = [by_throughput[-1].node, *named]
    others = [speed.node for speed in by_throughput if speed.node not in suspects]
    return [*dict.fromkeys(suspects), *others[:1]]


def _overlapped_ms(plan: PlanStatus) -> float:
    """Return the shortest round time, with computation and all-reduce fully overlapped."""
    return max(plan.compute_ms, plan.predicted_ms) + plan.broadcast_ms


def _is_clear_gain(before_ms: float, after_ms: float) -> bool:
    return before_ms - after_ms >= before_ms * GAIN_PERCENT / 100
