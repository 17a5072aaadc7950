"""The services that ranks need from the node's current incarnation."""

from collections.abc import Sequence
from typing import Protocol

from greedw_daemon.jobs.context import JobContext
from greedw_daemon.network.mesh import Mesh
from greedw_p2p.cluster.ranks.effects import ClusterFacts
from greedw_p2p.ids import NodeId
from greedw_p2p.wire.messages import RankMessage


class RankContext(JobContext, Protocol):
    """An incarnation. Ranks outlive it, so no part of it may be kept."""

    mesh: Mesh

    def rank_facts(self) -> ClusterFacts:
        """Return the node's knowledge of its cluster."""
        ...

    def send_rank_message(self, message: RankMessage) -> None:
        """Send a message to its target, through another peer if necessary. It may be lost."""
        ...

    def nodes_named(self, names: Sequence[str]) -> tuple[NodeId, ...]:
        """Return the nodes of ``--without``; raises DaemonError."""
        ...
