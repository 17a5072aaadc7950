"""The part of an all-reduce that runs during the backward pass.

A PyTorch model sends its buckets during the last backward pass of a share. No overlap is expected
with float16, low-rank compression or local SGD, or if the CPU limits the all-reduce.
"""

from collections.abc import Sequence
from typing import Final

from greedw_p2p.plan.costs.network import Network
from greedw_p2p.plan.view import Workload

BACKWARD_PERCENT: Final = 50
"""The part of a pass that hides transfers. The backward pass takes two thirds, but nothing is sent
before its first bucket is complete, and sending may take CPU time from it."""

HIDDEN_PERCENT_MAX: Final = 66
"""The last bucket and the consensus follow the backward pass. A tied embedding makes that bucket a
third of GPT-2."""


def overlap_ns(
    network: Network,
    workload: Workload,
    timings: Sequence[tuple[int, int]],
    shares: Sequence[int],
    exchange_ns: int,
) -> int:
    """Return the time by which the overlap shortens a round.

    ``timings`` and ``shares`` count micro-batches. A chunk needs the parts of all nodes, which
    finish together, so the shortest last pass decides.
    """
    if not workload.overlap_units or network.is_cpu_bound:
        return 0
    pass_size = -(-workload.overlap_units // workload.micro_batch_size)
    pairs = zip(timings, shares, strict=True)
    pass_ns = min((min(share, pass_size) * ns for (_, ns), share in pairs if share), default=0)
    return min(pass_ns * BACKWARD_PERCENT, exchange_ns * HIDDEN_PERCENT_MAX) // 100
