"""A simulated worker's share, computed block by block so that other nodes can steal work."""

from collections.abc import Callable

from greedw_p2p.cluster.node.scheduling.stealing import ShareProgress
from greedw_p2p.plan.shares.stealable_blocks import StealableBlocks
from greedw_p2p.reduction.parts import UnitRun


class SimShare:
    """The ``StealableShare`` of ``cluster/node/scheduling/stealing.py`` in virtual time.

    ``runs`` are the share's current units, relative to the round's first unit.
    """

    def __init__(
        self,
        blocks: StealableBlocks,
        runs: list[UnitRun],
        now_us: Callable[[], int],
        wake: Callable[[], None],
        first: int = 0,
        ticket: int = 0,
    ) -> None:
        """Create the share for the next computation.

        Args:
            blocks: the block sizes of the share.
            runs: the planned units.
            now_us: returns the current time.
            wake: wakes a worker that became idle while the share was held.
            first: position of the round's first unit.
            ticket: identifier of the computation.
        """
        self.ticket = ticket
        self.runs = runs
        self.is_closed = False
        self._blocks = blocks
        self._now_us = now_us
        self._wake = wake
        self._first_unit = first
        self._is_started = False
        """Whether the worker has started the share. No units can be stolen before that."""

        self._block_start = 0
        """First unit of the block that is being computed."""

        self._remaining = list(runs)
        self._is_held = False
        self._is_idle = False
        self._done_units = self._block_units = 0
        self._opened_us = self._block_started_us = now_us()
        self._unit_ns = 0

    def next_run(self) -> UnitRun | None:
        """Start the next block and return its samples, or None if no block is available."""
        units = self.next()
        return UnitRun(self._first_unit + self._block_start, units) if units else None

    def next(self) -> int:
        """Start the next block and return its size, or 0 if no units remain."""
        now_us = self._now_us()
        if not self._is_started:
            self._is_started, self._opened_us = True, now_us
        if self._block_units:
            self._unit_ns = (now_us - self._block_started_us) * 1000 // self._block_units
            self._done_units += self._block_units
            self._block_units = 0
        self._remaining = [run for run in self._remaining if run.units]
        if not self._remaining:
            self.is_closed, self._is_idle = not self._is_held, self._is_held
            return 0
        run, *others = self._remaining
        blocks = self._blocks
        is_last = (
            not self._is_held
            and not others
            and run.units < blocks.block_units + blocks.last_block_units
        )
        size = run.units if is_last else min(blocks.block_units, run.units)
        self._remaining[0] = _drop_prefix(run, size)
        self._block_start = run.start
        self._block_units, self._block_started_us, self.is_closed = size, now_us, is_last
        return size

    def progress(self) -> ShareProgress | None:
        """Return the worker's progress, or None unless it is computing a non-final block."""
        if self.is_closed or not self._block_units:
            return None
        remaining = sum(run.units for run in self._remaining)
        start_times = self._opened_us, self._block_started_us
        return ShareProgress(
            remaining, self._done_units, self._block_units, *start_times, self._unit_ns
        )

    def hold(self) -> bool:
        """Hold the share open for units from a peer; return False if it is already closed."""
        self._is_held = not self.is_closed
        return self._is_held

    def release(self) -> None:
        """Allow the worker to close the share, and wake it if it is idle."""
        self._is_held = False
        if self._is_idle:
            self._is_idle = False
            self._wake()

    def remove_tail(self, units: int) -> UnitRun | None:
        """Remove up to ``units`` units from the end of the share, and return them."""
        if self.is_closed or not self._is_started or not self._remaining:
            return None
        remaining, micro_batch_size = self._remaining[-1], self._blocks.micro_batch_size
        stop = remaining.start + remaining.units
        first = -(-(stop - min(units, remaining.units)) // micro_batch_size) * micro_batch_size
        if first >= stop:
            return None
        start = self.runs.pop().start
        del self._remaining[-1]
        if first > start:
            self.runs.append(UnitRun(start, first - start))
            self._remaining.append(UnitRun(remaining.start, first - remaining.start))
        return UnitRun(first, stop - first)

    def add(self, run: UnitRun) -> bool:
        """Add units to the share; return False unless the share is held."""
        if not self._is_held:
            return False
        self._remaining.append(run)
        self.runs.append(run)
        return True


def _drop_prefix(run: UnitRun, units: int) -> UnitRun:
    """Return a run without its first ``units`` units."""
    return UnitRun(run.start + units, run.units - units)
