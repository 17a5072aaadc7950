"""The demo's emulated machines: their speeds, and the failure and restart of one."""

import signal
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import cycle, islice
from typing import Final

from greedw_cli.status_details import JobDetails, NodeDetails
from greedw_daemon.emulation.conditions import NodeConditions, job_hash
from greedw_daemon.emulation.token_bucket import SECOND_NS
from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.harness.lab import set_conditions
from greedw_daemon.harness.process import DaemonProcess

SPEEDS: Final = (1600, 1280, 800, 400)
"""Machine throughputs in samples per second, repeated cyclically for more machines.

They are low enough that computation dominates a round even if all daemons share two cores.
"""

INITIAL_SLOWDOWN: Final = 30.0
"""Slowdown factor of the fastest emulated machine until the real time per sample is measured."""

KILL_AFTER_FRACTION: Final = 0.3
"""Fraction of the rounds that run before a machine is killed, so that the user first sees all
machines train."""

REMAINING_MIN_S: Final = 10.0
"""A machine is killed only if at least this much training time remains, because a restart takes
several seconds."""

RESTART_DELAY_S: Final = 1.0
"""Delay between the kill and the restart."""


def speeds_of(names: Sequence[str]) -> dict[str, int]:
    """Return each machine's throughput in samples per second."""
    return dict(zip(names, islice(cycle(SPEEDS), len(names)), strict=True))


class SpeedEmulator:
    """Keeps the emulated machines at their configured throughput, whatever the real CPU's speed."""

    def __init__(self, cluster: LocalCluster) -> None:
        """Set the initial slowdowns. Call before the daemons start. Bandwidth is not limited."""
        self._speeds = speeds_of(list(cluster.daemons))
        initial = {
            name: NodeConditions(slowdown=INITIAL_SLOWDOWN * SPEEDS[0] / speed)
            for name, speed in self._speeds.items()
        }
        self._conditions = set_conditions(cluster, initial)

    def update(self, job_id: str) -> None:
        """Recompute the slowdowns from the job's time per sample on this host, if measured.

        A restarted machine measures that time again. The lowest time is used for all machines.
        """
        cost = self._conditions.cost_of(job_hash(job_id))
        if not cost.sample_ns:
            return
        for name, speed in self._speeds.items():
            slowdown = max(1.0, SECOND_NS / speed / cost.sample_ns)
            self._conditions.set(name, NodeConditions(slowdown=slowdown))


@dataclass(frozen=True, slots=True)
class Outage:
    """The times and rounds at which a machine was killed and rejoined.

    Times are seconds since training started. ``back_s`` and ``back_round`` are None if the machine
    has not rejoined, for example because training finished first.
    """

    name: str
    died_s: float
    died_round: int
    back_s: float | None = None
    back_round: int | None = None


class OutageInjector:
    """Kills and restarts one machine during training. Does nothing if given no daemon."""

    def __init__(self, daemon: DaemonProcess | None) -> None:
        """Schedule the outage of ``daemon``. Call when training starts."""
        self._daemon = daemon
        self._start_s = time.monotonic()
        self._killed_incarnation = 0
        self.outage: Outage | None = None

    @property
    def offline_machine(self) -> str | None:
        """The machine's name from the kill until it has rejoined, otherwise None."""
        outage = self.outage
        return None if outage is None or outage.back_s is not None else outage.name

    def advance(self, node: NodeDetails, job: JobDetails, remaining_s: float | None) -> str:
        """Perform the outage's next step when it is time: kill, restart, or record the rejoin.

        Args:
            node: status reported by another machine.
            job: status of the training job.
            remaining_s: estimated remaining training time, or None if unknown.

        Returns:
            A message that describes the step, or an empty string if no step was taken.
        """
        daemon, now_s = self._daemon, time.monotonic() - self._start_s
        if daemon is None:
            return ""
        # A killed node may have been evicted. It rejoins with a new incarnation.
        matches = [member for member in node.members if member.name == daemon.name]
        if self.outage is None:
            should_kill = (
                job.round >= KILL_AFTER_FRACTION * job.rounds
                and (remaining_s or 0) > REMAINING_MIN_S
            )
            if should_kill and matches:
                self._killed_incarnation = matches[0].incarnation
                daemon.signal(signal.SIGKILL)
                self.outage = Outage(daemon.name, now_s, job.round)
                return f"Killed {daemon.name}. Training continues without it."
        elif not daemon.expected_to_run:
            if now_s > self.outage.died_s + RESTART_DELAY_S and not daemon.is_running():
                # A signal that interrupts this start cannot leak the process: the cleanup finds
                # all of the cluster's processes by a tag in their environment.
                daemon.start()
                return f"Restarted {daemon.name}."
        elif self.offline_machine and any(
            m.incarnation != self._killed_incarnation and m.can_compute for m in matches
        ):
            self.outage = replace(self.outage, back_s=now_s, back_round=job.round)
            return f"{daemon.name} has rejoined and caught up."
        return ""
