"""The interface through which a simulated host uses its cluster."""

from typing import TYPE_CHECKING, Protocol

from greedw_p2p.cluster.executor.events import FetchParameters, SegmentEnded
from greedw_p2p.cluster.node import effects, events
from greedw_p2p.diagnosis import Diagnosis
from greedw_p2p.ids import EntryIndex, JobId, LineageId, MemberId, NodeId
from greedw_p2p.testing.attempt import AttemptKey, BulkItem, SimAttempt
from greedw_p2p.testing.outbox import SendToSelf
from greedw_p2p.wire.messages import StealingMessage

if TYPE_CHECKING:
    from greedw_p2p.testing.host import SimHost
    from greedw_p2p.testing.worker import SimWorker


class ClusterServices(Protocol):
    """Cluster services for a host: the network, the oracle and the fault hooks."""

    def send_control(self, host: "SimHost", effect: effects.Send) -> None:
        """Send a message on the control connection to a member."""
        ...

    def send_bulk(self, host: "SimHost", to: NodeId, attempt: AttemptKey, item: BulkItem) -> None:
        """Send a chunk or a summary on a tree edge."""
        ...

    def tell(self, host: "SimHost", to: MemberId, message: StealingMessage) -> None:
        """Send a work-stealing message on the control connection to a member."""
        ...

    def trained_alone(self, host: "SimHost", effect: SegmentEnded) -> None:
        """Report a host's finished solo segment to the oracle."""
        ...

    def refused(self, host: "SimHost", reason: str) -> None:
        """Report to the oracle that a host rejected a partial sum."""
        ...

    def dial(self, host: "SimHost", effect: effects.Dial) -> None:
        """Try to connect two hosts."""
        ...

    def give_up_on(self, host: "SimHost", effect: effects.GiveUpOn) -> None:
        """Abort a host's transfers with one incarnation of a peer."""
        ...

    def coming_to(self, host: "SimHost") -> set[NodeId]:
        """Return the hosts from which this host is currently receiving bulk data."""
        ...

    def fetch(self, host: "SimHost", effect: effects.FetchResult) -> None:
        """Fetch a result from its holder."""
        ...

    def fetch_parameters(self, host: "SimHost", effect: FetchParameters) -> None:
        """Fetch the parameters that a round's reference member publishes."""
        ...

    def applied(self, host: "SimHost", worker: "SimWorker", event: events.StateApplied) -> None:
        """Report a host's state after an entry to the oracle."""
        ...

    def fetch_data(self, host: "SimHost", effect: effects.FetchData) -> None:
        """Fetch a job's data from its holder."""
        ...

    def serves_queued(self, host: "SimHost", source: NodeId, job: JobId) -> bool:
        """Return whether a host can fetch a queued job's files from ``source``."""
        ...

    def install(self, host: "SimHost", effect: effects.InstallState) -> None:
        """Fetch a state from its holder."""
        ...

    def allowed_percent_of(self, node: NodeId) -> int:
        """Return a host's CPU limit, in percent."""
        ...

    def unit_us_of(self, node: NodeId) -> int:
        """Return a host's compute time per sample in microseconds, for its round report."""
        ...

    def fault_at(self, node: NodeId) -> tuple[str, Diagnosis]:
        """Return the program error of a host's latest share, for its round report."""
        ...

    def is_finite_at(self, node: NodeId, round_number: int) -> bool:
        """Return whether a host computes finite gradients in a round."""
        ...

    def ended(self, host: "SimHost") -> None:
        """Close a stopped host's connections, after the messages in flight are delivered."""
        ...

    def on_reincarnation(self, host: "SimHost") -> None:
        """Restart a host that stopped in order to start a new incarnation."""
        ...

    def at_step(self, host: "SimHost", step: str) -> bool:
        """Run the fault hook at a non-effect step; return False if the host crashed."""
        ...

    def saved(self, host: "SimHost", index: EntryIndex) -> None:
        """Report to the oracle that a host has written a checkpoint."""
        ...

    def before(self, host: "SimHost", effect: effects.Effect) -> bool:
        """Run the fault hook before an effect; return False if the host crashed."""
        ...

    def own_message(self, host: "SimHost", effect: "SendToSelf") -> None:
        """Report a message that a node sent to itself to the oracle."""
        ...

    def summed(self, host: "SimHost", attempt: SimAttempt) -> None:
        """Report a host's partial sum to the oracle."""
        ...

    def observe(self, host: "SimHost", effect: effects.Effect, lineage: LineageId) -> None:
        """Pass a performed effect to the oracle and the trace."""
        ...
