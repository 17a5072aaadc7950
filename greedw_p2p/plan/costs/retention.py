"""The number of round results that members retain, so that a lagging peer needs no state."""

from typing import Final

from greedw_p2p.limits import ENTRIES_KEPT, RETAINED_RESULT_BYTES

RESULTS_MIN: Final = 3
"""Minimum number of result regions: for the incoming, the accepted and the newest committed result.
"""

RESULTS_USUAL: Final = 8
"""Number of results that are retained even if they exceed the state, which a peer would also have
to save and this node to load."""


def retained_results(result_bytes: int, state_bytes: int) -> int:
    """Return the number of result regions: enough for as many bytes as the state has."""
    result_bytes = max(result_bytes, 1)
    useful = max(state_bytes // result_bytes + RESULTS_MIN, RESULTS_USUAL)
    affordable = min(RETAINED_RESULT_BYTES // result_bytes, ENTRIES_KEPT)
    return max(min(useful, affordable), RESULTS_MIN)


def reachable_lag(result_bytes: int, state_bytes: int) -> int:
    """Return the largest lag, in entries, that a member makes up without fetching the state.

    Not every entry has a result, so a short lag is worth a try for any job.
    """
    return max(retained_results(result_bytes, state_bytes), RESULTS_USUAL)
