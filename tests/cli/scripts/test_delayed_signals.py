"""The script's signal handlers run after its worker thread's turn."""

import signal
from types import SimpleNamespace

import pytest

from greedw_cli.scripts import local_worker


@pytest.fixture
def handled():
    """Return the calls of two handlers, of which the first raises an exception."""
    calls = []

    def handle(number, _):
        calls.append(number)
        if number == signal.SIGUSR1:
            raise InterruptedError

    earlier = {one: signal.signal(one, handle) for one in (signal.SIGUSR1, signal.SIGUSR2)}
    yield calls
    for number, handler in earlier.items():
        signal.signal(number, handler)


def test_each_signal_of_a_turn_is_delivered_once_at_its_end(monkeypatch, handled):
    monkeypatch.setattr(local_worker, "has_other_threads", bool)
    thread = SimpleNamespace(is_running=True, damage=[], offer_turn=bool, recall_turn=bool)

    def wait_for_job():
        with local_worker.LocalWorker(thread).waiting():
            for number in signal.SIGUSR1, signal.SIGUSR1, signal.SIGUSR2:
                signal.raise_signal(number)
            assert handled == []

    with pytest.raises(InterruptedError):
        wait_for_job()

    assert handled == [signal.SIGUSR1, signal.SIGUSR2]
