"""What a simulated host asks of the cluster around it."""

from typing import TYPE_CHECKING, Protocol

from greedw_p2p.ids import EntryIndex, LineageId, MemberId, NodeId
from greedw_p2p.node import effects
from greedw_p2p.testing.attempt import AttemptKey, BulkItem, SimAttempt
from greedw_p2p.testing.outbox import OwnSend
from greedw_p2p.wire.messages import StealingMessage
from greedw_p2p.work.events import StretchEnded

if TYPE_CHECKING:
    from greedw_p2p.testing.host import SimHost


class Wires(Protocol):
    """What a host asks of the cluster around it."""

    def send_control(self, host: "SimHost", effect: effects.Send) -> None:
        """Send a message on the control connection to a member."""
        ...

    def send_bulk(self, host: "SimHost", to: NodeId, attempt: AttemptKey, item: BulkItem) -> None:
        """Send a chunk or a summary on a tree edge."""
        ...

    def tell(self, host: "SimHost", to: MemberId, message: StealingMessage) -> None:
        """Send a message about a round's units on the control connection to a member."""
        ...

    def trained_alone(self, host: "SimHost", effect: StretchEnded) -> None:
        """Show what a host has trained alone to the oracle."""
        ...

    def refused(self, host: "SimHost", reason: str) -> None:
        """Show a sum that a host has refused to the oracle."""
        ...

    def dial(self, host: "SimHost", effect: effects.Dial) -> None:
        """Try to connect two hosts."""
        ...

    def give_up_on(self, host: "SimHost", effect: effects.GiveUpOn) -> None:
        """End what is expected of a life of another host."""
        ...

    def coming_to(self, host: "SimHost") -> set[NodeId]:
        """Return the hosts whose bytes are coming in right now."""
        ...

    def fetch(self, host: "SimHost", effect: effects.FetchResult) -> None:
        """Bring a result's bytes from the host that has them."""
        ...

    def fetch_data(self, host: "SimHost", effect: effects.FetchData) -> None:
        """Bring a job's data from the host that is asked for it."""
        ...

    def install(self, host: "SimHost", effect: effects.InstallState) -> None:
        """Bring a state's bytes from the host that has them."""
        ...

    def allowed_percent_of(self, node: NodeId) -> int:
        """Return how much of its speed a host lets the work use."""
        ...

    def unit_us_of(self, node: NodeId) -> int:
        """Return how long a host computes at a sample, for the report that rides up from it."""
        ...

    def fault_at(self, node: NodeId) -> str:
        """Return the fault of a host's newest share, for the report that rides up from it."""
        ...

    def is_finite_at(self, node: NodeId, round_number: int) -> bool:
        """Tell whether a round's gradients are finite where a host computes them."""
        ...

    def ended(self, host: "SimHost") -> None:
        """Close the connections of a host that has stopped, after what was sent on them."""
        ...

    def reborn(self, host: "SimHost") -> None:
        """Begin the next life of a host that gave up its votes."""
        ...

    def at_step(self, host: "SimHost", step: str) -> bool:
        """Let a fault strike at a step that is no effect; False if the host does not go on."""
        ...

    def saved(self, host: "SimHost", index: EntryIndex) -> None:
        """Tell that a checkpoint is on a host's disk."""
        ...

    def before(self, host: "SimHost", effect: effects.Effect) -> bool:
        """Let a fault strike before an effect; False if the host does not go on."""
        ...

    def own_message(self, host: "SimHost", effect: "OwnSend") -> None:
        """Show a message of a node to itself to the oracle."""
        ...

    def summed(self, host: "SimHost", attempt: SimAttempt) -> None:
        """Show a host's own sums to the oracle."""
        ...

    def observe(self, host: "SimHost", effect: effects.Effect, lineage: LineageId) -> None:
        """Show an effect that was carried out to the oracle and the trace."""
        ...
