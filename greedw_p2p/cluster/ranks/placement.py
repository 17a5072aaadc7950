"""Decides how many ranks each device gets. The ranks of one device take turns on it.

Rules:

1. The first device has rank 0. Each further rank goes to the device that would finish first with
   it, among those with enough memory. If no device has enough, the least overfilled one gets it.
2. Measurements are noisy, so equal numbers stay unless they cost more than ``GAIN_PERCENT``.
3. All speeds come from one launch, because a script may divide its work by the world size. The
   benchmark counts as the oldest launch.
4. Memory peaks come from the newest launch that has any. If a device has run out of memory there,
   one rank fewer is assumed to fill it.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from greedw_p2p.cluster.log.history import DeviceLoad, RankStatus
from greedw_p2p.cluster.ranks.records import WORLD_SIZE_MAX

GAIN_PERCENT: Final = 10

_USABLE_MEMORY_PERCENT: Final = 90
"""The rest allows for fragmentation, and for batches that are larger than the measured ones."""


class DeviceEstimate(NamedTuple):
    """A device's time for one rank's step, and the ranks that fit. 0 means unknown."""

    rank_us: int = 0
    ranks_max: int = 0


def devices_of(names: Sequence[str], launches: Sequence[RankStatus]) -> list[DeviceEstimate]:
    """Estimate devices from earlier launches, newest first. All or none of them get a time."""
    times = [0] * len(names)
    for launch in reversed(launches):
        counts, loads = Counter(launch.machines), launch.loads_by_name
        if all(name in loads and loads[name].busy_us for name in names):
            times = [max(loads[name].busy_us // counts[name], 1) for name in names]
    return [
        DeviceEstimate(us, _ranks_max(name, launches))
        for name, us in zip(names, times, strict=True)
    ]


def place(count: int, devices: Sequence[DeviceEstimate]) -> list[int]:
    """Return the number of ranks on each device."""
    best = _fill(count, devices)
    equal = _fill(count, [DeviceEstimate()] * len(devices))
    is_close = 100 * step_us(equal, devices) <= (100 + GAIN_PERCENT) * step_us(best, devices)
    return equal if is_close and fits(equal, devices) else best


def fits(counts: Sequence[int], devices: Sequence[DeviceEstimate]) -> bool:
    """Return whether no device is known to lack the memory for its ranks."""
    return all(n <= (one.ranks_max or n) for n, one in zip(counts, devices, strict=True))


def step_us(counts: Sequence[int], devices: Sequence[DeviceEstimate]) -> int:
    """Return the computing time of the device that finishes last."""
    return max(n * one.rank_us for n, one in zip(counts, devices, strict=True))


def in_turn(counts: Sequence[int]) -> list[int]:
    """Return the index of each rank's device."""
    return [at for turn in range(max(counts)) for at, n in enumerate(counts) if n > turn]


def fitting_option(launches: Sequence[RankStatus]) -> str:
    """Return a smaller load after the newest launch has run out of memory on a shared device."""
    current = Counter(launches[0].machines)
    devices = [
        DeviceEstimate(one.rank_us, one.ranks_max or current[name])
        for name, one in zip(current, devices_of(list(current), launches), strict=True)
    ]
    counts = place(min(current.total(), sum(one.ranks_max for one in devices)), devices)
    return option_text(zip(current, counts, strict=True))


def option_text(counts: Iterable[tuple[str, int]]) -> str:
    """Return an option such as ``--ranks desk=2,laptop=1``. Names need no quoting in a shell."""
    return "--ranks " + ",".join(f"{name}={count}" for name, count in counts if count)


def _fill(count: int, devices: Sequence[DeviceEstimate]) -> list[int]:
    counts = [1] + [0] * (len(devices) - 1)

    def cost(at: int) -> tuple[int, ...]:
        ranks, device = counts[at] + 1, devices[at]
        ranks_max = device.ranks_max or WORLD_SIZE_MAX
        overfill = WORLD_SIZE_MAX * ranks // ranks_max if ranks > ranks_max else 0
        return overfill, ranks * device.rank_us, ranks, at

    for _ in range(count - 1):
        counts[min(range(len(devices)), key=cost)] += 1
    return counts


def _ranks_max(name: str, launches: Sequence[RankStatus]) -> int:
    measured = (one for one in launches if any(x.peak_bytes or x.lacks_memory for x in one.loads))
    if (launch := next(measured, None)) is None:
        return 0
    counts, loads = Counter(launch.machines), launch.loads_by_name
    own = loads.get(name, DeviceLoad())
    if own.lacks_memory:
        return max(counts[name] - 1, 1)
    peak_bytes = max(
        own.peak_bytes or max(one.peak_bytes for one in loads.values()),
        *(x.memory_bytes // max(counts[n] - 1, 1) * x.lacks_memory for n, x in loads.items()),
    )
    sizes = (one.loads_by_name.get(name, DeviceLoad()).memory_bytes for one in launches)
    if not peak_bytes or not (memory_bytes := next(filter(None, sizes), 0)):
        return 0
    proven = counts[name] if own.busy_us else 1
    return max(memory_bytes * _USABLE_MEMORY_PERCENT // 100 // peak_bytes, proven)
