"""Chunk size, window and send buffers of a plan, which bound the bytes in flight.

The bytes in flight matter more than any other setting: too many fill every queue on the path, and
too few starve a link. The rules and constants come from measurements on shaped and unshaped links.
"""

from collections.abc import Sequence
from typing import Final

from greedw_p2p.limits import CHUNK_BYTES_MAX, KIB, MIB
from greedw_p2p.plan.costs.network import Network
from greedw_p2p.plan.costs.rooted_trees import depth_in_hops
from greedw_p2p.plan.view import Stripe

CHUNK_BYTES: Final = (16 * KIB, 256 * KIB), (32 * KIB, 512 * KIB), (64 * KIB, 512 * KIB)
"""Minimum and maximum chunk size in bytes, for small, medium and large gradients. On slow links,
doubling or halving the size changed the time by 1 to 4 %. CPU-bound networks use the maximum: half
of it took 8 to 20 % longer."""

CHUNK_NS: Final = 300_000, 800_000, 2_000_000
"""Minimum transmission time of a chunk on the slowest link, in ns, per gradient size class and
subject to ``CHUNK_BYTES``. Each chunk costs every node about 0.1 ms of CPU time, which should not
exceed its transmission time. With 4 nodes on 2 cores and 0.8 MB, 16 KiB chunks took 1.4 times as
long as 64 KiB chunks. The larger the gradient, the less the store-and-forward delay of each hop
matters."""

SMALL_BYTES_MAX: Final = 1 * MIB
"""Largest gradient, in bytes, of the small size class."""

MEDIUM_BYTES_MAX: Final = 20 * MIB
"""Largest gradient, in bytes, of the medium size class."""

WINDOW_NS: Final = 300_000_000
"""Time that the chunks in flight cover at the all-reduce's throughput: 0.3 s, so that one late node
does not stall the others."""

WINDOW_BYTES_MIN_FAST: Final = 8 * MIB
"""Minimum window in bytes on a CPU-bound network, where 4 MiB made a chain 1.6 times slower."""

WINDOW_BYTES_MAX: Final = 32 * MIB
"""Maximum window in bytes over all stripes. It bounds the data that a node holds beyond its own
buffers."""

WINDOW_CHUNKS_MIN: Final = 8
"""Minimum number of chunks in flight per stripe, so that slow links still pipeline."""

WINDOW_CHUNKS_PER_HOP: Final = 2
"""Minimum chunks in flight per stripe for each hop up and down, so that no hop is idle."""

SEND_BUFFER_NS: Final = 12_000_000
"""Send buffer size, as the time that the connection needs to transmit it: 12 ms. All of a node's
buffers together then hold 12 ms at its total bandwidth; 10 to 20 ms performed best in
measurements."""

SEND_BUFFER_BYTES_MAX: Final = 128 * KIB
"""Cap in bytes on the queued part of a send buffer, except as allowed by ``LOOP_ITERATION_NS``."""

LOOP_ITERATION_NS: Final = 4_000_000
"""Time until a busy event loop runs again: 4 ms. A fast flow may buffer the data that it sends in
this time, even beyond ``SEND_BUFFER_BYTES_MAX``. Without that allowance, an all-reduce took nearly
twice as long on links that were just too slow to count as ``is_cpu_bound``."""

SEND_BUFFER_BYTES_FAST: Final = 512 * KIB, 1 * MIB, 2 * MIB
"""Send buffer in bytes on a CPU-bound network, per gradient size class. Data that the kernel
accepts in one call needs no further event loop iteration: with 100 MB, a quarter of this size took
5 to 10 % longer."""

SEND_BUFFER_BYTES_FAR_MAX: Final = 8 * MIB
"""Maximum send buffer in bytes, including the bandwidth-delay product of a long path: 1 Gbit/s at
64 ms."""

assert all(
    min_bytes % 64 == 0 and max_bytes <= CHUNK_BYTES_MAX for min_bytes, max_bytes in CHUNK_BYTES
)


def chunk_bytes_of(network: Network, gradient_bytes: int) -> int:
    """Return the chunk size in bytes for all stripes; the maximum on a CPU-bound network."""
    size, max_bytes = CHUNK_BYTES[_size_class(gradient_bytes)]
    if network.is_cpu_bound:
        return max_bytes
    # Plans avoid a slow link within a site, but must cross the cuts between sites.
    slowest = max(*network.cost, *map(max, network.cuts.costs), 1)
    target = CHUNK_NS[_size_class(gradient_bytes)] * MIB // slowest
    while size < min(target, max_bytes):
        size *= 2
    return size


def window_chunks_of(
    network: Network, stripes: Sequence[Stripe], load_ns_per_mib: int, chunk_bytes: int
) -> int:
    """Return the number of chunks of each stripe that a leaf may have in flight.

    Args:
        network: the link costs.
        stripes: the plan's stripes.
        load_ns_per_mib: the load of the busiest resource; 0 for a single node.
        chunk_bytes: the chunk size.
    """
    hops = [depth_in_hops(s.up.parents) + depth_in_hops(s.down.parents) for s in stripes]
    ns = WINDOW_NS + 2_000 * sum(max(row) for row in network.hop_rows) // len(network) * max(hops)
    nbytes = ns * MIB // load_ns_per_mib if load_ns_per_mib else WINDOW_BYTES_MAX
    if network.is_cpu_bound:
        nbytes = max(nbytes, WINDOW_BYTES_MIN_FAST)
    per_stripe = min(nbytes, WINDOW_BYTES_MAX) // (len(stripes) * chunk_bytes)
    return max(per_stripe, WINDOW_CHUNKS_MIN, WINDOW_CHUNKS_PER_HOP * max(hops))


def send_buffers_of(
    network: Network,
    stripes: Sequence[Stripe],
    load_ns_per_mib: int,
    chunk_bytes: int,
    gradient_bytes: int,
) -> tuple[int, ...]:
    """Return, for each node, the kernel send buffer in bytes of each bulk connection.

    A buffer holds ``SEND_BUFFER_NS`` of the connection's flow (the stripe's fraction of the
    all-reduce's throughput), plus the bandwidth-delay product of the node's longest edge. It holds
    at least one chunk.
    """
    fast_bytes = SEND_BUFFER_BYTES_FAST[_size_class(gradient_bytes)]
    if network.is_cpu_bound:
        return (max(fast_bytes, chunk_bytes),) * len(network)
    if not load_ns_per_mib:
        return (chunk_bytes,) * len(network)  # a single node has no connections
    total = sum(stripe.weight for stripe in stripes)
    weight = max(stripe.weight for stripe in stripes)
    part_ns = load_ns_per_mib * total // weight

    def buffer(round_trip_us: int) -> int:
        max_bytes = max(
            SEND_BUFFER_BYTES_MAX, min(LOOP_ITERATION_NS * MIB // load_ns_per_mib, fast_bytes)
        )
        queued = min(SEND_BUFFER_NS * MIB // part_ns, max_bytes)
        in_flight = round_trip_us * 1_000 * MIB // part_ns
        return max(min(queued + in_flight, SEND_BUFFER_BYTES_FAR_MAX), chunk_bytes)

    return tuple(map(buffer, _longest_hops_us(network, stripes)))


def _size_class(gradient_bytes: int) -> int:
    """Return 0 for a small gradient, 1 for a medium one and 2 for a large one."""
    return (gradient_bytes > SMALL_BYTES_MAX) + (gradient_bytes > MEDIUM_BYTES_MAX)


def _longest_hops_us(network: Network, stripes: Sequence[Stripe]) -> list[int]:
    """Return each node's longest round-trip time to a neighbor in any tree."""
    longest = [0] * len(network)
    hop = network.hop_rows
    for stripe in stripes:
        for parents in (stripe.up.parents, stripe.down.parents):
            for node, parent in enumerate(parents):
                longest[node] = max(longest[node], hop[node][parent])
                longest[parent] = max(longest[parent], hop[node][parent])
    return longest
