"""Draw the planner's greedy tree and shares for the lab's profile ``unequal``, as SVG.

    python benchmarks/tree_picture.py > docs/tree.svg

The planner gets the bandwidths and speeds as if they had been measured. No daemon runs.
"""

import sys
from collections.abc import Iterator, Mapping
from typing import Final

from greedw_daemon.emulation.conditions import MBIT, NodeConditions
from greedw_daemon.harness.lab_profile import PROFILES
from greedw_p2p.config import Address, Config, Member
from greedw_p2p.description.mode import PlanStyle
from greedw_p2p.ids import Incarnation, NodeId
from greedw_p2p.limits import MIB
from greedw_p2p.links.cell import CODE_UNKNOWN, LinkCell
from greedw_p2p.links.scale import code_of_cost
from greedw_p2p.plan.fold import genesis_view, next_view
from greedw_p2p.plan.plan import Plan
from greedw_p2p.plan.planner import make_plan
from greedw_p2p.plan.view import RoundReport, ViewDelta, Workload

_NODES: Final = [NodeId(f"{number:032x}") for number in range(8)]
MACHINES: Final = {NodeId(id_): one for id_, one in PROFILES["unequal"].conditions(_NODES).items()}
BATCH: Final = 200
GRADIENT_BYTES: Final = 6_650_000
"""The gradient of Mnist-CNN."""

SAMPLE_US: Final = 12_000
"""The time per sample at speed 1. Only the ratios of the speeds affect the shares."""

WIDTH: Final = 700
MARGIN: Final = 16
TOP: Final = 64
BOX_WIDTH: Final = 104
BOX_HEIGHT: Final = 62
LEVEL_HEIGHT: Final = 134
BAR_WIDTH: Final = BOX_WIDTH - 16
LINE_WIDTH_MAX: Final = 8
LABEL_HEIGHT: Final = 26
"""The height of a link's vertical end, beside which its bandwidth stands."""

STYLE: Final = """<style>
text { font: 14px system-ui, Helvetica, Arial, sans-serif; fill: #1f2328 }
.heading { font-size: 15px; font-weight: 600 }
.samples { font-weight: 600 }
.note { font-size: 13px; fill: #59636e }
.bandwidth { font-size: 13px }
.page { fill: #ffffff }
.machine { fill: #cfe7ff; stroke: #0969da }
.share { fill: #0969da }
.link { fill: none; stroke: #8c959f }
@media (prefers-color-scheme: dark) {
  text { fill: #f0f6fc }
  .note { fill: #9198a1 }
  .page { fill: #0d1117 }
  .machine { fill: #14335f; stroke: #4493f8 }
  .share { fill: #4493f8 }
  .link { stroke: #656c76 }
}
</style>"""

Machines = Mapping[NodeId, NodeConditions]
Point = tuple[int, int]


def plan_of(machines: Machines) -> Plan:
    """Return the plan with one greedy tree, after the links and one round have been measured."""
    incarnation = Incarnation(1)
    config = Config(tuple(Member(node, incarnation, node, Address("lab", 1)) for node in machines))
    costs = {
        node: code_of_cost(round(MIB * 1e9 / (MBIT * machine.up_mbit)))
        for node, machine in machines.items()
    }
    links = tuple(
        LinkCell(
            writer,
            peer,
            incarnation,
            version=1,
            latency=0,
            cost=max(costs[writer], costs[peer]),
            sent_cost=costs[writer] if writer == peer else CODE_UNKNOWN,
        )
        for writer in machines
        for peer in machines
    )
    units = BATCH // len(machines)
    reports = tuple(
        RoundReport(node, units, round(units * SAMPLE_US * machine.slowdown), 0, 0, 0, 0)
        for node, machine in machines.items()
    )
    workload = Workload(GRADIENT_BYTES, PlanStyle.GREEDY)
    view = next_view(genesis_view(config), config, ViewDelta(links), workload)
    view = next_view(view, config, ViewDelta(reports=reports), workload)
    return make_plan(view, machines, BATCH, GRADIENT_BYTES)


def picture(machines: Machines) -> str:
    """Return the SVG of the machines' plan."""
    plan = plan_of(machines)
    points = _layout(plan)
    height = max(y for _, y in points.values()) + BOX_HEIGHT + MARGIN
    title = f"GreedW's tree for {len(machines)} unequal machines and a batch of {BATCH} samples"
    note = "Shares follow the speeds. Only the machines with the fastest links forward gradients."
    size = f'width="{WIDTH}" height="{height}"'
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" {size} viewBox="0 0 {WIDTH} {height}">',
        f"<title>{title}</title>",
        STYLE,
        f'<rect class="page" {size} rx="6"/>',
        f'<text class="heading" x="{MARGIN}" y="26">{title}</text>',
        f'<text class="note" x="{MARGIN}" y="45">{note}</text>',
        *_link_lines(plan, machines, points),
        *_machine_lines(plan, machines, points),
        "</svg>",
    ]
    return "\n".join(lines) + "\n"


def _layout(plan: Plan) -> dict[NodeId, Point]:
    """Return the top center of each box: a column per leaf, and a parent above its children."""
    leaves = [node for node in plan.nodes if not plan.tree.children_of(plan.nodes, node)]
    column_width = (WIDTH - 2 * MARGIN) // len(leaves)
    columns = iter(range(MARGIN + column_width // 2, WIDTH, column_width))
    points: dict[NodeId, Point] = {}

    def place(node: NodeId, y: int) -> int:
        below = [
            place(child, y + LEVEL_HEIGHT) for child in plan.tree.children_of(plan.nodes, node)
        ]
        x = (below[0] + below[-1]) // 2 if below else next(columns)
        points[node] = x, y
        return x

    place(plan.root, TOP)
    return points


def _link_lines(plan: Plan, machines: Machines, points: Mapping[NodeId, Point]) -> Iterator[str]:
    mbit_max = max(machine.up_mbit for machine in machines.values())
    for edge in plan.tree.edges_of(plan.nodes):
        if edge.node == edge.parent:
            continue
        mbit = min(machines[edge.node].up_mbit, machines[edge.parent].up_mbit)
        (x, y), (parent_x, parent_y) = points[edge.node], points[edge.parent]
        # Links end near the child's left edge, which leaves room for the label.
        x -= BOX_WIDTH // 2 - 14
        start_y, end_y = parent_y + BOX_HEIGHT, y - LABEL_HEIGHT
        start_x = parent_x + (x - parent_x) // 10
        middle_y = (start_y + end_y) // 2
        path = f"M{start_x} {start_y}C{start_x} {middle_y} {x} {middle_y} {x} {end_y}V{y}"
        width = 1 + (LINE_WIDTH_MAX - 1) * mbit / mbit_max
        yield f'<path class="link" stroke-width="{width:.1f}" d="{path}"/>'
        yield f'<text class="bandwidth" x="{x + 9}" y="{y - 7}">{mbit:g} Mbit/s</text>'


def _machine_lines(plan: Plan, machines: Machines, points: Mapping[NodeId, Point]) -> Iterator[str]:
    share_max = max(map(plan.units_of, plan.nodes))
    for node, machine in machines.items():
        x, y = points[node]
        share = plan.units_of(node)
        yield f'<g transform="translate({x - BOX_WIDTH // 2} {y})">'
        yield f'<rect class="machine" width="{BOX_WIDTH}" height="{BOX_HEIGHT}" rx="4"/>'
        yield f'<text x="8" y="19">speed {1 / machine.slowdown:.2g}</text>'
        yield f'<text class="samples" x="8" y="38">{share} samples</text>'
        bar_width = BAR_WIDTH * share // share_max
        yield f'<rect class="share" x="8" y="46" width="{bar_width}" height="8"/>'
        yield "</g>"


if __name__ == "__main__":
    sys.stdout.write(picture(MACHINES))
