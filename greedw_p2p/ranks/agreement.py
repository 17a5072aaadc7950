"""Detects ranks that call different collectives.

Sums of different sizes may use different trees, so neighbors cannot always notice. The checks use
only facts that stay true, and therefore also hold for reports of different ages.
"""

from collections.abc import Sequence
from typing import Final

from greedw_p2p.ranks.records import RankFailure, RankState

_HINT: Final = (
    "all ranks must call the same collectives in the same order. Look for a collective under a "
    "condition on the rank, and for ranks with different numbers of batches"
)


def disagreement(states: Sequence[RankState], machines: Sequence[str]) -> RankFailure | None:
    """Return the error if the ranks would wait for each other forever."""
    ahead = max(states, key=lambda state: state.requests, default=None)
    if ahead is None or ahead.sum is None:
        return None
    for state in states:
        if state.has_finished and state.requests < ahead.requests:
            action = "has exited"
        elif state.sum and state.requests == ahead.requests and state.sum != ahead.sum:
            action = f"calls {state.sum.label}"
        else:
            continue
        text = (
            f"rank {ahead.rank} on {machines[ahead.rank]} calls {ahead.sum.label}, but rank "
            f"{state.rank} on {machines[state.rank]} {action}"
        )
        return RankFailure.of(text, _HINT, is_final=True)
    return None
