"""The best step of a fleet, by an exhaustive search that uses none of the planner's decisions."""

import heapq
from collections.abc import Callable, Iterator, Sequence
from itertools import combinations
from typing import NamedTuple, TypeAlias

Subset: TypeAlias = tuple[int, ...]


class MachineTimes(NamedTuple):
    """A machine's true times in seconds: per sample, per pass and per optimizer step."""

    sample_s: float
    pass_s: float
    apply_s: float

    def busy_s(self, samples: int) -> float:
        """Return the machine's time in a round in which it has this share."""
        return self.apply_s + (self.pass_s + samples * self.sample_s if samples else 0)


def best_shares(machines: Sequence[MachineTimes], batch: int) -> list[int]:
    """Return the shares that end first: the earliest of all times at which a sample could end."""
    ends = ((m.busy_s(n), at) for at, m in enumerate(machines) for n in range(1, batch + 1))
    owners = [at for _, at in heapq.nsmallest(batch, ends)]
    return [owners.count(at) for at in range(len(machines))]


def computing_s(machines: Sequence[MachineTimes], shares: Sequence[int]) -> float:
    """Return the time until all machines of a round are done."""
    return max(machine.busy_s(share) for machine, share in zip(machines, shares, strict=True))


def quorums(count: int) -> Iterator[Subset]:
    """Yield each quorum of at least two machines. MachineTimes 0 breaks ties."""
    for size in range(max(2, -(-count // 2)), count + 1):
        yield from (one for one in combinations(range(count), size) if 2 * size > count or 0 in one)


def best_step(
    machines: Sequence[MachineTimes],
    batch: int,
    exchange_s: Callable[[Subset], float],
) -> tuple[float, Subset]:
    """Return the shortest step of any machine alone or of any quorum, and its machines."""
    best = min((machine.busy_s(batch), (at,)) for at, machine in enumerate(machines))
    found: list[tuple[float, Subset]] = [best]
    for subset in quorums(len(machines)):
        members = [machines[at] for at in subset]
        seconds = computing_s(members, best_shares(members, batch))
        if seconds < min(found)[0]:  # the exchange is expensive to predict
            found.append((seconds + exchange_s(subset), subset))
    return min(found)
