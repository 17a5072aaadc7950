"""Chooses how the ranks of ``--fastest`` exchange their gradients.

The limit that keeps the loss is that of jobs (``plan/matrix_rank.py``). It depends on the
training's length, which a script's own loop does not reveal. The steps so far are a lower bound, so
the choice is repeated whenever they have doubled.
"""

from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from greedw_p2p.plan.matrix_rank import COMPRESSION_MAX, STEPS_PER_COMPRESSION, with_compression
from greedw_p2p.plan.mode_records import StepTime

REVIEW_PASSES: Final = (3, 12, *(STEPS_PER_COMPRESSION << n for n in range(16)))
"""The backward passes after which the choice is made. The first ones are exact, and are timed."""

_INT8_PERCENT: Final = 27
_GAIN_PERCENT: Final = 10
"""The time that a method must save against a more exact one."""


class Exchange(NamedTuple):
    """A method. ``rank`` is 0 without low-rank compression."""

    is_int8: bool = False
    rank: int = 0

    def __str__(self) -> str:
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


def choose_exchange(costs: StepCosts, steps: int, current: Exchange) -> Exchange:
    """Return the method after some steps."""
    chosen = current
    for candidate in _candidates(costs, steps):
        if 100 * _step_us(costs, candidate) < (100 - _GAIN_PERCENT) * _step_us(costs, chosen):
            chosen = candidate
    return chosen


def _candidates(costs: StepCosts, steps: int) -> Iterator[Exchange]:
    """Yield the permitted methods, the most exact one first."""
    yield Exchange(is_int8=True)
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
    return compute_us + transfer_us
