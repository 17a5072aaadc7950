"""The emulated conditions of a lab: each node's bandwidth and slowdown, in shared memory.

Every daemon and worker of the lab maps one small file, as does any command that changes it, so a
change takes effect immediately without a message. The file also holds the token buckets' states,
because a node's download limit is shared by senders in separate processes.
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
from greedw_p2p.compute.jobs.cost import JobCost
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.errors import DaemonError
from greedw_p2p.limits import KIB

VARIABLE: Final = "GREEDW_LAB"
"""The environment variable with a lab process's node name and the file's path: ``lab-3:/path``."""

MBIT: Final = 125_000
"""One Mbit/s in bytes per second."""

PERMILLE: Final = 1000

MBIT_MIN: Final = 0.5
MBIT_MAX: Final = 10_000.0
SLOWDOWN_MAX: Final = 1000.0

PIECE_NS: Final = 4_000_000
"""Target transmission time of a piece, the unit in which writes are paced. Connections share a link
in time slices of this length."""

PIECE_BYTES_MIN: Final = 2 * KIB
PIECE_BYTES_MAX: Final = 64 * KIB
BURST_PIECES: Final = 2
"""Burst size in pieces. The burst makes up for timers that fire late; without it, a busy host would
not reach the configured bandwidth."""

MEASUREMENT_LOCK_TIMEOUT_S: Final = 20.0
MEASUREMENT_LOCK_POLL_S: Final = 0.005
"""Timeout and poll interval for the lock that lets one node at a time measure a job's cost.

A measurement takes less than a second, but the process that holds the lock may be stopped.
"""

STRAGGLER_SLOWDOWN: Final = 4
"""The factor by which a machine computes more slowly in a round in which it straggles."""

_NAME_BYTES: Final = 64
_WORDS: Final = 24
"""8-byte words per node: eight for the name, followed by the fields."""


class _Field(IntEnum):
    UP = 8
    DOWN = 9
    SLOWDOWN = 10
    UP_BUCKET_FULL_NS = 11
    DOWN_BUCKET_FULL_NS = 12
    JOB = 13
    SAMPLE_NS = 14
    FIXED_NS = 15
    APPLY_NS = 16
    ROUND_JOB = 17
    ROUND_NS = 18
    STRAGGLES = 19
    SITE = 20
    SITE_UP = 21
    SITE_BUCKET_FULL_NS = 22
    PACE_NS = 23


def job_hash(job: str) -> int:
    """Return the 64-bit hash of a job id, under which the job's cost is stored."""
    return xxhash.xxh3_64_intdigest(job.encode())


@dataclass(frozen=True, slots=True)
class NodeConditions:
    """One node's emulated bandwidth and slowdown; a bandwidth of 0 means unlimited."""

    up_mbit: float = 0.0
    down_mbit: float = 0.0
    slowdown: float = 1.0
    """The factor by which the node's workers compute more slowly than the host."""

    straggles: float = 0.0
    """The fraction of rounds in which the node is ``STRAGGLER_SLOWDOWN`` times slower."""

    site: int = 0
    """The position of the first node of this node's site."""

    site_mbit: float = 0.0
    """The bandwidth that the nodes of the site share for sending to other sites."""


def is_straggling(name: str, node: NodeConditions, round_number: int) -> bool:
    """Return whether a node straggles in a round. Every job meets the same stragglers."""
    draw = xxhash.xxh3_64_intdigest(f"{name} {round_number}".encode()) % PERMILLE
    return draw < node.straggles * PERMILLE


class Conditions:
    """The memory-mapped conditions file of a lab."""

    def __init__(self, path: Path) -> None:
        """Map a file that was made by ``create``.

        Raises:
            DaemonError: the file cannot be opened or mapped.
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
        # The processor reads and writes aligned words atomically.
        self._words = memoryview(self._memory).cast("Q")
        names = [
            self._memory[start : start + _NAME_BYTES].rstrip(b"\0").decode()
            for start in range(0, size, _WORDS * 8)
        ]
        self.names: Final = tuple(names)
        """The node names, in file order."""

        self._node_indices = {name: number for number, name in enumerate(names)}

    @classmethod
    def create(cls, path: Path, nodes: Mapping[str, NodeConditions]) -> Self:
        """Create and map the file with the given conditions by node name."""
        records = (name.encode().ljust(_WORDS * 8, b"\0") for name in nodes)
        path.write_bytes(b"".join(records))
        conditions = cls(path)
        for name, node in nodes.items():
            conditions.set(name, node)
        return conditions

    def of(self, name: str) -> NodeConditions:
        """Return a node's current conditions."""
        return NodeConditions(
            up_mbit=self._word(name, _Field.UP) / MBIT,
            down_mbit=self._word(name, _Field.DOWN) / MBIT,
            slowdown=self._word(name, _Field.SLOWDOWN) / PERMILLE,
            straggles=self._word(name, _Field.STRAGGLES) / PERMILLE,
            site=self._word(name, _Field.SITE),
            site_mbit=self._word(name, _Field.SITE_UP) / MBIT,
        )

    def set(self, name: str, node: NodeConditions) -> None:
        """Set a node's conditions; they take effect immediately."""
        self._set_word(name, _Field.UP, round(node.up_mbit * MBIT))
        self._set_word(name, _Field.DOWN, round(node.down_mbit * MBIT))
        self._set_word(name, _Field.SLOWDOWN, round(node.slowdown * PERMILLE))
        self._set_word(name, _Field.STRAGGLES, round(node.straggles * PERMILLE))
        self._set_word(name, _Field.SITE, node.site)
        self._set_word(name, _Field.SITE_UP, round(node.site_mbit * MBIT))

    @property
    def pace_ns(self) -> int:
        """The time per work unit of a whole round at a slowdown of 1; 0 for the host's own time.

        With a pace, the emulated machines do not depend on the host's speed, nor on the noise in
        each job's timing.
        """
        return self._word(self.names[0], _Field.PACE_NS)

    def set_pace(self, pace_ns: int) -> None:
        """Set the pace of the jobs that load from now on."""
        self._set_word(self.names[0], _Field.PACE_NS, pace_ns)

    def cost_name(self, spec: JobSpec) -> str:
        """Return the name under which a job's cost is stored.

        With a pace, consecutive jobs with the same work share one measurement, so that a benchmark
        compares them on identical machines.
        """
        if not self.pace_ns:
            return spec.id
        return f"{spec.kind} {spec.data_digest.hex()} {spec.round_samples}"

    def has_cost(self, name: str, job: int) -> bool:
        """Return whether a node has stored its measurement of a job's cost."""
        return self._word(name, _Field.JOB) == job and self._word(name, _Field.SAMPLE_NS) > 0

    def set_cost(self, name: str, job: int, cost: JobCost) -> None:
        """Store a node's measurement of a job's cost."""
        self._set_word(name, _Field.JOB, 0)
        self._set_word(name, _Field.SAMPLE_NS, round(cost.sample_ns))
        self._set_word(name, _Field.FIXED_NS, round(cost.fixed_ns))
        self._set_word(name, _Field.APPLY_NS, round(cost.apply_ns))
        self._set_word(name, _Field.JOB, job)

    def cost_of(self, job: int) -> JobCost:
        """Return the minimum of each cost component over all nodes that measured the job.

        All nodes run on the same host, so a higher measurement is due to interference.
        """
        fields = _Field.SAMPLE_NS, _Field.FIXED_NS, _Field.APPLY_NS
        measurements = [
            [self._word(name, field) for field in fields]
            for name in self._node_indices
            if self.has_cost(name, job)
        ]
        return JobCost(*map(min, zip(*measurements, strict=True)))

    def round_ns(self, name: str, job: int, measured_ns: int) -> int:
        """Return a job's round time as measured by the first node that called this method.

        If each node used its own measurement, changes in the host's load would make identical
        emulated machines appear to differ.
        """
        for other in self._node_indices:
            if self._word(other, _Field.ROUND_JOB) == job:
                return self._word(other, _Field.ROUND_NS)
        self._set_word(name, _Field.ROUND_NS, measured_ns)
        self._set_word(name, _Field.ROUND_JOB, job)
        return measured_ns

    def piece_bytes(self, source: str, target: str) -> int:
        """Return the piece size for sending from ``source`` to ``target``; 0 if unlimited."""
        rates = [self._word(name, rate) for name, rate, _ in self._buckets(source, target)]
        return min((_piece_bytes(rate) for rate in rates if rate), default=0)

    def take(self, source: str, target: str, nbytes: int, now_ns: int) -> int | None:
        """Take a piece's tokens from each bucket on its path, and return its send time.

        Return None if another process holds the lock of the token buckets. This call does not
        block, because the lock holder may be stopped (SIGSTOP).
        """
        try:
            fcntl.flock(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return None
        try:
            buckets = self._buckets(source, target)
            return max(self._take(*bucket, nbytes, now_ns) for bucket in buckets)
        finally:
            fcntl.flock(self._file, fcntl.LOCK_UN)

    @contextmanager
    def measurement_lock(self) -> Generator[None]:
        """Hold the lab-wide measurement lock, or proceed without it after a timeout.

        This ``lockf`` lock is independent of the ``flock`` lock that guards the token buckets.
        """
        deadline_s = time.monotonic() + MEASUREMENT_LOCK_TIMEOUT_S
        while not self._try_lock() and time.monotonic() < deadline_s:
            time.sleep(MEASUREMENT_LOCK_POLL_S)
        try:
            yield
        finally:
            fcntl.lockf(self._file, fcntl.LOCK_UN)

    def _try_lock(self) -> bool:
        try:
            fcntl.lockf(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        return True

    def _buckets(self, source: str, target: str) -> list[tuple[str, _Field, _Field]]:
        """Return the node, the rate and the state of each token bucket on a path."""
        buckets = [
            (source, _Field.UP, _Field.UP_BUCKET_FULL_NS),
            (target, _Field.DOWN, _Field.DOWN_BUCKET_FULL_NS),
        ]
        site = self._word(source, _Field.SITE)
        if site != self._word(target, _Field.SITE):
            buckets.append((self.names[site], _Field.SITE_UP, _Field.SITE_BUCKET_FULL_NS))
        return buckets

    def _take(self, name: str, rate: _Field, state: _Field, nbytes: int, now_ns: int) -> int:
        bytes_per_s = self._word(name, rate)
        if not bytes_per_s:
            return now_ns
        # The bandwidth may have been lowered since the piece's size was chosen.
        burst = max(BURST_PIECES * _piece_bytes(bytes_per_s), nbytes)
        reservation = _bucket(bytes_per_s, burst).take(self._word(name, state), nbytes, now_ns)
        self._set_word(name, state, reservation.full_ns)
        return reservation.send_at_ns

    def _word(self, name: str, field: _Field) -> int:
        return self._words[_WORDS * self._node_indices[name] + field]

    def _set_word(self, name: str, field: _Field, value: int) -> None:
        self._words[_WORDS * self._node_indices[name] + field] = value


@dataclass(frozen=True, slots=True)
class LabNodeContext:
    """The lab node that this process belongs to."""

    node: str
    conditions: Conditions

    @property
    def slowdown(self) -> float:
        """The node's current compute slowdown factor."""
        return self.conditions.of(self.node).slowdown

    def straggler_slowdown(self, round_number: int) -> int:
        """Return the node's further slowdown in a round."""
        node = self.conditions.of(self.node)
        return STRAGGLER_SLOWDOWN if is_straggling(self.node, node, round_number) else 1


@cache
def current_lab_node() -> LabNodeContext | None:
    """Return the lab node of this process, or None outside a lab.

    Raises:
        DaemonError: the lab's conditions file is missing.
    """
    node, _, path = os.environ.get(VARIABLE, "").partition(":")
    return LabNodeContext(node, Conditions(Path(path))) if node else None


# Cached: both are called thousands of times per second, and the bandwidth rarely changes.

_bucket = lru_cache(TokenBucket)


@lru_cache
def _piece_bytes(bytes_per_s: int) -> int:
    return min(max(bytes_per_s * PIECE_NS // SECOND_NS, PIECE_BYTES_MIN), PIECE_BYTES_MAX)
