"""The rounds after which unlike devices take the reference member's parameters.

That is every round, except with ``--fastest``: the parameters are far larger than a compressed
gradient. All members still apply the same gradients, so their rounding errors only add up, and the
training does not amplify them.
"""

from typing import Final

from greedw_p2p.description.spec import JobSpec

REPAIR_ROUNDS_MAX: Final = 1_000
"""Longest interval between repairs. With gradients that are compressed 50 times, each receiver adds
2.5 % to the traffic of a link."""


def is_repaired_after(spec: JobSpec, rounds_done: int) -> bool:
    """Return whether replicas must be bit-identical after this many rounds."""
    return (
        not _may_defer(spec)
        or rounds_done % REPAIR_ROUNDS_MAX == 0
        or spec.keeps_state_after(rounds_done)
        or not spec.continues_after(rounds_done)
    )


def mean_repair_interval(spec: JobSpec) -> int:
    """Return the mean number of rounds per repair, in the job's first interval of full length."""
    if not _may_defer(spec):
        return 1
    rounds = range(spec.first_round + 1, spec.rounds + 1)[:REPAIR_ROUNDS_MAX]
    return len(rounds) // sum(is_repaired_after(spec, done) for done in rounds) if rounds else 1


def _may_defer(spec: JobSpec) -> bool:
    return spec.mode.is_fastest and spec.mode.local is None
