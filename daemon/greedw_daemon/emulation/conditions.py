"""The conditions of a lab: what each node can send, receive and compute, in memory shared by all.

One small file, mapped by every daemon and worker of the lab and by whoever changes it, so that a
change holds at once and no message has to tell of it. The token buckets' states are there as well:
what a node receives is limited altogether, and its senders are processes of their own.
"""

import fcntl
import mmap
import os
import time
from collections.abc import Generator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from enum import IntEnum
from functools import cache, lru_cache
from pathlib import Path
from typing import Final, Self

import xxhash

from greedw_daemon.emulation.token_bucket import SECOND_NS, TokenBucket
from greedw_p2p.errors import DaemonError
from greedw_p2p.jobs.cost import JobCost
from greedw_p2p.limits import KIB

VARIABLE: Final = "GREEDW_LAB"
"""Tells a process of a lab which node it belongs to, and where the file is: ``lab-3:/path``."""

MBIT: Final = 125_000
"""Bytes per second."""

PERMILLE: Final = 1000

MBIT_MIN: Final = 0.5
MBIT_MAX: Final = 10_000.0
SLOWDOWN_MAX: Final = 1000.0

PIECE_NS: Final = 4_000_000
"""Pieces take about so long at the rate: several connections share a link in turns of that."""

PIECE_BYTES_MIN: Final = 2 * KIB
PIECE_BYTES_MAX: Final = 64 * KIB
BURST_PIECES: Final = 2
"""A burst must outlast a late timer, or the rate is not reached on a busy machine."""

ALONE_WAIT_S: Final = 20.0
ALONE_TRY_S: Final = 0.005
"""A process measures for less than a second, but it may be stopped just then."""

_NAME_BYTES: Final = 64
_WORDS: Final = 24
"""Of 8 bytes, for each node: eight for the name, then the fields."""


class _Field(IntEnum):
    UP = 8
    DOWN = 9
    SLOWDOWN = 10
    UP_FULL = 11
    DOWN_FULL = 12
    JOB = 13
    SAMPLE_NS = 14
    FIXED_NS = 15
    APPLY_NS = 16
    ROUND_JOB = 17
    ROUND_NS = 18


def job_number(job: str) -> int:
    """Return what stands for a job's id where its cost is kept."""
    return xxhash.xxh3_64_intdigest(job.encode())


@dataclass(frozen=True, slots=True)
class NodeConditions:
    """What one node can do; a rate of 0 is no limit."""

    up_mbit: float = 0.0
    down_mbit: float = 0.0
    slowdown: float = 1.0
    """How many times longer than on this machine any computation of its workers takes."""


class Conditions:
    """The file, mapped."""

    def __init__(self, path: Path) -> None:
        """Map a file that ``create`` has made.

        Raises:
            DaemonError: there is none, or it is something else.
        """
        self.path = path
        try:
            self._file = os.open(path, os.O_RDWR | os.O_CLOEXEC)
            size = os.fstat(self._file).st_size
            self._memory = mmap.mmap(self._file, size)
        except (OSError, ValueError) as error:
            raise DaemonError(
                f"the conditions of the lab cannot be read: {path}: {error}"
            ) from error
        # Whole words are read and written at once by the processor.
        self._words = memoryview(self._memory).cast("Q")
        names = [
            self._memory[start : start + _NAME_BYTES].rstrip(b"\0").decode()
            for start in range(0, size, _WORDS * 8)
        ]
        self._numbers = {name: number for number, name in enumerate(names)}

    @classmethod
    def create(cls, path: Path, nodes: Mapping[str, NodeConditions]) -> Self:
        """Make the file, for nodes by name."""
        records = (name.encode().ljust(_WORDS * 8, b"\0") for name in nodes)
        path.write_bytes(b"".join(records))
        conditions = cls(path)
        for name, node in nodes.items():
            conditions.set(name, node)
        return conditions

    @property
    def names(self) -> tuple[str, ...]:
        """The nodes, in order."""
        return tuple(self._numbers)

    def of(self, name: str) -> NodeConditions:
        """Return what holds for a node now."""
        up, down = self._word(name, _Field.UP), self._word(name, _Field.DOWN)
        slowdown = self._word(name, _Field.SLOWDOWN)
        return NodeConditions(up / MBIT, down / MBIT, slowdown / PERMILLE)

    def set(self, name: str, node: NodeConditions) -> None:
        """Let other conditions hold for a node, from now on."""
        self._set_word(name, _Field.UP, round(node.up_mbit * MBIT))
        self._set_word(name, _Field.DOWN, round(node.down_mbit * MBIT))
        self._set_word(name, _Field.SLOWDOWN, round(node.slowdown * PERMILLE))

    def set_cost(self, name: str, job: int, cost: JobCost) -> None:
        """Keep what a node has found a job to cost."""
        self._set_word(name, _Field.JOB, 0)
        self._set_word(name, _Field.SAMPLE_NS, round(cost.sample_ns))
        self._set_word(name, _Field.FIXED_NS, round(cost.fixed_ns))
        self._set_word(name, _Field.APPLY_NS, round(cost.apply_ns))
        self._set_word(name, _Field.JOB, job)

    def cost_of(self, job: int) -> JobCost:
        """Return the least that any node has found a job to cost, of each figure.

        All are on the same host, so who found more was disturbed.
        """
        fields = _Field.SAMPLE_NS, _Field.FIXED_NS, _Field.APPLY_NS
        found = [
            [self._word(name, field) for field in fields]
            for name in self._numbers
            if self._word(name, _Field.JOB) == job and self._word(name, _Field.SAMPLE_NS)
        ]
        return JobCost(*map(min, zip(*found, strict=True)))

    def round_ns(self, name: str, job: int, found_ns: int) -> int:
        """Return what a round of a job costs, as the first node has found that asked.

        If each told its own, equal machines would seem to differ as the host's load changes.
        """
        for other in self._numbers:
            if self._word(other, _Field.ROUND_JOB) == job:
                return self._word(other, _Field.ROUND_NS)
        self._set_word(name, _Field.ROUND_NS, found_ns)
        self._set_word(name, _Field.ROUND_JOB, job)
        return found_ns

    def piece_bytes(self, source: str, target: str) -> int:
        """Return how much to send at a time from one node to another; 0 where nothing limits it."""
        rates = self._word(source, _Field.UP), self._word(target, _Field.DOWN)
        return min((_piece_bytes(rate) for rate in rates if rate), default=0)

    def take(self, source: str, target: str, nbytes: int, now_ns: int) -> int | None:
        """Take a piece's tokens at both its ends; return when it may pass.

        None: another process is at the buckets in this moment. Waiting for it here could last, as
        it may have been stopped.
        """
        try:
            fcntl.flock(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return None
        try:
            return max(
                self._take(source, _Field.UP, _Field.UP_FULL, nbytes, now_ns),
                self._take(target, _Field.DOWN, _Field.DOWN_FULL, nbytes, now_ns),
            )
        finally:
            fcntl.flock(self._file, fcntl.LOCK_UN)

    @contextmanager
    def alone(self) -> Generator[None]:
        """Measure while no other process of the lab measures; who waits for long does not wait on.

        This lock and that of the buckets are of two kinds, and do not know of each other.
        """
        until = time.monotonic() + ALONE_WAIT_S
        while not self._lock() and time.monotonic() < until:
            time.sleep(ALONE_TRY_S)
        try:
            yield
        finally:
            fcntl.lockf(self._file, fcntl.LOCK_UN)

    def _lock(self) -> bool:
        try:
            fcntl.lockf(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        return True

    def _take(self, name: str, rate: _Field, state: _Field, nbytes: int, now_ns: int) -> int:
        bytes_per_s = self._word(name, rate)
        if not bytes_per_s:
            return now_ns
        # The rate may have been lowered since the piece was cut.
        burst = max(BURST_PIECES * _piece_bytes(bytes_per_s), nbytes)
        taken = _bucket(bytes_per_s, burst).take(self._word(name, state), nbytes, now_ns)
        self._set_word(name, state, taken.full_ns)
        return taken.due_ns

    def _word(self, name: str, field: _Field) -> int:
        return self._words[_WORDS * self._numbers[name] + field]

    def _set_word(self, name: str, field: _Field, value: int) -> None:
        self._words[_WORDS * self._numbers[name] + field] = value


@dataclass(frozen=True, slots=True)
class LabPlace:
    """The node of a lab that this process belongs to."""

    node: str
    conditions: Conditions

    @property
    def slowdown(self) -> float:
        """How many times longer computations take here."""
        return self.conditions.of(self.node).slowdown


@cache
def place_of_process() -> LabPlace | None:
    """Return this process's place in a lab, None outside of one.

    Raises:
        DaemonError: the lab's file is gone.
    """
    node, _, path = os.environ.get(VARIABLE, "").partition(":")
    return LabPlace(node, Conditions(Path(path))) if node else None


def slowdown_of_process() -> float:
    """Return how many times longer this node's computations take than elsewhere on this machine."""
    place = place_of_process()
    return 1.0 if place is None else place.slowdown


# These are asked thousands of times a second, and seldom for another rate.

_bucket = lru_cache(TokenBucket)


@lru_cache
def _piece_bytes(bytes_per_s: int) -> int:
    return min(max(bytes_per_s * PIECE_NS // SECOND_NS, PIECE_BYTES_MIN), PIECE_BYTES_MAX)
