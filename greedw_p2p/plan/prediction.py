"""Prediction of the all-reduce time along given stripes from the view's link costs.

Every uplink, downlink, cut and slow pair is a resource that is busy for its bytes times its cost
(the load). It cannot start before the first chunk reaches it (the head), and after it finishes, the
last chunk must still reach its destination (the tail). The all-reduce therefore takes at least head
+ load + tail for each resource (the bound of J. Carlier, "The one-machine sequencing problem", EJOR
11, 1982). With several stripes at one node, the earliest head and the shortest tail count, because
the node serves other stripes in the meantime. The all-reduce also takes at least one chunk's full
path up and down. Measured times are a few percent above the largest of these bounds; the constants
below model the difference.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, cast

import numpy as np

from greedw_p2p.limits import MIB
from greedw_p2p.plan.compiled_loops import LOOPS, CompiledLoops
from greedw_p2p.plan.costs.cuts import Matrix, Row
from greedw_p2p.plan.costs.network import CPU_NS_PER_MIB, Network, Rows
from greedw_p2p.plan.trees import growth
from greedw_p2p.plan.view import Stripe

OVERHEAD_TENTHS_PERCENT: Final = 20
"""Overhead of any all-reduce in tenths of a percent, measured at 1 to 4 % even when one stream
fills a link."""

DOUBLING_TENTHS_PERCENT: Final = 20
"""Overhead per doubling of the number of trees, in tenths of a percent, if any node has several
senders. On equal nodes, four trees took 2 % longer than one stream per node; on other networks, 5
to 10 % longer than one tree."""

SENDER_TENTHS_PERCENT: Final = 5
"""Downlink overhead per additional sender to a node, in tenths of a percent, because the streams
contend in its queue. Seven senders cost 2 to 4 %."""

FULL_HUB_PERCENT: Final = 20
"""Overhead in percent when a hub (a node that forwards at least half of the gradient in one tree)
is always busy, because no other stripe fills its gaps. Chain and star on equal nodes took 1.2 times
the computed time. The overhead falls quadratically to zero at 50 % utilization; 2 to 7 % was
measured at 75 %."""

FIXED_NS: Final = 1_000_000
"""Fixed time of an all-reduce of zero bytes, in ns, excluding hop latencies."""

STRIPE_NS: Final = 750_000
"""Setup and teardown time of each additional stripe at every node, in ns: opening and closing
streams, frames and wake-ups. With 1 kB on 2 cores and 4 stripes, each of the 3 additional stripes
cost 0.8 ms among 4 nodes and 1.8 ms among 8."""

STRIPE_BUSY_NS: Final = 1_750_000
"""Further time per additional stripe on a CPU-bound network, in ns. It is scaled down in proportion
to the slowest node's bandwidth, because the work then overlaps with waiting for the links. With 4
nodes on 2 cores and 4 stripes, each of the 3 additional stripes cost 1.3 to 2.3 ms at 0.8 and
6.65 MB, and nothing at 100 MB."""


@dataclass(frozen=True, slots=True)
class Loads:
    """The traffic on each resource, in units of the gradient size divided by ``total``.

    ``up`` and ``down`` are each node's uplink and downlink. ``cuts`` holds (source site, target
    site, load). ``pairs`` holds (sender, receiver, load) for the slow pairs in use within a site.
    """

    total: int
    up: tuple[int, ...]
    down: tuple[int, ...]
    cuts: tuple[tuple[int, int, int], ...]
    pairs: tuple[tuple[int, int, int], ...]

    def bottleneck_ns_per_mib(self, network: Network) -> int:
        """Return the busy time of the busiest resource, in ns per MiB of gradient."""
        costs, slow = network.cuts.costs, network.slow_rows
        busy = [
            *(part * cost for part, cost in zip(self.up, network.upload, strict=True)),
            *(part * cost for part, cost in zip(self.down, network.download, strict=True)),
            *(part * costs[one][other] for one, other, part in self.cuts),
            *(part * slow[one][other] for one, other, part in self.pairs),
        ]
        return max(busy) // self.total


def loads_of(stripes: Sequence[Stripe], network: Network) -> Loads:
    """Return the traffic that the stripes put on each resource."""
    return _Transfers(stripes, len(network)).loads(network)


def predicted_ns(stripes: Sequence[Stripe], network: Network, nbytes: int, chunk_bytes: int) -> int:
    """Return the time of one all-reduce of ``nbytes`` along the stripes."""
    if len(network) < 2:
        return 0
    transfers = _Transfers(stripes, len(network))
    loads, senders = transfers.loads(network), transfers.senders()
    times = _PathTimes(transfers, network, min(chunk_bytes, -(-nbytes // len(stripes))))

    def busy_ns(part: int, cost: int) -> int:
        return part * cost * nbytes // (loads.total * MIB)

    ends = [times.path_ns]
    busy: list[int] = []
    for node, (upload, download) in enumerate(zip(network.upload, network.download, strict=True)):
        up, down = busy_ns(loads.up[node], upload), busy_ns(loads.down[node], download)
        down = down * (1_000 + SENDER_TENTHS_PERCENT * (senders[node] - 1)) // 1_000
        ends.append(up + times.head_tail_up_ns[node])
        ends.append(down + times.head_tail_down_ns[node])
        busy.append(max(up, down))
    for one, other, part in loads.cuts:
        ends.append(busy_ns(part, network.cuts.costs[one][other]) + times.shortest_path_ns)
    for one, other, part in loads.pairs:
        ends.append(busy_ns(part, network.slow_rows[one][other]) + times.shortest_path_ns)
    time_ns = max(ends)
    hub_ns = max((busy[hub] for hub in transfers.hubs()), default=0)
    over = max(2_000 * hub_ns // time_ns - 1_000, 0)
    time_ns += time_ns * FULL_HUB_PERCENT * over * over // 100_000_000
    extra = DOUBLING_TENTHS_PERCENT * (len(stripes).bit_length() - 1) if max(senders) > 1 else 0
    stripe_ns = STRIPE_NS + STRIPE_BUSY_NS * CPU_NS_PER_MIB // max(network.cost)
    time_ns += stripe_ns * (len(stripes) - 1)
    return time_ns * (1_000 + OVERHEAD_TENTHS_PERCENT + extra) // 1_000 + FIXED_NS


def min_predicted_ns(ns_per_mib: int, nbytes: int) -> int:
    """Return the lowest possible prediction if some resource is busy for ``ns_per_mib``."""
    return ns_per_mib * nbytes // MIB * (1_000 + OVERHEAD_TENTHS_PERCENT) // 1_000 + FIXED_NS


class _Transfers:
    """Every (stripe, sender, receiver) transfer of an all-reduce, as parallel arrays."""

    def __init__(self, stripes: Sequence[Stripe], count: int) -> None:
        self._count = count
        self._weights = np.array([stripe.weight for stripe in stripes])
        self.stripes = stripes
        self.ups: Matrix = np.array([stripe.up.parents for stripe in stripes])
        """The reduce trees: one row of parents per stripe."""
        self.downs: Matrix = np.array([stripe.down.parents for stripe in stripes])
        up_stripe, child = np.nonzero(self.ups != np.arange(count))
        down_stripe, down_child = np.nonzero(self.downs != np.arange(count))
        self._stripe = np.concatenate((up_stripe, down_stripe))
        self._sender = np.concatenate((child, self.downs[down_stripe, down_child]))
        self._receiver = np.concatenate((self.ups[up_stripe, child], down_child))

    def loads(self, network: Network) -> Loads:
        """Return the traffic on each resource."""
        cuts: dict[tuple[int, int], int] = {}
        pairs: dict[tuple[int, int], int] = {}
        site_of = network.cuts.site_of
        if network.has_slow_pairs:
            slow = np.flatnonzero(network.slow_pair[self._sender, self._receiver])
            for at in slow.tolist():
                sender, receiver = int(self._sender[at]), int(self._receiver[at])
                one, other = site_of[sender], site_of[receiver]
                key, parts = ((one, other), cuts) if one != other else ((sender, receiver), pairs)
                parts[key] = parts.get(key, 0) + int(self._weights[self._stripe[at]])
        return Loads(
            int(self._weights.sum()),
            tuple((self._weights @ self._per_stripe(self._sender)).tolist()),
            tuple((self._weights @ self._per_stripe(self._receiver)).tolist()),
            tuple((*key, part) for key, part in sorted(cuts.items())),
            tuple((*key, part) for key, part in sorted(pairs.items())),
        )

    def senders(self) -> list[int]:
        """Return the number of distinct senders to each node."""
        pairs = np.unique(self._receiver * self._count + self._sender)
        counts = np.bincount(pairs // self._count, minlength=self._count)
        return counts.tolist()

    def hubs(self) -> list[int]:
        """Return the nodes that forward at least half of the gradient in a single stripe."""
        main = np.flatnonzero(2 * self._weights >= self._weights.sum())
        if not main.size:
            return []
        return np.flatnonzero((self._per_stripe(self._sender)[main] > 1).any(axis=0)).tolist()

    def _per_stripe(self, nodes: Row) -> Matrix:
        """Count the occurrences in ``nodes`` of each node (column) for each stripe (row)."""
        counts = np.bincount(
            self._stripe * self._count + nodes, minlength=len(self._weights) * self._count
        )
        return counts.reshape(len(self._weights), self._count)


class _PathTimes:
    """Heads and tails: a chunk's travel time before and after each node's links."""

    def __init__(self, transfers: _Transfers, network: Network, chunk_bytes: int) -> None:
        count = len(network)
        self._heads_up = [_INFINITE_NS] * count
        self._tails_up = [_INFINITE_NS] * count
        self._heads_down = [_INFINITE_NS] * count
        self._tails_down = [_INFINITE_NS] * count
        paths = self._traverse(transfers, network, chunk_bytes)
        self.path_ns: int = max(paths)
        """The longest time of one chunk up and down any stripe."""
        self.shortest_path_ns: int = min(paths)
        self.head_tail_up_ns: list[int] = _sums(self._heads_up, self._tails_up)
        """Head plus tail of each node's uplink."""
        self.head_tail_down_ns: list[int] = _sums(self._heads_down, self._tails_down)

    def _traverse(self, transfers: _Transfers, network: Network, chunk_bytes: int) -> list[int]:
        outputs = self._heads_up, self._tails_up, self._heads_down, self._tails_down
        if (loops := LOOPS.for_nodes(len(network))) is None:
            return [
                traverse_reference(
                    stripe.up.parents,
                    top_down_reference(stripe.up.parents),
                    stripe.down.parents,
                    top_down_reference(stripe.down.parents),
                    network.hop_rows,
                    network.slow_rows,
                    network.upload,
                    network.download,
                    chunk_bytes,
                    *outputs,
                )
                for stripe in transfers.stripes
            ]
        upload, download = np.array(network.upload), np.array(network.download)
        arrays = [np.array(output) for output in outputs]
        paths = [
            loops.traverse(
                up,
                np.array(loops.top_down(up)),
                down,
                np.array(loops.top_down(down)),
                network.hop_us,
                network.slow_pair,
                upload,
                download,
                chunk_bytes,
                arrays[0],
                arrays[1],
                arrays[2],
                arrays[3],
            )
            for up, down in zip(transfers.ups, transfers.downs, strict=True)
        ]
        for output, array in zip(outputs, arrays, strict=True):
            output[:] = cast("list[int]", array.tolist())
        return paths


_INFINITE_NS: Final = 1 << 60


def _sums(heads: Sequence[int], tails: Sequence[int]) -> list[int]:
    return [head + tail for head, tail in zip(heads, tails, strict=True)]


def traverse_reference(
    up: Sequence[int],
    up_order: Sequence[int],
    down: Sequence[int],
    down_order: Sequence[int],
    hop_us: Rows,
    slow_pair: Rows,
    upload: Sequence[int],
    download: Sequence[int],
    chunk_bytes: int,
    heads_up: list[int],
    tails_up: list[int],
    heads_down: list[int],
    tails_down: list[int],
) -> int:
    """Traverse a stripe's trees, and update each node's minimum head and tail times.

    ``up_order`` and ``down_order`` list each tree's nodes, parents before children. This function
    runs as plain Python for small networks and is the source of the compiled version.

    Returns:
        The time in ns of one chunk from the furthest leaf to the root and down to the furthest
            leaf.
    """
    count = len(up)
    # Reduce phase: times from the furthest leaf below each node, and from each node to the root.
    below, above_ns, first_below = [0] * count, [0] * count, [_INFINITE_NS] * count
    hop_ns = [0] * count
    for node in up_order:
        parent = up[node]
        if node != parent:
            cost = max(upload[node], download[parent], slow_pair[node][parent])
            hop_ns[node] = hop_us[node][parent] * 500 + cost * chunk_bytes // MIB
            above_ns[node] = above_ns[parent] + hop_ns[node]
    for position in range(count - 1, 0, -1):
        node = up_order[position]
        parent = up[node]
        below[parent] = max(below[parent], below[node] + hop_ns[node])
        first_below[parent] = min(first_below[parent], below[node])
    # Broadcast phase: times from the root to each node, and from each node to its furthest leaf.
    since_root, height = [0] * count, [0] * count
    for node in down_order:
        parent = down[node]
        if node != parent:
            cost = max(upload[parent], download[node], slow_pair[parent][node])
            hop_ns[node] = hop_us[parent][node] * 500 + cost * chunk_bytes // MIB
            since_root[node] = since_root[parent] + hop_ns[node]
    for position in range(count - 1, 0, -1):
        node = down_order[position]
        parent = down[node]
        height[parent] = max(height[parent], height[node] + hop_ns[node])
    root = up_order[0]
    for node in range(count):
        heads_up[node] = min(heads_up[node], below[node])
        tail = height[node] if height[node] > 0 else above_ns[node] + height[root]
        tails_up[node] = min(tails_up[node], tail)
        head = first_below[node] if below[node] > 0 else below[root] + since_root[node]
        heads_down[node] = min(heads_down[node], head)
        tails_down[node] = min(tails_down[node], height[node])
    return below[root] + height[root]


def top_down_reference(parents: Sequence[int]) -> list[int]:
    """Return a tree's nodes in breadth-first order, so parents precede their children."""
    count = len(parents)
    first_child, next_sibling = [-1] * count, [-1] * count
    order = [0] * 0
    for node in range(count - 1, -1, -1):
        above = parents[node]
        if above == node:
            order.append(node)
        else:
            next_sibling[node] = first_child[above]
            first_child[above] = node
    for position in range(count):
        child = first_child[order[position]]
        while child >= 0:
            order.append(child)
            child = next_sibling[child]
    return order


def compile_loops(compiler: Callable[[Any], Any]) -> CompiledLoops:
    """Return the planner's loops, compiled with a just-in-time ``compiler`` and called once."""
    sources = growth.attach_all_reference, top_down_reference, traverse_reference
    loops = CompiledLoops(*map(compiler, sources))
    pair, matrix = np.zeros(2, dtype=np.int64), np.ones((2, 2), dtype=np.int64)
    loops.attach_all(matrix, matrix, pair + 1, pair, 1, 0)
    order, outputs = np.array(loops.top_down(pair)), [pair.copy() for _ in range(4)]
    loops.traverse(pair, order, pair, order, matrix, matrix, pair, pair, 1, *outputs)
    return loops
