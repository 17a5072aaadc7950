import os
import signal
import sys

import pytest

from greedw_cli.experiments.interruptions import Interrupted, InterruptHandler


def send(number: signal.Signals) -> None:
    os.kill(os.getpid(), number)


@pytest.mark.parametrize(
    ("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 143), (signal.SIGHUP, 129)]
)
def test_first_signal_raises_and_sets_the_exit_code(number: signal.Signals, code: int) -> None:
    with InterruptHandler(on_repeat=lambda: None) as interruptions:
        with pytest.raises(Interrupted):
            send(number)
        assert interruptions.exit_code == code


def test_signal_inside_a_deferred_block_raises_at_its_end() -> None:
    reached: list[int] = []

    def block(interruptions: InterruptHandler) -> None:
        with interruptions.deferred():
            send(signal.SIGTERM)
            reached.append(1)

    with InterruptHandler(on_repeat=lambda: None) as interruptions, pytest.raises(Interrupted):
        block(interruptions)
    assert reached


def test_exception_that_python_dropped_is_raised_again_by_the_next_deferred_block(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    dropped: list[object] = []

    def record(lost: "sys.UnraisableHookArgs") -> None:
        dropped.append(lost.exc_type)

    monkeypatch.setattr(sys, "unraisablehook", record)

    class SignalsOnDelete:
        def __del__(self) -> None:
            send(signal.SIGINT)

    with InterruptHandler(on_repeat=lambda: None) as interruptions:
        SignalsOnDelete()
        assert dropped == [Interrupted]
        with pytest.raises(Interrupted), interruptions.deferred():
            pass


def test_repeated_signals_only_call_on_repeat() -> None:
    repeats: list[int] = []
    with InterruptHandler(on_repeat=lambda: repeats.append(1)) as interruptions:
        with pytest.raises(Interrupted):
            send(signal.SIGINT)
        send(signal.SIGINT)
        send(signal.SIGTERM)
        assert interruptions.exit_code == 130
    assert len(repeats) == 2


def test_signal_during_cleanup_is_recorded_and_does_not_raise() -> None:
    with InterruptHandler(on_repeat=lambda: None) as interruptions:
        interruptions.stop_raising()
        send(signal.SIGINT)
        assert interruptions.exit_code == 130


def test_previous_handlers_are_restored() -> None:
    before = [signal.getsignal(n) for n in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)]
    with InterruptHandler(on_repeat=lambda: None):
        assert signal.getsignal(signal.SIGTERM) not in before
    after = [signal.getsignal(n) for n in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)]
    assert after == before


def test_ignored_sighup_stays_ignored() -> None:
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        with InterruptHandler(on_repeat=lambda: None) as interruptions:
            send(signal.SIGHUP)
            assert interruptions.exit_code is None
        assert signal.getsignal(signal.SIGHUP) == signal.SIG_IGN
    finally:
        signal.signal(signal.SIGHUP, before)
