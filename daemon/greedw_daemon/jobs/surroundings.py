"""What a job on this node needs of the node around it."""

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
    """What a job needs of the node around it."""

    me: MemberId
    data_plane: DataPlane
    politeness: Politeness
    worker_threads: int
    """How many threads a worker's libraries may use; 0 is ``auto``."""

    equipment: Equipment
    """What the workers of programs get of this machine."""

    programs: Programs
    data_sets: DataSets
    early_results: EarlyResults

    def post(self, event: Event) -> None:
        """Tell the node that something happened."""
        ...

    def tell(self, to: MemberId, message: StealingMessage) -> None:
        """Send a message to another participant of a round; dropped if it is not connected."""
        ...

    def announce(self, message: JobExpected, without: Collection[str]) -> None:
        """Send a message to all peers but the nodes that a job is ``without``."""
        ...

    async def fetch(
        self, holder: NodeId, digest: bytes, target: memoryview, *, has_had: bool = False
    ) -> None:
        """Fill ``target`` with content that another node has, or ``has_had``; raises PeerError."""
        ...

    async def load_state(self, digest: StateDigest) -> memoryview | None:
        """Return a state from a checkpoint on this node's disk, None where none has it."""
        ...
