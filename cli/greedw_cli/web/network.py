"""Layout of the dashboard's network diagram: members' shares and the links in use."""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from greedw_p2p.explain.responses import ExplanationStatus

LABELS_MAX: Final = 10
"""Maximum number of links for which bandwidth labels are drawn. More would be unreadable."""

WIDTH: Final = 440
HEIGHT: Final = 290
MACHINES_AT_DEFAULT_SIZE: Final = 12
"""Number of machines that fit at the default size. The diagram grows with more."""

NAME_CHARS: Final = 13


@dataclass(frozen=True, slots=True)
class Machine:
    """A machine and its share of the work, from 0 to 1."""

    name: str
    share: float
    is_available: bool


@dataclass(frozen=True, slots=True)
class LinkUsage:
    """A link's bandwidth in its slower direction (None if unknown) and utilization, 0 to 1."""

    mbit: float | None
    busy: float


@dataclass(frozen=True, slots=True)
class MachineMarker:
    """A machine's circle and its label, which is placed away from the diagram's center."""

    name: str
    is_available: bool
    x: int
    y: int
    radius: int
    name_x: int
    name_y: int
    anchor: str


@dataclass(frozen=True, slots=True)
class Link:
    """A line between two machines. ``label`` is its bandwidth, or empty."""

    a: MachineMarker
    b: MachineMarker
    width: float
    label: str
    x: int
    y: int


@dataclass(frozen=True, slots=True)
class NetworkDiagram:
    """The laid-out diagram."""

    width: int
    height: int
    markers: Sequence[MachineMarker]
    links: Sequence[Link]


def plan_links(plan: ExplanationStatus | None) -> dict[frozenset[str], LinkUsage]:
    """Return the links that the all-reduce plan uses."""
    links: dict[frozenset[str], LinkUsage] = {}
    for hop in () if plan is None else plan.hops:
        ends = frozenset((hop.sender, hop.receiver))
        mbit, busy = hop.rate.mbit, hop.percent / 100
        if (before := links.get(ends)) is not None and before.mbit is not None:
            mbit, busy = min(mbit, before.mbit), max(busy, before.busy)
        links[ends] = LinkUsage(mbit, busy)
    return links


def solo_links(
    plan: ExplanationStatus | None, solo_trainer: str, others: Iterable[str]
) -> dict[frozenset[str], LinkUsage]:
    """Return the links over which the other members replicate the solo trainer's state."""
    loads = {load.node: load for load in plan.loads} if plan is not None else {}
    links: dict[frozenset[str], LinkUsage] = {}
    for name in others:
        is_known = solo_trainer in loads and name in loads
        mbit = min(loads[solo_trainer].up.mbit, loads[name].down.mbit) if is_known else None
        links[frozenset((solo_trainer, name))] = LinkUsage(mbit, 0.2)
    return links


def draw(
    machines: Sequence[Machine], link_usage: Mapping[frozenset[str], LinkUsage]
) -> NetworkDiagram:
    """Place the machines on an ellipse, the first at the top."""
    growth = max(1.0, len(machines) / MACHINES_AT_DEFAULT_SIZE)
    width, height = round(WIDTH * growth), round(HEIGHT * growth)
    markers: dict[str, MachineMarker] = {}
    for number, machine in enumerate(machines):
        angle = 2 * math.pi * number / len(machines)
        right, down = math.sin(angle), -math.cos(angle)
        radius = 6 + 16 * machine.share**0.5
        x = width / 2 + (width / 2 - 96) * right
        y = height / 2 + (height / 2 - 44) * down
        anchor = "middle" if abs(right) < 0.2 else "start" if right > 0 else "end"
        label_distance = radius + 6
        name = machine.name
        markers[name] = MachineMarker(
            name if len(name) <= NAME_CHARS else f"{name[: NAME_CHARS - 1]}…",
            machine.is_available,
            x=round(x),
            y=round(y),
            radius=round(radius),
            name_x=round(x + label_distance * right),
            name_y=round(y + (label_distance + 5) * down + 4),
            anchor=anchor,
        )
    has_labels = len(link_usage) <= LABELS_MAX
    links: list[Link] = []
    for ends, link in link_usage.items():
        if ends <= markers.keys():
            a, b = (markers[name] for name in sorted(ends))
            links.append(_link(a, b, link, has_label=has_labels))
    return NetworkDiagram(width, height, tuple(markers.values()), links)


def _link(a: MachineMarker, b: MachineMarker, link: LinkUsage, *, has_label: bool) -> Link:
    label = ""
    if has_label and a.is_available and b.is_available and link.mbit is not None:
        label = f"{link.mbit:.2g}" if link.mbit < 10 else f"{link.mbit:,.0f}"
    # Keep the label off the midpoint, where lines cross.
    x, y = (3 * a.x + 2 * b.x) / 5, (3 * a.y + 2 * b.y) / 5 + 4
    return Link(a, b, round(1.5 + 4 * link.busy, 1), label, round(x), round(y))
