"""The links that a plan uses, with the bandwidths that its transfers get. Diagnostic only.

A pair's own measurement may be minutes older than those of its ends: a link check updates only the
uplink, downlink or path that has changed. A link's bandwidth is therefore taken from the planner's
network model, as the lowest of the sender's uplink, the receiver's downlink and the path.
"""

from collections.abc import Mapping, Sequence

from greedw_p2p.links.cell import CODE_UNKNOWN, LinkCell
from greedw_p2p.links.scale import latency_us, mbit_of, mbit_of_ns
from greedw_p2p.links.table import LinkKey
from greedw_p2p.plan.costs.network import Network
from greedw_p2p.plan.explain.link_load import hops_of, link_loads
from greedw_p2p.plan.explain.responses import LinkStatus
from greedw_p2p.plan.view import Stripe


class UsedLinks:
    """The links of some stripes. Nodes are given by their positions in the network."""

    def __init__(
        self, stripes: Sequence[Stripe], network: Network, cells: Mapping[LinkKey, LinkCell]
    ) -> None:
        self._stripes = stripes
        self._network = network
        self._cells = cells

    def statuses(self, names: Sequence[str]) -> tuple[LinkStatus, ...]:
        """Describe each pair that is adjacent in a tree, busiest first."""
        total = sum(stripe.weight for stripe in self._stripes)
        loads = link_loads(self._stripes, self._network)
        busy_ns: dict[tuple[int, int], int] = {}
        for hop in hops_of(self._stripes):
            one, other = sorted((hop.sender, hop.receiver), key=names.__getitem__)
            hop_ns = self._cost_ns(hop.sender, hop.receiver) * hop.parts // total
            busy_ns[one, other] = max(hop_ns, busy_ns.get((one, other), 0))
        links = [
            LinkStatus(
                one=names[one],
                other=names[other],
                forward_mbit=self.mbit(one, other),
                backward_mbit=self.mbit(other, one),
                latency_ms=self.latency_ms(one, other),
                percent=100 * link_ns / loads[0].busy_ns,
            )
            for (one, other), link_ns in busy_ns.items()
        ]
        return tuple(sorted(links, key=lambda link: (-link.percent, link.one, link.other)))

    def mbit(self, sender: int, receiver: int) -> float | None:
        """Return the bandwidth of one direction; None if it is not measured."""
        cell = self._cell(sender, receiver)
        if cell is None or cell.cost == CODE_UNKNOWN:
            return None
        if self._network.is_cpu_bound:  # the model then has a constant instead of measurements
            return mbit_of(cell.cost)
        return mbit_of_ns(self._cost_ns(sender, receiver))

    def latency_ms(self, one: int, other: int) -> float | None:
        """Return the latency between two nodes; None if it is not measured."""
        cells = self._cell(one, other), self._cell(other, one)
        known = (cell.latency for cell in cells if cell and cell.latency != CODE_UNKNOWN)
        return next((latency_us(code) / 1000 for code in known), None)

    def _cell(self, sender: int, receiver: int) -> LinkCell | None:
        nodes = self._network.nodes
        return self._cells.get((nodes[receiver], nodes[sender]))

    def _cost_ns(self, sender: int, receiver: int) -> int:
        network, site_of = self._network, self._network.cuts.site_of
        cut_ns = network.cuts.costs[site_of[sender]][site_of[receiver]]
        path_ns = cut_ns or network.slow_rows[sender][receiver]
        return max(network.upload[sender], network.download[receiver], path_ns)
