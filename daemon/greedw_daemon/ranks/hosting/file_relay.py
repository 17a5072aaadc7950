"""Carries the ranks' file requests to the run's supervisor, which serves each exactly once."""

import asyncio
import itertools
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from greedw_daemon.ranks import protocol
from greedw_p2p.cluster.ranks.records import FileMessage
from greedw_p2p.errors import DaemonError
from greedw_p2p.ids import NodeId

_IN_FLIGHT_MAX: Final = 16
"""Requests of one node, which bounds the data ahead of a heartbeat."""

_RESEND_S: Final = 3.0
_RESEND_S_MAX: Final = 30.0
_NUMBERS: Final[Iterator[int]] = itertools.count()
"""Unique across launches, so that the supervisor's late reply cannot answer a later request."""


class FileRequests:
    """The requests of this node's ranks."""

    def __init__(self, send: Callable[[FileMessage], None]) -> None:
        self._send = send
        self._window = asyncio.Semaphore(_IN_FLIGHT_MAX)
        self._waiting: dict[int, asyncio.Future[bytes | None]] = {}
        self._replies = 0
        self._is_closed = False

    async def ask(self, rank: int, payloads: Sequence[bytes]) -> tuple[bytes, ...]:
        """Return the replies; raises DaemonError once the launch has ended."""
        replies = await asyncio.gather(*(self._ask(rank, payload) for payload in payloads))
        if None in replies:
            raise DaemonError("the run has ended")
        return tuple(reply or b"" for reply in replies)

    def on_reply(self, message: FileMessage) -> None:
        """Complete a request."""
        if (waiting := self._waiting.pop(message.number, None)) is not None:
            self._replies += 1
            waiting.set_result(message.payload)

    def close(self) -> None:
        """Fail all requests."""
        self._is_closed = True
        while self._waiting:
            self._waiting.popitem()[1].set_result(None)

    async def _ask(self, rank: int, payload: bytes) -> bytes | None:
        async with self._window:
            if self._is_closed:
                return None
            number, wait_s, replies = next(_NUMBERS), _RESEND_S / 2, self._replies
            reply = self._waiting[number] = asyncio.Future[bytes | None]()
            while not reply.done():
                if replies == self._replies:  # otherwise the link is only slow
                    self._send(FileMessage(number, rank, payload, min(self._waiting)))
                    wait_s = min(2 * wait_s, _RESEND_S_MAX)
                replies = self._replies
                await asyncio.wait((reply,), timeout=wait_s)
            return reply.result()


class FileReplies:
    """The supervisor's replies, which are kept until their nodes have them."""

    def __init__(
        self,
        serve: Callable[[protocol.FileCall], None],
        send: Callable[[NodeId, FileMessage], None],
    ) -> None:
        self._serve, self._send = serve, send
        self._calls: dict[int, tuple[NodeId, int]] = {}
        self._replies: dict[NodeId, dict[int, FileMessage | None]] = {}
        self._oldest: dict[NodeId, int] = {}

    def on_request(self, node: NodeId, request: FileMessage) -> None:
        """Pass on a new request, or repeat its reply."""
        oldest = self._oldest[node] = max(self._oldest.get(node, 0), request.oldest)
        kept = self._replies.get(node, {}).items()
        replies = self._replies[node] = {number: one for number, one in kept if number >= oldest}
        if reply := replies.get(request.number):
            self._send(node, reply)
        elif request.number >= oldest and request.number not in replies:
            call = protocol.FileCall(next(_NUMBERS), request.rank, request.payload)
            replies[request.number], self._calls[call.number] = None, (node, request.number)
            self._serve(call)

    def on_served(self, call: protocol.FileCall) -> None:
        """Send the supervisor's reply."""
        if call.number in self._calls:
            node, number = self._calls.pop(call.number)
            reply = FileMessage(number, call.rank, call.payload, is_reply=True)
            self._replies[node][number] = reply
            self._send(node, reply)
