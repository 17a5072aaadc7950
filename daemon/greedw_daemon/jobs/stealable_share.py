"""The daemon's access to a stealable share, which the worker computes block by block."""

import fcntl
import os
import time
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from typing import Final

from greedw_daemon.worker.hosting.job_memory import JobMemory
from greedw_daemon.worker.shared_memory import (
    CONTROL_BYTES,
    FIRST_RUN,
    RUNS_MAX,
    ControlField,
    units_left,
)
from greedw_p2p.cluster.node.scheduling.stealing import ShareProgress
from greedw_p2p.reduction.parts import UnitRun

LOCK_TRIES: Final = 200
"""Attempts to take the lock. A worker holds it for microseconds, unless it is descheduled."""

ADD_WAIT_S: Final = 0.1
"""Further wait for the lock when adding stolen samples. Their owner has already given them up, so a
failure aborts the whole attempt."""


class SharedMemoryShare:
    """The ``StealableShare`` of ``cluster/node/scheduling/stealing.py`` for one computation.

    ``runs`` holds the share's current ranges of work units, relative to the round's first unit.
    """

    def __init__(
        self,
        memory: JobMemory,
        ticket: int,
        first: int,
        micro_batch_size: int,
        runs: Sequence[UnitRun],
    ) -> None:
        """Prepare for the next computation in the job's shared memory.

        Args:
            memory: the job's shared memory.
            ticket: number that distinguishes this computation from earlier ones.
            first: position of the round's first unit.
            micro_batch_size: micro-batch size. Every run starts at a multiple of it.
            runs: the share's runs, none of them started yet.
        """
        self.ticket: Final = ticket
        self.runs = list(runs)
        self._control = memory.control
        self._descriptor = memory.descriptor
        self._first = first
        self._micro_batch_size = micro_batch_size

    def progress(self) -> ShareProgress | None:
        """Return the worker's progress; None before its first block and from its last block on."""
        with self._locked_control() as is_open:
            control = self._control
            if not is_open or not control[ControlField.BLOCK]:
                return None
            return ShareProgress(
                left=units_left(control),
                done=int(control[ControlField.DONE]),
                block=int(control[ControlField.BLOCK]),
                opened_us=int(control[ControlField.SHARE_STARTED_US]),
                block_started_us=int(control[ControlField.BLOCK_STARTED_US]),
                unit_ns=int(control[ControlField.UNIT_NS]),
            )

    def hold(self) -> bool:
        """Keep the worker from starting its last block until ``release``; False if impossible."""
        with self._locked_control() as is_open:
            if is_open and self._control[ControlField.RUNS] < RUNS_MAX:
                self._control[ControlField.IS_HELD] = 1
                return True
            return False

    def release(self) -> None:
        """Let the worker finish the share. Needs no lock: only the daemon writes ``IS_HELD``."""
        if self._control[ControlField.TICKET] == self.ticket:
            self._control[ControlField.IS_HELD] = 0

    def remove_tail(self, units: int) -> UnitRun | None:
        """Remove up to ``units`` samples from the share's end; return them, or None if none."""
        with self._locked_control() as is_open:
            control = self._control
            at = FIRST_RUN + 2 * (int(control[ControlField.RUNS]) - 1)
            count = min(units, int(control[at + 1])) if is_open else 0
            start = self.runs[-1].start
            stop = start + self.runs[-1].units
            # The last run may end inside a micro-batch, but no run may start inside one.
            first = -(-(stop - count) // self._micro_batch_size) * self._micro_batch_size
            if first >= stop:
                return None
            control[at + 1] -= stop - first
            self.runs[-1] = UnitRun(start, first - start)
            if first == start:
                # The whole run was removed, so the next units are taken from the previous run.
                control[ControlField.RUNS] -= 1
                del self.runs[-1]
            return UnitRun(first, stop - first)

    def add(self, run: UnitRun) -> bool:
        """Append samples to a held share. Return False if the share is closed or not held."""
        with self._locked_control(ADD_WAIT_S) as is_open:
            control = self._control
            if not is_open or not control[ControlField.IS_HELD]:
                return False
            at = FIRST_RUN + 2 * int(control[ControlField.RUNS])
            control[at], control[at + 1] = self._first + run.start, run.units
            control[ControlField.RUNS] += 1
            self.runs.append(run)
            return True

    @contextmanager
    def _locked_control(self, wait_s: float = 0.0) -> Generator[bool]:
        """Lock the control block. Yield False if the lock is busy or this share is not open."""
        deadline_s = time.monotonic() + wait_s
        while not self._try_lock():
            if time.monotonic() >= deadline_s:
                yield False
                return
            time.sleep(wait_s / LOCK_TRIES)
        try:
            control = self._control
            yield bool(
                control[ControlField.TICKET] == self.ticket and not control[ControlField.IS_CLOSED]
            )
        finally:
            fcntl.lockf(self._descriptor, fcntl.LOCK_UN, CONTROL_BYTES)

    def _try_lock(self) -> bool:
        for _ in range(LOCK_TRIES):
            try:
                fcntl.lockf(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB, CONTROL_BYTES)
            except BlockingIOError:
                os.sched_yield()
            else:
                return True
        return False
