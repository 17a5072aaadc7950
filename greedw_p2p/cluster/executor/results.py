"""Allocation of the result regions in a job's memory.

Rules:

1. An accepted result is never overwritten until it is committed or another result is accepted,
   because this node has acknowledged that it holds these bytes. Neither is a result that the worker
   is applying.
2. The newest committed results are kept for lagging peers (``retained_results``). A large job has
   only ``RESULTS_MIN`` regions. A region costs memory only once it is written, so such a job reuses
   the region of an older committed result before an unused one. Rounds without failures then use
   two regions.
3. Of the results that are neither accepted nor committed, the newest is evicted last, because the
   node may be about to accept it.
4. A region has no digest while it is being written, so a partial result is never served.
5. A job with a large state evicts its results when a solo segment is committed, to free their
   memory. A peer that still lacks one of them fetches the state instead.
"""

from dataclasses import dataclass

from greedw_p2p.ids import ContentDigest
from greedw_p2p.plan.costs.retention import RESULTS_MIN


@dataclass(slots=True)
class _Region:
    digest: ContentDigest | None = None
    is_reserved: bool = False
    committed_at: int = 0
    """The logical time of the result's commit, counted from 1; 0 if it is not committed."""

    completed_at: int = 0
    """The logical time at which the result became complete, on the same clock."""


class ResultRing:
    """The numbered regions that hold one job's results."""

    def __init__(self, count: int) -> None:
        self._regions = [_Region() for _ in range(count)]
        self._unused = set(range(count))
        """The regions that use no memory, because they have not been reserved yet."""

        self._accepted: ContentDigest | None = None
        self._clock = 0

    def reserve(self, applied_region: int | None = None) -> int:
        """Reserve a region for writing; ``publish`` or ``release`` ends the reservation.

        ``applied_region`` is the region that the worker is applying, if any.
        """
        newest = max([r.completed_at for r in self._regions if not r.committed_at], default=0)
        protected = {applied_region, None if self._accepted is None else self.find(self._accepted)}
        newest_commit = max(region.committed_at for region in self._regions)

        def eviction_order(number: int) -> tuple[int, ...]:
            region = self._regions[number]
            if number in self._unused and len(self._regions) <= RESULTS_MIN:
                return True, False, newest_commit, -1  # just before the newest committed result
            is_newest = region.completed_at == newest
            return region.digest is not None, is_newest, region.committed_at, region.completed_at

        free = [
            number
            for number, region in enumerate(self._regions)
            if not region.is_reserved and number not in protected
        ]
        assert free, "one attempt and one fetch at a time leave a region free"
        number = min(free, key=eviction_order)
        self._unused.discard(number)
        self._regions[number] = _Region(is_reserved=True)
        return number

    def publish(self, number: int, digest: ContentDigest) -> None:
        """Record that a reserved region holds a complete result; free it if it is a duplicate."""
        assert self._regions[number].is_reserved
        if self.find(digest) is None:
            self._regions[number] = _Region(digest, completed_at=self._tick())
        else:
            self.release(number)

    def release(self, number: int) -> None:
        """Free a reserved region without keeping its contents."""
        assert self._regions[number].is_reserved
        self._regions[number] = _Region()

    def find(self, digest: bytes) -> int | None:
        """Return the region that holds the complete result with this digest, or None."""
        for number, region in enumerate(self._regions):
            if region.digest == digest:
                return number
        return None

    def accept(self, digest: ContentDigest | None) -> None:
        """Protect a stored result from eviction until it is committed or another is accepted.

        None stands for a solo segment's result, which has no region.
        """
        assert digest is None or self.find(digest) is not None
        self._accepted = digest

    def commit(self) -> None:
        """Make the accepted result the newest committed one."""
        number = None if self._accepted is None else self.find(self._accepted)
        if number is not None:
            self._regions[number].committed_at = self._tick()
        self._accepted = None

    def evict_all(self) -> tuple[int, ...]:
        """Evict all results; return the regions that use memory and are not being written."""
        assert self._accepted is None, "an accepted result is never evicted"
        evicted = tuple(
            number
            for number, region in enumerate(self._regions)
            if not region.is_reserved and number not in self._unused
        )
        for number in evicted:
            self._regions[number] = _Region()
        self._unused.update(evicted)
        return evicted

    def _tick(self) -> int:
        self._clock += 1
        return self._clock
