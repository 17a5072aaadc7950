"""Peer requests outside consensus: content, link checks, traces, evictions, upgrades."""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Protocol

from greedw_daemon.events.spans import SpanRecorder
from greedw_daemon.network.content import ContentClient, ContentPart, ContentServer, Find, Send
from greedw_daemon.network.exclusions import Evictor
from greedw_daemon.network.link_check import LinkChecker
from greedw_daemon.network.tracing import PeerTracer
from greedw_daemon.upgrading.upgrader import Upgrader
from greedw_p2p.config import Member
from greedw_p2p.errors import PeerError
from greedw_p2p.ids import MemberId, NodeId
from greedw_p2p.wire.messages import (
    Bytes,
    DialBackRequest,
    DialBackResult,
    Evicted,
    GetBytes,
    RestartAfter,
    TraceRequest,
    TraceResponse,
    UpgradeCheck,
    UpgradeCheckResult,
    UpgradeMessage,
)

ExchangeMessage = (
    GetBytes
    | Bytes
    | DialBackRequest
    | DialBackResult
    | TraceRequest
    | TraceResponse
    | Evicted
    | UpgradeMessage
)


class DialBulk(Protocol):
    """The signature of ``Mesh.dial_bulk``."""

    async def __call__(self, node: NodeId, stripe: int, *, may_reverse: bool) -> asyncio.Transport:
        """Open a bulk connection."""
        ...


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
        dial: DialBulk,
        upgrader: Upgrader,
    ) -> None:
        self.client = ContentClient(send)
        self.link_checker = LinkChecker(send, dial=partial(dial, may_reverse=False))
        self.tracer = PeerTracer(recorder, send, self.fetch)
        self.server = ContentServer(
            send, lambda digest: self.tracer.content(digest) or find(digest)
        )
        self._evictor = evictor
        self.upgrader = upgrader
        self._member_of = member_of
        self._name_of = name_of

    def handle_message(self, sender: MemberId, message: ExchangeMessage, body: bytes) -> None:
        """Dispatch a request or a reply to its handler."""
        match message:
            case GetBytes():
                self.server.handle_request(sender, message)
            case Bytes():
                self.client.handle_piece(sender, message, body)
            case DialBackRequest() | DialBackResult():
                self.link_checker.handle_message(self._member_of(sender.node), message)
            case Evicted():
                self._evictor.handle_message(message)
            case UpgradeCheck() | UpgradeCheckResult() | RestartAfter():
                self.upgrader.on_message(self._member_of(sender.node), message)
            case _:
                self.tracer.handle_message(sender, message)

    async def fetch(
        self,
        holder: NodeId,
        digest: bytes,
        target: memoryview,
        *,
        was_available: bool = False,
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
            await self.client.fetch(
                member.id, digest, target, was_available=was_available, part=part
            )
        except PeerError as error:
            raise PeerError(f"from {name}: {error}") from error
