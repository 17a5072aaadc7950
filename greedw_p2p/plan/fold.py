"""The fold: apply a committed entry to the current view to derive the next view."""

from collections.abc import Iterable, Sequence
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
from greedw_p2p.plan.shares.allocation import (
    count_micro_batches,
    makespan_ns,
    per_micro_batch,
    split,
    timings_of,
)
from greedw_p2p.plan.shares.speeds import fold_speeds
from greedw_p2p.plan.stripe_selection import select_for_network, select_stripes
from greedw_p2p.view import RoundReport, Speed, View, ViewDelta, Workload

REBALANCE_GAIN_PERCENT: Final = 3
"""Minimum reduction of a round's compute time for which shares are rebalanced."""

UNEVEN_PERCENT: Final = 5
"""Share difference above which nodes of indistinguishable speed get equal shares again, regardless
of the gain. Such differences come from the noise of the first rounds."""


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
    speeds = fold_speeds(view.speeds if same_job else (), delta.reports, members)
    stripes = view.stripes
    if not same_links or not same_job:
        previous_stripes = stripes if same_members and same_job else ()
        stripes = select_for_network(network, workload, previous_stripes, view.root)
    # Cached values are valid for these link costs; each one checks its other inputs itself.
    cache = dict(view.derived) if same_links else {}
    before = view if same_job else None
    mode = ModeState()
    if workload.units:
        member_links = Links(links, link_updated_at, cache, are_new=not same_links)
        all_members = member_links.cached(
            "all members",
            (stripes, workload),
            lambda: ActiveSet.with_stripes(stripes, network, workload),
        )
        mode = next_mode(
            before, config, all_members, member_links, speeds, delta.reports, workload, remaining
        )
    active_nodes = members if mode.active_set is None else mode.active_set.nodes
    share_speeds: tuple[Speed, ...] = ()  # without any speeds, shares are equal
    if workload.shares is Shares.ADAPTIVE:
        previous = view.share_speeds if same_job else ()
        share_speeds = _next_share_speeds(previous, speeds, delta.reports, active_nodes, workload)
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
        mode.switch_progress_percent,
        mode.lost_ns,
    )
    after.derived.update(cache)
    cache_network(after, network)
    return after


def preferred_root(view: View) -> NodeId:
    """Return the preferred leader: the solo trainer, else the root of the first stripe.

    That root is near the latency center of the active set.
    """
    if view.solo_trainer is not None:
        return view.solo_trainer
    return view.root if view.active_set is None else view.active_set.root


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


# -- shares ----------------------------------------------------------------------------------------


def _next_share_speeds(
    before: tuple[Speed, ...],
    speeds: tuple[Speed, ...],
    reports: Iterable[RoundReport],
    members: tuple[NodeId, ...],
    workload: Workload,
) -> tuple[Speed, ...]:
    """Return the speeds that determine the shares of the next round.

    Shares are whole micro-batches. A changed CPU limit applies immediately, regardless of the gain.
    """
    present = frozenset(members)
    current = tuple(speed for speed in before if speed.node in present)
    units = sum(report.units for report in reports if report.node in present)
    if not units:
        return current
    allowed = {speed.node: speed.allowed_percent for speed in current}
    if any(speed.allowed_percent != allowed.get(speed.node, 100) for speed in speeds):
        return speeds
    micro_batch_size, max_share_percent = workload.micro_batch_size, workload.max_share_percent
    micro_batches = count_micro_batches(units, micro_batch_size)
    timings = timings_of(members, per_micro_batch(speeds, micro_batch_size))
    shares = split(
        timings_of(members, per_micro_batch(current, micro_batch_size)),
        micro_batches,
        max_share_percent,
    )
    current_ns = makespan_ns(timings, shares)
    rebalanced_ns = makespan_ns(timings, split(timings, micro_batches, max_share_percent))
    gain = (current_ns - rebalanced_ns) * 100
    if gain < REBALANCE_GAIN_PERCENT * current_ns and not _are_uneven(timings, shares):
        return current
    return speeds


def _are_uneven(timings: Sequence[tuple[int, int]], shares: Sequence[int]) -> bool:
    """Return whether nodes with equal timings differ in share by over ``UNEVEN_PERCENT``."""
    shares_by_timing: dict[tuple[int, int], list[int]] = {}
    for timing, share in zip(timings, shares, strict=True):
        shares_by_timing.setdefault(timing, []).append(share)
    return any(
        100 * (max(similar) - min(similar) - 1) > UNEVEN_PERCENT * max(similar)
        for similar in shares_by_timing.values()
    )
