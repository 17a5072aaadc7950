"""A rank aborts if Python ends the collective thread while that frees a tensor."""

import subprocess
import sys

import pytest

from tests.ranks.comparison import WAIT_S

SLOW_RELEASE = """
import atexit, sys, threading, time
from greedw_cli.scripts.rank_process.distributed.channel import SumChannel
from greedw_daemon.ranks.protocol import RankSettings

class Collective:
    def __init__(self, phases):
        self.phases = phases

    def __call__(self):
        submitted.wait()
        self.phases -= 1
        return self if self.phases else None

    def __del__(self):
        time.sleep(0.5)  # a tensor's destructor also releases the GIL
        print("freed")

submitted = threading.Event()
atexit.register(print, "exit")
channel = SumChannel(RankSettings(b"", "run", 0, ("a",)), lambda: None, lambda: None)
work = channel.submit(Collective(int(sys.argv[1])))
submitted.set()
work.wait()
"""


@pytest.mark.slow
@pytest.mark.parametrize("phases", ["1", "2"])
def test_exit_waits_until_the_last_collective_is_freed(phases):
    pytest.importorskip("torch")
    command = sys.executable, "-c", SLOW_RELEASE, phases

    assert subprocess.check_output(command, text=True, timeout=WAIT_S).split() == ["freed", "exit"]
