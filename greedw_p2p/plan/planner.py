"""The plan of one attempt: a pure function of the view, the participants and the sizes."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Final, TypeAlias

import numpy as np

from greedw_p2p.ids import NodeId
from greedw_p2p.limits import MIB
from greedw_p2p.plan.active_set import links_of
from greedw_p2p.plan.choice import led_by
from greedw_p2p.plan.costs.bounds import bound_ns_per_mib
from greedw_p2p.plan.costs.network import Network, network_of
from greedw_p2p.plan.costs.rooted import reaching, uses_any
from greedw_p2p.plan.costs.sizes import chunk_bytes_of, send_buffers_of, window_chunks_of
from greedw_p2p.plan.plan import Plan
from greedw_p2p.plan.prediction import loads_of, predicted_ns
from greedw_p2p.plan.shares.allocation import spans_after
from greedw_p2p.plan.trees.stripes import even_stripes
from greedw_p2p.plan.trees.tree import build_tree
from greedw_p2p.view import Stripe, View

AVOIDED_NS_PER_MIB: Final = 1 << 48
"""Cost of an avoided edge during the tree search; it exceeds every real link cost."""

_Ranks: TypeAlias = frozenset[tuple[int, int]]
"""Pairs of node ranks, each in both directions."""


def make_plan(
    view: View,
    participants: Iterable[NodeId],
    units: int,
    gradient_bytes: int,
    root: NodeId | None = None,
    *,
    before: Sequence[Iterable[NodeId]] = (),
    avoid: Iterable[tuple[NodeId, NodeId]] = (),
    star: bool = False,
) -> Plan:
    """Return the plan of an attempt at the view's entry.

    Args:
        view: the agreed view.
        participants: at least one member of the view, in any order.
        units: the round's work units. They are allocated by speed, in micro-batches of the size
            that the view's traffic specifies.
        gradient_bytes: the size of the reduced vector; 0 if only metrics are reduced.
        root: the leader, which must be the root of tree 0; None for the tree's preferred root.
        before: the participants of the earlier attempts at this entry whose shares are kept, oldest
            first. Each list is a subset of the previous one, and ``participants`` is a subset of
            the last.
        avoid: pairs that must not be a tree edge, unless no spanning tree exists without them.
        star: whether all nodes send directly to the root, as far as ``avoid`` allows.
    """
    nodes = tuple(sorted(participants))
    assert nodes, "a plan needs participants"
    network, in_force = _agreed(view, nodes)
    avoided = _ranked(nodes, avoid)
    if star and root is not None:
        stripes = _one(_reaching(network, nodes.index(root), avoided))
    elif in_force and not _uses_any(in_force, avoided):
        stripes = in_force
    else:
        stripes = _one(_fresh_tree(network, avoided))
    if root is not None:
        stripes = led_by(stripes, nodes.index(root))
    figures = _figures(view, stripes, network, gradient_bytes, are_kept=bool(in_force))
    return Plan(
        entry=view.entry,
        view_digest=view.digest(),
        nodes=nodes,
        stripes=stripes,
        spans=spans_after(
            (*(tuple(nodes) for nodes in before), nodes),
            units,
            view.basis,
            view.traffic.grain,
            view.traffic.most_percent,
        ),
        chunk_bytes=figures.chunk_bytes,
        window_chunks=figures.window_chunks,
        send_buffers=figures.send_buffers,
        predicted_ns=figures.predicted_ns,
        bound_ns=figures.bound_ns,
    )


def _agreed(view: View, nodes: tuple[NodeId, ...]) -> tuple[Network, tuple[Stripe, ...]]:
    """Return the network of these members, and the view's stripes for them, if it has any."""
    if nodes == view.members:
        return network_of(view), view.stripes
    if view.group is not None and nodes == view.group.nodes:
        return links_of(view).among(nodes), view.group.stripes
    return Network.of(nodes, view.links, view.since), ()


@dataclass(frozen=True, slots=True)
class _Figures:
    """The parameters of a plan that depend only on its stripes, link costs and size."""

    nodes: tuple[NodeId, ...]
    stripes: tuple[Stripe, ...]
    chunk_bytes: int
    window_chunks: int
    send_buffers: tuple[int, ...]
    predicted_ns: int
    bound_ns: int


def _figures(
    view: View,
    stripes: tuple[Stripe, ...],
    network: Network,
    gradient_bytes: int,
    *,
    are_kept: bool,
) -> _Figures:
    """Return a plan's transfer parameters; those of the view's stripes are cached in the view."""
    key = f"transfer parameters of {gradient_bytes}"
    kept = view.derived.get(key)
    for_what = network.nodes, stripes
    if are_kept and isinstance(kept, _Figures) and (kept.nodes, kept.stripes) == for_what:
        return kept
    made = _make_figures(stripes, network, gradient_bytes)
    if are_kept:
        view.derived[key] = made
    return made


def _make_figures(stripes: tuple[Stripe, ...], network: Network, gradient_bytes: int) -> _Figures:
    chunk_bytes = chunk_bytes_of(network, gradient_bytes)
    load = loads_of(stripes, network).bottleneck_ns_per_mib(network)
    return _Figures(
        network.nodes,
        stripes,
        chunk_bytes,
        window_chunks_of(network, stripes, load, chunk_bytes),
        send_buffers_of(network, stripes, load, chunk_bytes, gradient_bytes),
        predicted_ns(stripes, network, gradient_bytes, chunk_bytes),
        bound_ns_per_mib(network) * gradient_bytes // MIB,
    )


def _one(parents: tuple[int, ...]) -> tuple[Stripe, ...]:
    """Return a single stripe along one tree."""
    return even_stripes([(parents, parents)])


def _ranked(nodes: Sequence[NodeId], pairs: Iterable[tuple[NodeId, NodeId]]) -> _Ranks:
    """Convert pairs of nodes to pairs of ranks, each in both directions."""
    rank = {node: index for index, node in enumerate(nodes)}
    known = [(rank[a], rank[b]) for a, b in pairs if a in rank and b in rank]
    return frozenset(known) | frozenset((b, a) for a, b in known)


def _uses_any(stripes: Iterable[Stripe], avoided: _Ranks) -> bool:
    return bool(avoided) and any(
        uses_any(tree.parents, avoided) for stripe in stripes for tree in (stripe.up, stripe.down)
    )


def _reaching(network: Network, root: int, avoided: _Ranks) -> tuple[int, ...]:
    """Return the shallowest tree without avoided pairs and, if possible, unreachable ones.

    The avoided pairs take precedence because they are current, while the view may be stale.
    """
    barred = avoided | {(one, other) for one, other in np.argwhere(network.shut).tolist()}
    tree = reaching(len(network), root, barred)
    return reaching(len(network), root, avoided) if uses_any(tree, barred) else tree


def _fresh_tree(network: Network, avoided: _Ranks) -> tuple[int, ...]:
    """Return a greedy tree for an attempt that cannot use the view's stripes."""
    if not avoided:
        return build_tree(network)
    slow_pair = network.slow_pair.copy()
    for one, other in sorted(avoided):
        slow_pair[one, other] = AVOIDED_NS_PER_MIB
    tree = build_tree(replace(network, slow_pair=slow_pair))
    # Greedy growth may miss a tree without the avoided edges; breadth-first search cannot.
    return _reaching(network, 0, avoided) if uses_any(tree, avoided) else tree
