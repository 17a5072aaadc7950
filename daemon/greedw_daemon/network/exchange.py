"""Peer requests outside consensus: content, link checks, traces, evictions, upgrades."""

from collections.abc import Callable

from greedw_daemon.network.content import ContentClient, ContentPart, ContentServer, Find, Send
from greedw_daemon.network.examination import DialStripe, PeerExaminer
from greedw_daemon.network.exclusions import Evictor
from greedw_daemon.network.tracing import PeerTracer
from greedw_daemon.spans import SpanRecorder
from greedw_daemon.upgrading.upgrader import Upgrader
from greedw_p2p.config import Member
from greedw_p2p.errors import PeerError
from greedw_p2p.ids import MemberId, NodeId
from greedw_p2p.wire.messages import (
    Bytes,
    Evicted,
    Examined,
    ExamineMe,
    GetBytes,
    RestartAfter,
    TraceAnswer,
    TraceOrder,
    Tried,
    TryInstalled,
    UpgradeMessage,
)

Inquiry = (
    GetBytes | Bytes | ExamineMe | Examined | TraceOrder | TraceAnswer | Evicted | UpgradeMessage
)


class PeerExchange:
    """Dispatches peer requests and replies. ``find`` looks up a job's content by digest."""

    def __init__(
        self,
        recorder: SpanRecorder,
        send: Send,
        find: Find,
        *,
        member_of: Callable[[NodeId], Member | None],
        name_of: Callable[[NodeId], str],
        evictor: Evictor,
        dial: DialStripe,
        upgrader: Upgrader,
    ) -> None:
        self.client = ContentClient(send)
        self.examiner = PeerExaminer(send, dial=dial)
        self.tracer = PeerTracer(recorder, send, self.fetch)
        self._server = ContentServer(
            send, lambda digest: self.tracer.content(digest) or find(digest)
        )
        self._evictor = evictor
        self.upgrader = upgrader
        self._member_of = member_of
        self._name_of = name_of

    def received(self, sender: MemberId, message: Inquiry, body: bytes) -> None:
        """Dispatch a request or a reply to its handler."""
        match message:
            case GetBytes():
                self._server.requested(sender, message)
            case Bytes():
                self.client.arrived(sender, message, body)
            case ExamineMe() | Examined():
                self.examiner.received(self._member_of(sender.node), message)
            case Evicted():
                self._evictor.received(message)
            case TryInstalled() | Tried() | RestartAfter():
                self.upgrader.received(self._member_of(sender.node), message)
            case _:
                self.tracer.received(sender, message)

    async def fetch(
        self,
        holder: NodeId,
        digest: bytes,
        target: memoryview,
        *,
        has_had: bool = False,
        part: ContentPart | None = None,
    ) -> None:
        """Fill ``target`` with content from ``holder``; see ``ContentClient.fetch``.

        Raises:
            PeerError: the holder is not connected or does not deliver the content.
        """
        member, name = self._member_of(holder), self._name_of(holder)
        if member is None:
            raise PeerError(f"{name} is not connected")
        try:
            await self.client.fetch(member.id, digest, target, has_had=has_had, part=part)
        except PeerError as error:
            raise PeerError(f"from {name}: {error}") from error
