"""The plan of one attempt: a pure function of the view, the participants and the sizes."""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Final, TypeAlias

import numpy as np

from greedw_p2p.ids import NodeId
from greedw_p2p.limits import MIB
from greedw_p2p.plan.active_set import links_of
from greedw_p2p.plan.costs.bounds import bound_ns_per_mib
from greedw_p2p.plan.costs.network import Network, network_of
from greedw_p2p.plan.costs.rooted_trees import breadth_first_tree, uses_any_pair
from greedw_p2p.plan.costs.sizes import chunk_bytes_of, send_buffers_of, window_chunks_of
from greedw_p2p.plan.plan import Plan
from greedw_p2p.plan.prediction import loads_of, predicted_ns
from greedw_p2p.plan.shares.allocation import spans_for_attempt
from greedw_p2p.plan.stripe_selection import with_root
from greedw_p2p.plan.trees.stripes import even_stripes
from greedw_p2p.plan.trees.tree import build_tree
from greedw_p2p.plan.view import Stripe, View

AVOIDED_NS_PER_MIB: Final = 1 << 48
"""Cost of an avoided edge during the tree search; it exceeds every real link cost."""

_Positions: TypeAlias = frozenset[tuple[int, int]]
"""Pairs of node positions, each in both directions."""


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
    without_samples: Collection[NodeId] = (),
) -> Plan:
    """Return the plan of an attempt at the view's entry.

    Args:
        view: the agreed view.
        participants: at least one member of the view, in any order.
        units: the round's work units. They are allocated by speed, in micro-batches of the size
            that the view's workload specifies.
        gradient_bytes: the size of the reduced vector; 0 if only metrics are reduced.
        root: the leader, which must be the root of tree 0; None for the tree's preferred root.
        before: the participants of the earlier attempts at this entry whose shares are kept, oldest
            first. Each list is a subset of the previous one, and the last includes all
            participants that may get samples.
        avoid: pairs that must not be a tree edge, unless no spanning tree exists without them.
        star: whether all nodes send directly to the root, as far as ``avoid`` allows.
        without_samples: participants that only take part in the all-reduce; not all of them.
    """
    nodes = tuple(sorted(participants))
    assert nodes, "a plan needs participants"
    computing = tuple(node for node in nodes if node not in without_samples)
    network, agreed_stripes = _agreed_topology(view, nodes)
    avoided = _position_pairs(nodes, avoid)
    if star and root is not None:
        stripes = star_stripes(network, nodes.index(root), avoided)
    elif agreed_stripes and not _uses_any(agreed_stripes, avoided):
        stripes = agreed_stripes
    else:
        stripes = _single_stripe(_greedy_tree(network, avoided))
    if root is not None:
        stripes = with_root(stripes, nodes.index(root))
    parameters = _transfer_parameters(
        view, stripes, network, gradient_bytes, use_cache=bool(agreed_stripes)
    )
    return Plan(
        entry=view.entry,
        view_digest=view.digest(),
        nodes=nodes,
        stripes=stripes,
        spans=spans_for_attempt(
            (*(tuple(nodes) for nodes in before), computing),
            units,
            view.share_speeds,
            view.workload.micro_batch_size,
            view.workload.max_share_percent,
            view.workload.min_share,
        ),
        chunk_bytes=parameters.chunk_bytes,
        window_chunks=parameters.window_chunks,
        send_buffers=parameters.send_buffers,
        predicted_ns=parameters.predicted_ns,
        bound_ns=parameters.bound_ns,
    )


def _agreed_topology(view: View, nodes: tuple[NodeId, ...]) -> tuple[Network, tuple[Stripe, ...]]:
    """Return the network of these members, and the view's stripes for them, if it has any."""
    if nodes == view.members:
        return network_of(view), view.stripes
    if view.active_set is not None and nodes == view.active_set.nodes:
        return links_of(view).among(nodes), view.active_set.stripes
    return Network.of(nodes, view.links, view.link_updated_at), ()


@dataclass(frozen=True, slots=True)
class TransferParameters:
    """The parameters of a plan that depend only on its stripes, link costs and size."""

    nodes: tuple[NodeId, ...]
    stripes: tuple[Stripe, ...]
    chunk_bytes: int
    window_chunks: int
    send_buffers: tuple[int, ...]
    predicted_ns: int
    bound_ns: int


def _transfer_parameters(
    view: View,
    stripes: tuple[Stripe, ...],
    network: Network,
    gradient_bytes: int,
    *,
    use_cache: bool,
) -> TransferParameters:
    """Return a plan's transfer parameters, cached in the view if ``use_cache`` is set."""
    key = f"transfer parameters of {gradient_bytes}"
    cached = view.derived.get(key)
    inputs = network.nodes, stripes
    if (
        use_cache
        and isinstance(cached, TransferParameters)
        and (cached.nodes, cached.stripes) == inputs
    ):
        return cached
    parameters = transfer_parameters_of(stripes, network, gradient_bytes)
    if use_cache:
        view.derived[key] = parameters
    return parameters


def transfer_parameters_of(
    stripes: tuple[Stripe, ...], network: Network, gradient_bytes: int
) -> TransferParameters:
    """Return the chunk, window and buffer sizes of an all-reduce, and its predicted time."""
    chunk_bytes = chunk_bytes_of(network, gradient_bytes)
    load = loads_of(stripes, network).bottleneck_ns_per_mib(network)
    return TransferParameters(
        network.nodes,
        stripes,
        chunk_bytes,
        window_chunks_of(network, stripes, load, chunk_bytes),
        send_buffers_of(network, stripes, load, chunk_bytes, gradient_bytes),
        predicted_ns(stripes, network, gradient_bytes, chunk_bytes),
        bound_ns_per_mib(network) * gradient_bytes // MIB,
    )


def star_stripes(
    network: Network, root: int, avoided: _Positions = frozenset()
) -> tuple[Stripe, ...]:
    """Return one stripe in which all nodes send directly to the root, as far as they can."""
    return _single_stripe(_shallowest_tree(network, root, avoided))


def _single_stripe(parents: tuple[int, ...]) -> tuple[Stripe, ...]:
    """Return a single stripe along one tree."""
    return even_stripes([(parents, parents)])


def _position_pairs(nodes: Sequence[NodeId], pairs: Iterable[tuple[NodeId, NodeId]]) -> _Positions:
    """Convert pairs of nodes to pairs of positions, each in both directions."""
    position = {node: index for index, node in enumerate(nodes)}
    known = [(position[a], position[b]) for a, b in pairs if a in position and b in position]
    return frozenset(known) | frozenset((b, a) for a, b in known)


def _uses_any(stripes: Iterable[Stripe], avoided: _Positions) -> bool:
    return bool(avoided) and any(
        uses_any_pair(tree.parents, avoided)
        for stripe in stripes
        for tree in (stripe.up, stripe.down)
    )


def _shallowest_tree(network: Network, root: int, avoided: _Positions) -> tuple[int, ...]:
    """Return the shallowest tree without avoided pairs and, if possible, unreachable ones.

    The avoided pairs take precedence because they are current, while the view may be stale.
    """
    blocked = avoided | {(one, other) for one, other in np.argwhere(network.unreachable).tolist()}
    tree = breadth_first_tree(len(network), root, blocked)
    return breadth_first_tree(len(network), root, avoided) if uses_any_pair(tree, blocked) else tree


def _greedy_tree(network: Network, avoided: _Positions) -> tuple[int, ...]:
    """Return a greedy tree for an attempt that cannot use the view's stripes."""
    if not avoided:
        return build_tree(network)
    slow_pair = network.slow_pair.copy()
    for one, other in sorted(avoided):
        slow_pair[one, other] = AVOIDED_NS_PER_MIB
    tree = build_tree(replace(network, slow_pair=slow_pair))
    # Greedy growth may miss a tree without the avoided edges; breadth-first search cannot.
    return _shallowest_tree(network, 0, avoided) if uses_any_pair(tree, avoided) else tree
