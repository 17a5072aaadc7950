"""The ordered effects of one event, and the node's messages to itself."""

from collections import deque

from greedw_p2p.cluster.node.effects import Effect, Note, Send, Severity
from greedw_p2p.ids import MemberId
from greedw_p2p.wire.messages import ControlMessage


class Outbox:
    """Collector of effects. A node's messages to itself go to a local loopback queue."""

    def __init__(self, me: MemberId) -> None:
        self._me = me
        self._effects: list[Effect] = []
        self._loopback: deque[ControlMessage] = deque()

    def emit(self, effect: Effect) -> None:
        """Add an effect."""
        self._effects.append(effect)

    def send(self, to: MemberId, message: ControlMessage) -> None:
        """Send a message to a member, which may be this node."""
        if to == self._me:
            self._loopback.append(message)
        else:
            self._effects.append(Send(to, message))

    def send_all(self, members: tuple[MemberId, ...], message: ControlMessage) -> None:
        """Send a message to each member, and to this node last so that the others need not wait."""
        for member in members:
            if member != self._me:
                self.send(member, message)
        if self._me in members:
            self.send(self._me, message)

    def log(self, severity: Severity, event: str, **fields: str | float | None) -> None:
        """Add a log event."""
        self._effects.append(Note(severity, event, fields))

    def pop_loopback(self) -> ControlMessage | None:
        """Pop the oldest loopback message, or return None if there is none."""
        return self._loopback.popleft() if self._loopback else None

    @property
    def has_loopback(self) -> bool:
        """Whether a loopback message is pending."""
        return bool(self._loopback)

    def discard_messages(self) -> None:
        """Discard all pending messages, including loopback messages, but keep other effects."""
        # Match the exact type: a subclass of ``Send`` may record this node's loopback messages.
        self._effects = [effect for effect in self._effects if type(effect) is not Send]
        self._loopback.clear()

    def take(self) -> list[Effect]:
        """Return the collected effects and clear the list."""
        effects, self._effects = self._effects, []
        return effects
