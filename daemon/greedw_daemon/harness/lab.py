"""Emulation of slow machines and slow links for the daemons of a local cluster.

The default lab needs no privileges: daemons and workers throttle themselves according to a
conditions file that they share with the controlling process (see ``emulation``). With root, the
kernel can enforce the limits instead, through network namespaces with traffic shaping and a CPU
cgroup per node.
"""

import os
from collections.abc import Mapping
from typing import Final

from greedw_daemon.emulation.conditions import VARIABLE, Conditions, NodeConditions
from greedw_daemon.harness.lab_profile import LabProfile
from greedw_daemon.harness.local_daemons import LocalDaemons
from greedw_daemon.harness.namespace_network import NamespaceNetwork
from greedw_daemon.harness.process import DaemonProcess
from greedw_daemon.system.cpu_group import CpuGroup

CONDITIONS_FILE: Final = "conditions"
"""Name of the conditions file in the cluster's directory."""


def set_conditions(cluster: LocalDaemons, nodes: Mapping[str, NodeConditions]) -> Conditions:
    """Set the emulated conditions of a cluster that has not started yet.

    Bandwidth limits apply to the traffic between daemons. Changes to the returned object take
    effect immediately.
    """
    conditions = Conditions.create(cluster.make_directory() / CONDITIONS_FILE, nodes)
    for name, daemon in cluster.daemons.items():
        daemon.environment[VARIABLE] = f"{name}:{conditions.path}"
    return conditions


def common_slowdown(nodes: Mapping[str, NodeConditions]) -> float:
    """Return the extra slowdown factor that all nodes need in order to fit on this host.

    The workers then use a quarter of the CPUs in total, which leaves the rest to the daemons and
    other processes. When the workers used half of the CPUs, four nodes spent a seventh of the time
    waiting for a CPU.
    """
    cores_needed = sum(1 / node.slowdown for node in nodes.values())
    return max(1.0, float(round(4 * cores_needed / (os.cpu_count() or 1))))


class LinkChanges:
    """Resamples a lab's bandwidths and speeds on the schedule in its profile."""

    def __init__(
        self, profile: LabProfile, conditions: Conditions, now_s: float, slow_all: float = 1.0
    ) -> None:
        """Start the schedule and apply the first sample. ``slow_all`` multiplies its slowdowns."""
        self._slow_all = slow_all
        self._profile = profile
        self._conditions = conditions
        self._start_s = now_s
        self._sample_index = 0
        self._resample()

    def poll(self, now_s: float) -> None:
        """Resample the bandwidths if the interval has elapsed. Call periodically."""
        changes = self._profile.changes
        if (
            changes is not None
            and now_s >= self._start_s + (self._sample_index + 1) * changes.every_s
        ):
            self._sample_index += 1
            self._resample()

    def _resample(self) -> None:
        if self._profile.changes is not None:
            nodes = {name: self._conditions.of(name) for name in self._conditions.names}
            drawn = self._profile.resampled(nodes, self._sample_index, self._slow_all)
            for name, node in drawn.items():
                self._conditions.set(name, node)


class KernelLab(NamespaceNetwork):
    """A lab whose bandwidth and CPU limits are enforced by the kernel. Requires root."""

    def __init__(self, nodes: Mapping[str, NodeConditions]) -> None:
        """Create the namespaces and cgroups. ``close`` removes them.

        Raises:
            DaemonError: the machine lacks support or the user lacks permission.
        """
        self._cgroups: dict[str, CpuGroup] = {}
        self._nodes: dict[str, NodeConditions] = {}
        super().__init__(nodes)
        self._cgroups |= {name: CpuGroup(f"{self.tag}-{name}") for name in nodes}
        try:
            for group in self._cgroups.values():
                group.create()
            self.apply(nodes)
        except BaseException:
            self.close()
            raise

    def before_start(self, daemon: DaemonProcess) -> None:
        """Configure a daemon to start in its namespace and cgroup."""
        super().before_start(daemon)
        daemon.prefix = [*self._cgroups[daemon.name].command_prefix(), *daemon.prefix]

    def apply(self, nodes: Mapping[str, NodeConditions]) -> None:
        """Apply the conditions, skipping nodes whose conditions are unchanged."""
        for name, node in nodes.items():
            if node != self._nodes.get(name):
                self.limit_bandwidth(name, node.up_mbit, node.down_mbit)
                self._cgroups[name].limit(1 / node.slowdown)
                self._nodes[name] = node

    def close(self) -> None:
        """Kill the remaining processes and remove the cgroups and namespaces."""
        for group in self._cgroups.values():
            group.remove()
        super().close()
