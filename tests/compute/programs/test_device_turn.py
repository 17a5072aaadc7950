"""Turns and sharing between real processes, on a device of 1,000 bytes without tensors."""

import os
import select
import subprocess
import sys
from contextlib import ExitStack

import pytest

pytestmark = pytest.mark.slow

PROCESS = """
import os, pathlib, sys, time, types
from greedw_p2p.compute.programs import device_turn

device_turn._MEASURING_INTERVAL_S = 0
turn, moves, peak, free = device_turn.DEVICE_TURN, [], 300, 900
contents = types.SimpleNamespace(offload=moves.append, restore=moves.append)
turn.open(pathlib.Path(sys.argv[1]), lambda _: None)

def claim():
    turn.claim("gpu", contents, lambda: device_turn.DeviceMemory(100, peak, free, 1000))

def await_request():
    while not turn.is_wanted():
        time.sleep(0.01)

for line in sys.stdin:
    moves.clear()
    exec(line)
    print("shared" if turn.is_shared else "alone" if turn.is_held else "out", len(moves))
"""


class Process:
    """Runs statements, and answers with its part in the turn and the number of its moves."""

    def __init__(self, child):
        self.child = child

    def begin(self, statement):
        os.write(self.child.stdin.fileno(), f"{statement}\n".encode())

    def answer(self):
        assert select.select([self.child.stdout], [], [], 60)[0], "the process hangs"
        return self.child.stdout.readline().strip()

    def __call__(self, statement):
        self.begin(statement)
        return self.answer()


@pytest.fixture
def start(tmp_path):
    def start_process():
        command, pipe = [sys.executable, "-u", "-c", PROCESS, tmp_path], subprocess.PIPE
        child = stack.enter_context(subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True))
        stack.callback(child.kill)
        return Process(child)

    with ExitStack() as stack:
        yield start_process


@pytest.fixture
def pair(start):
    script, worker = start(), start()
    worker("claim(); turn.note_worker_step(); turn.release()")
    script("claim(); turn.note_kept_step()")
    worker.begin("turn.take()")
    assert script("await_request(); turn.admit_worker()") == "shared 0"
    assert worker.answer() == "shared 1"
    return script, worker


def test_processes_that_fit_neither_wait_nor_move(pair):
    script, worker = pair
    assert script("turn.take(); turn.admit_worker()") == "shared 0"
    assert worker("assert not turn.is_wanted(); turn.take()") == "shared 0"


@pytest.mark.parametrize(
    ("in_worker", "in_script"),
    [
        ("pass", "turn.note_kept_step()"),
        ("turn.note_worker_step()", "pass"),
        ("turn.note_worker_step(); peak = 450", "turn.note_kept_step()"),
        ("turn.note_worker_step()", "turn.note_kept_step(); peak = 450"),
        ("turn.note_worker_step()", "turn.note_kept_step(); free = 500"),
        ("turn.note_worker_step()", "os.environ['GREEDW_GPU_TURNS'] = '1'; turn.note_kept_step()"),
    ],
)
def test_processes_take_turns_unless_both_are_known_to_fit(start, in_worker, in_script):
    script, worker = start(), start()
    worker(f"claim(); {in_worker}; turn.release()")
    assert script(f"claim(); {in_script}; turn.admit_worker()") == "out 2"


@pytest.mark.parametrize("change", ["peak = 500", "free = 40"])
def test_growth_ends_the_sharing_without_an_error(pair, change):
    script, worker = pair
    assert script(f"{change}; turn.admit_worker()") == "out 1"
    assert worker(f"{change}; assert turn.is_wanted()") == "shared 0"


def test_worker_that_has_left_does_not_use_its_old_grant(pair):
    script, worker = pair
    worker.begin("turn.release(); turn.take()")
    assert script("await_request(); turn.admit_worker()") == "out 1"
    assert worker.answer() == "alone 2"


def test_both_processes_can_ask_for_the_whole_device_at_once(pair):
    script, worker = pair
    worker.begin("turn.take_alone()")
    script.begin("await_request(); turn.take_alone()")
    assert worker.answer() == "alone 0"
    worker("await_request(); turn.release()")
    assert script.answer() == "alone 2"


def test_another_run_gets_the_device_after_both_have_left_or_died(pair, start):
    (script, worker), other = pair, start()
    other.begin("claim()")
    assert script("await_request(); turn.admit_worker()") == "out 1"
    assert worker("assert turn.is_wanted()") == "shared 0"
    worker.child.kill()
    assert other.answer() == "alone 1"
