"""The times at which a daemon asks its script for a state that takes 14 s to send."""

from types import SimpleNamespace

import pytest

from greedw_daemon.jobs.pending import answers, origin
from greedw_daemon.jobs.pending.records import PendingUpdate
from greedw_p2p.wire.pending_messages import PendingJobLoaded

SECOND_US = 1_000_000


class Peer:
    name = node = "shed"

    @property
    def id(self):
        return self


@pytest.fixture
def wants_state(monkeypatch):
    """Return a script's call to a daemon whose peer has loaded the job after 40 s."""
    clock, peer = SimpleNamespace(seconds=0), Peer()
    for module in (origin, answers):
        monkeypatch.setattr(module, "monotonic_us", lambda: clock.seconds * SECOND_US)
    monkeypatch.setattr(origin, "transfer_us", lambda *_: 14 * SECOND_US)
    monkeypatch.setattr(answers.MemberAnswers, "forecast", lambda *_: None)
    entry = SimpleNamespace(queue=())
    ledger = SimpleNamespace(view=None, running_job=None, waiting_jobs=(), entry=entry)
    daemon = origin.PendingOrigin(
        SimpleNamespace(
            me=SimpleNamespace(name="desk", node="desk"),
            peers=lambda: [peer],
            is_in_log=lambda _: False,
            submissions=SimpleNamespace(resolve_excluded=tuple),
            node=SimpleNamespace(ledger=ledger, describe_loading=lambda _: ""),
        )
    )

    def call(seconds, **fields):
        clock.seconds = seconds
        return daemon.update(PendingUpdate("job", "run", **fields)).wants_state

    assert not call(0)
    assert not call(40)
    spec = SimpleNamespace(script=object(), state_bytes=11 * 10**6)
    daemon.on_message(peer, PendingJobLoaded("job", "", spec))
    return call


def test_state_is_due_only_after_the_script_could_ask_for_a_worker(wants_state):
    assert not wants_state(41)
    assert wants_state(46)


def test_expected_hand_over_postpones_the_state_for_ten_minutes_at_most(wants_state):
    assert not wants_state(599, wants_worker=True)
    assert wants_state(601, wants_worker=True)
