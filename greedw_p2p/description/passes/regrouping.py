"""Deals a step's samples to machines by their cost, and cuts a share into the cheapest passes.

Samples are sorted by size, so that a pass has little padding. Rules:

1. Each sample is dealt to one of the step's positions, and a position may get any number of them.
   Every cover of the positions therefore has each sample once, also after a machine has failed.
2. The deal uses only integers that all machines have. Each share gets at least one sample, and the
   fastest machine gets the largest ones.
3. The positions keep their own samples unless a deal is predicted to be faster.
4. No pass is larger than the step's largest batch.
5. The samples of a *kept* batch keep its padding, and share passes only with each other.
"""

from bisect import bisect
from collections.abc import Collection, Iterator, Sequence
from fractions import Fraction
from itertools import islice
from typing import Final

from greedw_p2p.description.passes.costs import Deal, PassCosts, PlannedShare

_ROWS: Final = (*range(1, 9), 10, 12, 16, 20, 24, 32, 48, 64, 96, 128, 192, 256, 512, 1024)
"""The numbers of samples that are tried for a pass, besides the most that fit. All numbers would
take quadratic time."""

_NOMINAL_NS: Final = 10**9
_PRECISION: Final = 100
"""The search for the earliest end of a round stops within this fraction of its time."""


class StepSizes:
    """The size of each sample of a step. Samples are indexed by their place in the step."""

    def __init__(
        self, sizes: Sequence[int], batch: int, *, mixes_batches: bool, kept: Collection[int] = ()
    ) -> None:
        """``mixes_batches`` allows passes over several batches, except those that are ``kept``."""
        self.batch: Final = batch
        self.kept: Final = kept
        batches = [sizes[first : first + batch] for first in range(0, len(sizes), batch)]
        largest = list(map(max, batches))
        self.sizes: Final = [
            largest[sample // batch] if sample // batch in kept else size
            for sample, size in enumerate(sizes)
        ]
        padded = [len(one) * size for one, size in zip(batches, largest, strict=True)]
        self.padded: Final = sum(padded)
        """The total size of the script's batches."""

        self.limit: Final = max(padded)
        self._groups: Final = [
            (0, 0) if mixes_batches and number not in kept else (-padded[number], number + 1)
            for number in (sample // batch for sample in range(len(sizes)))
        ]
        """Equal for samples that may share a pass. Larger batches sort first."""

    def size_of(self, samples: Sequence[int]) -> int:
        """Return the padded size of a pass."""
        return len(samples) * max(self.sizes[sample] for sample in samples)

    def cut(self, samples: Sequence[int], costs: PassCosts, rows_max: int) -> list[list[int]]:
        """Return the cheapest passes of at most ``rows_max`` samples.

        The largest is last, because the gradients are sent during the last backward pass.
        """
        order = self._sorted(samples)
        starts = [start for _, start in self._cheapest_cuts(order, costs, rows_max)]
        passes: list[list[int]] = []
        stop = len(order)
        while stop:
            passes.append(order[starts[stop - 1] : stop])
            stop = starts[stop - 1]
        return sorted(passes, key=self.size_of)

    def deal(self, shares: Deal) -> list[int]:
        """Return the position to which each sample is dealt."""
        positions = list(range(len(self.sizes)))
        if len(shares) < 2:
            return positions
        own = (self._sorted(positions[one.start : one.start + one.units]) for one in shares)
        latest_ns = max(map(max, map(self._times_ns, shares, own)))
        fastest_first = sorted(shares, key=lambda one: Fraction(one.time_ns, one.units))
        order = self._sorted(positions)
        earliest_ns, best = 0, None
        while latest_ns - earliest_ns > latest_ns // _PRECISION + 1:
            deadline_ns = (earliest_ns + latest_ns) // 2
            if (hands := self._hands_by(deadline_ns, fastest_first, order)) is None:
                earliest_ns = deadline_ns
            else:
                latest_ns, best = deadline_ns, hands
        for share, hand in zip(fastest_first, best or (), strict=False):
            for number, sample in enumerate(hand):
                positions[sample] = share.start + number * share.units // len(hand)
        return positions

    def saved_percent(self, costs: PassCosts) -> int:
        """Return the part of the cost of the script's batches that two equal machines save."""
        half, count = len(self.sizes) // 2, len(self.sizes)
        if not half:
            return 0
        ranges = (0, half), (half, count - half)
        shares = tuple(PlannedShare(*one, _NOMINAL_NS * one[1], costs) for one in ranges)
        places = self.deal(shares)
        hands = ([at for at in range(count) if (places[at] < half) == side] for side in (0, 1))
        passes = (one for hand in hands for one in self.cut(hand, costs, count))
        batches = (range(count)[at : at + self.batch] for at in range(0, count, self.batch))
        new, old = (sum(costs.of_pass(self.size_of(one)) for one in c) for c in (passes, batches))
        return max(100 - 100 * new // max(old, 1), 0)

    def _hands_by(
        self, deadline_ns: int, shares: Sequence[PlannedShare], order: list[int]
    ) -> list[list[int]] | None:
        """Give each share the next samples that it finishes in time; None if some remain."""
        hands: list[list[int]] = []
        for number, share in enumerate(shares, start=1):
            available = len(order) - (len(shares) - number)
            count = 0
            for time_ns in islice(self._times_ns(share, order), available):
                if time_ns > deadline_ns:
                    break
                count += 1
            if not count:
                return None
            hands.append(order[:count])
            order = order[count:]
        return None if order else hands

    def _times_ns(self, share: PlannedShare, order: Sequence[int]) -> Iterator[int]:
        """Yield a machine's time for the first sample, for the first two, and so on."""
        planned = max(share.costs.of_typical(share.units, self.batch), 1)
        for cost, _ in self._cheapest_cuts(order, share.costs, len(order)):
            yield cost * share.time_ns // planned

    def _sorted(self, samples: Sequence[int]) -> list[int]:
        return sorted(samples, key=lambda one: (self._groups[one], -self.sizes[one], one))

    def _cheapest_cuts(
        self, order: Sequence[int], costs: PassCosts, rows_max: int
    ) -> Iterator[tuple[int, int]]:
        """Yield the lowest cost of each prefix of sorted samples, and its last pass's start."""
        totals = [0]
        first = 0  # the earliest start of a pass that ends with the current sample
        for last, sample in enumerate(order):
            if self._groups[sample] != self._groups[order[first]]:
                first = last
            first = max(first, last + 1 - rows_max)
            while (last + 1 - first) * self.sizes[order[first]] > self.limit:
                first += 1
            starts = [last + 1 - rows for rows in _ROWS[: bisect(_ROWS, last - first)]]
            best = min(
                (totals[at] + costs.of_pass((last + 1 - at) * self.sizes[order[at]]), at)
                for at in (first, *starts)
            )
            totals.append(best[0])
            yield best
