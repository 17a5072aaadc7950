"""Opens bulk connections in the direction that the network allows (connection reversal).

A node behind NAT or a firewall can dial but cannot be dialed. A node that needs a bulk connection
to it sends its bulk ``Hello`` over their control connection, and the peer dials back.

A node uses the direction that worked last, which at first is that of the control connection. A
firewall that drops packets therefore costs no timeout. After a failure, the caller's next try uses
the other direction. The two are not raced, because a second connection supersedes the first.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

import msgspec

from greedw_daemon.network.control_connection import ControlConnection
from greedw_daemon.network.handshake import HandshakeStream
from greedw_daemon.system.log_setup import get_logger
from greedw_daemon.system.tasks import TaskSet
from greedw_p2p.config import Address
from greedw_p2p.errors import HandshakeError, MalformedMessageError, PeerError
from greedw_p2p.ids import MemberId
from greedw_p2p.record import unpack
from greedw_p2p.wire.codec import encode
from greedw_p2p.wire.framing import Frame
from greedw_p2p.wire.messages import Channel, Hello, Welcome

DIRECTION_TIMEOUT_S: Final = 2.0
"""Time after which a direction counts as blocked: half of the data plane's dial deadline."""

Greet = Callable[[Address, Hello], Awaitable[tuple[HandshakeStream, Welcome]]]

log = get_logger()


class BulkConnector:
    """Dials and requests bulk connections. All transports are handed over with reading paused."""

    def __init__(
        self,
        hello: Hello,
        greet: Greet,
        on_opened: Callable[[MemberId, int, asyncio.Transport], None],
    ) -> None:
        """``on_opened`` receives the connections that no local call waits for."""
        self._hello, self._greet, self._on_opened = hello, greet, on_opened
        self._requests: dict[tuple[MemberId, int], asyncio.Future[asyncio.Transport]] = {}
        self._dialing_back: set[tuple[ControlConnection, int]] = set()
        self._tasks = TaskSet()

    async def dial(self, peer: ControlConnection, stripe: int) -> asyncio.Transport:
        """Dial a peer; raises PeerError."""
        member, loop = peer.member, asyncio.get_running_loop()
        started_s = loop.time()
        try:
            stream, welcome = await self._greet(member.address, self._hello_for(stripe))
        except (PeerError, asyncio.CancelledError) as error:
            if isinstance(error, PeerError) or loop.time() - started_s >= DIRECTION_TIMEOUT_S:
                peer.dials_directly = False
            raise
        peer.dials_directly = welcome.member.id == member.id
        if not peer.dials_directly:
            stream.close()
            raise HandshakeError(f"{member.address} answers as another node or incarnation")
        return stream.detach(member.name)

    async def request(self, peer: ControlConnection, stripe: int) -> asyncio.Transport:
        """Ask a peer to dial this node, and wait for the connection; raises PeerError."""
        key, loop = (peer.member.id, stripe), asyncio.get_running_loop()
        # A canceled call's request is still answered, and a second one would open a duplicate.
        if peer.request_deadlines_s.get(stripe, 0.0) <= loop.time():
            peer.request_deadlines_s[stripe] = loop.time() + DIRECTION_TIMEOUT_S
            peer.send(encode(self._hello_for(stripe)), b"")
        arrival: asyncio.Future[asyncio.Transport] = loop.create_future()
        self._requests[key] = arrival
        try:
            await asyncio.wait((arrival,), timeout=peer.request_deadlines_s[stripe] - loop.time())
        except asyncio.CancelledError:
            if arrival.done():
                self._on_opened(*key, arrival.result())
            raise
        finally:
            if self._requests.get(key) is arrival:
                del self._requests[key]
        if not arrival.done():
            peer.dials_directly = True
            raise HandshakeError(f"it has not dialed back to {self._hello.member.address}")
        return arrival.result()

    def accept(self, peer: ControlConnection, stripe: int, transport: asyncio.Transport) -> None:
        """Take a connection that a peer has dialed."""
        peer.dials_directly = False
        peer.request_deadlines_s.pop(stripe, None)
        arrival = self._requests.pop((peer.member.id, stripe), None)
        if arrival is None:
            self._on_opened(peer.member.id, stripe, transport)
        else:
            arrival.set_result(transport)

    def handle_request(self, peer: ControlConnection, frame: Frame) -> None:
        """Dial a peer at its known address, never at the one in its request; raises PeerError."""
        hello = unpack(frame.header, Hello)
        if hello.channel is not Channel.BULK or frame.body:
            raise MalformedMessageError(
                "a Hello is not allowed here, except as a request for a bulk connection"
            )
        if (peer, hello.stripe) not in self._dialing_back:
            self._dialing_back.add((peer, hello.stripe))
            self._tasks.start(self._dial_back(peer, hello.stripe), f"dial {peer.member.name}")

    async def close(self) -> None:
        """Cancel the dials that peers have requested."""
        await self._tasks.close()

    async def _dial_back(self, peer: ControlConnection, stripe: int) -> None:
        try:
            transport = await self.dial(peer, stripe)
        except PeerError as error:
            log.debug("dial failed", peer=peer.member.name, reason=str(error))
            return
        finally:
            self._dialing_back.discard((peer, stripe))
        self._on_opened(peer.member.id, stripe, transport)

    def _hello_for(self, stripe: int) -> Hello:
        return msgspec.structs.replace(self._hello, stripe=stripe)
