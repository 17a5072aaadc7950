"""Link checks (dial-back and clock offset) between peers connected in memory."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from greedw_daemon.network.link_check import PADDING, LinkChecker, LinkCheckResult
from greedw_p2p.config import Address, Member
from greedw_p2p.errors import PeerError
from greedw_p2p.ids import Incarnation, MemberId, NodeId
from greedw_p2p.wire.messages import ContentMessage, DialBackRequest, DialBackResult
from tests.support.idle_clock import run_on_idle_clock


def member(number: int) -> Member:
    node = NodeId(f"{number:032x}")
    return Member(node, Incarnation(1), f"lab-{number}", Address("192.0.2.1", 7000 + number))


REQUESTER, RESPONDER = member(1), member(2)


class Closable(asyncio.Transport):
    def close(self) -> None:
        pass


class Pair:
    """Two link checkers; the responder dials with ``dial`` and has its own clock."""

    def __init__(
        self,
        dial: Callable[[NodeId, int], Coroutine[Any, Any, asyncio.Transport]],
        *,
        ahead_s: float = 0.0,
    ) -> None:
        self.sent: list[tuple[MemberId, ContentMessage, int]] = []
        self.requester = LinkChecker(
            self._to_responder, dial=dial, wall_s=lambda: 1000.0, reply_timeout_s=0.05
        )
        self.responder = LinkChecker(self._to_requester, dial=dial, wall_s=lambda: 1000.0 + ahead_s)

    def _to_responder(self, to: MemberId, message: ContentMessage, body: bytes) -> None:
        assert isinstance(message, DialBackRequest)
        self.sent.append((to, message, len(body)))
        self.responder.handle_message(REQUESTER, message)

    def _to_requester(self, to: MemberId, message: ContentMessage, body: bytes) -> None:
        assert isinstance(message, DialBackResult)
        self.sent.append((to, message, len(body)))
        self.requester.handle_message(RESPONDER, message)

    def check(self) -> LinkCheckResult:
        async def main() -> LinkCheckResult:
            try:
                return (await self.requester.check_links([RESPONDER]))[RESPONDER.node]
            finally:
                await self.responder.close()

        return run_on_idle_clock(main())


def test_peer_dials_the_requester_back_and_reports_its_clock() -> None:
    dialled: list[NodeId] = []

    async def dial(node: NodeId, _: int) -> asyncio.Transport:
        dialled.append(node)
        return Closable()

    pair = Pair(dial, ahead_s=12.5)
    assert pair.check() == LinkCheckResult(refusal="", ahead_ms=12_500)
    assert dialled == [REQUESTER.node]
    assert [(to, size) for to, _, size in pair.sent] == [
        (RESPONDER.id, len(PADDING)),
        (REQUESTER.id, len(PADDING)),
    ]


def test_peer_reports_why_it_cannot_dial_back() -> None:
    async def dial(_: NodeId, __: int) -> asyncio.Transport:
        raise PeerError("connection refused")

    assert Pair(dial).check().refusal == "connection refused"


def test_check_of_an_unresponsive_peer_times_out() -> None:
    async def dial(_: NodeId, __: int) -> asyncio.Transport:
        return await asyncio.Future()

    assert Pair(dial).check() == LinkCheckResult(refusal=None, ahead_ms=None)


def test_repeated_requests_cause_only_one_dial_at_a_time() -> None:
    dialled: list[NodeId] = []

    async def main() -> None:
        async def dial(node: NodeId, _: int) -> asyncio.Transport:
            dialled.append(node)
            return await asyncio.Future()

        pair = Pair(dial)
        for number in range(20):
            pair.responder.handle_message(REQUESTER, DialBackRequest(number))
        await asyncio.sleep(0)
        await pair.responder.close()

    run_on_idle_clock(main())
    assert len(dialled) == 1
