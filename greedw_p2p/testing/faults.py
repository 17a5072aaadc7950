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
from greedw_p2p.testing.programs import ProgramFailureMode

REDELIVERY: Final = "repeats"
"""Fault kind that delivers messages more than once."""

CONGESTION: Final = "clogs"
"""Fault kind that congests one direction of a link."""

LONG_SAMPLES: Final = "long-samples"
"""Fault kind in which some samples exceed the memory of a group of hosts."""

TARGETED: Final = "aimed"
"""Fault kind that enables targeted faults (``targeted_faults.py``) and fault scenarios."""

KINDS: Final = (
    "resets",
    "partial-writes",
    "delays",
    REDELIVERY,
    "partitions",
    "one-way",
    CONGESTION,
    "pauses",
    "slow-nodes",
    "crashes",
    "power",
    "torn-writes",
    "disk-full",
    "clock-jumps",
    "workers",
    "programs",
    LONG_SAMPLES,
    "stops",
    "joins",
    "leaves",
    "evictions",
    "bit-flips",
    TARGETED,
)
"""All values of ``--faults``. ``torn-writes`` lets a power loss corrupt unsynced writes."""

HIGH_LATENCY: Final = NetworkOptions(delay_us_min=1_000, delay_us_max=40_000, jitter_us_max=60_000)
NEVER_US: Final = 1 << 50
PAUSE_US_MAX: Final = 3_600_000_000
"""Maximum duration of a pause, longer than any run. If all hosts are paused, virtual time advances
to the end of a pause."""
WORKER_FAULT_MODULUS: Final = 5
"""Modulus applied to a worker fault's ``amount`` to select its effect. Remainder 0 kills the worker
permanently."""

FREEZE_REMAINDER: Final = 4
"""Remainder (see ``WORKER_FAULT_MODULUS``) that selects a brief freeze of the worker."""

DEVICE_LOSS_REMAINDER: Final = 3
"""Remainder (see ``WORKER_FAULT_MODULUS``) that selects the loss of the worker's device."""

FREEZE_US_MAX: Final = 1_500_000
"""Maximum duration of a worker freeze. Peers wait at least 2 s for an unresponsive worker, and a
job may stall for at most 6 s."""

PROGRAM_FAILURES: Final = (
    ProgramFailureMode.RAISES,
    ProgramFailureMode.CRASHES,
    ProgramFailureMode.HANGS,
)
EPOCH_SAMPLES_MAX: Final = 1 << 30
"""More samples than any simulated epoch has."""

BAD_SAMPLE_COUNTS: Final = (1, 8, 64)
"""Choices for the number of consecutive samples that raise on every host. They range from failing
one round of an epoch to failing every round."""


@dataclass(frozen=True, slots=True)
class PlannedFault:
    """A fault at a fixed time. It affects ``host``, and for some kinds ``other`` or ``group``."""

    kind: str
    at_us: int
    duration_us: int
    host: int
    other: int
    amount: int
    group: tuple[int, ...] = ()

    def __str__(self) -> str:
        """Return a human-readable description."""
        hosts = f"host-{self.host}"
        if self.group:
            hosts = ", ".join(f"host-{number}" for number in self.group)
        elif self.other != self.host:
            hosts = f"{hosts} and host-{self.other}"
        duration = "" if self.duration_us >= NEVER_US else f" for {self.duration_us / 1e6:.3f} s"
        return f"{self.kind} at {self.at_us / 1e6:.3f} s{duration}: {hosts} ({self.amount})"


class FaultInjector:
    """Injects faults into a cluster and repairs them when their duration ends."""

    def __init__(self, cluster: SimCluster, *, torn_writes: bool) -> None:
        self._cluster = cluster
        self._torn_writes = torn_writes
        self._healed = False
        self._normal_options = cluster.network.options
        self._normal_unit_us = [host.unit_us for host in cluster.hosts]
        self._corrupted_host: int | None = None
        """The only host that suffers bit flips in this run."""

        self._injectors: dict[str, Callable[[PlannedFault], None]] = {
            "resets": self._reset,
            "partial-writes": self._partial_write,
            "delays": self._delay,
            REDELIVERY: self._redeliver,
            "partitions": self._partition,
            "one-way": self._one_way,
            CONGESTION: self._congest,
            "pauses": self._pause,
            "slow-nodes": self._slow_node,
            "crashes": self._crash,
            "power": self._power_loss,
            "disk-full": self._disk_full,
            "clock-jumps": self._clock_jump,
            "workers": self._fail_worker,
            "programs": self._fail_program,
            LONG_SAMPLES: self._lengthen_samples,
            "stops": self._stop,
            "joins": self._join,
            "leaves": self._leave,
            "evictions": self._evict,
            "bit-flips": self._flip_bit,
        }

    def schedule(self, faults: tuple[PlannedFault, ...]) -> None:
        """Schedule faults at their planned times."""
        for fault in faults:
            act = functools.partial(self._inject, fault)
            self._cluster.agenda.at(fault.at_us, act)

    def heal(self, left_down: frozenset[int]) -> None:
        """Repair all faults, and restart every stopped host that is not in ``left_down``."""
        cluster = self._cluster
        self._healed = True
        cluster.network.options = self._normal_options
        for direction in sorted(cluster.network.congestion):
            cluster.network.clear_congestion(*direction)
        cluster.connections.redelivery_percent = 0
        for one, other in sorted(cluster.network.blocked):
            cluster.network.unblock(one, other)
        for number, host in enumerate(cluster.hosts):
            host.unit_us = self._normal_unit_us[number]
            host.disk.full = False
            host.program.repair()
            host.program.long_samples = range(0)
            host.wake()
            if not host.is_up and host.boot is not None and number not in left_down:
                self.restart(number)

    # -- primitives, also used by targeted faults and scenarios --------------------------------

    def crash(self, number: int, restart_after_us: int) -> None:
        """Kill a host's process, and restart it after ``restart_after_us`` microseconds."""
        if self._cluster.hosts[number].is_up:
            self._cluster.crash(number)
            self._restart_later(number, restart_after_us)

    def crash_later(self, numbers: tuple[int, ...], after_us: int) -> None:
        """Kill processes after ``after_us``, and restart them after the same delay again."""
        for number in numbers:
            self._schedule(after_us, functools.partial(self.crash, number, after_us))

    def power_off(self, numbers: tuple[int, ...], restart_after_us: int) -> None:
        """Cut the power of some hosts, and restart them 50 ms apart after ``restart_after_us``."""
        for position, number in enumerate(numbers):
            if self._cluster.hosts[number].boot is not None:
                self._cluster.lose_power(number, torn=self._torn_writes)
                self._restart_later(number, restart_after_us + position * 50_000)

    def partition(
        self, inside: Iterable[int], duration_us: int, *, resets_connections: bool
    ) -> Callable[[], None]:
        """Partition some hosts from all others; return a function that ends this early."""
        within = frozenset(inside)
        hosts = self.host_indices()
        directions = [(a, b) for a in hosts for b in hosts if (a in within) != (b in within)]
        return self.block(directions, duration_us, resets_connections=resets_connections)

    def block(
        self, directions: list[tuple[int, int]], duration_us: int, *, resets_connections: bool
    ) -> Callable[[], None]:
        """Block link directions for ``duration_us``; return a function that unblocks them early.

        If ``resets_connections`` is set, the connections are reset when the block ends.
        """
        for one, other in directions:
            self._cluster.block(one, other)
        remaining = list(directions)

        def end() -> None:
            while remaining:
                one, other = remaining.pop(0)
                if resets_connections:
                    self._cluster.drop_connection(one, other)
                    self._cluster.drop_bulk(one, other)
                self._cluster.unblock(one, other)

        self._schedule(duration_us, end)
        return end

    def host_indices(self) -> range:
        """Return the indices of all hosts."""
        return range(len(self._cluster.hosts))

    def pause(self, number: int, duration_us: int) -> None:
        """Suspend a host's process. An indefinite pause lasts until ``heal``."""
        self._cluster.pause(number, min(duration_us, PAUSE_US_MAX))

    def restart(self, number: int) -> None:
        """Restart a host that is down, unless it has never been started."""
        host = self._cluster.hosts[number]
        if not host.is_up and host.boot is not None:
            self._cluster.restart(number)

    # -- internals -----------------------------------------------------------------------------

    def _inject(self, fault: PlannedFault) -> None:
        if not self._healed:
            self._injectors[fault.kind](fault)

    def _schedule(self, after_us: int, action: Callable[[], None]) -> None:
        """Schedule an action, which is dropped if ``heal`` is called first."""

        def act() -> None:
            if not self._healed:
                action()

        if after_us < NEVER_US:
            self._cluster.agenda.after(after_us, act)

    def _restart_later(self, number: int, after_us: int) -> None:
        self._schedule(after_us, functools.partial(self.restart, number))

    def _reset(self, fault: PlannedFault) -> None:
        if fault.host != fault.other:
            self._cluster.drop_connection(fault.host, fault.other)

    def _partial_write(self, fault: PlannedFault) -> None:
        if fault.host != fault.other:
            self._cluster.drop_bulk(fault.host, fault.other)

    def _delay(self, fault: PlannedFault) -> None:
        network = self._cluster.network
        network.options = HIGH_LATENCY

        def end() -> None:
            network.options = self._normal_options

        self._schedule(fault.duration_us, end)

    def _redeliver(self, fault: PlannedFault) -> None:
        self._cluster.connections.redelivery_percent = fault.amount

    def _partition(self, fault: PlannedFault) -> None:
        self.partition(fault.group, fault.duration_us, resets_connections=fault.amount % 2 == 1)

    def _one_way(self, fault: PlannedFault) -> None:
        inside = set(fault.group)
        directions = [(a, b) for a in self.host_indices() for b in self.host_indices()]
        out = [(a, b) for a, b in directions if a in inside and b not in inside]
        self.block(out, fault.duration_us, resets_connections=fault.amount % 2 == 1)

    def _congest(self, fault: PlannedFault) -> None:
        hosts, network = self._cluster.hosts, self._cluster.network
        direction = (hosts[fault.host].node_id, hosts[fault.other].node_id)
        network.congestion[direction] = fault.amount
        self._schedule(fault.duration_us, lambda: network.clear_congestion(*direction))

    def _pause(self, fault: PlannedFault) -> None:
        self.pause(fault.host, fault.duration_us)

    def _slow_node(self, fault: PlannedFault) -> None:
        host = self._cluster.hosts[fault.host]
        host.unit_us = self._normal_unit_us[fault.host] * fault.amount

        def end() -> None:
            host.unit_us = self._normal_unit_us[fault.host]

        self._schedule(fault.duration_us, end)

    def _crash(self, fault: PlannedFault) -> None:
        self.crash(fault.host, fault.duration_us)

    def _power_loss(self, fault: PlannedFault) -> None:
        self.power_off(fault.group, fault.duration_us)

    def _disk_full(self, fault: PlannedFault) -> None:
        disk = self._cluster.hosts[fault.host].disk
        disk.full = True

        def end() -> None:
            disk.full = False

        self._schedule(fault.duration_us, end)

    def _clock_jump(self, fault: PlannedFault) -> None:
        self._cluster.hosts[fault.host].jump_clock(fault.amount)

    def _fail_worker(self, fault: PlannedFault) -> None:
        host = self._cluster.hosts[fault.host]
        for job in sorted(host.workers):
            if host.workers[job].is_alive:
                if fault.amount % WORKER_FAULT_MODULUS == FREEZE_REMAINDER:
                    host.workers[job].freeze(min(fault.duration_us, FREEZE_US_MAX))
                elif fault.amount % WORKER_FAULT_MODULUS == DEVICE_LOSS_REMAINDER:
                    host.workers[job].lose_device(fault.duration_us)
                elif fault.amount % WORKER_FAULT_MODULUS == 0:
                    host.kill_worker(job, "worker died: signal 9, for the fourth time")
                else:
                    host.crash_worker(
                        job, "worker died: signal 9", restart_after_us=fault.duration_us
                    )
                return

    def _fail_program(self, fault: PlannedFault) -> None:
        """Make the job's program fail on one host, or on certain samples on every host."""
        hosts = self._cluster.hosts
        mode, first_sample = fault.amount % (len(PROGRAM_FAILURES) + 1), fault.amount // 4
        if mode < len(PROGRAM_FAILURES):
            hosts[fault.host].program.failure_mode = PROGRAM_FAILURES[mode]
            self._schedule(fault.duration_us, hosts[fault.host].program.repair)
            return
        for host in hosts:
            host.program.bad_samples = range(
                first_sample,
                first_sample + BAD_SAMPLE_COUNTS[first_sample % len(BAD_SAMPLE_COUNTS)],
            )
            self._schedule(fault.duration_us, host.program.repair)

    def _lengthen_samples(self, fault: PlannedFault) -> None:
        """Make samples at a regular distance exceed the memory of a group of hosts."""

        def assign(positions: range) -> None:
            for number in fault.group:
                self._cluster.hosts[number].program.long_samples = positions

        assign(range(fault.other, EPOCH_SAMPLES_MAX, fault.amount + 1))
        self._schedule(fault.duration_us, lambda: assign(range(0)))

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
        """Corrupt the state of a host that the quorum does not need.

        A run corrupts only one host. If too few other hosts had the correct state, no node could
        determine which state is correct.
        """
        number = fault.host if self._corrupted_host is None else self._corrupted_host
        host, liveness = self._cluster.hosts[number], self._cluster.oracle.liveness
        if host.workers and liveness.can_spare(host):
            self._corrupted_host = number
            host.corrupt_next_state(max(host.workers))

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
