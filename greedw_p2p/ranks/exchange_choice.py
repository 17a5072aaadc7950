"""Chooses how the ranks of ``--fastest`` exchange their gradients.

The limits that keep the loss are those of jobs (``plan/rank_choice.py``, ``plan/split_steps.py``).
They depend on the training's length, which a script's own loop does not reveal. The steps so far
are a lower bound, so the choice is repeated whenever they have doubled.
"""

from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from greedw_p2p.plan.mode_records import StepTime
from greedw_p2p.plan.rank_choice import COMPRESSION_MAX, STEPS_PER_COMPRESSION, with_compression
from greedw_p2p.plan.split_steps import ROUND_STEPS_MAX, ROUNDS_MIN

REVIEW_PASSES: Final = (3, 12, *(STEPS_PER_COMPRESSION << n for n in range(16)))
"""The backward passes after which the choice is made. The first ones are exact, and are timed."""

_INT8_PERCENT: Final = 27
_GAIN_PERCENT: Final = 10
"""The time that a method must save against a more exact one."""


class Exchange(NamedTuple):
    """A method. ``rank`` and ``local_steps`` are 0 unless they are used."""

    is_int8: bool = False
    rank: int = 0
    local_steps: int = 0

    def __str__(self) -> str:
        if self.local_steps:
            return f"local SGD, with an average in int8 every {self.local_steps} steps"
        if self.rank:
            return f"low-rank gradients of rank {self.rank} in int8"
        return "gradients in int8" if self.is_int8 else "exact gradients, as the network is fast"


class StepCosts(NamedTuple):
    """A step's computation on the slowest rank, and the transfer of its exact gradient.

    ``values`` has the gradient's size at each compression rank, and its whole size at 0.
    """

    compute_us: int
    transfer_us: int
    values: Mapping[int, int]
    allows_local_sgd: bool


def choose_exchange(costs: StepCosts, steps: int, current: Exchange) -> Exchange:
    """Return the method after some steps. Local SGD stays, because the optimizer states differ."""
    chosen = current
    for candidate in _candidates(costs, steps):
        if 100 * _step_us(costs, candidate) < (100 - _GAIN_PERCENT) * _step_us(costs, chosen):
            chosen = candidate
    return chosen


def _candidates(costs: StepCosts, steps: int) -> Iterator[Exchange]:
    """Yield the permitted methods, the most exact one first."""
    yield Exchange(is_int8=True)
    if costs.allows_local_sgd:
        for period in range(2, min(steps // ROUNDS_MIN, ROUND_STEPS_MAX) + 1):
            yield Exchange(is_int8=True, local_steps=period)
        return
    # With the limit of the next choice, the mean compression is within the limit at every step.
    factor_max = min(2 * steps // STEPS_PER_COMPRESSION, COMPRESSION_MAX)
    for rank, values in sorted(costs.values.items(), reverse=True):
        if rank and costs.values[0] <= factor_max * values:
            yield Exchange(is_int8=True, rank=rank)


def _step_us(costs: StepCosts, exchange: Exchange) -> int:
    transfer_us = costs.transfer_us * costs.values[exchange.rank] // max(costs.values[0], 1)
    if exchange.is_int8:
        transfer_us = transfer_us * _INT8_PERCENT // 100
    compute_us = with_compression(StepTime(costs.compute_us), exchange.rank).step_us
    return compute_us + transfer_us // (exchange.local_steps or 1)
