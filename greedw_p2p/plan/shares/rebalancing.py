"""Decide when the shares follow the estimated speeds.

An estimate reacts to a single slow round, and a small share says little about a large one. New
shares must therefore also have been faster in each of the newest rounds, as these were measured.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from msgspec.structs import replace

from greedw_p2p.ids import NodeId
from greedw_p2p.plan.shares.allocation import (
    count_micro_batches,
    makespan_ns,
    per_micro_batch,
    split,
    timings_of,
)
from greedw_p2p.view import RoundReport, Speed, Workload

REBALANCE_GAIN_PERCENT: Final = 3
"""Minimum reduction of a round's compute time for which shares are rebalanced."""

UNEVEN_PERCENT: Final = 5
"""Share difference above which nodes of indistinguishable speed get equal shares again, regardless
of the gain. Such differences come from the noise of the first rounds."""


def next_share_speeds(
    before: tuple[Speed, ...],
    speeds: tuple[Speed, ...],
    reports: Iterable[RoundReport],
    members: tuple[NodeId, ...],
    workload: Workload,
) -> tuple[Speed, ...]:
    """Return the speeds that determine the shares of the next round.

    Shares are whole micro-batches. A changed CPU limit applies immediately, regardless of the gain.
    """
    present = frozenset(members)
    current = tuple(speed for speed in before if speed.node in present)
    allowed = {speed.node: speed.allowed_percent for speed in current}
    if any(speed.allowed_percent != allowed.get(speed.node, 100) for speed in speeds):
        return speeds
    units = sum(report.units for report in reports if report.node in present)
    if not units:
        return current
    micro_batches = count_micro_batches(units, workload.micro_batch_size)

    def timings(known: Sequence[Speed]) -> list[tuple[int, int]]:
        return timings_of(members, per_micro_batch(known, workload.micro_batch_size))

    estimated = timings(speeds)
    old = split(timings(current), micro_batches, workload.max_share_percent)
    new = split(estimated, micro_batches, workload.max_share_percent)

    def gains(known: Sequence[tuple[int, int]], percent: int) -> bool:
        old_ns = makespan_ns(known, old)
        return (old_ns - makespan_ns(known, new)) * 100 >= percent * old_ns

    if gains(estimated, REBALANCE_GAIN_PERCENT):
        needed_percent = REBALANCE_GAIN_PERCENT
    elif _are_uneven(estimated, old):
        needed_percent = -UNEVEN_PERCENT
    else:
        return current
    rounds = _recent_rounds([speed for speed in speeds if speed.node in present])
    return speeds if all(gains(timings(one), needed_percent) for one in rounds) else current


def _recent_rounds(speeds: Sequence[Speed]) -> Iterator[list[Speed]]:
    """Yield the unsmoothed speeds of each recent round; the estimate replaces a missing one."""
    for age in range(1, max((len(speed.recent) for speed in speeds), default=0) + 1):
        yield [
            replace(speed, fixed_ns=speed.recent[-age][0], unit_ns=speed.recent[-age][1])
            if age <= len(speed.recent)
            else speed
            for speed in speeds
        ]


def _are_uneven(timings: Sequence[tuple[int, int]], shares: Sequence[int]) -> bool:
    """Return whether nodes with equal timings differ in share by over ``UNEVEN_PERCENT``."""
    shares_by_timing: dict[tuple[int, int], list[int]] = {}
    for timing, share in zip(timings, shares, strict=True):
        shares_by_timing.setdefault(timing, []).append(share)
    return any(
        100 * (max(similar) - min(similar) - 1) > UNEVEN_PERCENT * max(similar)
        for similar in shares_by_timing.values()
    )
