"""Plan explanation: the measurements behind the current plan, and the alternatives."""

import msgspec

from greedw_p2p.errors import DaemonError
from greedw_p2p.ids import NodeId
from greedw_p2p.links.cell import CODE_UNKNOWN, LinkCell, Source
from greedw_p2p.links.scale import cost_ns_per_mib, latency_us, mbit_of_ns
from greedw_p2p.plan.explain.link_load import Hop, LinkLoad, NetworkPart, hops_of, link_loads
from greedw_p2p.plan.explain.responses import (
    AlternativeStatus,
    ExplanationStatus,
    HopStatus,
    LoadStatus,
    RateStatus,
)
from greedw_p2p.plan.explain.snapshot import (
    ClusterSnapshot,
    check_connected,
    limit_status,
    participants_only,
    plan_status,
)
from greedw_p2p.plan.explain.what_if import alternatives, placements
from greedw_p2p.plan.stripe_selection import predict
from greedw_p2p.plan.trees.shape import describe_shape, shape_of
from greedw_p2p.plan.view import Stripe

_SOURCES = {Source.PROBE: "probe", Source.TRAFFIC: "traffic", Source.AT_LEAST: "at least"}
BEST_PAIR = "best pair"
SHARED = "shared"
ASSUMED = "assumed"
PROCESSOR = "processor"

_NODE_LINKS = {NetworkPart.UPLINK, NetworkPart.DOWNLINK}


def explain(snapshot: ClusterSnapshot, member: str | None) -> ExplanationStatus:
    """Explain the current plan, or only the parts that involve the member ``member``.

    Raises:
        DaemonError: the member is unknown or not in the plan, or no tree connects the members.
    """
    member_id = None if member is None else snapshot.find(member)
    standby = snapshot.view.standby
    snapshot = participants_only(snapshot)
    view = snapshot.view
    if member_id is not None and member_id not in view.members:
        raise _absence_error(snapshot.names[member_id], is_standby=member_id in standby)
    check_connected(snapshot, view)
    only_position = None if member_id is None else view.members.index(member_id)
    sources = _BandwidthSources(snapshot)
    return ExplanationStatus(
        entry=view.entry,
        node=None if only_position is None else snapshot.name(only_position),
        members=len(view.members),
        nbytes=snapshot.nbytes,
        is_idle=snapshot.is_idle,
        style=view.workload.style,
        plan=plan_status(snapshot, view),
        hops=sources.hops(only_position),
        loads=sources.loads(only_position),
        places=() if only_position is None else _placements(snapshot, only_position),
        alternatives=_alternatives(snapshot),
    )


def _absence_error(name: str, *, is_standby: bool) -> DaemonError:
    if is_standby:
        return DaemonError(
            f"{name} is on standby: the running job finishes sooner without it",
            hint="greedw status shows the round time with and without it",
        )
    return DaemonError(f"{name} is not in the current plan", hint="greedw status shows the reason")


def peer_bandwidths(
    snapshot: ClusterSnapshot, member: NodeId
) -> dict[NodeId, tuple[RateStatus, RateStatus]]:
    """Return a member's bandwidth to and from each other member, according to the view."""
    sources, members = _BandwidthSources(snapshot), snapshot.view.members
    me = members.index(member)
    return {
        node: (sources.pair(me, position)[1], sources.pair(position, me)[1])
        for position, node in enumerate(members)
        if position != me
    }


def _alternatives(snapshot: ClusterSnapshot) -> tuple[AlternativeStatus, ...]:
    """Return the plans of every ``PlanStyle``, including the current plan, fastest first."""
    network, traffic = snapshot.network, snapshot.view.workload
    current_edges = _edges(snapshot.stripes)
    name = describe_shape(shape_of(snapshot.stripes), len(snapshot.stripes))
    other_plans: list[AlternativeStatus] = []
    for option, names in alternatives(network, traffic):
        if _edges(option.stripes) == current_edges:
            name = ", ".join(names)
        else:
            named = ", ".join(names)
            other_plans.append(_alternative(snapshot, named, option.stripes, option.predicted_ns))
    current = _alternative(
        snapshot, name, snapshot.stripes, predict(snapshot.stripes, network, traffic)
    )
    current = msgspec.structs.replace(current, is_in_force=True)
    return tuple(sorted([current, *other_plans], key=lambda other: other.predicted_ms))


def _placements(snapshot: ClusterSnapshot, node: int) -> tuple[AlternativeStatus, ...]:
    """Return the plans that attach ``node`` to a different parent, fastest first."""
    busy = [0] * len(snapshot.network)
    for load in link_loads(snapshot.stripes, snapshot.network):
        if load.part in _NODE_LINKS:
            busy[load.source] = max(busy[load.source], load.busy_ns)
    parents = sorted(range(len(busy)), key=lambda position: (busy[position], position))
    moves = placements(snapshot.stripes, node, parents, snapshot.network, snapshot.view.workload)
    has_children = any(
        node in (up for n, up in enumerate(tree.parents) if n != up)
        for stripe in snapshot.stripes
        for tree in (stripe.up, stripe.down)
    )
    leaf = "as a leaf " if has_children else ""
    return tuple(
        _alternative(
            snapshot,
            f"{leaf if place.is_leaf else ''}below {snapshot.name(place.parent)}",
            place.stripes,
            place.predicted_ns,
        )
        for place in moves
    )


def _alternative(
    snapshot: ClusterSnapshot, name: str, stripes: tuple[Stripe, ...], predicted_ns: int
) -> AlternativeStatus:
    limit = limit_status(snapshot, stripes, snapshot.view, predicted_ns)
    return AlternativeStatus(name, len(stripes), predicted_ns / 1e6, limit)


def _edges(stripes: tuple[Stripe, ...]) -> list[list[tuple[int, int]]]:
    """Return a key that is equal for plans that differ only in roots and stripe order."""
    trees = [tree.parents for stripe in stripes for tree in (stripe.up, stripe.down)]
    return sorted(
        sorted((min(n, up), max(n, up)) for n, up in enumerate(tree) if n != up) for tree in trees
    )


# -- measurements -------------------------------------------------------------------------------


class _BandwidthSources:
    """The bandwidths that a plan is based on, each with its source and age."""

    def __init__(self, snapshot: ClusterSnapshot) -> None:
        self._snapshot = snapshot
        self._network = snapshot.network
        self._cells = {(cell.writer, cell.peer): cell for cell in snapshot.view.links}
        loads = link_loads(snapshot.stripes, snapshot.network)
        self._link_loads = {(load.part, load.source): load for load in loads}
        self._longest_ns = loads[0].busy_ns if loads else 1
        self._total_weight = sum(stripe.weight for stripe in snapshot.stripes)
        self._cut_cells = self._newest_cut_cells()

    def hops(self, only_position: int | None) -> tuple[HopStatus, ...]:
        """Return the plan's transfers, restricted to those of ``only_position`` if it is given."""
        return tuple(
            self._hop(hop)
            for hop in hops_of(self._snapshot.stripes)
            if only_position is None or only_position in (hop.sender, hop.receiver)
        )

    def loads(self, only_position: int | None) -> tuple[LoadStatus, ...]:
        """Return the bandwidth and planned load of every node, or of position ``only_position``."""
        positions = range(len(self._network)) if only_position is None else (only_position,)
        return tuple(self._load(node) for node in positions)

    def _hop(self, hop: Hop) -> HopStatus:
        view = self._snapshot.view
        sender, receiver = view.members[hop.sender], view.members[hop.receiver]
        cost, rate = self.pair(hop.sender, hop.receiver)
        ends = ((receiver, sender), (sender, receiver))
        latencies = [self._cells[key].latency for key in ends if key in self._cells]
        known = [latency_us(code) / 1000 for code in latencies if code != CODE_UNKNOWN]
        return HopStatus(
            sender=self._snapshot.name(hop.sender),
            receiver=self._snapshot.name(hop.receiver),
            rate=rate,
            latency_ms=known[0] if known else None,
            carries=hop.parts / self._total_weight,
            percent=100 * cost * hop.parts / self._total_weight / self._longest_ns,
            stripes=hop.stripes,
        )

    def _load(self, node: int) -> LoadStatus:
        network = self._network
        up, down = (
            self._link_loads.get((part, node))
            for part in (NetworkPart.UPLINK, NetworkPart.DOWNLINK)
        )
        return LoadStatus(
            node=self._snapshot.name(node),
            up=self._capacity(node, network.upload[node], is_up=True),
            down=self._capacity(node, network.download[node], is_up=False),
            sends=0.0 if up is None else up.parts / up.total,
            receives=0.0 if down is None else down.parts / down.total,
            up_percent=self._percent(up),
            down_percent=self._percent(down),
            place=1 + sum(1 for cost in network.cost if cost > network.cost[node]),
        )

    def _percent(self, load: LinkLoad | None) -> float:
        return 0.0 if load is None else 100 * load.busy_ns / self._longest_ns

    def pair(self, sender: int, receiver: int) -> tuple[int, RateStatus]:
        """Return a link's own cost in ns per MiB, and its bandwidth with source and age."""
        network, members = self._network, self._snapshot.view.members
        cell = self._cells.get((members[receiver], members[sender]))
        sites = network.cuts.site_of[sender], network.cuts.site_of[receiver]
        cost = network.cuts.costs[sites[0]][sites[1]]
        if cost and (
            cell is None or cell.cost == CODE_UNKNOWN or cost != cost_ns_per_mib(cell.cost)
        ):
            cut_cell = self._cut_cells.get((*sites, cost))
            return cost, RateStatus(mbit_of_ns(cost), SHARED, self._age_ms(cut_cell))
        if cell is not None and cell.cost != CODE_UNKNOWN:
            cost = cost_ns_per_mib(cell.cost)
            return cost, RateStatus(mbit_of_ns(cost), _SOURCES[cell.source], self._age_ms(cell))
        cost = max(network.upload[sender], network.download[receiver])
        return cost, RateStatus(mbit_of_ns(cost), ASSUMED, None)

    def _capacity(self, node: int, cost: int, *, is_up: bool) -> RateStatus:
        """Return a node's uplink or downlink bandwidth with its source and age."""
        mbit = mbit_of_ns(cost)
        if self._network.is_cpu_bound:
            return RateStatus(mbit, PROCESSOR, None)
        me = self._snapshot.view.members[node]
        node_cell = self._cells.get((me, me))
        if node_cell is not None:
            code, source = (
                (node_cell.sent_cost, node_cell.sent_source)
                if is_up
                else (node_cell.cost, node_cell.source)
            )
            if code != CODE_UNKNOWN and cost_ns_per_mib(code) == cost:
                return RateStatus(mbit, _SOURCES[source], self._age_ms(node_cell))
        for cell in self._snapshot.view.links:
            end = cell.peer if is_up else cell.writer
            is_measured = end == me and not cell.is_node_cell and cell.cost != CODE_UNKNOWN
            if is_measured and cost_ns_per_mib(cell.cost) == cost:
                return RateStatus(mbit, BEST_PAIR, self._age_ms(cell))
        return RateStatus(mbit, ASSUMED, None)

    def _newest_cut_cells(self) -> dict[tuple[int, int, int], LinkCell]:
        """Return the newest cell for each (sender site, receiver site, cost) across a cut."""
        view, site_of = self._snapshot.view, self._network.cuts.site_of
        position = {node: place for place, node in enumerate(view.members)}
        newest: dict[tuple[int, int, int], tuple[int, LinkCell]] = {}
        for cell, entry_index in zip(view.links, view.link_updated_at, strict=True):
            one, other = site_of[position[cell.peer]], site_of[position[cell.writer]]
            if one != other and cell.cost != CODE_UNKNOWN:
                key = one, other, cost_ns_per_mib(cell.cost)
                if key not in newest or newest[key][0] < entry_index:
                    newest[key] = entry_index, cell
        return {key: cell for key, (_, cell) in newest.items()}

    def _age_ms(self, cell: LinkCell | None) -> int | None:
        if cell is None:
            return None
        age_us = self._snapshot.ages_us.get((cell.writer, cell.peer))
        return None if age_us is None else age_us // 1000
