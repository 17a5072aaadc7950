"""Hypothetical plans, tree positions and networks. Diagnostic only.

All functions are pure: they derive new views and stripes from the given ones.
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import msgspec
import numpy as np

from greedw_p2p.description.mode import PlanStyle
from greedw_p2p.ids import EntryIndex, Incarnation, NodeId
from greedw_p2p.links.cell import CODE_UNKNOWN, LinkCell, Source
from greedw_p2p.links.scale import code_of_cost, cost_ns_per_mib
from greedw_p2p.plan.costs.cuts import SLOW_PAIR_TENTHS
from greedw_p2p.plan.costs.network import Network, network_of
from greedw_p2p.plan.costs.rooted_trees import Parents, rerooted
from greedw_p2p.plan.stripe_selection import (
    ScoredCandidate,
    predict,
    scored_candidates,
    select_for_network,
)
from greedw_p2p.plan.trees.candidates import uses_unreachable_pairs
from greedw_p2p.plan.view import Speed, Stripe, Tree, View, Workload

PARENTS_MAX: Final = 32
"""Maximum number of alternative parents to try for a node, least loaded first."""


def alternatives(network: Network, traffic: Workload) -> list[tuple[ScoredCandidate, list[str]]]:
    """Return the distinct plans of every ``PlanStyle`` with all their names, fastest first."""
    plans: list[tuple[ScoredCandidate, list[str]]] = []
    for style in PlanStyle:
        if style is not PlanStyle.AUTO:
            for option in scored_candidates(network, Workload(traffic.nbytes, style)):
                _add_distinct(plans, option)
    return sorted(plans, key=lambda one: one[0].predicted_ns)


def _add_distinct(plans: list[tuple[ScoredCandidate, list[str]]], option: ScoredCandidate) -> None:
    for known, names in plans:
        if known.stripes == option.stripes:
            if option.name not in names:
                names.append(option.name)
            return
    plans.append((option, [option.name]))


# -- moving one node ----------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class TreePlacement:
    """A plan with one node moved below ``parent``, either as a leaf or with its subtree."""

    parent: int
    is_leaf: bool
    stripes: tuple[Stripe, ...]
    predicted_ns: int


def placements(
    stripes: Sequence[Stripe],
    node: int,
    parents: Sequence[int],
    network: Network,
    traffic: Workload,
) -> list[TreePlacement]:
    """Return the alternative tree positions of a node, fastest first.

    Args:
        stripes: the current plan.
        node: the position of the node to move.
        parents: the positions of the candidate parents, best first.
        network: the link costs.
        traffic: the payload of a round.
    """
    seen = [tuple(stripes)]
    results: list[TreePlacement] = []
    for parent in parents[:PARENTS_MAX]:
        for is_leaf, moved in _moves(stripes, node, parent):
            if moved not in seen and not uses_unreachable_pairs(moved, network):
                seen.append(moved)
                results.append(
                    TreePlacement(parent, is_leaf, moved, predict(moved, network, traffic))
                )
    return sorted(results, key=lambda place: place.predicted_ns)


def _moves(
    stripes: Sequence[Stripe], node: int, parent: int
) -> Iterator[tuple[bool, tuple[Stripe, ...]]]:
    if parent == node:
        return
    yield True, _with_trees(stripes, lambda tree: _leaf_below(tree, node, parent))
    trees = [tree.parents for stripe in stripes for tree in (stripe.up, stripe.down)]
    if not any(tree[node] == node or node in _path_to_root(tree, parent) for tree in trees):
        yield False, _with_trees(stripes, lambda tree: (*tree[:node], parent, *tree[node + 1 :]))


def _with_trees(
    stripes: Sequence[Stripe], change: Callable[[Parents], Parents]
) -> tuple[Stripe, ...]:
    return tuple(
        Stripe(stripe.weight, Tree(change(stripe.up.parents)), Tree(change(stripe.down.parents)))
        for stripe in stripes
    )


def _leaf_below(tree: Parents, node: int, parent: int) -> Parents:
    """Return the tree with ``node`` as a leaf of ``parent``.

    The node's children move to its former parent. If the node is the root, the tree is first
    rerooted at ``parent``.
    """
    rooted = rerooted(tree, parent) if tree[node] == node else tree
    old_parent = rooted[node]
    joined = [old_parent if up == node else up for up in rooted]
    joined[node] = parent
    return tuple(joined)


def _path_to_root(tree: Parents, node: int) -> list[int]:
    """Return the path from ``node`` to the root, inclusive."""
    path = [node]
    while tree[path[-1]] != path[-1]:
        path.append(tree[path[-1]])
    return path


# -- changing members and bandwidths ------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class AddedMachine:
    """A hypothetical member: its cost per MiB in each direction and per sample, in ns.

    ``unit_ns`` is 0 if no member's throughput is known to scale from.
    """

    node: NodeId
    mib_ns: int
    unit_ns: int


def hypothetical_view(
    view: View,
    dropped: Collection[NodeId],
    node_costs: Mapping[NodeId, int],
    added: Sequence[AddedMachine] = (),
) -> View:
    """Return the view after removing members, adding members and changing bandwidths.

    The result has the stripes that the planner would choose. The current stripes stay if the
    members are unchanged and no other plan is clearly better.

    Args:
        view: the current view.
        dropped: the members to remove; at least one must remain.
        node_costs: new costs by node, in nanoseconds per MiB in each direction.
        added: the machines to add.
    """
    members = tuple(
        sorted({node for node in view.members if node not in dropped} | {new.node for new in added})
    )
    present = frozenset(members)
    links, updated_at = _with_node_costs(view, node_costs)
    kept = [
        (cell, entry)
        for cell, entry in zip(links, updated_at, strict=True)
        if cell.writer in present and cell.peer in present
    ]
    for new in added:
        node_cell = _node_cell(None, new.node, code_of_cost(new.mib_ns))
        kept.append((node_cell, view.entry))
    kept += [(cell, view.entry) for cell in _unreachable_cells(added, outbound_only_members(view))]
    kept.sort(key=lambda item: (item[0].writer, item[0].peer))
    before = view.stripes if members == view.members else ()
    links, updated_at = tuple(cell for cell, _ in kept), tuple(entry for _, entry in kept)
    stripes = select_for_network(
        Network.of(members, links, updated_at), view.workload, before, view.root
    )
    return msgspec.structs.replace(
        view,
        members=members,
        links=links,
        link_updated_at=updated_at,
        speeds=_speeds_after(view, present, added),
        share_speeds=(),
        stripes=stripes,
        active_set=None,
    )


def outbound_only_members(view: View) -> tuple[NodeId, ...]:
    """Return the members that accept no inbound connections.

    Whether an added machine will accept connections is unknown. If some members accept none, the
    added machine is assumed to accept none either, so it has no link to those members. The result
    is empty if no member can connect to all others.
    """
    network = network_of(view)
    if not network.open_nodes:
        return ()
    blocked = {
        view.members[node] for node in np.flatnonzero(network.unreachable.any(axis=1)).tolist()
    }
    blocked |= {cell.writer for cell in view.links if cell.is_node_cell and cell.is_unreachable}
    return tuple(node for node in view.members if node in blocked)


def _unreachable_cells(
    added: Sequence[AddedMachine], outbound_only: Sequence[NodeId]
) -> Iterator[LinkCell]:
    """Yield cells that mark added machines unreachable from ``outbound_only`` and each other."""
    nodes = [new.node for new in added] if outbound_only else []
    for place, node in enumerate(nodes):
        for peer in (*outbound_only, *nodes[:place]):
            unknown = CODE_UNKNOWN, CODE_UNKNOWN
            yield LinkCell(node, peer, Incarnation(1), 0, *unknown, is_unreachable=True)


def _speeds_after(
    view: View, present: frozenset[NodeId], added: Sequence[AddedMachine]
) -> tuple[Speed, ...]:
    speeds = [speed for speed in view.speeds if speed.node in present]
    speeds += [Speed(new.node, new.unit_ns, 0, 0, 0) for new in added if new.unit_ns]
    return tuple(sorted(speeds))


def _with_node_costs(
    view: View, node_costs: Mapping[NodeId, int]
) -> tuple[tuple[LinkCell, ...], tuple[EntryIndex, ...]]:
    """Return the view's cells with new costs for some nodes, and each cell's entry index.

    The new cost goes into the node's own cell and into the links that the node limited. Links that
    are slow independently of the node, and links between sites, are unchanged.
    """
    network = network_of(view)
    position = {node: place for place, node in enumerate(view.members)}
    upload, download = list(network.upload), list(network.download)
    for node, cost in node_costs.items():
        upload[position[node]] = download[position[node]] = cost
    cells = {
        (c.writer, c.peer): (c, e) for c, e in zip(view.links, view.link_updated_at, strict=True)
    }
    for key, (cell, entry) in cells.items():
        if (
            cell.is_node_cell
            or cell.cost == CODE_UNKNOWN
            or not (key[0] in node_costs or key[1] in node_costs)
        ):
            continue
        sender, receiver = position[cell.peer], position[cell.writer]
        if not _is_link_limited(network, sender, receiver, cost_ns_per_mib(cell.cost)):
            cost = max(upload[sender], download[receiver])
            cells[key] = msgspec.structs.replace(cell, cost=code_of_cost(cost)), entry
    for node, cost in node_costs.items():
        cells[node, node] = (
            _node_cell(cells.get((node, node)), node, code_of_cost(cost)),
            view.entry,
        )
    return (
        tuple(cells[key][0] for key in sorted(cells)),
        tuple(cells[key][1] for key in sorted(cells)),
    )


def _is_link_limited(network: Network, sender: int, receiver: int, cost: int) -> bool:
    if network.cuts.site_of[sender] != network.cuts.site_of[receiver]:
        return True
    return cost * 10 >= max(network.upload[sender], network.download[receiver]) * SLOW_PAIR_TENTHS


def _node_cell(before: tuple[LinkCell, EntryIndex] | None, node: NodeId, code: int) -> LinkCell:
    if before is None:
        node_cell = LinkCell(node, node, Incarnation(1), 0, CODE_UNKNOWN, CODE_UNKNOWN)
    else:
        node_cell = before[0]
    source = Source.TRAFFIC
    return msgspec.structs.replace(
        node_cell, cost=code, sent_cost=code, source=source, sent_source=source
    )
