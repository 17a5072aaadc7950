"""Checks the use of the devices by their processes and the log, without any ``DeviceOwner``."""

from collections import Counter
from collections.abc import Generator
from contextlib import contextmanager
from enum import Enum
from typing import Final

from greedw_p2p.cluster.log.ledger import Ledger
from greedw_p2p.cluster.pending.origin import OriginPhase
from greedw_p2p.ids import JobId, NodeId
from greedw_p2p.testing.devices.cluster import DeviceCluster
from greedw_p2p.testing.devices.host import SimDaemon
from greedw_p2p.testing.oracle import ViolationError

IDLE_TICKS_MAX: Final = 40


class DeviceUse(Enum):
    """The processes that compute on a device, besides workers."""

    WHOLE_RUN = "whole run"
    SET_UP = "set-up"
    OWN_STEPS = "own steps"
    RANK = "rank"


class DeviceOracle:
    """``check`` raises ViolationError."""

    def __init__(self, cluster: DeviceCluster, gpus: frozenset[NodeId]) -> None:
        self._cluster = cluster
        self._gpus = gpus
        self._uses: dict[NodeId, dict[JobId, DeviceUse]] = {
            one.node_id: {} for one in cluster.machines
        }
        self._unplaced: list[JobId] = []
        self._idle_ticks = Counter[tuple[NodeId, str]]()
        self.is_settled = True
        """Whether the cluster has had time to recover from its faults."""

    def has_gpu(self, host: SimDaemon) -> bool:
        """Return whether a host's scripts take turns with its workers."""
        return host.node_id in self._gpus

    @contextmanager
    def using(self, host: SimDaemon, run: JobId, use: DeviceUse) -> Generator[None]:
        """Return a context in which a run computes on a device."""
        uses = self._uses[host.node_id]
        if use in {DeviceUse.SET_UP, DeviceUse.OWN_STEPS} and self.is_settled:
            if {DeviceUse.SET_UP, DeviceUse.OWN_STEPS}.intersection(uses.values()):
                raise ViolationError(f"{run} takes {host.name} from another script")
            if _has_share(host) and host.has_quorum:
                raise ViolationError(f"{run} stalls the job that computes on {host.name}")
        uses[run] = use
        yield
        del uses[run]

    @contextmanager
    def unplaced(self, run: JobId) -> Generator[None]:
        """Return a context in which a whole run could start on any host."""
        self._unplaced.append(run)
        yield
        self._unplaced.remove(run)

    def check(self) -> None:
        """Check all devices after a tick."""
        counts = Counter[tuple[NodeId, str]]()
        for host in self._cluster.machines:
            uses = self._uses[host.node_id]
            others = len(uses) - 1 + len(host.workers) + len(host.idle_workers)
            if DeviceUse.WHOLE_RUN in uses.values() and others:
                raise ViolationError(f"a whole run shares the device of {host.name}")
            if self.is_settled and not uses and (work := self._neglected_work(host)):
                key = host.node_id, work
                counts[key] = self._idle_ticks[key] + 1
                if counts[key] > IDLE_TICKS_MAX:
                    raise ViolationError(f"{host.name} idles beside {work}")
        self._idle_ticks = counts

    def _neglected_work(self, host: SimDaemon) -> str:
        """Return the work that a device without a computing command could take."""
        if (ledger := host.ledger) is None:
            return ""
        # A script or a rank that waits for its turn has reserved the device.
        is_reserved = bool(host.scripts) or host.launch is not None or _is_starting(host, ledger)
        waiting = next(iter([one.run for one in host.orders] + self._unplaced), None)
        if waiting and not is_reserved and (not host.workers or self._is_spare(host, ledger)):
            return f"the whole run {waiting}"
        if waiting and not is_reserved:
            return ""
        if ledger.running_job is not None:
            job = ledger.running_job.spec.id
            is_left_out = host.node_id in ledger.running_job.excluded_nodes
            return "" if is_left_out or job in host.workers else f"the running job {job}"
        for other in self._cluster.peers_of(host):
            for job in other.pending.reservations:
                origin = other.pending.origin(job)
                if origin is None or host.node_id in origin.without:
                    continue
                if origin.phase is OriginPhase.ANNOUNCED and job not in host.idle_workers:
                    return f"the pending job {job}"
        return ""

    def _is_spare(self, host: SimDaemon, ledger: Ledger) -> bool:
        """Return whether a job's state is on a quorum of two or more other machines."""
        job = ledger.running_job
        if job is None or _has_share(host) or ledger.leader == host.node_id:
            return False
        holders = [
            one.member.id
            for one in self._cluster.peers_of(host)
            if job.spec.id in one.workers and one.node_id not in ledger.view.standby
        ]
        return len(holders) >= 2 and ledger.config.is_quorum(holders)


def _is_starting(host: SimDaemon, ledger: Ledger) -> bool:
    running = None if ledger.running_job is None else ledger.running_job.spec.id
    return any(job != running for job in host.workers)


def _has_share(host: SimDaemon) -> bool:
    """Return whether a host has computed for the running job's newest entry, and is to go on."""
    if (ledger := host.ledger) is None or ledger.running_job is None:
        return False
    view = ledger.view
    if view.solo_trainer is not None:
        return view.solo_trainer == host.node_id
    if host.node_id in view.standby:
        return False
    return any(one.member == host.member.id and one.units for one in ledger.entry.contributions)
