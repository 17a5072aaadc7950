"""Link checks that need a peer's help: inbound reachability, clock offset and path MTU.

Each peer is asked to dial this node's address, which shows whether a firewall admits the connection
and whether this node is the one that answers there. The reply includes the peer's clock. Request
and reply are padded to several full-size packets: if a tunnel drops such packets, heartbeats still
pass but the reply is missing.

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
from greedw_p2p.explain.responses import RateStatus
from greedw_p2p.ids import MemberId, NodeId
from greedw_p2p.limits import KIB, STRIPES_MAX
from greedw_p2p.wire.messages import ContentMessage, Examined, ExamineMe

PADDING: Final = bytes(16 * KIB)
"""More than ten full Ethernet packets, or two with jumbo frames."""

DIAL_S: Final = 3.0
ANSWER_S: Final = 6.0
"""Timeout for a reply: the peer's dial timeout plus a margin for a slow link."""

QUESTIONS_MAX: Final = 4
"""Maximum number of one peer's requests, manual or periodic, that a single dial answers."""

assert ANSWER_S > DIAL_S

_NO_STRIPE: Final = STRIPES_MAX - 1
"""A stripe that no plan uses, so that the test dial replaces no active connection."""

ASKED_AT_ONCE: Final = 4
"""Number of peers per periodic check. Each dials once, and one success is enough."""

LOOK_AGAIN_S: Final = 10.0
"""Check interval while no peer can dial this node. A port may be opened at any time."""

LOOK_SELDOM_S: Final = 600.0
"""Check interval while at least one peer can dial this node."""

REFUSED_TIMES: Final = 2
"""Consecutive failed checks after which the node is considered outbound-only. One is not enough,
because a busy host may not answer in time."""

DialStripe = Callable[[NodeId, int], Awaitable[asyncio.Transport]]
"""Opens a connection to a peer for a stripe, or raises PeerError; see ``Mesh.dial_bulk``."""


class PeerExamination(msgspec.Struct, frozen=True):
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
    answer: PeerExamination
    rtt_ms: float | None
    sends: RateStatus | None
    receives: RateStatus | None


class PeerExaminer:
    """Sends link check requests to peers and answers their requests."""

    def __init__(
        self,
        send: Callable[[MemberId, ContentMessage, bytes], None],
        *,
        dial: DialStripe,
        wall_s: Callable[[], float] = time.time,
        answer_s: float = ANSWER_S,
    ) -> None:
        self._send = send
        self._dial = dial
        self._wall_s = wall_s
        self._answer_s = answer_s
        self._asked = 0
        self._waiting: dict[tuple[MemberId, int], asyncio.Future[PeerExamination]] = {}
        self._dialling: dict[MemberId, list[int]] = {}
        """Peers being dialed, each with the latest request numbers that the dial will answer."""

        self._tasks = TaskSet()
        self._next_look_s = 0.0
        self._looks = 0
        self._refused_times = 0
        self.is_looking = False
        """Whether a periodic check is in progress."""

    @property
    def dials_only(self) -> bool:
        """Whether this node is outbound-only: no peer could dial it in the latest checks."""
        return self._refused_times >= REFUSED_TIMES

    def tick(self, peers: Sequence[Member]) -> None:
        """Start a periodic reachability check with a few connected peers, if one is scheduled."""
        now_s = asyncio.get_running_loop().time()
        if not peers or self.is_looking or now_s < self._next_look_s:
            return
        self.is_looking = True
        self._next_look_s = now_s + LOOK_AGAIN_S
        self._looks += 1
        first = self._looks * ASKED_AT_ONCE % len(peers)
        asked = [*peers[first:], *peers[:first]][:ASKED_AT_ONCE]
        self._tasks.start(self._look(asked), "check inbound reachability")

    async def _look(self, peers: Sequence[Member]) -> None:
        try:
            answers = (await self.examine(peers)).values()
        finally:
            self.is_looking = False
        told = [answer.refusal for answer in answers if answer.refusal is not None]
        if told and all(told):
            self._refused_times += 1
        elif told:
            self._refused_times = 0
            self._next_look_s = asyncio.get_running_loop().time() + LOOK_SELDOM_S

    async def examine(self, peers: Iterable[Member]) -> dict[NodeId, PeerExamination]:
        """Check the links to ``peers`` concurrently and wait for the replies, with a timeout."""
        self._asked += 1
        loop, number = asyncio.get_running_loop(), self._asked
        waiting = {(peer.id, number): loop.create_future() for peer in peers}
        self._waiting |= waiting
        try:
            for peer, _ in waiting:
                self._send(peer, ExamineMe(number), PADDING)
            if waiting:
                await asyncio.wait(waiting.values(), timeout=self._answer_s)
        finally:
            for key in waiting:
                del self._waiting[key]
        silent = PeerExamination(None, None)
        return {
            peer.node: answer.result() if answer.done() else silent
            for (peer, _), answer in waiting.items()
        }

    def received(self, peer: Member | None, message: ExamineMe | Examined) -> None:
        """Handle a request or a reply. ``peer`` is None if the sender has disconnected."""
        if peer is None:
            return
        if isinstance(message, Examined):
            self._answered(peer.id, message)
        elif peer.id in self._dialling:  # at most one dial per peer at a time
            numbers = self._dialling[peer.id]
            numbers[:] = [*numbers, message.number][-QUESTIONS_MAX:]
        else:
            self._dialling[peer.id] = [message.number]
            self._tasks.start(self._answer(peer), f"examine {peer.name}")

    async def close(self) -> None:
        """Cancel the dials in progress."""
        await self._tasks.close()

    def _answered(self, peer: MemberId, answer: Examined) -> None:
        waiting = self._waiting.get((peer, answer.number))
        if waiting is not None and not waiting.done():
            ahead_ms = answer.clock_us // 1000 - int(1000 * self._wall_s())
            waiting.set_result(PeerExamination(answer.refusal, ahead_ms))

    async def _answer(self, peer: Member) -> None:
        """Dial back a peer at its known address, never a supplied one, and report the result."""
        refusal = ""
        try:
            async with asyncio.timeout(DIAL_S):
                (await self._dial(peer.node, _NO_STRIPE)).close()
        except TimeoutError:
            refusal = f"no answer within {DIAL_S:g} s"
        except PeerError as error:
            refusal = str(error)
        finally:
            numbers = self._dialling.pop(peer.id)
        for number in numbers:
            self._send(peer.id, Examined(number, int(1e6 * self._wall_s()), refusal), PADDING)
