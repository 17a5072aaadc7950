"""Who trains alone: one node, where all together would take longer for a round.

Then that node trains many rounds by itself, a stretch, and the others follow with the state.

Rules:

1. Only who trains tells how fast it is. The others were timed for a moment, with warm caches: their
   speeds count as slower by as much as the job's first stretch has shown (``sustained``).
2. Handing work over costs time, and a machine may be slow for a moment only. So stretches move it
   when they have lost more than a move would (``lost_percent``), and if it pays before the end.
3. A short round tells little: one may be late, or one machine seem twice as fast in it. So shared
   rounds end only when several in a row have lost against one machine (``lost_percent`` again),
   unless their plan alone loses as much. The way back takes seconds. But then it is enough that
   they lose a little: more machines are never to be slower than one.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from statistics import median_low
from typing import Final

import msgspec

from greedw_p2p.ids import NodeId
from greedw_p2p.plan.shares.allocation import (
    PAUSED,
    grains_of,
    makespan_ns,
    of_grains,
    paces_of,
    split,
)
from greedw_p2p.plan.shares.speeds import SUSTAINED_PERCENT_MAX
from greedw_p2p.view import RoundReport, Speed, Traffic, View

GAIN_PERCENT: Final = 10
"""What is in force stays unless another way is at least so much faster: estimates are rough."""

SHARED_LOSS_PERCENT: Final = 3
"""The same for shared rounds that were measured: they may be so much slower than one machine."""

MOVE_PERCENT: Final = 25
"""The same for another node that is to train alone: only who does so tells how fast it is now."""

LOST_PERCENT_MAX: Final = 150
"""So much of a stretch is lost before another node takes over. To hand over costs half of one at
most, and as much again if it turns out to be wrong."""

SHARED_LOST_PERCENT_MAX: Final = 8
"""So much of the shortest stretch is lost before shared rounds end. Each counts as one percent at
least and as half of this at most: it takes two to eight of them."""

TIMES_MAX: Final = 2
"""The first round of all is late for many reasons: it counts as so many times what it should take
at most, and as one of several."""

STRETCH_US: Final = 2_000_000
"""How long a stretch is at least: so much is trained again where its node dies."""

STRETCH_US_MAX: Final = 600_000_000

FORGET_PARTS: Final = 32
"""While one trains alone, so much of what rounds took beyond expectation is forgotten with each
stretch. So once in a while it is tried whether all together are faster by now."""


@dataclass(frozen=True, slots=True)
class Ahead:
    """What is left of a running job: so many rounds, and a state of so many bytes in the end."""

    rounds: int
    state_bytes: int


def alone_after(
    before: NodeId | None,
    members: Sequence[NodeId],
    speeds: Iterable[Speed],
    traffic: Traffic,
    together_ns: int,
    uploads: Sequence[int] = (),
    handing: Sequence[int] = (),
    *,
    is_measured: bool = False,
) -> NodeId | None:
    """Return who trains alone from now on, None where all train together.

    Args:
        before: who has done so until now.
        members: the nodes, sorted.
        speeds: what is known of them.
        traffic: what a round sums, and of how many samples.
        together_ns: how long a round of all takes.
        uploads: what sending costs each member. Of those that are about as fast, the one that sends
            fastest is chosen: the others fetch what it has trained.
        handing: what it costs each member to hand its last state over, for each
            round that is left. Of a short job that may be more than a faster machine gains.
        is_measured: whether ``together_ns`` is by rounds that were shared.
    """
    if not traffic.alone_units:
        return None
    if len(members) == 1:
        return members[0]
    times = times_alone(members, speeds, traffic)
    if not times:
        return None
    last = dict(zip(members, handing or [0] * len(members), strict=True))
    whole = {node: max(ns + last[node], 0) for node, ns in times.items()}
    if before is not None and before in times:
        # Who takes over has to get the state first.
        whole = {node: ns + (node != before) * last[before] for node, ns in whole.items()}
    best = min(whole, key=lambda node: (whole[node], node))
    if before is not None and before in times:
        best = best if gains(whole[best], whole[before], MOVE_PERCENT) else before
    if before is None and uploads:
        cost = dict(zip(members, uploads, strict=True))
        as_fast = [node for node in times if not gains(whole[best], whole[node])]
        best = min(as_fast, key=lambda node: (last[node], cost[node], whole[node], node))
    if before is None:
        percent = SHARED_LOSS_PERCENT if is_measured else GAIN_PERCENT
        return best if gains(whole[best], together_ns, percent) else None
    return None if gains(together_ns + last.get(before, 0), times[best]) else best


def sustained_percent(before: Iterable[Speed], speeds: Iterable[Speed], units: int) -> int:
    """Return how much longer a round has taken in a first stretch than by the speed before it.

    0 where there was none. What a node waits for a core says nothing of the others.
    """
    was = {speed.node: speed.core_fixed_ns + units * speed.core_ns for speed in before}
    for speed in speeds:
        if speed.least_ns and was.get(speed.node):
            percent = 100 * (speed.core_fixed_ns + units * speed.core_ns) // was[speed.node]
            return min(max(percent, 100), SUSTAINED_PERCENT_MAX)
    return 0


def sustained(speeds: Iterable[Speed], percent: int) -> tuple[Speed, ...]:
    """Return the speeds as they would be in stretches, also of nodes that were only timed.

    Each is the node's own. Those for shares are means of nodes that are alike with a part of a
    round, and have what all wait for a core: an idle node would be as crowded as the trainer.
    """
    found: list[Speed] = []
    for speed in speeds:
        own_percent = percent if percent and speed.is_new and not speed.least_ns else 100
        unit_ns, fixed_ns = (
            ns * (1_000_000 + speed.crowding) * own_percent // 100_000_000
            for ns in (speed.core_ns, speed.core_fixed_ns)
        )
        found.append(msgspec.structs.replace(speed, unit_ns=unit_ns, fixed_ns=fixed_ns))
    return tuple(found)


def substitutes(view: View, node: NodeId) -> list[NodeId]:
    """Return who should train rather than a node if the chosen one cannot, the fastest first."""
    if view.alone is None:
        return []
    times = times_alone(view.members, sustained(view.speeds, view.sustained_percent), view.traffic)
    better = [n for n in times if node not in times or gains(times[n], times[node], MOVE_PERCENT)]
    return sorted(better, key=lambda other: (times[other], other))


def times_alone(
    members: Sequence[NodeId], speeds: Iterable[Speed], traffic: Traffic
) -> dict[NodeId, int]:
    """Return how long a round takes each node that has told its speed, if it trains alone."""
    known = {speed.node: speed for speed in speeds}
    grains = grains_of(traffic.alone_units, traffic.grain)
    paces = paces_of(members, of_grains(tuple(known.values()), traffic.grain))
    return {
        node: fixed + grains * unit
        for node, (fixed, unit) in zip(members, paces, strict=True)
        if node in known and (fixed, unit) != PAUSED
    }


def together_ns(
    members: Sequence[NodeId], speeds: Iterable[Speed], traffic: Traffic, all_reduce_ns: int
) -> int:
    """Return how long a round of all should take, if nothing of it overlaps."""
    paces = paces_of(members, of_grains(tuple(speeds), traffic.grain))
    grains = grains_of(traffic.units, traffic.grain)
    return makespan_ns(paces, split(paces, grains, traffic.most_percent)) + all_reduce_ns


def expected_ns(due_ns: int, all_reduce_ns: int, surplus_ns: int | None) -> int:
    """Return what a round of all takes, from what it should and what was measured beyond that."""
    return max(due_ns + (surplus_ns or 0), due_ns - all_reduce_ns)


def surplus_after(
    before: int | None, reports: Sequence[RoundReport], due_ns: int, *, is_alone: bool
) -> int | None:
    """Return what rounds of all take beyond ``due_ns``; less than nothing where much overlaps.

    None before any was measured.
    """
    if is_alone:
        return None if before is None else before - before // FORGET_PARTS
    took_ns = _took_ns(reports)
    if not took_ns:
        return before
    now = took_ns - due_ns
    if before is None:
        before, now = 0, min(now, (TIMES_MAX - 1) * due_ns)
    return before + (now - before) // (4 if now > before else 2)


def lost_by_sharing(before: int, reports: Sequence[RoundReport], due_ns: int, alone_ns: int) -> int:
    """Return the percent of a stretch that the newest shared rounds have lost, all in a row.

    Args:
        before: that before these reports.
        reports: those of an entry.
        due_ns: what a shared round should take.
        alone_ns: what a round takes the fastest node alone.
    """
    percent_ns = STRETCH_US * 1_000 // 100
    if due_ns - alone_ns >= SHARED_LOST_PERCENT_MAX * percent_ns:
        return SHARED_LOST_PERCENT_MAX
    if not any(report.units for report in reports):
        return before
    took_ns = _took_ns(reports) or due_ns
    if took_ns <= alone_ns:
        return 0
    lost = min(-((alone_ns - took_ns) // percent_ns), SHARED_LOST_PERCENT_MAX // 2)
    return min(before + lost, SHARED_LOST_PERCENT_MAX)


def _took_ns(reports: Sequence[RoundReport]) -> int:
    """Return how long the newest shared round has taken, 0 where nobody tells."""
    took_us = [report.round_us for report in reports if report.round_us]
    return median_low(took_us) * 1_000 if took_us else 0


def gains(new: int, old: int, percent: int = GAIN_PERCENT) -> bool:
    """Tell whether a new way is so much faster than the old one that it is worth a change."""
    return new * (100 + percent) < old * 100
