"""The fold: apply a committed entry to the current view to derive the next view.

This is the adaptation of GreedW (Wang et al., 2024): each entry's measurements can change the
tree and the shares of the next round.
"""

from typing import Final

import msgspec

from greedw_p2p.config import Config
from greedw_p2p.description.mode import Shares
from greedw_p2p.ids import EntryIndex, NodeId
from greedw_p2p.links.cell import LinkCell
from greedw_p2p.links.table import LinkTable
from greedw_p2p.plan.active_set import ActiveSet, Links
from greedw_p2p.plan.costs.broadcast import rounding_signatures_of
from greedw_p2p.plan.costs.network import Network, cache_network, network_of
from greedw_p2p.plan.mode import ModeState, RemainingWork, next_mode
from greedw_p2p.plan.shares.allocation import compute_ns, round_shares
from greedw_p2p.plan.shares.rebalancing import next_share_speeds
from greedw_p2p.plan.shares.speeds import fold_speeds
from greedw_p2p.plan.stripe_selection import select_for_network, select_stripes
from greedw_p2p.plan.view import Speed, View, ViewDelta, Workload

PLAN_GAIN_PERCENT: Final = 3
"""Part of a round's compute time that a new plan or leader must save, besides its own cost."""

PLAN_CHANGE_NS: Final = 100_000_000
PLAN_CHANGE_ROUND_TRIPS: Final = 8
"""The cost of a new plan: its connections need a TLS handshake and TCP's slow start."""


def genesis_view(config: Config) -> View:
    """Return the view from which entry 1 is planned. It has no measurements."""
    members = tuple(sorted(config.nodes))
    workload = Workload()
    stripes = select_stripes(members, (), workload, ())
    return View(EntryIndex(1), members, (), (), (), (), (), workload, stripes)


def next_view(
    view: View,
    config: Config,
    delta: ViewDelta,
    workload: Workload,
    remaining: RemainingWork | None = None,
) -> View:
    """Return the view after an entry with this config and delta.

    The function is pure and uses only integers, so every node gets the same view. ``workload``
    describes the rounds after the entry, and ``remaining`` is the job's remaining work.
    """
    members = tuple(sorted(config.nodes))
    same_members = members == view.members
    links, link_updated_at = view.links, view.link_updated_at
    if delta.links or not same_members:
        links, link_updated_at = _fold_links(view, delta.links, members)
    same_links = links == view.links and same_members
    network = network_of(view) if same_links else Network.of(members, links, link_updated_at)
    # Speeds measured for one job do not apply to another.
    same_job = workload.is_same_job(view.workload)
    workload = _with_rounding_signatures(
        workload, view.workload if same_job else None, delta, members
    )
    reports = delta.reports
    earlier_speeds = view.speeds if same_job else ()
    speeds = fold_speeds(earlier_speeds, reports, members, delta.timings, workload.units)
    stripes, min_gain_ns = view.stripes, 0
    if not same_links or not same_job:
        previous_stripes = stripes if same_members and same_job else ()
        if previous_stripes:
            units = workload.units or sum(report.units for report in reports)
            min_gain_ns = _min_gain_ns(network, compute_ns(view, units), remaining)
        stripes = select_for_network(network, workload, previous_stripes, view.root, min_gain_ns)
    # Cached values are valid for these link costs; each one checks its other inputs itself.
    cache = dict(view.derived) if same_links else {}
    before = view if same_job else None
    share_speeds = _share_speeds(before, speeds, delta, members, workload)
    mode = ModeState()
    if workload.units:
        member_links = Links(links, link_updated_at, cache, not same_links, min_gain_ns)
        all_members = member_links.cached(
            "all members",
            (stripes, workload),
            lambda: ActiveSet.with_stripes(stripes, network, workload),
        )
        mode = next_mode(
            before,
            config,
            all_members,
            member_links,
            speeds,
            share_speeds,
            reports,
            workload,
            remaining,
        )
    if mode.solo is not None and mode.solo != (before and before.solo_trainer):
        # The trainer then stays the leader if the job returns to rounds.
        stripes = select_for_network(network, workload, stripes, mode.solo)
    index = EntryIndex(view.entry + 1)
    after = View(
        index,
        members,
        links,
        link_updated_at,
        speeds,
        share_speeds,
        (),
        workload,
        stripes,
        mode.solo,
        mode.prediction_error_ns,
        mode.active_set,
        mode.sustained_percent,
        lost_ns=mode.lost_ns,
        steps=mode.steps,
    )
    after.derived.update(cache)
    cache_network(after, network)
    return after


def preferred_root(view: View) -> NodeId:
    """Return the preferred leader: the solo trainer, else the root of the first stripe.

    That root is near the latency center of the active set. A round starts when its leader has
    applied the previous result, so a root that is slow at this gives way to the fastest member.
    """
    if view.solo_trainer is not None:
        return view.solo_trainer
    root = view.root if view.active_set is None else view.active_set.root
    nodes = view.active_nodes
    if root not in nodes or not view.workload.units:
        return root
    shares = round_shares(nodes, view.share_speeds, view.workload, view.workload.units)
    known = ((ns, node) for ns, node in zip(shares.apply_ns, nodes, strict=True) if ns)
    fastest_ns, fastest = min(known, default=(0, root))
    delay_ns = shares.apply_ns[nodes.index(root)] - fastest_ns
    is_slow = delay_ns > max(fastest_ns, shares.makespan_ns * PLAN_GAIN_PERCENT // 100)
    return fastest if is_slow else root


def _share_speeds(
    before: View | None,
    speeds: tuple[Speed, ...],
    delta: ViewDelta,
    members: tuple[NodeId, ...],
    workload: Workload,
) -> tuple[Speed, ...]:
    if workload.shares is not Shares.ADAPTIVE:
        return ()  # without any speeds, shares are equal
    if before is None or before.solo_trainer is not None:
        return speeds
    standby = before.standby
    active = tuple(node for node in members if node not in standby + workload.excluded_nodes)
    return next_share_speeds(before.share_speeds, speeds, delta, active, workload)


def _min_gain_ns(network: Network, computing_ns: int, remaining: RemainingWork | None) -> int:
    """Return the time per round that a new plan or leader must save."""
    change_ns = PLAN_CHANGE_NS + PLAN_CHANGE_ROUND_TRIPS * 1_000 * int(network.hop_us.max())
    amortized_ns = 0 if remaining is None else change_ns // max(remaining.rounds, 1)
    return computing_ns * PLAN_GAIN_PERCENT // 100 + amortized_ns


def _with_rounding_signatures(
    workload: Workload, before: Workload | None, delta: ViewDelta, members: tuple[NodeId, ...]
) -> Workload:
    """Return the workload with the delta's signatures, or else with the job's earlier ones."""
    newest = delta.rounding_signatures or (None if before is None else before.rounding_signatures)
    if newest is None or not workload.nbytes:
        return workload
    rounding_signatures = rounding_signatures_of(newest.by_node(), members, newest.parameter_bytes)
    return msgspec.structs.replace(workload, rounding_signatures=rounding_signatures)


def _fold_links(
    view: View, updates: tuple[LinkCell, ...], members: tuple[NodeId, ...]
) -> tuple[tuple[LinkCell, ...], tuple[EntryIndex, ...]]:
    """Return the cells among the members, and the entry at which each cost last changed."""
    table = LinkTable(view.links)
    table.merge(updates)
    links = table.newer_than((), members)
    before = {
        (cell.writer, cell.peer): (cell.cost, cell.sent_cost, entry)
        for cell, entry in zip(view.links, view.link_updated_at, strict=True)
    }
    link_updated_at: list[EntryIndex] = []
    for cell in links:
        cost, sent_cost, entry = before.get((cell.writer, cell.peer), (None, None, view.entry))
        same = (cost, sent_cost) == (cell.cost, cell.sent_cost)
        link_updated_at.append(entry if same else view.entry)
    return links, tuple(link_updated_at)
