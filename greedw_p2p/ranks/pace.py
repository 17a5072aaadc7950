"""Finds the rank that sets the pace.

The slowest node arrives last at the sums, so its time in them is communication. Any further time
that another node spends in them is idle.
"""

from collections.abc import Mapping
from typing import Final

from greedw_p2p.config import secondary_prefix
from greedw_p2p.ids import NodeId
from greedw_p2p.log.history import RankPace
from greedw_p2p.ranks.records import Orders, Report

_GAIN_PERCENT: Final = 10


def pace_of(orders: Orders, reports: Mapping[NodeId, Report]) -> RankPace | None:
    """Return the pace; None without two nodes or two sums."""
    if len(orders.nodes) < 2 or not all(reports[node].elapsed_us for node in orders.nodes):
        return None
    names = dict(zip(orders.placement, orders.machines, strict=True))
    summing = {n: 100 * reports[n].summing_us // reports[n].elapsed_us for n in orders.nodes}
    slowest, *others = nodes = sorted(orders.nodes, key=summing.__getitem__)
    idle = {node: min(summing[node] - summing[slowest], 99) for node in nodes}

    def throughput(left_out: int) -> int:
        # A machine's name also leaves out its further GPUs.
        prefixes = tuple(secondary_prefix(names[node]) for node in nodes[:left_out])
        remaining = (node for node in nodes[left_out:] if not names[node].startswith(prefixes))
        ranks = sum(len(orders.ranks_on(node)) for node in remaining)
        return 10_000 * ranks // (100 - idle[nodes[left_out]])

    count = max(range(len(nodes)), key=throughput)
    speed_percent = 100 * throughput(count) // throughput(0)
    without = nodes[:count] if speed_percent >= 100 + _GAIN_PERCENT else []
    return RankPace(
        orders.placement.index(slowest),
        sum(idle[node] for node in others) // len(others),
        summing[slowest],
        tuple(names[node] for node in without),
        speed_percent if without else 100,
    )
