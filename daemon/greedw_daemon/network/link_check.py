"""Link checks that need a peer's help: inbound reachability, clock offset and path MTU.

Each peer is asked to dial this node's address, which shows whether a firewall admits the connection
and whether the address leads to this node. The reply includes the peer's clock. Request and reply
are padded to several full-size packets. This reveals a tunnel that drops such packets: the small
heartbeats still pass, but the reply never arrives.

``greedw doctor`` checks all peers. A few peers are also checked periodically, so that a node can
detect that it is outbound-only (for example behind NAT) and notify the others.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final

import msgspec

from greedw_daemon.system.tasks import TaskSet
from greedw_p2p.config import Member
from greedw_p2p.errors import PeerError
from greedw_p2p.ids import MemberId, NodeId
from greedw_p2p.limits import KIB, STRIPES_MAX
from greedw_p2p.plan.explain.responses import RateStatus
from greedw_p2p.wire.messages import ContentMessage, DialBackRequest, DialBackResult

PADDING: Final = bytes(16 * KIB)
"""Padding of requests and replies: more than ten full Ethernet packets, or two jumbo frames."""

DIAL_TIMEOUT_S: Final = 3.0
REPLY_TIMEOUT_S: Final = 6.0
"""Timeout for a reply: the peer's dial timeout plus a margin for a slow link."""

REQUESTS_PER_DIAL_MAX: Final = 4
"""Maximum number of one peer's requests, manual or periodic, that a single dial answers."""

assert REPLY_TIMEOUT_S > DIAL_TIMEOUT_S

_UNUSED_STRIPE: Final = STRIPES_MAX - 1
"""A stripe that no plan uses, so that the test dial replaces no active connection."""

PEERS_PER_CHECK: Final = 4
"""Number of peers per periodic check. Each dials once, and one success is enough."""

UNREACHABLE_CHECK_INTERVAL_S: Final = 10.0
"""Check interval while no peer can dial this node. A port may be opened at any time."""

REACHABLE_CHECK_INTERVAL_S: Final = 600.0
"""Check interval while at least one peer can dial this node."""

FAILED_CHECKS_MIN: Final = 2
"""Consecutive failed checks after which the node is considered outbound-only. One is not enough,
because a busy host may not answer in time."""

DialStripe = Callable[[NodeId, int], Awaitable[asyncio.Transport]]
"""Opens a connection to a peer for a stripe, or raises PeerError; see ``Mesh.dial_bulk``."""


class LinkCheckResult(msgspec.Struct, frozen=True):
    """One peer's reply to a link check.

    ``refusal`` is the reason why the peer could not dial this node, or empty if it could.
    ``ahead_ms`` is the offset of the peer's clock from the local one, accurate to the transit time
    of the reply. Both are None if the peer did not reply.
    """

    refusal: str | None
    ahead_ms: int | None


class PeerLink(msgspec.Struct, frozen=True):
    """A connected peer and the measurements of the link to it.

    ``rtt_ms`` is the kernel's recent minimum round-trip time. ``sends`` and ``receives`` are the
    bandwidth estimates that the planner uses, or None while this node is not a member.
    """

    name: str
    address: str
    answer: LinkCheckResult
    rtt_ms: float | None
    sends: RateStatus | None
    receives: RateStatus | None


class LinkChecker:
    """Sends link check requests to peers and answers their requests."""

    def __init__(
        self,
        send: Callable[[MemberId, ContentMessage, bytes], None],
        *,
        dial: DialStripe,
        wall_s: Callable[[], float] = time.time,
        reply_timeout_s: float = REPLY_TIMEOUT_S,
    ) -> None:
        self._send = send
        self._dial = dial
        self._wall_s = wall_s
        self._reply_timeout_s = reply_timeout_s
        self._request_count = 0
        self._waiting: dict[tuple[MemberId, int], asyncio.Future[LinkCheckResult]] = {}
        self._dialling: dict[MemberId, list[int]] = {}
        """Peers being dialed, each with the latest request numbers that the dial will answer."""

        self._tasks = TaskSet()
        self._next_check_s = 0.0
        self._check_count = 0
        self._failed_checks = 0
        self.is_checking = False
        """Whether a periodic check is in progress."""

    @property
    def dials_only(self) -> bool:
        """Whether this node is outbound-only: no peer could dial it in the latest checks."""
        return self._failed_checks >= FAILED_CHECKS_MIN

    def tick(self, peers: Sequence[Member]) -> None:
        """Start a periodic reachability check with a few connected peers, if one is scheduled."""
        now_s = asyncio.get_running_loop().time()
        if not peers or self.is_checking or now_s < self._next_check_s:
            return
        self.is_checking = True
        self._next_check_s = now_s + UNREACHABLE_CHECK_INTERVAL_S
        self._check_count += 1
        first = self._check_count * PEERS_PER_CHECK % len(peers)
        selected_peers = [*peers[first:], *peers[:first]][:PEERS_PER_CHECK]
        self._tasks.start(self._periodic_check(selected_peers), "check inbound reachability")

    async def _periodic_check(self, peers: Sequence[Member]) -> None:
        try:
            answers = (await self.check_links(peers)).values()
        finally:
            self.is_checking = False
        refusals = [answer.refusal for answer in answers if answer.refusal is not None]
        if refusals and all(refusals):
            self._failed_checks += 1
        elif refusals:
            self._failed_checks = 0
            self._next_check_s = asyncio.get_running_loop().time() + REACHABLE_CHECK_INTERVAL_S

    async def check_links(self, peers: Iterable[Member]) -> dict[NodeId, LinkCheckResult]:
        """Check the links to ``peers`` concurrently and wait for the replies, with a timeout."""
        self._request_count += 1
        loop, number = asyncio.get_running_loop(), self._request_count
        waiting = {(peer.id, number): loop.create_future() for peer in peers}
        self._waiting |= waiting
        try:
            for peer, _ in waiting:
                self._send(peer, DialBackRequest(number), PADDING)
            if waiting:
                await asyncio.wait(waiting.values(), timeout=self._reply_timeout_s)
        finally:
            for key in waiting:
                del self._waiting[key]
        silent = LinkCheckResult(None, None)
        return {
            peer.node: answer.result() if answer.done() else silent
            for (peer, _), answer in waiting.items()
        }

    def handle_message(
        self, peer: Member | None, message: DialBackRequest | DialBackResult
    ) -> None:
        """Handle a request or a reply. ``peer`` is None if the sender has disconnected."""
        if peer is None:
            return
        if isinstance(message, DialBackResult):
            self._handle_reply(peer.id, message)
        elif peer.id in self._dialling:  # at most one dial per peer at a time
            numbers = self._dialling[peer.id]
            numbers[:] = [*numbers, message.number][-REQUESTS_PER_DIAL_MAX:]
        else:
            self._dialling[peer.id] = [message.number]
            self._tasks.start(self._dial_back(peer), f"examine {peer.name}")

    async def close(self) -> None:
        """Cancel the dials in progress."""
        await self._tasks.close()

    def _handle_reply(self, peer: MemberId, answer: DialBackResult) -> None:
        waiting = self._waiting.get((peer, answer.number))
        if waiting is not None and not waiting.done():
            ahead_ms = answer.clock_us // 1000 - int(1000 * self._wall_s())
            waiting.set_result(LinkCheckResult(answer.refusal, ahead_ms))

    async def _dial_back(self, peer: Member) -> None:
        """Dial a peer at its known address, never one from the request, and send it the result."""
        refusal = ""
        try:
            async with asyncio.timeout(DIAL_TIMEOUT_S):
                (await self._dial(peer.node, _UNUSED_STRIPE)).close()
        except TimeoutError:
            refusal = f"no answer within {DIAL_TIMEOUT_S:g} s"
        except PeerError as error:
            refusal = str(error)
        finally:
            numbers = self._dialling.pop(peer.id)
        for number in numbers:
            self._send(peer.id, DialBackResult(number, int(1e6 * self._wall_s()), refusal), PADDING)
