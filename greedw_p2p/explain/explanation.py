"""Plan explanation: the measurements behind the current plan, and the alternatives."""

import msgspec

from greedw_p2p.errors import DaemonError
from greedw_p2p.explain.link_load import Hop, NetworkPart, Strain, hops_of, strains_of
from greedw_p2p.explain.responses import (
    AlternativeStatus,
    ExplanationStatus,
    HopStatus,
    LoadStatus,
    RateStatus,
)
from greedw_p2p.explain.snapshot import (
    Survey,
    check_that_a_tree_joins_all,
    in_force,
    limit_status,
    plan_status,
)
from greedw_p2p.explain.what_if import alternatives, places
from greedw_p2p.ids import NodeId
from greedw_p2p.links.cell import CODE_UNKNOWN, LinkCell, Source
from greedw_p2p.links.scale import cost_ns_per_mib, latency_us, mbit_of_ns
from greedw_p2p.plan.choice import predict
from greedw_p2p.plan.trees.shape import form_of, in_words
from greedw_p2p.view import Stripe

_SOURCES = {Source.PROBE: "probe", Source.TRAFFIC: "traffic", Source.AT_LEAST: "at least"}
BEST_PAIR = "best pair"
SHARED = "shared"
ASSUMED = "assumed"
PROCESSOR = "processor"

_OF_NODES = {NetworkPart.UPLINK, NetworkPart.DOWNLINK}


def explain(survey: Survey, who: str | None) -> ExplanationStatus:
    """Explain the current plan, or only the parts that involve the member ``who``.

    Raises:
        DaemonError: the member is unknown or on standby, or no tree connects the members.
    """
    found = None if who is None else survey.find(who)
    if found is not None and found in survey.view.resting:
        raise DaemonError(
            f"{survey.names[found]} is on standby: the running job finishes sooner without it",
            hint="greedw status shows the round time with and without it",
        )
    survey = in_force(survey)
    view = survey.view
    check_that_a_tree_joins_all(survey, view)
    only = None if found is None else view.members.index(found)
    figures = _Figures(survey)
    return ExplanationStatus(
        entry=view.entry,
        node=None if only is None else survey.name(only),
        members=len(view.members),
        nbytes=survey.nbytes,
        is_idle=survey.is_idle,
        style=view.traffic.style,
        plan=plan_status(survey, view),
        hops=figures.hops(only),
        loads=figures.loads(only),
        places=() if only is None else _places(survey, only),
        alternatives=_alternatives(survey),
    )


def rates_between(survey: Survey, who: NodeId) -> dict[NodeId, tuple[RateStatus, RateStatus]]:
    """Return a member's bandwidth to and from each other member, according to the view."""
    figures, members = _Figures(survey), survey.view.members
    me = members.index(who)
    return {
        node: (figures.pair(me, rank)[1], figures.pair(rank, me)[1])
        for rank, node in enumerate(members)
        if rank != me
    }


def _alternatives(survey: Survey) -> tuple[AlternativeStatus, ...]:
    """Return the plans of every style, including the current plan, fastest first."""
    network, traffic = survey.network, survey.view.traffic
    present = _edges(survey.stripes)
    name = in_words(form_of(survey.stripes), len(survey.stripes))
    found: list[AlternativeStatus] = []
    for option, names in alternatives(network, traffic):
        if _edges(option.stripes) == present:
            name = ", ".join(names)
        else:
            named = ", ".join(names)
            found.append(_alternative(survey, named, option.stripes, option.predicted_ns))
    here = _alternative(survey, name, survey.stripes, predict(survey.stripes, network, traffic))
    here = msgspec.structs.replace(here, is_in_force=True)
    return tuple(sorted([here, *found], key=lambda other: other.predicted_ms))


def _places(survey: Survey, node: int) -> tuple[AlternativeStatus, ...]:
    """Return the plans that attach ``node`` to a different parent, fastest first."""
    busy = [0] * len(survey.network)
    for strain in strains_of(survey.stripes, survey.network):
        if strain.part in _OF_NODES:
            busy[strain.one] = max(busy[strain.one], strain.busy_ns)
    parents = sorted(range(len(busy)), key=lambda rank: (busy[rank], rank))
    found = places(survey.stripes, node, parents, survey.network, survey.view.traffic)
    has_children = any(
        node in (up for n, up in enumerate(tree.parents) if n != up)
        for stripe in survey.stripes
        for tree in (stripe.up, stripe.down)
    )
    leaf = "as a leaf " if has_children else ""
    return tuple(
        _alternative(
            survey,
            f"{leaf if place.is_leaf else ''}below {survey.name(place.parent)}",
            place.stripes,
            place.predicted_ns,
        )
        for place in found
    )


def _alternative(
    survey: Survey, name: str, stripes: tuple[Stripe, ...], predicted_ns: int
) -> AlternativeStatus:
    limit = limit_status(survey, stripes, survey.view, predicted_ns)
    return AlternativeStatus(name, len(stripes), predicted_ns / 1e6, limit)


def _edges(stripes: tuple[Stripe, ...]) -> list[list[tuple[int, int]]]:
    """Return a key that is equal for plans that differ only in roots and stripe order."""
    trees = [tree.parents for stripe in stripes for tree in (stripe.up, stripe.down)]
    return sorted(
        sorted((min(n, up), max(n, up)) for n, up in enumerate(tree) if n != up) for tree in trees
    )


# -- measurements -------------------------------------------------------------------------------


class _Figures:
    """The bandwidths that a plan is based on, each with its source and age."""

    def __init__(self, survey: Survey) -> None:
        self._survey = survey
        self._network = survey.network
        self._cells = {(cell.writer, cell.peer): cell for cell in survey.view.links}
        strains = strains_of(survey.stripes, survey.network)
        self._strains = {(strain.part, strain.one): strain for strain in strains}
        self._longest_ns = strains[0].busy_ns if strains else 1
        self._total = sum(stripe.weight for stripe in survey.stripes)
        self._words = self._newest_words()

    def hops(self, only: int | None) -> tuple[HopStatus, ...]:
        """Return the plan's transfers, restricted to those of rank ``only`` if it is given."""
        return tuple(
            self._hop(hop)
            for hop in hops_of(self._survey.stripes)
            if only is None or only in (hop.sender, hop.receiver)
        )

    def loads(self, only: int | None) -> tuple[LoadStatus, ...]:
        """Return the bandwidth and planned load of every node, or of rank ``only``."""
        wanted = range(len(self._network)) if only is None else (only,)
        return tuple(self._load(node) for node in wanted)

    def _hop(self, hop: Hop) -> HopStatus:
        view = self._survey.view
        sender, receiver = view.members[hop.sender], view.members[hop.receiver]
        cost, rate = self.pair(hop.sender, hop.receiver)
        ends = ((receiver, sender), (sender, receiver))
        latencies = [self._cells[key].latency for key in ends if key in self._cells]
        known = [latency_us(code) / 1000 for code in latencies if code != CODE_UNKNOWN]
        return HopStatus(
            sender=self._survey.name(hop.sender),
            receiver=self._survey.name(hop.receiver),
            rate=rate,
            latency_ms=known[0] if known else None,
            carries=hop.parts / self._total,
            percent=100 * cost * hop.parts / self._total / self._longest_ns,
            stripes=hop.stripes,
        )

    def _load(self, node: int) -> LoadStatus:
        network = self._network
        up, down = (
            self._strains.get((part, node)) for part in (NetworkPart.UPLINK, NetworkPart.DOWNLINK)
        )
        return LoadStatus(
            node=self._survey.name(node),
            up=self._capacity(node, network.upload[node], is_up=True),
            down=self._capacity(node, network.download[node], is_up=False),
            sends=0.0 if up is None else up.parts / up.total,
            receives=0.0 if down is None else down.parts / down.total,
            up_percent=self._percent(up),
            down_percent=self._percent(down),
            place=1 + sum(1 for cost in network.cost if cost > network.cost[node]),
        )

    def _percent(self, strain: Strain | None) -> float:
        return 0.0 if strain is None else 100 * strain.busy_ns / self._longest_ns

    def pair(self, sender: int, receiver: int) -> tuple[int, RateStatus]:
        """Return a link's own cost in ns per MiB, and its bandwidth with source and age."""
        network, members = self._network, self._survey.view.members
        cell = self._cells.get((members[receiver], members[sender]))
        sites = network.cuts.site_of[sender], network.cuts.site_of[receiver]
        cost = network.cuts.costs[sites[0]][sites[1]]
        if cost and (
            cell is None or cell.cost == CODE_UNKNOWN or cost != cost_ns_per_mib(cell.cost)
        ):
            word = self._words.get((*sites, cost))
            return cost, RateStatus(mbit_of_ns(cost), SHARED, self._age_ms(word))
        if cell is not None and cell.cost != CODE_UNKNOWN:
            cost = cost_ns_per_mib(cell.cost)
            return cost, RateStatus(mbit_of_ns(cost), _SOURCES[cell.source], self._age_ms(cell))
        cost = max(network.upload[sender], network.download[receiver])
        return cost, RateStatus(mbit_of_ns(cost), ASSUMED, None)

    def _capacity(self, node: int, cost: int, *, is_up: bool) -> RateStatus:
        """Return a node's uplink or downlink bandwidth with its source and age."""
        mbit = mbit_of_ns(cost)
        if self._network.is_fast:
            return RateStatus(mbit, PROCESSOR, None)
        me = self._survey.view.members[node]
        word = self._cells.get((me, me))
        if word is not None:
            code, source = (word.sent_cost, word.sent_source) if is_up else (word.cost, word.source)
            if code != CODE_UNKNOWN and cost_ns_per_mib(code) == cost:
                return RateStatus(mbit, _SOURCES[source], self._age_ms(word))
        for cell in self._survey.view.links:
            end = cell.peer if is_up else cell.writer
            is_told = end == me and not cell.is_of_node and cell.cost != CODE_UNKNOWN
            if is_told and cost_ns_per_mib(cell.cost) == cost:
                return RateStatus(mbit, BEST_PAIR, self._age_ms(cell))
        return RateStatus(mbit, ASSUMED, None)

    def _newest_words(self) -> dict[tuple[int, int, int], LinkCell]:
        """Return the newest cell for each (sender site, receiver site, cost) across a cut."""
        view, site_of = self._survey.view, self._network.cuts.site_of
        rank = {node: place for place, node in enumerate(view.members)}
        words: dict[tuple[int, int, int], tuple[int, LinkCell]] = {}
        for cell, since in zip(view.links, view.since, strict=True):
            one, other = site_of[rank[cell.peer]], site_of[rank[cell.writer]]
            if one != other and cell.cost != CODE_UNKNOWN:
                key = one, other, cost_ns_per_mib(cell.cost)
                if key not in words or words[key][0] < since:
                    words[key] = since, cell
        return {key: cell for key, (_, cell) in words.items()}

    def _age_ms(self, cell: LinkCell | None) -> int | None:
        if cell is None:
            return None
        age_us = self._survey.ages_us.get((cell.writer, cell.peer))
        return None if age_us is None else age_us // 1000
