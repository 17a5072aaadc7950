"""SIGINT reaches a script only while its objects are consistent."""

import signal
import time
from types import FunctionType

import pytest

from greedw_cli.scripts.interrupts import delay_interrupts, interruptible
from tests.scripts.conftest import WAIT_S


@pytest.fixture(autouse=True)
def _handler():
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    delay_interrupts("run-1")
    yield
    signal.signal(signal.SIGINT, before)


def in_greedw(work):
    module = {"__name__": "greedw_p2p.scripts.script_process.job_follower"}
    FunctionType((lambda call: call()).__code__, module)(work)


@interruptible
def wait():
    for _ in range(int(100 * WAIT_S)):
        time.sleep(0.01)


@pytest.mark.parametrize("then", [wait, lambda: in_greedw(wait)], ids=["script", "wait"])
def test_interrupt_follows_the_work_on_the_model(then):
    loaded = []

    def load():
        for tensor in range(3):
            signal.raise_signal(signal.SIGINT)
            time.sleep(0.02)
            loaded.append(tensor)

    def script():
        in_greedw(load)
        then()

    with pytest.raises(KeyboardInterrupt):
        script()
    assert loaded == [0, 1, 2]
