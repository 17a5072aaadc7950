"""Finds the device that sets the pace, and the placement that would train the most samples.

A step takes the computing time of the slowest device, plus the communication that this computation
does not hide. More ranks on every device would spread that communication over more samples, but so
would a larger batch. A placement therefore gets no credit for it in the comparison.
"""

from collections import Counter
from collections.abc import Sequence
from typing import Final

from greedw_p2p.cluster.log.history import RankPace, RankStatus
from greedw_p2p.cluster.ranks.placement import GAIN_PERCENT, DeviceEstimate, devices_of, step_us
from greedw_p2p.cluster.ranks.records import WORLD_SIZE_MAX

_RANKS_PER_DEVICE_MAX: Final = 4
"""More ranks would multiply the global batch for little gain."""

_TOLERANCE_PERCENT: Final = 5
"""The loss of throughput that a smaller global batch is worth."""


def pace_of(launch: RankStatus) -> RankPace | None:
    """Return the pace; None without two devices whose steps are measured."""
    ranks = Counter(name for rank, name in enumerate(launch.machines) if rank not in launch.lost)
    names, loads = list(ranks), launch.loads_by_name
    if len(names) < 2 or not all(name in loads and loads[name].busy_us for name in names):
        return None
    slowest = max(names, key=lambda name: loads[name].busy_us)
    busy_us = loads[slowest].busy_us
    total_us = max(loads[slowest].step_us, busy_us)
    idle_us = sum(busy_us - loads[name].busy_us for name in names) // (len(names) - 1)
    current, devices = list(ranks.values()), devices_of(names, [launch])
    best, speed_percent = _recommend(current, devices, total_us - busy_us)
    counts = list(zip(names, best, strict=True)) if best != current else []
    return RankPace(
        launch.machines.index(slowest),
        100 * idle_us // total_us,
        100 * (total_us - busy_us) // total_us,
        tuple(name for name, count in counts if not count),
        speed_percent,
        tuple((name, count) for name, count in counts if count),
    )


def _recommend(
    current: list[int], devices: Sequence[DeviceEstimate], communication_us: int
) -> tuple[list[int], int]:
    """Return the best placement, and its throughput in percent of the current one."""

    def throughput(counts: Sequence[int], *, is_compared: bool = True) -> int:
        ranks = sum(counts)
        exchange_us = communication_us if ranks > max(counts) else 0
        if is_compared and ranks > sum(current):
            exchange_us = exchange_us * ranks // sum(current)
        return 10**15 * ranks // (step_us(counts, devices) + exchange_us)

    candidates = [current, *_candidates(devices)]
    least = (100 - _TOLERANCE_PERCENT) * max(map(throughput, candidates))
    good = (one for one in candidates if 100 * throughput(one) >= least)
    best = min(good, key=lambda one: (sum(one), -throughput(one), one))
    if 100 * throughput(best) < (100 + GAIN_PERCENT) * throughput(current):
        return current, 100
    return best, 100 * throughput(best, is_compared=False) // throughput(current)


def _candidates(devices: Sequence[DeviceEstimate]) -> list[list[int]]:
    """Return the fullest placement for each step time, and the fastest device alone."""
    limits = [min(one.ranks_max or WORLD_SIZE_MAX, _RANKS_PER_DEVICE_MAX) for one in devices]
    pairs = list(zip(devices, limits, strict=True))
    times = sorted({n * one.rank_us for one, limit in pairs for n in range(1, limit + 1)})
    full = ([min(us // one.rank_us, limit) for one, limit in pairs] for us in times)
    fastest = min(range(len(devices)), key=lambda at: devices[at].rank_us)
    alone = [int(at == fastest) for at in range(len(devices))]
    return [alone, *(one for one in full if sum(one) <= WORLD_SIZE_MAX)]
