"""Fault kinds of a simulated cluster, and the injector that applies and repairs them.

A run's faults are planned in advance as a list of values, so that a failing run can be replayed
with a subset of them. Each kind can be disabled by name.
"""

import functools
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final

from greedw_p2p.testing.cluster import SimCluster
from greedw_p2p.testing.network import NetworkOptions
from greedw_p2p.testing.programs import Wrong

KINDS: Final = (
    "resets",
    "partial-writes",
    "delays",
    "repeats",
    "partitions",
    "one-way",
    "clogs",
    "pauses",
    "slow-nodes",
    "crashes",
    "power",
    "torn-writes",
    "disk-full",
    "clock-jumps",
    "workers",
    "programs",
    "stops",
    "joins",
    "leaves",
    "evictions",
    "bit-flips",
    "aimed",
)
"""All fault kinds. ``torn-writes`` lets a power loss corrupt unsynced writes, and ``aimed`` enables
targeted faults (``steps.py``) and fault scenarios."""

LATE: Final = NetworkOptions(delay_us_min=1_000, delay_us_max=40_000, jitter_us_max=60_000)
NEVER_US: Final = 1 << 50
PAUSE_US_MAX: Final = 3_600_000_000
"""Maximum duration of a pause, longer than any run. If all hosts are paused, virtual time advances
to the end of a pause."""
DEAD_FOR_GOOD: Final = 5
"""Modulus of a worker fault's amount. Remainder 0 kills the worker permanently."""

STANDS_STILL: Final = 4
"""Remainder of a worker fault's amount that only freezes the worker briefly."""

STANDSTILL_US_MAX: Final = 1_500_000
"""Maximum duration of a worker freeze. Peers wait at least 2 s for an unresponsive worker, and a
job may stall for at most 6 s."""

WRONG: Final = (Wrong.RAISES, Wrong.CRASHES, Wrong.HANGS)
BAD_SAMPLES: Final = (1, 8, 64)
"""Numbers of consecutive samples that raise on every host: enough to fail one round of an epoch, or
all of them."""


@dataclass(frozen=True, slots=True)
class PlannedFault:
    """A fault at a fixed time. It affects ``host``, and for some kinds ``other`` or ``group``."""

    kind: str
    at_us: int
    for_us: int
    host: int
    other: int
    amount: int
    group: tuple[int, ...] = ()

    def __str__(self) -> str:
        """Return a human-readable description."""
        who = f"host-{self.host}"
        if self.group:
            who = ", ".join(f"host-{number}" for number in self.group)
        elif self.other != self.host:
            who = f"{who} and host-{self.other}"
        lasting = "" if self.for_us >= NEVER_US else f" for {self.for_us / 1e6:.3f} s"
        return f"{self.kind} at {self.at_us / 1e6:.3f} s{lasting}: {who} ({self.amount})"


class Faults:
    """Injects faults into a cluster and repairs them when their duration ends."""

    def __init__(self, cluster: SimCluster, *, tears: bool) -> None:
        self._cluster = cluster
        self._tears = tears
        self._healed = False
        self._usual = cluster.network.options
        self._units = [host.unit_us for host in cluster.hosts]
        self._bad: int | None = None
        """The only host that suffers bit flips in this run."""

        self._ways: dict[str, Callable[[PlannedFault], None]] = {
            "resets": self._reset,
            "partial-writes": self._partial_write,
            "delays": self._delay,
            "repeats": self._repeat,
            "partitions": self._partition,
            "one-way": self._one_way,
            "clogs": self._clog,
            "pauses": self._pause,
            "slow-nodes": self._slow_node,
            "crashes": self._crash,
            "power": self._power,
            "disk-full": self._disk_full,
            "clock-jumps": self._clock_jump,
            "workers": self._worker,
            "programs": self._program,
            "stops": self._stop,
            "joins": self._join,
            "leaves": self._leave,
            "evictions": self._evict,
            "bit-flips": self._flip_bit,
        }

    def plan(self, faults: tuple[PlannedFault, ...]) -> None:
        """Schedule faults at their planned times."""
        for fault in faults:
            act = functools.partial(self._strike, fault)
            self._cluster.agenda.at(fault.at_us, act)

    def heal(self, left_down: frozenset[int]) -> None:
        """Repair all faults, and restart every stopped host that is not in ``left_down``."""
        cluster = self._cluster
        self._healed = True
        cluster.network.options = self._usual
        for way in sorted(cluster.network.slowness):
            cluster.network.unclog(*way)
        cluster.connections.repeats_percent = 0
        for one, other in sorted(cluster.network.blocked):
            cluster.network.unblock(one, other)
        for number, host in enumerate(cluster.hosts):
            host.unit_us = self._units[number]
            host.disk.full = False
            host.program.mend()
            host.wake()
            if not host.is_up and host.boot is not None and number not in left_down:
                self.restart(number)

    # -- primitives, also used by targeted faults and scenarios --------------------------------

    def crash(self, number: int, back_us: int) -> None:
        """Kill a host's process, and restart it after ``back_us`` microseconds."""
        if self._cluster.hosts[number].is_up:
            self._cluster.crash(number)
            self._back(number, back_us)

    def crash_later(self, numbers: tuple[int, ...], after_us: int) -> None:
        """Kill processes after ``after_us``, and restart them after the same delay again."""
        for number in numbers:
            self._later(after_us, functools.partial(self.crash, number, after_us))

    def power_off(self, numbers: tuple[int, ...], back_us: int) -> None:
        """Cut the power of some hosts, and restart them 50 ms apart after ``back_us``."""
        for place, number in enumerate(numbers):
            if self._cluster.hosts[number].boot is not None:
                self._cluster.lose_power(number, torn=self._tears)
                self._back(number, back_us + place * 50_000)

    def cut_off(self, inside: Iterable[int], for_us: int, *, breaks: bool) -> Callable[[], None]:
        """Partition some hosts from all others; return a function that ends this early."""
        within = frozenset(inside)
        hosts = self.everyone()
        ways = [(a, b) for a in hosts for b in hosts if (a in within) != (b in within)]
        return self.block(ways, for_us, breaks=breaks)

    def block(
        self, ways: list[tuple[int, int]], for_us: int, *, breaks: bool
    ) -> Callable[[], None]:
        """Block the given link directions for ``for_us``; return a function that ends this early.

        If ``breaks`` is set, the connections are reset when the block ends.
        """
        for one, other in ways:
            self._cluster.block(one, other)
        left = list(ways)

        def end() -> None:
            while left:
                one, other = left.pop(0)
                if breaks:
                    self._cluster.drop_connection(one, other)
                    self._cluster.drop_bulk(one, other)
                self._cluster.unblock(one, other)

        self._later(for_us, end)
        return end

    def everyone(self) -> range:
        """Return the indices of all hosts."""
        return range(len(self._cluster.hosts))

    def pause(self, number: int, for_us: int) -> None:
        """Suspend a host's process. An indefinite pause lasts until ``heal``."""
        self._cluster.pause(number, min(for_us, PAUSE_US_MAX))

    def restart(self, number: int) -> None:
        """Restart a host that is down, unless it has never been started."""
        host = self._cluster.hosts[number]
        if not host.is_up and host.boot is not None:
            self._cluster.restart(number)

    # -- internals -----------------------------------------------------------------------------

    def _strike(self, fault: PlannedFault) -> None:
        if not self._healed:
            self._ways[fault.kind](fault)

    def _later(self, after_us: int, action: Callable[[], None]) -> None:
        """Schedule an action, which is dropped if ``heal`` is called first."""

        def act() -> None:
            if not self._healed:
                action()

        if after_us < NEVER_US:
            self._cluster.agenda.after(after_us, act)

    def _back(self, number: int, after_us: int) -> None:
        self._later(after_us, functools.partial(self.restart, number))

    def _reset(self, fault: PlannedFault) -> None:
        if fault.host != fault.other:
            self._cluster.drop_connection(fault.host, fault.other)

    def _partial_write(self, fault: PlannedFault) -> None:
        if fault.host != fault.other:
            self._cluster.drop_bulk(fault.host, fault.other)

    def _delay(self, fault: PlannedFault) -> None:
        network = self._cluster.network
        network.options = LATE

        def end() -> None:
            network.options = self._usual

        self._later(fault.for_us, end)

    def _repeat(self, fault: PlannedFault) -> None:
        self._cluster.connections.repeats_percent = fault.amount

    def _partition(self, fault: PlannedFault) -> None:
        self.cut_off(fault.group, fault.for_us, breaks=fault.amount % 2 == 1)

    def _one_way(self, fault: PlannedFault) -> None:
        inside = set(fault.group)
        ways = [(a, b) for a in self.everyone() for b in self.everyone()]
        out = [(a, b) for a, b in ways if a in inside and b not in inside]
        self.block(out, fault.for_us, breaks=fault.amount % 2 == 1)

    def _clog(self, fault: PlannedFault) -> None:
        hosts, network = self._cluster.hosts, self._cluster.network
        way = (hosts[fault.host].node_id, hosts[fault.other].node_id)
        network.slowness[way] = fault.amount
        self._later(fault.for_us, lambda: network.unclog(*way))

    def _pause(self, fault: PlannedFault) -> None:
        self.pause(fault.host, fault.for_us)

    def _slow_node(self, fault: PlannedFault) -> None:
        host = self._cluster.hosts[fault.host]
        host.unit_us = self._units[fault.host] * fault.amount

        def end() -> None:
            host.unit_us = self._units[fault.host]

        self._later(fault.for_us, end)

    def _crash(self, fault: PlannedFault) -> None:
        self.crash(fault.host, fault.for_us)

    def _power(self, fault: PlannedFault) -> None:
        self.power_off(fault.group, fault.for_us)

    def _disk_full(self, fault: PlannedFault) -> None:
        disk = self._cluster.hosts[fault.host].disk
        disk.full = True

        def end() -> None:
            disk.full = False

        self._later(fault.for_us, end)

    def _clock_jump(self, fault: PlannedFault) -> None:
        self._cluster.hosts[fault.host].jump(fault.amount)

    def _worker(self, fault: PlannedFault) -> None:
        host = self._cluster.hosts[fault.host]
        for job in sorted(host.workers):
            if host.workers[job].lives:
                if fault.amount % DEAD_FOR_GOOD == STANDS_STILL:
                    host.workers[job].freeze(min(fault.for_us, STANDSTILL_US_MAX))
                elif fault.amount % DEAD_FOR_GOOD == 0:
                    host.kill_worker(job, "worker died: signal 9, for the fourth time")
                else:
                    host.lose_worker(job, "worker died: signal 9", back_us=fault.for_us)
                return

    def _program(self, fault: PlannedFault) -> None:
        """Make the job's program fail on one host, or on certain samples on every host."""
        hosts = self._cluster.hosts
        way, number = fault.amount % (len(WRONG) + 1), fault.amount // 4
        if way < len(WRONG):
            hosts[fault.host].program.wrong = WRONG[way]
            self._later(fault.for_us, hosts[fault.host].program.mend)
            return
        for host in hosts:
            host.program.bad = range(number, number + BAD_SAMPLES[number % len(BAD_SAMPLES)])
            self._later(fault.for_us, host.program.mend)

    def _stop(self, fault: PlannedFault) -> None:
        host = self._cluster.hosts[fault.host]
        if host.is_up and host.workers:
            self._cluster.stop_job(fault.host, max(host.workers))

    def _join(self, fault: PlannedFault) -> None:
        host = self._cluster.hosts[fault.host]
        if host.boot is None and any(other.is_up for other in self._cluster.hosts):
            self._cluster.join(fault.host)
        elif not host.is_up:
            self.restart(fault.host)

    def _flip_bit(self, fault: PlannedFault) -> None:
        """Corrupt the state of a host that the quorum does not need, always the same in a run.

        If too few other hosts had the correct state, no node could determine which state is
        correct.
        """
        number = fault.host if self._bad is None else self._bad
        host, liveness = self._cluster.hosts[number], self._cluster.oracle.liveness
        if host.workers and liveness.can_spare(host):
            self._bad = number
            host.spoil(max(host.workers))

    def _leave(self, fault: PlannedFault) -> None:
        if self._cluster.hosts[fault.host].is_up:
            self._cluster.leave(fault.host)

    def _evict(self, fault: PlannedFault) -> None:
        """Evict a host that is down. If none is, try a running host, which must be refused."""
        hosts = self._cluster.hosts
        if not hosts[fault.host].is_up:
            return
        down = [n for n, host in enumerate(hosts) if host.boot is not None and not host.is_up]
        self._cluster.evict(fault.host, down[fault.amount % len(down)] if down else fault.other)
