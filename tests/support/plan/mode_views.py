"""Views with measured links and rounds, for the estimates of the execution modes."""

from collections.abc import Sequence

from greedw_p2p.config import Address, Config, Member
from greedw_p2p.ids import Incarnation, NodeId
from greedw_p2p.links.cell import LinkCell
from greedw_p2p.links.scale import code_of_cost
from greedw_p2p.plan.fold import genesis_view, next_view
from greedw_p2p.plan.mode import ModeEstimates, estimate_modes
from greedw_p2p.plan.view import RoundReport, View, ViewDelta, Workload

NODES = tuple(NodeId(f"{number:032x}") for number in range(1, 9))
TRAFFIC_OF_VIEWS = Workload(nbytes=800_000, solo_units=150)


def report(node: NodeId, *, round_us: int = 0, compute_us: int = 5_000) -> RoundReport:
    return RoundReport(node, 50, compute_us, 0, 0, 0, 0, round_us)


def config_of(count: int) -> Config:
    nodes = NODES[:count]
    return Config(tuple(Member(n, Incarnation(1), n[-1], Address("host", 1)) for n in nodes))


def view_of(mbit: float, count: int = 3) -> View:
    """Return the view after one round of equal nodes on ``mbit`` Mbit/s links."""
    config = config_of(count)
    cost = code_of_cost(round(2**20 * 8 * 1000 / mbit))
    links = tuple(
        LinkCell(one, other, Incarnation(1), 1, 0, cost, cost if one == other else -1)
        for one in NODES[:count]
        for other in NODES[:count]
    )
    traffic = TRAFFIC_OF_VIEWS
    view = next_view(genesis_view(config), config, ViewDelta(links), traffic)
    reports = tuple(report(node) for node in NODES[:count])
    return next_view(view, config, ViewDelta((), reports), traffic)


STANDBY_TRAFFIC = Workload(nbytes=800_000, solo_units=400, standby_units=400)
UNIT_US = 1_000


def cells(mbits: Sequence[float], latencies: Sequence[int] = ()) -> tuple[LinkCell, ...]:
    """Return the measured cells of nodes with the given bandwidths in Mbit/s."""
    costs = [code_of_cost(round(2**20 * 8 * 1000 / mbit)) for mbit in mbits]
    far = latencies or [0] * len(costs)
    return tuple(
        LinkCell(
            NODES[one],
            NODES[other],
            Incarnation(1),
            1,
            max(far[one], far[other]),
            max(costs[one], costs[other]),
            costs[one] if one == other else -1,
        )
        for one in range(len(costs))
        for other in range(len(costs))
    )


def view_on(
    mbits: Sequence[float], latencies: Sequence[int] = (), traffic: Workload = STANDBY_TRAFFIC
) -> View:
    """Return the view of a job's second round: links and speeds are known."""
    config = config_of(len(mbits))
    view = next_view(genesis_view(config), config, ViewDelta(cells(mbits, latencies)), traffic)
    return next_view(view, config, reports_of(config.nodes), traffic)


def reports_of(nodes: Sequence[NodeId], round_ms: int = 0) -> ViewDelta:
    reports = (RoundReport(n, 10, 10 * UNIT_US, 0, 0, 0, 0, round_ms * 1000) for n in nodes)
    return ViewDelta((), tuple(reports))


def estimates_of(view: View) -> ModeEstimates:
    found = estimate_modes(view)
    assert found is not None
    return found
