"""The fold: derive the next view from the current view and a committed entry."""

from collections.abc import Iterable, Sequence
from typing import Final

from greedw_p2p.config import Config
from greedw_p2p.ids import EntryIndex, NodeId
from greedw_p2p.jobs.spec import Shares
from greedw_p2p.links.cell import LinkCell
from greedw_p2p.links.table import LinkTable
from greedw_p2p.plan.active_set import ActiveSet, Links
from greedw_p2p.plan.choice import choose, decide
from greedw_p2p.plan.costs.network import Network, keep_network, network_of
from greedw_p2p.plan.mode import ModeState, RemainingWork, next_mode
from greedw_p2p.plan.shares.allocation import grains_of, makespan_ns, of_grains, paces_of, split
from greedw_p2p.plan.shares.speeds import fold_speeds
from greedw_p2p.view import RoundReport, Speed, Traffic, View, ViewDelta

GAIN_SHARES_PERCENT: Final = 3
"""Minimum reduction of a round's compute time for which shares are rebalanced."""

UNEVEN_PERCENT: Final = 5
"""Share difference above which nodes of indistinguishable speed get equal shares again, regardless
of the gain. Such differences come from the noise of the first rounds."""

AT_ONCE_PERCENT: Final = 25
"""Minimum gain for which new shares apply in the next round instead of the one after it.

When an entry is chosen, nodes have already started the next round speculatively with their expected
samples. Discarding that work was measured at 25 % to 100 % of a round. With one round of notice
nothing is discarded.
"""


_Bases = tuple[tuple[Speed, ...], tuple[Speed, ...]]
"""The speeds that determine the shares of this round and of the next one."""


def genesis_view(config: Config) -> View:
    """Return the view from which entry 1 is planned. It has no measurements."""
    members = tuple(sorted(config.nodes))
    traffic = Traffic()
    stripes = decide(members, (), traffic, ())
    return View(EntryIndex(1), members, (), (), (), (), (), traffic, stripes)


def next_view(
    view: View,
    config: Config,
    delta: ViewDelta,
    traffic: Traffic,
    remaining: RemainingWork | None = None,
) -> View:
    """Return the view after an entry with this config and delta. Pure, integers only.

    ``traffic`` describes the rounds after the entry, and ``remaining`` the rest of their job.
    """
    members = tuple(sorted(config.nodes))
    same_members = members == view.members
    links, since = view.links, view.since
    if delta.links or not same_members:
        links, since = _fold_links(view, delta.links, members)
    same_links = links == view.links and same_members
    network = network_of(view) if same_links else Network.of(members, links, since)
    # Speeds measured for one job do not apply to another.
    same_job = traffic == view.traffic
    speeds = fold_speeds(view.speeds if same_job else (), delta.reports, members)
    stripes = view.stripes
    if not same_links or not same_job:
        known = stripes if same_members and same_job else ()
        stripes = choose(network, traffic, known, view.root)
    # Cached values are valid for these link costs; each one checks its other inputs itself.
    kept = dict(view.derived) if same_links else {}
    before = view if same_job else None
    mode = ModeState()
    if traffic.units:
        found = Links(links, since, kept, are_new=not same_links)
        everybody = found.cached(
            "all members", (stripes, traffic), lambda: ActiveSet.along(stripes, network, traffic)
        )
        mode = next_mode(
            before, config, everybody, found, speeds, delta.reports, traffic, remaining
        )
    working = members if mode.group is None else mode.group.nodes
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
        mode.solo,
        mode.surplus_ns,
        mode.group,
        mode.sustained_percent,
        mode.lost_percent,
    )
    after.derived.update(kept)
    keep_network(after, network)
    return after


def preferred_root(view: View) -> NodeId:
    """Return the preferred leader: the solo trainer, else the root of the first stripe.

    That root is near the latency center of the active set.
    """
    if view.alone is not None:
        return view.alone
    return view.root if view.group is None else view.group.root


def _fold_links(
    view: View, news: tuple[LinkCell, ...], members: tuple[NodeId, ...]
) -> tuple[tuple[LinkCell, ...], tuple[EntryIndex, ...]]:
    """Return the cells among the members, and the entry at which each cost last changed."""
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
    """Return the speeds that determine the shares of the next round and the one after it.

    Shares are whole micro-batches. A changed CPU limit applies immediately, regardless of the gain.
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
    """Return whether nodes with equal timings differ in share by over ``UNEVEN_PERCENT``."""
    of_pace: dict[tuple[int, int], list[int]] = {}
    for pace, share in zip(paces, shares, strict=True):
        of_pace.setdefault(pace, []).append(share)
    return any(
        100 * (max(alike) - min(alike) - 1) > UNEVEN_PERCENT * max(alike)
        for alike in of_pace.values()
    )
