"""Division of a share into the pieces that a worker computes one at a time.

A stealable share is stored in the control block in shared memory. The worker computes it in blocks
of samples, and takes each next block without a request from the daemon. Meanwhile the daemon
removes samples from the end or adds some, as nodes steal work from each other.
"""

import fcntl
import time
from collections.abc import Generator, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

from greedw_daemon.system.measurements import work_ns
from greedw_daemon.worker.messages import ShareBlocks
from greedw_daemon.worker.shared_memory import (
    CONTROL_BYTES,
    FIRST_RUN,
    RUNS_MAX,
    ControlField,
    ShareControl,
    units_left,
)
from greedw_p2p.reduction.parts import UnitRun

HELD_SLEEP_S: Final = 0.000_5
"""Polling interval of a worker that has no units left while the daemon holds its share open to add
stolen units."""


@dataclass(frozen=True, slots=True)
class Piece:
    """Samples that are computed in one call. ``is_last`` marks the share's final piece."""

    samples: UnitRun
    is_last: bool


def whole_pieces(ranges: Sequence[UnitRun]) -> Iterator[Piece]:
    """Yield the ranges of a share that is not stealable, or one empty piece if it has none."""
    last = len(ranges) - 1
    for number, samples in enumerate(ranges or (UnitRun(0, 0),)):
        yield Piece(samples, is_last=number >= last)


class WorkerShare:
    """The worker's access to a stealable share in the control block."""

    def __init__(
        self,
        control: ShareControl,
        descriptor: int,
        blocks: ShareBlocks,
        ranges: Sequence[UnitRun],
    ) -> None:
        """Write a share to the control block, replacing the previous one.

        Args:
            control: the job's control block.
            descriptor: descriptor of the job's shared memory.
            blocks: the share's block sizes and ticket.
            ranges: the share's units.
        """
        assert 0 < len(ranges) < RUNS_MAX
        self._control = control
        self._descriptor = descriptor
        self._blocks = blocks
        self.idle_ns = 0
        """Time that the worker was idle while the share was held open for stolen units."""

        with self._locked():
            control[:] = 0
            control[ControlField.TICKET] = blocks.ticket
            control[ControlField.RUNS] = len(ranges)
            control[ControlField.SHARE_STARTED_US] = _now_us()
            for number, samples in enumerate(ranges):
                offset = FIRST_RUN + 2 * number
                control[offset], control[offset + 1] = samples.start, samples.units

    def pieces(self) -> Generator[Piece]:
        """Yield the next piece to compute, until the share is closed."""
        while not self._control[ControlField.IS_CLOSED]:
            with self._locked():
                piece = self._next()
            if piece is not None:
                yield piece
            elif not self._control[ControlField.IS_CLOSED]:
                started = work_ns()
                time.sleep(HELD_SLEEP_S)
                self.idle_ns += work_ns() - started

    def _next(self) -> Piece | None:
        """Start the next block. Return None if there is none; ``IS_CLOSED`` makes that final."""
        control, blocks = self._control, self._blocks
        self._finish_block()
        remaining_units, is_held = units_left(control), bool(control[ControlField.IS_HELD])
        if not remaining_units:
            control[ControlField.IS_CLOSED] = not is_held
            return None
        while not control[FIRST_RUN + 2 * control[ControlField.RUN] + 1]:
            control[ControlField.RUN] += 1
        offset = FIRST_RUN + 2 * int(control[ControlField.RUN])
        start, count = int(control[offset]), int(control[offset + 1])
        is_last = (
            not is_held and count == remaining_units < blocks.block_units + blocks.last_block_units
        )
        size = count if is_last else min(blocks.block_units, count)
        control[offset], control[offset + 1] = start + size, count - size
        control[ControlField.BLOCK], control[ControlField.BLOCK_STARTED_US] = size, _now_us()
        control[ControlField.IS_CLOSED] = is_last
        return Piece(UnitRun(start, size), is_last)

    def _finish_block(self) -> None:
        control = self._control
        size = int(control[ControlField.BLOCK])
        if size:
            control[ControlField.UNIT_NS] = (
                (_now_us() - control[ControlField.BLOCK_STARTED_US]) * 1000 // size
            )
            control[ControlField.DONE] += size
            control[ControlField.BLOCK] = 0

    @contextmanager
    def _locked(self) -> Generator[None]:
        fcntl.lockf(self._descriptor, fcntl.LOCK_EX, CONTROL_BYTES)
        try:
            yield
        finally:
            fcntl.lockf(self._descriptor, fcntl.LOCK_UN, CONTROL_BYTES)


def _now_us() -> int:
    return time.monotonic_ns() // 1000
