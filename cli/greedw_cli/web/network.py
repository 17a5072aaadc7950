"""Layout of the dashboard's network diagram: members' shares and the links in use."""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from greedw_p2p.explain.responses import ExplanationStatus

LABELS_MAX: Final = 10
"""Maximum number of links for which bandwidth labels are drawn. More would be unreadable."""

WIDE: Final = 440
HIGH: Final = 290
ROOM_FOR: Final = 12
"""Number of machines that fit at the default size. The diagram grows with more."""

NAME_CHARS: Final = 13


@dataclass(frozen=True, slots=True)
class Machine:
    """A machine and its share of the work, from 0 to 1."""

    name: str
    share: float
    is_here: bool


@dataclass(frozen=True, slots=True)
class Used:
    """A link's bandwidth in its slower direction (None if unknown) and utilization, 0 to 1."""

    mbit: float | None
    busy: float


@dataclass(frozen=True, slots=True)
class Spot:
    """A machine's circle and its label, which is placed away from the diagram's center."""

    name: str
    is_here: bool
    x: int
    y: int
    radius: int
    name_x: int
    name_y: int
    anchor: str


@dataclass(frozen=True, slots=True)
class Link:
    """A line between two machines. ``label`` is its bandwidth, or empty."""

    a: Spot
    b: Spot
    width: float
    label: str
    x: int
    y: int


@dataclass(frozen=True, slots=True)
class NetworkPicture:
    """The laid-out diagram."""

    width: int
    height: int
    spots: Sequence[Spot]
    links: Sequence[Link]


def links_of_plan(plan: ExplanationStatus | None) -> dict[frozenset[str], Used]:
    """Return the links that the all-reduce plan uses."""
    found: dict[frozenset[str], Used] = {}
    for hop in () if plan is None else plan.hops:
        ends = frozenset((hop.sender, hop.receiver))
        mbit, busy = hop.rate.mbit, hop.percent / 100
        if (before := found.get(ends)) is not None and before.mbit is not None:
            mbit, busy = min(mbit, before.mbit), max(busy, before.busy)
        found[ends] = Used(mbit, busy)
    return found


def links_of_one(
    plan: ExplanationStatus | None, alone: str, others: Iterable[str]
) -> dict[frozenset[str], Used]:
    """Return the links over which the other members replicate the solo trainer's state."""
    loads = {load.node: load for load in plan.loads} if plan is not None else {}
    found: dict[frozenset[str], Used] = {}
    for name in others:
        is_known = alone in loads and name in loads
        mbit = min(loads[alone].up.mbit, loads[name].down.mbit) if is_known else None
        found[frozenset((alone, name))] = Used(mbit, 0.2)
    return found


def draw(machines: Sequence[Machine], used: Mapping[frozenset[str], Used]) -> NetworkPicture:
    """Place the machines on an ellipse, the first at the top."""
    growth = max(1.0, len(machines) / ROOM_FOR)
    width, height = round(WIDE * growth), round(HIGH * growth)
    spots: dict[str, Spot] = {}
    for number, machine in enumerate(machines):
        angle = 2 * math.pi * number / len(machines)
        right, down = math.sin(angle), -math.cos(angle)
        radius = 6 + 16 * machine.share**0.5
        x = width / 2 + (width / 2 - 96) * right
        y = height / 2 + (height / 2 - 44) * down
        anchor = "middle" if abs(right) < 0.2 else "start" if right > 0 else "end"
        away = radius + 6
        name = machine.name
        spots[name] = Spot(
            name if len(name) <= NAME_CHARS else f"{name[: NAME_CHARS - 1]}…",
            machine.is_here,
            x=round(x),
            y=round(y),
            radius=round(radius),
            name_x=round(x + away * right),
            name_y=round(y + (away + 5) * down + 4),
            anchor=anchor,
        )
    has_labels = len(used) <= LABELS_MAX
    links: list[Link] = []
    for ends, link in used.items():
        if ends <= spots.keys():
            a, b = (spots[name] for name in sorted(ends))
            links.append(_link(a, b, link, has_label=has_labels))
    return NetworkPicture(width, height, tuple(spots.values()), links)


def _link(a: Spot, b: Spot, link: Used, *, has_label: bool) -> Link:
    label = ""
    if has_label and a.is_here and b.is_here and link.mbit is not None:
        label = f"{link.mbit:.2g}" if link.mbit < 10 else f"{link.mbit:,.0f}"
    # Keep the label off the midpoint, where lines cross.
    x, y = (3 * a.x + 2 * b.x) / 5, (3 * a.y + 2 * b.y) / 5 + 4
    return Link(a, b, round(1.5 + 4 * link.busy, 1), label, round(x), round(y))
