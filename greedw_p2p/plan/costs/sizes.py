"""Chunk, window and send buffers of a plan: how many bytes are under way, where.

Bytes in flight decide more than anything else: too many fill every queue on the way, too few starve
a link. The rules and figures come from measurements with shaped links and without.
"""

from collections.abc import Sequence
from typing import Final

from greedw_p2p.limits import CHUNK_BYTES_MAX, KIB, MIB
from greedw_p2p.plan.costs.network import Network
from greedw_p2p.plan.costs.rooted import depth_in_hops
from greedw_p2p.view import Stripe

CHUNK_BYTES: Final = (16 * KIB, 256 * KIB), (32 * KIB, 512 * KIB), (64 * KIB, 512 * KIB)
"""The least and the most of a chunk, for a small, a middling and a large gradient. A step up or
down was measured to be worth 1 to 4 % on slow links. Where processors are the limit, the most
counts: half of it took 8 to 20 % longer."""

CHUNK_NS: Final = 300_000, 800_000, 2_000_000
"""Within these bounds a chunk is on the way for at least this long at the slowest link: each costs
every node some 0.1 ms of its processor, and should not cost more than its bytes do. With 4 nodes
on 2 cores and 0.8 MB, chunks of 16 KiB took 1.4 times as long as ones of 64. The larger a gradient
is, the less it matters that each hop waits for a whole chunk."""

SMALL_BYTES_MAX: Final = 1 * MIB
MIDDLING_BYTES_MAX: Final = 20 * MIB

WINDOW_NS: Final = 300_000_000
"""Chunks under way cover 0.3 s of the gradient's own rate, so that one late node stops nobody."""

WINDOW_BYTES_MIN_FAST: Final = 8 * MIB
"""Where nothing limits the rate, 4 MiB made a chain 1.6 times slower."""

WINDOW_BYTES_MAX: Final = 32 * MIB
"""Of all stripes together: what a node may have to hold beyond its own buffers."""

WINDOW_CHUNKS_MIN: Final = 8
WINDOW_CHUNKS_PER_HOP: Final = 2
"""Chunks of a stripe under way for each hop of its way up and down, so that no hop is idle."""

SEND_BUFFER_NS: Final = 12_000_000
"""A connection holds this much of its own flow, so that all of a node together hold as much of its
rate: 10 to 20 ms were measured to be best."""

SEND_BUFFER_BYTES_MAX: Final = 128 * KIB
TURN_NS: Final = 4_000_000
"""A fast flow may have more than that: what it carries until a busy loop comes round again. Else
links that were measured a little too slow for ``is_fast`` took nearly twice as long."""

SEND_BUFFER_BYTES_FAST: Final = 512 * KIB, 1 * MIB, 2 * MIB
"""Where nothing limits the rate, by the size of the gradient. What the kernel takes at once costs
no further turn of the loop: with 100 MB, a quarter of it took 5 to 10 % longer."""

SEND_BUFFER_BYTES_FAR_MAX: Final = 8 * MIB
"""With what is in flight on a long path: 1 Gbit/s over 64 ms."""

assert all(least % 64 == 0 and most <= CHUNK_BYTES_MAX for least, most in CHUNK_BYTES)


def chunk_bytes_of(network: Network, gradient_bytes: int) -> int:
    """Return the size of a chunk, of any stripe: the most where processors are the limit."""
    size, most = CHUNK_BYTES[_size_class(gradient_bytes)]
    if network.is_fast:
        return most
    # A slow pair within a site is avoided; a cut between two has to be crossed.
    slowest = max(*network.cost, *map(max, network.cuts.costs), 1)
    wanted = CHUNK_NS[_size_class(gradient_bytes)] * MIB // slowest
    while size < min(wanted, most):
        size *= 2
    return size


def window_chunks_of(
    network: Network, stripes: Sequence[Stripe], load_ns_per_mib: int, chunk_bytes: int
) -> int:
    """Return how many chunks of each stripe a leaf may have under way.

    Args:
        network: the nodes.
        stripes: what they exchange.
        load_ns_per_mib: what the busiest of them takes, 0 for a node alone.
        chunk_bytes: the size of a chunk.
    """
    hops = [depth_in_hops(s.up.parents) + depth_in_hops(s.down.parents) for s in stripes]
    ns = WINDOW_NS + 2_000 * sum(max(row) for row in network.hop_rows) // len(network) * max(hops)
    nbytes = ns * MIB // load_ns_per_mib if load_ns_per_mib else WINDOW_BYTES_MAX
    if network.is_fast:
        nbytes = max(nbytes, WINDOW_BYTES_MIN_FAST)
    each = min(nbytes, WINDOW_BYTES_MAX) // (len(stripes) * chunk_bytes)
    return max(each, WINDOW_CHUNKS_MIN, WINDOW_CHUNKS_PER_HOP * max(hops))


def send_buffers_of(
    network: Network,
    stripes: Sequence[Stripe],
    load_ns_per_mib: int,
    chunk_bytes: int,
    gradient_bytes: int,
) -> tuple[int, ...]:
    """Return for each node how much the kernel may hold of each of its bulk connections.

    That is some time of the flow on it, the stripe's part of the gradient's own rate, and what the
    longest of its paths has in flight; a chunk at least.
    """
    fast_bytes = SEND_BUFFER_BYTES_FAST[_size_class(gradient_bytes)]
    if network.is_fast:
        return (max(fast_bytes, chunk_bytes),) * len(network)
    if not load_ns_per_mib:
        return (chunk_bytes,) * len(network)  # a node alone has no connections
    total = sum(stripe.weight for stripe in stripes)
    weight = max(stripe.weight for stripe in stripes)
    part_ns = load_ns_per_mib * total // weight

    def buffer(round_trip_us: int) -> int:
        most = max(SEND_BUFFER_BYTES_MAX, min(TURN_NS * MIB // load_ns_per_mib, fast_bytes))
        queued = min(SEND_BUFFER_NS * MIB // part_ns, most)
        in_flight = round_trip_us * 1_000 * MIB // part_ns
        return max(min(queued + in_flight, SEND_BUFFER_BYTES_FAR_MAX), chunk_bytes)

    return tuple(map(buffer, _longest_hops_us(network, stripes)))


def _size_class(gradient_bytes: int) -> int:
    """Return 0 for a small gradient, 1 for a middling and 2 for a large one."""
    return (gradient_bytes > SMALL_BYTES_MAX) + (gradient_bytes > MIDDLING_BYTES_MAX)


def _longest_hops_us(network: Network, stripes: Sequence[Stripe]) -> list[int]:
    """Return for each node the longest round trip to a neighbour in any tree."""
    longest = [0] * len(network)
    hop = network.hop_rows
    for stripe in stripes:
        for parents in (stripe.up.parents, stripe.down.parents):
            for node, parent in enumerate(parents):
                longest[node] = max(longest[node], hop[node][parent])
                longest[parent] = max(longest[parent], hop[node][parent])
    return longest
