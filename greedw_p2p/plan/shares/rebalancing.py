"""Decide when the shares and the active set follow the estimated speeds.

An estimate reacts to a single slow round, and a small share says little about a large one. New
shares must therefore also have been faster in each of the newest rounds, as these were measured.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from msgspec.structs import replace

from greedw_p2p.ids import NodeId
from greedw_p2p.plan.shares.allocation import (
    RoundShares,
    makespan_ns,
    per_micro_batch,
    round_shares,
    timings_of,
)
from greedw_p2p.plan.view import Speed, ViewDelta, Workload

REBALANCE_GAIN_PERCENT: Final = 3
"""Minimum reduction of a round's compute time for which shares are rebalanced."""

UNEVEN_PERCENT: Final = 5
"""Share difference above which nodes of indistinguishable speed get equal shares again, regardless
of the gain. Such differences come from the noise of the first rounds."""

DRIFT_PERCENT: Final = 15
"""Change of a round's compute time that counts although the shares stay the same. It may call for
another active set."""


def next_share_speeds(
    before: tuple[Speed, ...],
    speeds: tuple[Speed, ...],
    delta: ViewDelta,
    active: tuple[NodeId, ...],
    workload: Workload,
) -> tuple[Speed, ...]:
    """Return the speeds that determine the active set and the shares of the next round.

    A member's first speed, a timing outside the rounds and a changed CPU limit apply immediately.
    """
    earlier = {speed.node: speed for speed in before}
    allowed = {speed.node: speed.allowed_percent for speed in before}
    if any(speed.allowed_percent != allowed.get(speed.node) for speed in speeds):
        return speeds
    for timing in delta.timings:
        earlier.pop(timing.node, None)
    current = tuple(earlier.get(speed.node, speed) for speed in speeds)
    present = frozenset(active)
    units = sum(report.units for report in delta.reports if report.node in present)
    if not units:
        return current
    old = round_shares(active, current, workload, units)
    new = round_shares(active, speeds, workload, units)
    recent = (
        timings_of(active, per_micro_batch(one, workload.micro_batch_size))
        for one in _recent_rounds([speed for speed in speeds if speed.node in present])
    )
    return speeds if _is_outdated(old, new, recent) else current


def _is_outdated(
    old: RoundShares, new: RoundShares, recent: Iterator[list[tuple[int, int]]]
) -> bool:
    """Return whether both the estimates and the recent rounds contradict the old speeds."""

    def gains(timings: Sequence[tuple[int, int]], percent: int) -> bool:
        old_ns = makespan_ns(timings, old.micro_batches)
        return (old_ns - makespan_ns(timings, new.micro_batches)) * 100 >= percent * old_ns

    def has_drifted(timings: Sequence[tuple[int, int]]) -> bool:
        busy_ns = RoundShares(timings, old.micro_batches, new.apply_ns).busy_ns
        return abs(busy_ns - old.busy_ns) * 100 > DRIFT_PERCENT * old.busy_ns

    if gains(new.timings, REBALANCE_GAIN_PERCENT):
        return all(gains(one, REBALANCE_GAIN_PERCENT) for one in recent)
    if _are_uneven(new.timings, old.micro_batches):
        return all(gains(one, -UNEVEN_PERCENT) for one in recent)
    return has_drifted(new.timings) and all(map(has_drifted, recent))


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
