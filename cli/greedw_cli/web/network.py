"""Layout of the dashboard's network diagram: members' shares, the links in use and the stripes."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from greedw_cli.observation.tree_text import children_of, one_line
from greedw_p2p.plan.explain.link_load import NetworkPart
from greedw_p2p.plan.explain.responses import LimitStatus, LinkStatus, StripeStatus

LABELS_MAX: Final = 10
"""Maximum number of links for which bandwidth labels are drawn. More would be unreadable."""

WIDTH: Final = 440
HEIGHT: Final = 290
MACHINES_AT_DEFAULT_SIZE: Final = 12
"""Number of machines that fit at the default size. The diagram grows with more."""

NAME_CHARS: Final = 13
_NAMED_NODES_MAX: Final = 16


@dataclass(frozen=True, slots=True)
class Machine:
    """A machine and its share of the work, from 0 to 1."""

    name: str
    share: float
    is_available: bool


@dataclass(frozen=True, slots=True)
class MachineMarker:
    """A machine's circle and its label, which is placed away from the diagram's center."""

    name: str
    label: str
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
    is_bottleneck: bool
    label: str
    x: int
    y: int


@dataclass(frozen=True, slots=True)
class StripeDiagram:
    """One stripe's trees as SVG paths. ``broadcast_path`` has the edges that only it uses."""

    percent: float
    root: MachineMarker
    reduce_path: str
    broadcast_path: str
    text: str


@dataclass(frozen=True, slots=True)
class NetworkDiagram:
    """The laid-out diagram. ``stripes`` is empty if ``links`` form the only tree."""

    width: int
    height: int
    markers: Sequence[MachineMarker]
    links: Sequence[Link]
    stripes: Sequence[StripeDiagram]

    @property
    def has_labels(self) -> bool:
        """Whether each measured link has a label."""
        return len(self.links) <= LABELS_MAX


def draw(
    machines: Sequence[Machine],
    links: Sequence[LinkStatus],
    stripes: Sequence[StripeStatus] = (),
    limit: LimitStatus | None = None,
) -> NetworkDiagram:
    """Place the machines on an ellipse, the first at the top. ``links`` are busiest first."""
    growth = max(1.0, len(machines) / MACHINES_AT_DEFAULT_SIZE)
    width, height = round(WIDTH * growth), round(HEIGHT * growth)
    markers = {
        machine.name: _marker(machine, 2 * math.pi * number / len(machines), width, height)
        for number, machine in enumerate(machines)
    }
    limiting = _limiting_links(links, limit)
    lines = [
        _line(link, markers, is_bottleneck=link in limiting, has_label=len(links) <= LABELS_MAX)
        for link in reversed(links)  # the busiest line is drawn last, so that no other covers it
    ]
    is_one_tree = len(stripes) == 1 and stripes[0].up == stripes[0].down
    trees = [] if is_one_tree else [_stripe(stripe, markers) for stripe in stripes]
    return NetworkDiagram(width, height, tuple(markers.values()), lines, trees)


def _marker(machine: Machine, angle: float, width: int, height: int) -> MachineMarker:
    right, down = math.sin(angle), -math.cos(angle)
    radius = 6 + 16 * machine.share**0.5
    x = width / 2 + (width / 2 - 96) * right
    y = height / 2 + (height / 2 - 44) * down
    label_distance = radius + 6
    name = machine.name
    return MachineMarker(
        name,
        name if len(name) <= NAME_CHARS else f"{name[: NAME_CHARS - 1]}…",
        machine.is_available,
        x=round(x),
        y=round(y),
        radius=round(radius),
        name_x=round(x + label_distance * right),
        name_y=round(y + (label_distance + 5) * down + 4),
        anchor="middle" if abs(right) < 0.2 else "start" if right > 0 else "end",
    )


def _line(
    link: LinkStatus,
    markers: Mapping[str, MachineMarker],
    *,
    is_bottleneck: bool,
    has_label: bool,
) -> Link:
    a, b = markers[link.one], markers[link.other]
    measured = [mbit for mbit in (link.forward_mbit, link.backward_mbit) if mbit is not None]
    label = ""
    if has_label and measured:
        mbit = min(measured)
        label = f"{mbit:.2g}" if mbit < 10 else f"{mbit:,.0f}"
    # Keep the label off the midpoint, where lines cross.
    x, y = (3 * a.x + 2 * b.x) / 5, (3 * a.y + 2 * b.y) / 5 + 4
    width = round(1.5 + 4 * min(link.percent / 100, 1), 1)
    return Link(a, b, width, is_bottleneck, label, round(x), round(y))


def _limiting_links(links: Sequence[LinkStatus], limit: LimitStatus | None) -> set[LinkStatus]:
    """Return the links that pass the bottleneck; none if the plan's load is balanced."""
    if limit is None or limit.is_deep:
        return set()
    if not limit.alike:
        return {link for link in links if _passes(link, limit)}
    # The status names only one of several equally busy resources.
    saturated = {link for link in links if link.percent >= 100}
    return saturated if len(saturated) < len(links) else set()


def _passes(link: LinkStatus, limit: LimitStatus) -> bool:
    ends = {link.one, link.other}
    match limit.part:
        case NetworkPart.CUT:
            return not (ends.isdisjoint(limit.nodes) or ends.isdisjoint(limit.beyond))
        case NetworkPart.PAIR | NetworkPart.UPLINK | NetworkPart.DOWNLINK:
            return ends.issuperset(limit.nodes)


def _stripe(stripe: StripeStatus, markers: Mapping[str, MachineMarker]) -> StripeDiagram:
    def path_of(parents: Mapping[str, str]) -> str:
        edges = ((markers[node], markers[parent]) for node, parent in parents.items())
        return "".join(f"M{a.x} {a.y}L{b.x} {b.y}" for a, b in edges)

    only_down = {
        node: parent
        for node, parent in stripe.down.items()
        if stripe.up.get(node) != parent and stripe.up.get(parent) != node
    }
    text = one_line(stripe.root, children_of(stripe.up), _NAMED_NODES_MAX)
    root = markers[stripe.root]
    return StripeDiagram(stripe.percent, root, path_of(stripe.up), path_of(only_down), text)
