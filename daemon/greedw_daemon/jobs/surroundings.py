"""The interface through which a job uses the services of its node."""

from collections.abc import Collection
from typing import Protocol

from greedw_daemon.data_plane.plane import DataPlane
from greedw_daemon.jobs.data_sets import DataSets
from greedw_daemon.jobs.early_results import EarlyResults
from greedw_daemon.jobs.programs import Programs
from greedw_daemon.politeness import Politeness
from greedw_daemon.worker.equipment import Equipment
from greedw_p2p.ids import MemberId, NodeId, StateDigest
from greedw_p2p.node.events import Event
from greedw_p2p.wire.messages import JobExpected, StealingMessage


class JobSurroundings(Protocol):
    """The node services and settings that a job depends on."""

    me: MemberId
    data_plane: DataPlane
    politeness: Politeness
    worker_threads: int
    """Number of threads that a worker's libraries may use; 0 means ``auto``."""

    equipment: Equipment
    """The resources of this machine that workers of programs may use."""

    programs: Programs
    data_sets: DataSets
    early_results: EarlyResults

    def post(self, event: Event) -> None:
        """Send an event to the node."""
        ...

    def tell(self, to: MemberId, message: StealingMessage) -> None:
        """Send a message to another participant of a round. Dropped if it is not connected."""
        ...

    def announce(self, message: JobExpected, without: Collection[str]) -> None:
        """Send a message to all peers except the nodes in ``without``."""
        ...

    async def fetch(
        self, holder: NodeId, digest: bytes, target: memoryview, *, has_had: bool = False
    ) -> None:
        """Fill ``target`` with content from another node; raises PeerError.

        ``has_had`` means that the holder is known to have had the content, so a refusal is not
        retried.
        """
        ...

    async def load_state(self, digest: StateDigest) -> memoryview | None:
        """Return a state from a local checkpoint, or None if no checkpoint contains it."""
        ...
