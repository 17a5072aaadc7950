"""Four emulated machines on a network. Their processes start when they are first needed."""

import sys
from contextlib import ExitStack
from functools import cached_property
from pathlib import Path
from typing import Final

from loss_workloads import SLOWDOWN_VARIABLE
from network.bed import Bed
from network.cluster import BedCluster
from network.peers import Ranks
from network.topology import QUEUE_MS, Node, Topology

SPEEDS: Final = (1.0, 1.0, 0.5, 0.5)
SITES: Final = ("east", "west", "east", "west")
SLOWDOWNS: Final = tuple(16 / speed for speed in SPEEDS)
"""Factors on the time of a training pass. Together, the machines use a fifth of a core."""

UNLIMITED: Final = "unlimited"
NETWORKS: Final = {
    "home": (20.0, 100.0, 0.020),
    "gigabit": (1000.0, 1000.0, 0.0),
    UNLIMITED: (0.0, 0.0, 0.0),
}
"""Uplink and downlink in Mbit/s, and the one-way delay between the sites in seconds."""

LINKS_S: Final = 40.0

FORKING_DAEMON: Final = Path(__file__).parent.parent / "forking_daemon.py"
LIBRARIES: Final = "torch.nn,torch._dynamo.config"
MORE_LIBRARIES: Final = {"finetune": ",transformers.models.bert"}
"""The slowest imports of all workers, and those of single workloads."""


class Machines(ExitStack):
    """The context manager stops everything that was started."""

    def __init__(self, workload: str, network: str, slot: int, peer_python: str) -> None:
        super().__init__()
        self.workload: Final = workload
        self.network: Final = network
        self._slot = slot
        self._peer_python = peer_python

    @cached_property
    def bed(self) -> Bed:
        """The network."""
        up_mbit, down_mbit, delay_s = NETWORKS[self.network]
        nodes = tuple(Node(up_mbit, down_mbit, site=site if delay_s else "") for site in SITES)
        topology = Topology(self.network, "", nodes, {}, QUEUE_MS, "reno")
        return self.enter_context(Bed(topology, delay_s=delay_s, slot=self._slot))

    @cached_property
    def ranks(self) -> Ranks:
        """The processes of the contenders other than greedw."""
        return self.enter_context(Ranks(self.bed, self._peer_python, "to_loss"))

    @cached_property
    def cluster(self) -> BedCluster:
        """The daemons of greedw, connected over TLS."""
        cluster = self.enter_context(BedCluster(self.bed, encrypts=True))
        libraries = LIBRARIES + MORE_LIBRARIES.get(self.workload, "")
        for daemon, slowdown in zip(cluster.daemons, SLOWDOWNS, strict=True):
            daemon.environment[SLOWDOWN_VARIABLE] = str(slowdown)
            daemon.environment["GREEDW_THREADS"] = "1"  # like the peers
            daemon.prefix += [sys.executable, str(FORKING_DAEMON), libraries]
        cluster.form(LINKS_S)
        return cluster
