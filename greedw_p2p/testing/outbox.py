"""An outbox that exposes a node's messages to itself, so that the oracle sees all votes."""

from collections.abc import Callable

from greedw_p2p.cluster.node import effects
from greedw_p2p.cluster.node.outbox import Outbox
from greedw_p2p.ids import LineageId, MemberId
from greedw_p2p.wire.messages import ControlMessage


class SendToSelf(effects.Send, frozen=True):
    """Effect that records a node's message to itself, in order with its other effects."""

    lineage: LineageId


class ObservedOutbox(Outbox):
    """An outbox that emits a ``SendToSelf`` effect for every message of a node to itself."""

    def __init__(self, me: MemberId, lineage: Callable[[], LineageId]) -> None:
        super().__init__(me)
        self._owner = me
        self._lineage = lineage

    def send(self, to: MemberId, message: ControlMessage) -> None:
        """Send a message, and also emit it as an effect if the node is its receiver."""
        super().send(to, message)
        if to == self._owner:
            self.emit(SendToSelf(to, message, self._lineage()))
