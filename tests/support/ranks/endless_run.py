"""A run with ``--ranks`` that continues until the test ends it."""

import re
import time
from pathlib import Path

from tests.scripts.conftest import WAIT_S

SCRIPT = "plain_sums.py"


class EndlessRun:
    """A run that sums until ``finish``."""

    def __init__(self, start_greedw, cluster, *options, name="a", log=""):
        self._cluster, self._path = cluster, Path(f"../{log or name}.log")
        with self._path.open("w") as file:
            words = "--state-dir", cluster.daemons[name].state_dir, "--ranks", "all", *options
            self.process = start_greedw("run", *words, SCRIPT, 0, stdout=file, stderr=file)

    @property
    def output(self):
        return self._path.read_text()

    def wait_for(self, text, count=1):
        deadline_s = time.monotonic() + WAIT_S
        while self.output.count(text) < count:
            assert self.process.poll() is None, self.output[-3000:]
            assert time.monotonic() < deadline_s, self.output[-3000:]
            time.sleep(0.05)

    def proceed(self):
        self.wait_for("step ", self.output.count("step ") + 10)

    def finish(self):
        Path("enough").touch()
        assert self.process.wait(WAIT_S) == 0, self.output[-3000:]
        return re.findall("step .*", self.output)


def wait_until(condition):
    deadline_s = time.monotonic() + WAIT_S
    while not condition():
        assert time.monotonic() < deadline_s
        time.sleep(0.1)
