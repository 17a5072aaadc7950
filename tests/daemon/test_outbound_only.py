"""A node detects whether it can be dialed by periodically asking peers to dial back."""

import asyncio
from collections.abc import Sequence

import pytest

from greedw_daemon.network import link_check
from greedw_daemon.network.link_check import LinkChecker
from greedw_p2p.config import Address, Member
from greedw_p2p.errors import PeerError
from greedw_p2p.ids import Incarnation, MemberId, NodeId
from greedw_p2p.wire.messages import ContentMessage, DialBackRequest, DialBackResult
from tests.support.idle_clock import run_on_idle_clock

PEERS = [
    Member(NodeId(f"{n:032x}"), Incarnation(1), f"lab-{n}", Address("192.0.2.1", 7000 + n))
    for n in range(1, 7)
]
REFUSED = "connection refused"


async def _dial(_: NodeId, __: int) -> asyncio.Transport:
    raise AssertionError("only peers dial here")


class ScriptedChecker:
    """A link checker whose peers respond immediately, with scripted results per check."""

    def __init__(self, answers: Sequence[dict[MemberId, str]]) -> None:
        self.asked: list[MemberId] = []
        self._answers = answers
        self._check_index = 0
        self._checker = LinkChecker(self._send, dial=_dial, reply_timeout_s=0.05)

    def _send(self, to: MemberId, message: ContentMessage, _: bytes) -> None:
        assert isinstance(message, DialBackRequest)
        self.asked.append(to)
        refusal = self._answers[self._check_index].get(to, REFUSED)
        answer = DialBackResult(message.number, 0, refusal)
        asyncio.get_running_loop().call_soon(
            self._checker.handle_message, next(p for p in PEERS if p.id == to), answer
        )

    async def run_checks(self) -> list[bool]:
        """Run every scripted check; return the value of ``dials_only`` after each."""
        results: list[bool] = []
        for run_checks in range(len(self._answers)):
            self._check_index = run_checks
            before = len(self.asked)
            async with asyncio.timeout(10):
                while len(self.asked) == before or self._checker.is_checking:
                    self._checker.tick(PEERS)
                    await asyncio.sleep(0)
            results.append(self._checker.dials_only)
        await self._checker.close()
        return results


@pytest.fixture(autouse=True)
def _no_check_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(link_check, "UNREACHABLE_CHECK_INTERVAL_S", 0.0)
    monkeypatch.setattr(link_check, "REACHABLE_CHECK_INTERVAL_S", 0.0)


def test_node_is_outbound_only_after_two_failed_checks_until_a_dial_back_succeeds() -> None:
    open_to_all = dict.fromkeys((peer.id for peer in PEERS), "")
    checker = ScriptedChecker([{}, {}, open_to_all, {}])
    assert run_on_idle_clock(checker.run_checks()) == [False, True, False, False]


def test_one_successful_dial_back_suffices_and_all_peers_are_asked_in_turn() -> None:
    checker = ScriptedChecker([{peer.id: "" for peer in PEERS[:3]}] * 4)
    assert run_on_idle_clock(checker.run_checks()) == [False] * 4
    assert {*checker.asked} == {peer.id for peer in PEERS}


def test_request_that_arrives_during_a_dial_back_is_also_answered() -> None:
    answered: list[int] = []
    all_answered = asyncio.Event()

    def send(_: MemberId, message: ContentMessage, __: bytes) -> None:
        assert isinstance(message, DialBackResult)
        answered.append(message.number)
        if len(answered) == 2:
            all_answered.set()

    async def main() -> None:
        dialled = asyncio.Event()

        async def dial(_: NodeId, __: int) -> asyncio.Transport:
            await dialled.wait()
            raise PeerError(REFUSED)

        asked = LinkChecker(send, dial=dial)
        asked.handle_message(PEERS[0], DialBackRequest(1))
        asked.handle_message(PEERS[0], DialBackRequest(2))
        dialled.set()
        async with asyncio.timeout(10):
            await all_answered.wait()
        await asked.close()

    run_on_idle_clock(main())
    assert answered == [1, 2]
