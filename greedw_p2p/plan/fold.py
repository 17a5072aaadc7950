"""Folding the log into the view: what one entry changes in what the next is planned from."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Final

from greedw_p2p.config import Config
from greedw_p2p.ids import EntryIndex, NodeId
from greedw_p2p.jobs.spec import Shares
from greedw_p2p.limits import MIB
from greedw_p2p.links.cell import LinkCell
from greedw_p2p.links.table import LinkTable
from greedw_p2p.plan.alone import (
    LOST_PERCENT_MAX,
    SHARED_LOST_PERCENT_MAX,
    Ahead,
    alone_after,
    lost_by_sharing,
    surplus_after,
    sustained,
    sustained_percent,
    times_alone,
)
from greedw_p2p.plan.choice import choose, decide
from greedw_p2p.plan.costs.network import Network, keep_network, network_of
from greedw_p2p.plan.crew import Crew, Links, crew_after, crew_of, is_quorum
from greedw_p2p.plan.followers import Handing
from greedw_p2p.plan.shares.allocation import grains_of, makespan_ns, of_grains, paces_of, split
from greedw_p2p.plan.shares.speeds import fold_speeds
from greedw_p2p.view import Group, RoundReport, Speed, Stripe, Traffic, View, ViewDelta

GAIN_SHARES_PERCENT: Final = 3
"""Moving shares must shorten the round's computation by at least this much."""

UNEVEN_PERCENT: Final = 5
"""Nodes that cannot be told apart any more have the same share again, whatever there is to gain, if
theirs are further apart than this. They were told apart by the noise of the first rounds."""

AT_ONCE_PERCENT: Final = 25
"""Shares that gain as much hold from the next round on, others from the one after it. When an entry
is decided, nodes have begun the next round with the samples that were to be theirs. To lose that
took between a quarter of a round and a whole one; who knows a round ahead loses nothing."""


_Bases = tuple[tuple[Speed, ...], tuple[Speed, ...]]
"""The speeds that shares follow in this round, and in the next one."""


_EVERYBODY: Final = "everybody"
_HANDING: Final = "handing over"
"""The names by which all members are kept with a view, as a crew, and what states cost them."""


def genesis_view(config: Config) -> View:
    """Return the view from which entry 1 is planned, when nothing has been measured."""
    members = tuple(sorted(config.nodes))
    traffic = Traffic()
    stripes = decide(members, (), traffic, ())
    return View(EntryIndex(1), members, (), (), (), (), (), traffic, stripes)


def next_view(
    view: View, config: Config, delta: ViewDelta, traffic: Traffic, ahead: Ahead | None = None
) -> View:
    """Return the view after an entry with this config and delta. Pure, integers only.

    ``traffic`` is what the rounds after the entry sum, ``ahead`` what is left of their job.
    """
    members = tuple(sorted(config.nodes))
    same_members = members == view.members
    links, since = view.links, view.since
    if delta.links or not same_members:
        links, since = _fold_links(view, delta.links, members)
    same_links = links == view.links and same_members
    network = network_of(view) if same_links else Network.of(members, links, since)
    # What a sample of one job takes says nothing of another's.
    same_job = traffic == view.traffic
    speeds = fold_speeds(view.speeds if same_job else (), delta.reports, members)
    stripes = view.stripes
    if not same_links or not same_job:
        known = stripes if same_members and same_job else ()
        stripes = choose(network, traffic, known, view.root)
    # What is kept there holds for these costs; whatever else it depends on it checks itself.
    kept = dict(view.derived) if same_links else {}
    before = view if same_job else None
    who = _Who()
    if traffic.units:
        found = Links(links, since, kept, are_new=not same_links)
        everybody = _everybody(stripes, network, traffic, kept)
        who = _who_trains(before, config, everybody, found, speeds, delta.reports, traffic, ahead)
    working = members if who.group is None else who.group.nodes
    bases: _Bases = ((), ())  # without any speeds, shares are equal
    if traffic.shares is Shares.ADAPTIVE:
        shared = bases if before is None else (before.basis, before.next_basis)
        bases = _decide_bases(shared, speeds, delta.reports, working, traffic)
    index = EntryIndex(view.entry + 1)
    after = View(
        index,
        members,
        links,
        since,
        speeds,
        *bases,
        traffic,
        stripes,
        who.alone,
        who.surplus_ns,
        who.group,
        who.sustained_percent,
        who.lost_percent,
    )
    after.derived.update(kept)
    keep_network(after, network)
    return after


def preferred_root(view: View) -> NodeId:
    """Return the node that should lead: who trains alone, else the root of the first stripe.

    That is near the latency centre of those who train together.
    """
    if view.alone is not None:
        return view.alone
    return view.root if view.group is None else view.group.root


@dataclass(frozen=True, slots=True)
class _Who:
    """Who trains from now on, as a view says it."""

    alone: NodeId | None = None
    surplus_ns: int | None = None
    group: Group | None = None
    sustained_percent: int = 0
    lost_percent: int = 0


def _who_trains(
    view: View | None,
    config: Config,
    everybody: Crew,
    links: Links,
    speeds: tuple[Speed, ...],
    reports: Sequence[RoundReport],
    traffic: Traffic,
    ahead: Ahead | None,
) -> _Who:
    """Compare all members, fewer of them, and one alone; ``view`` is the job's until now, if any.

    What rounds take beyond expectation is that of those who have trained together until now.
    """
    was_alone, surplus_ns, group, percent, lost = None, None, None, 0, 0
    if view is not None:
        was_alone, surplus_ns, group = view.alone, view.surplus_ns, view.group
        percent, lost = view.sustained_percent, view.lost_percent
        if {speed.node for speed in speeds} - {speed.node for speed in view.speeds}:
            surplus_ns = None  # rounds were counted on a member that took no part in them
        if was_alone is not None:
            percent = percent or sustained_percent(view.speeds, speeds, traffic.alone_units)
    if view is None or was_alone is not None:  # else all have just shown how fast they are
        speeds = sustained(speeds, percent)
    crew = everybody
    if group is not None and group.nodes != everybody.nodes and is_quorum(config, group.nodes):
        crew = crew_of(group, links, traffic)
    due_ns = crew.due_ns(speeds, traffic)
    surplus_ns = surplus_after(surplus_ns, reports, due_ns, is_alone=was_alone is not None)
    if traffic.fewer_units:
        crew = crew_after(crew, everybody, links, speeds, traffic, surplus_ns, config)
    takes_ns = crew.takes_ns(speeds, traffic, surplus_ns)
    uploads = everybody.network.upload
    handing = () if ahead is None else _handing(everybody.network, config, links, ahead, reports)
    ways = everybody.nodes, speeds, traffic, takes_ns
    alone = alone_after(was_alone, *ways, uploads, handing, is_measured=surplus_ns is not None)
    group = None if crew.nodes == everybody.nodes else Group(crew.nodes, crew.stripes)
    stays = _Who(was_alone, surplus_ns, group, percent)
    if len(everybody.nodes) == 1:
        return replace(stays, alone=alone)
    times = times_alone(everybody.nodes, speeds, traffic) if traffic.alone_units else {}
    if view is None:
        return replace(stays, alone=alone)
    if was_alone is None:
        if times:
            lost = lost_by_sharing(lost, reports, crew.due_ns(speeds, traffic), min(times.values()))
            if alone is None or lost < SHARED_LOST_PERCENT_MAX:
                return replace(stays, lost_percent=lost)
    # What other reports tell counts at once: a newcomer's speed, what a host allows.
    elif was_alone in times and alone != was_alone and all(r.lone_rounds for r in reports):
        better_ns = takes_ns if alone is None else times[alone]
        lost += max(100 - 100 * better_ns // times[was_alone], 0) if reports else 0
        if lost < LOST_PERCENT_MAX:
            return replace(stays, lost_percent=lost)
    return replace(stays, alone=alone)


def _handing(
    network: Network, config: Config, links: Links, ahead: Ahead, reports: Sequence[RoundReport]
) -> list[int]:
    """Return what it costs each member to hand over the last state, for each round until then.

    The result is wanted where the job was started: nobody waits until that node hands it over.
    """
    rounds = max(ahead.rounds, 1)
    origins = {report.node for report in reports if report.is_origin}
    return [
        0 if node in origins else ns * (ahead.state_bytes // rounds) // MIB
        for node, ns in _handing_costs(network, config, links).items()
    ]


def _handing_costs(network: Network, config: Config, links: Links) -> dict[NodeId, int]:
    """Return how long it takes until a quorum has a MiB from each member."""
    known = links.kept.get(_HANDING)
    if not isinstance(known, Handing) or known.senior != config.nodes[0]:
        known = links.kept[_HANDING] = Handing.of(network, config.nodes[0])
    return dict(zip(network.nodes, known.ns_per_mib, strict=True))


def _everybody(
    stripes: tuple[Stripe, ...], network: Network, traffic: Traffic, kept: dict[str, object]
) -> Crew:
    """Return all members as a crew; that is worked out once for the same stripes and costs."""
    known = kept.get(_EVERYBODY)
    if isinstance(known, Crew) and (known.stripes, known.nbytes) == (stripes, traffic.nbytes):
        return known
    made = kept[_EVERYBODY] = Crew.along(stripes, network, traffic)
    return made


def _fold_links(
    view: View, news: tuple[LinkCell, ...], members: tuple[NodeId, ...]
) -> tuple[tuple[LinkCell, ...], tuple[EntryIndex, ...]]:
    """Return the cells among the members, and for each since when its costs hold."""
    table = LinkTable(view.links)
    table.merge(news)
    links = table.newer_than((), members)
    before = {
        (cell.writer, cell.peer): (cell.cost, cell.sent_cost, entry)
        for cell, entry in zip(view.links, view.since, strict=True)
    }
    since: list[EntryIndex] = []
    for cell in links:
        cost, sent_cost, entry = before.get((cell.writer, cell.peer), (None, None, view.entry))
        same = (cost, sent_cost) == (cell.cost, cell.sent_cost)
        since.append(entry if same else view.entry)
    return links, tuple(since)


# -- shares ----------------------------------------------------------------------------------------


def _decide_bases(
    before: _Bases,
    speeds: tuple[Speed, ...],
    reports: Iterable[RoundReport],
    members: tuple[NodeId, ...],
    traffic: Traffic,
) -> _Bases:
    """Return the speeds that shares, of whole grains, follow now, and in the round after this.

    What a host allows counts at once, whatever there is to gain.
    """
    present = frozenset(members)
    now_known, kept = (tuple(s for s in basis if s.node in present) for basis in before)
    units = sum(report.units for report in reports if report.node in present)
    if not units:
        return now_known, kept
    allowed = {speed.node: speed.allowed_percent for speed in kept}
    if any(speed.allowed_percent != allowed.get(speed.node, 100) for speed in speeds):
        return speeds, speeds
    grain, most = traffic.grain, traffic.most_percent
    grains = grains_of(units, grain)
    paces = paces_of(members, of_grains(speeds, grain))
    shares = split(paces_of(members, of_grains(kept, grain)), grains, most)
    now = makespan_ns(paces, shares)
    then = makespan_ns(paces, split(paces, grains, most))
    gain = (now - then) * 100
    if gain < GAIN_SHARES_PERCENT * now and not _are_uneven(paces, shares):
        return kept, kept
    return (speeds if gain >= AT_ONCE_PERCENT * now else kept), speeds


def _are_uneven(paces: Sequence[tuple[int, int]], shares: Sequence[int]) -> bool:
    """Tell whether nodes of one pace have shares that are not all but the same."""
    of_pace: dict[tuple[int, int], list[int]] = {}
    for pace, share in zip(paces, shares, strict=True):
        of_pace.setdefault(pace, []).append(share)
    return any(
        100 * (max(alike) - min(alike) - 1) > UNEVEN_PERCENT * max(alike)
        for alike in of_pace.values()
    )
