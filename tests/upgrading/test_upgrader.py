"""Trials on peers: asked for again where a message is lost, and not waited for without end."""

import asyncio

import pytest

from greedw_daemon.upgrading.installation import Installation
from greedw_daemon.upgrading.upgrader import Upgrader, start_installed
from greedw_p2p.config import Address, Member
from greedw_p2p.ids import EntryIndex, Incarnation, NodeId
from greedw_p2p.wire.messages import UpgradeCheck, UpgradeCheckResult


def member(number):
    address = Address("192.0.2.1", number)
    return Member(NodeId(f"{number:032x}"), Incarnation(1), f"n{number}", address)


A, B = member(1), member(2)


class Pair:
    """Two upgraders whose messages reach each other on the next turn; some may be lost."""

    def __init__(self, *, lose=(), start=None, answer_s=5.0):
        self.lost = list(lose)
        self.sent = []
        self.restarts = []
        self.a = Upgrader(
            self._sender(A, lambda: self.b), self.restarts.append, response_s=answer_s
        )
        self.b = Upgrader(self._sender(B, lambda: self.a), self.restarts.append, start=start)

    def _sender(self, sender, other):
        def send(_to, message, _body):
            self.sent.append(type(message))
            if type(message) in self.lost:
                self.lost.remove(type(message))
                return
            asyncio.get_running_loop().call_soon(lambda: other().on_message(sender, message))

        return send


def run(work):
    return asyncio.run(work())


def test_a_peer_answers_which_build_it_has():
    async def work():
        pair = Pair()
        answers = await pair.a.request_trials([B])
        trial = answers[B.node]
        assert trial.running == trial.installed == Installation().running
        assert not trial.failure

    run(work)


def test_a_question_that_was_lost_is_asked_again(monkeypatch):
    monkeypatch.setattr("greedw_daemon.upgrading.upgrader.RESEND_S", 0.01)

    async def work():
        pair = Pair(lose=(UpgradeCheck, UpgradeCheckResult))
        assert (await pair.a.request_trials([B]))[B.node] is not None
        assert pair.sent.count(UpgradeCheck) >= 3

    run(work)


def test_a_peer_that_says_nothing_is_not_waited_for_for_ever():
    async def work():
        pair = Pair(lose=[UpgradeCheck] * 100, answer_s=0.05)
        assert await pair.a.request_trials([B]) == {B.node: None}

    run(work)


def test_the_word_to_restart_reaches_both_with_the_same_entry():
    async def work():
        pair = Pair()
        pair.a.restart_all([B.id], EntryIndex(17))
        await asyncio.sleep(0)
        assert pair.restarts == [17, 17]

    run(work)


@pytest.mark.slow
def test_what_is_installed_starts_as_a_trial():
    assert asyncio.run(start_installed()) == ""


def test_what_does_not_start_is_told_with_its_last_words(monkeypatch, tmp_path):
    (tmp_path / "greedw_daemon").mkdir()
    (tmp_path / "greedw_daemon" / "__init__.py").touch()
    (tmp_path / "greedw_daemon" / "trial.py").write_text("raise SystemExit('no numba here')")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    assert asyncio.run(start_installed()) == "no numba here"


@pytest.mark.parametrize("asked", [1, 3])
def test_one_trial_serves_all_who_ask_meanwhile(asked, monkeypatch):
    started = []

    async def start(_kinds):
        started.append(1)
        await asyncio.sleep(0)
        return ""

    monkeypatch.setattr("greedw_daemon.upgrading.upgrader.installed_build", lambda: "0.3.0 (bb)")

    async def work():
        pair = Pair(start=start)
        trials = await asyncio.gather(*(pair.b.local_trial() for _ in range(asked)))
        assert {trial.installed for trial in trials} == {"0.3.0 (bb)"}
        await pair.b.local_trial()
        assert len(started) == 1

    run(work)
