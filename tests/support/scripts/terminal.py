"""A ``greedw run`` that a test can read and interrupt."""

import os
import re
import signal
from pathlib import Path

from tests.scripts.conftest import WAIT_S


class Terminal:
    """A ``greedw run`` with its output."""

    def __init__(self, cluster, start_greedw, path, words):
        self._cluster = cluster
        self._path = path
        with path.open("w") as file:
            state_dir = cluster.first.state_dir
            self.process = start_greedw(
                "run", "--state-dir", state_dir, *words, stdout=file, stderr=file
            )

    @property
    def text(self):
        return self._path.read_text()

    @property
    def last_step(self):
        return max(map(int, re.findall(r"(?m)^step (\d+)$", self.text)), default=0)

    def wait_for(self, text):
        self._cluster.wait_for(
            lambda: text in self.text or self.process.poll() is not None, WAIT_S, text
        )
        assert text in self.text

    def press_twice(self):
        os.killpg(self.process.pid, signal.SIGINT)
        self.wait_for("A second Ctrl-C within three seconds interrupts the script")
        os.killpg(self.process.pid, signal.SIGINT)

    def interrupt(self):
        self.press_twice()
        return self.process.wait(WAIT_S)

    def assert_saved(self, name="out"):
        assert "saved\n" in self.text
        # The interrupt may come between an update and its line.
        assert float(Path(name).read_text()) - self.last_step in {0, 1}
        assert "error: " not in self.text
