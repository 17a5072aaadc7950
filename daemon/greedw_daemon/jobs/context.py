"""The interface through which a job uses the services of its node."""

from collections.abc import Callable, Container
from pathlib import Path
from typing import Protocol

from greedw_daemon.configuration.data_limits import DataLimits
from greedw_daemon.data_plane.plane import DataPlane
from greedw_daemon.datasets.resolver import DataSetResolver
from greedw_daemon.jobs.programs import ProgramDistributor
from greedw_daemon.jobs.provisional_results import ProvisionalResults
from greedw_daemon.network.content import ContentPart
from greedw_daemon.store.file_store import FileStore
from greedw_daemon.system.throttle import CpuThrottle
from greedw_daemon.worker.messages import DeviceLost
from greedw_daemon.worker.resources import WorkerResources
from greedw_p2p.cluster.device_access.owner import DeviceOwner
from greedw_p2p.cluster.node.events import Event
from greedw_p2p.compute.snapshot import Snapshot
from greedw_p2p.ids import JobId, MemberId, NodeId, StateDigest
from greedw_p2p.wire.messages import JobExpected, SoloLosses, StealingMessage


class JobContext(Protocol):
    """The node services and settings that a job depends on."""

    me: MemberId
    data_plane: DataPlane
    throttle: CpuThrottle
    worker_threads: int
    """Number of threads that a worker's libraries may use; 0 means ``auto``."""

    worker_resources: WorkerResources
    """The resources of this machine that workers of programs may use."""

    installs_packages: Callable[[], bool]
    """Returns whether the machine's owner allows installing the packages of programs."""

    data_limits: Callable[[], DataLimits]
    device_losses: dict[JobId, list[DeviceLost]]
    """Rounds in which a worker's device became unusable, across this process's incarnations."""

    device: DeviceOwner
    store: FileStore
    programs: ProgramDistributor
    data_sets: DataSetResolver
    provisional_results: ProvisionalResults

    @property
    def state_dir(self) -> Path:
        """The directory in which large snapshots are stored."""
        ...

    def post(self, event: Event) -> None:
        """Send an event to the node."""
        ...

    def send_stealing_message(self, to: MemberId, message: StealingMessage) -> None:
        """Send a message to another participant of a round. Dropped if it is not connected."""
        ...

    def announce(self, message: JobExpected, without: Container[str]) -> None:
        """Send a message to all peers except the nodes in ``without``."""
        ...

    def share_losses(self, message: SoloLosses) -> None:
        """Give a solo trainer's newest losses to the job's script, which may run on any node."""
        ...

    async def fetch(
        self,
        holder: NodeId,
        digest: bytes,
        target: memoryview,
        *,
        was_available: bool = False,
        part: ContentPart | None = None,
    ) -> None:
        """Fill ``target`` with another node's content, or a ``part`` of it; raises PeerError.

        ``was_available`` means that the holder is known to have had the content, so a refusal is
        not retried.
        """
        ...

    async def load_state(self, digest: StateDigest) -> Snapshot | None:
        """Return a state from a local checkpoint, or None if no checkpoint contains it."""
        ...
