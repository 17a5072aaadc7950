"""Upgrade trials on peers: lost messages are resent, and waits time out."""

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
    """Two upgraders whose messages arrive in the next loop iteration or are dropped."""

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


def test_peer_reports_its_build():
    async def work():
        pair = Pair()
        answers = await pair.a.request_trials([B])
        trial = answers[B.node]
        assert trial.running == trial.installed == Installation().running
        assert not trial.failure

    run(work)


def test_lost_request_is_resent(monkeypatch):
    monkeypatch.setattr("greedw_daemon.upgrading.upgrader.RESEND_S", 0.01)

    async def work():
        pair = Pair(lose=(UpgradeCheck, UpgradeCheckResult))
        assert (await pair.a.request_trials([B]))[B.node] is not None
        assert pair.sent.count(UpgradeCheck) >= 3

    run(work)


def test_request_to_an_unresponsive_peer_times_out():
    async def work():
        pair = Pair(lose=[UpgradeCheck] * 100, answer_s=0.05)
        assert await pair.a.request_trials([B]) == {B.node: None}

    run(work)


def test_restart_message_reaches_both_nodes_with_the_same_entry():
    async def work():
        pair = Pair()
        pair.a.restart_all([B.id], EntryIndex(17))
        await asyncio.sleep(0)
        assert pair.restarts == [17, 17]

    run(work)


@pytest.mark.slow
def test_installed_build_passes_its_trial():
    assert asyncio.run(start_installed()) == ""


def test_failed_trial_reports_its_last_output(monkeypatch, tmp_path):
    (tmp_path / "greedw_daemon").mkdir()
    (tmp_path / "greedw_daemon" / "__init__.py").touch()
    (tmp_path / "greedw_daemon" / "trial.py").write_text("raise SystemExit('no numba here')")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    assert asyncio.run(start_installed()) == "no numba here"


@pytest.mark.parametrize("asked", [1, 3])
def test_concurrent_requests_share_one_trial(asked, monkeypatch):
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
