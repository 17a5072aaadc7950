"""Three real daemons with a script whose pace the test controls. It needs PyTorch."""

import os
import re
import signal
from pathlib import Path

import pytest
import torch

from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.runs.directory import RunDirectory
from tests.scripts.conftest import ENVIRONMENT, WAIT_S, Reference
from tests.shell.conftest import closing
from tests.support.forked_process import ForkedPopen

HANDED_OVER = re.compile(r"The job continues the training after step (\d+)")


class Home:
    """Three daemons. The user is on ``desk``, and only its script is slow."""

    def __init__(self, cluster, gates, greedw, start_greedw):
        self.cluster, self._gates, self._greedw, self._start = cluster, gates, greedw, start_greedw
        self.desk, self.member = cluster.daemons["desk"], cluster.daemons["second"]
        self.framework = "loop"

    def set(self, *names):
        for name in names:
            (self._gates / name).touch()

    def clear(self, *names):
        for name in names:
            (self._gates / name).unlink(missing_ok=True)

    def greedw(self, *words):
        return self._greedw("--state-dir", self.desk.state_dir, *words, limit_s=WAIT_S)

    def submit(self, *options, output="out"):
        words = "run", *options, "--env", f"GATES={self._gates}", "paced.py", output, self.framework
        return self._start("--state-dir", self.desk.state_dir, *words)

    def wait(self, condition, description):
        return self.cluster.wait_for(condition, WAIT_S, description)

    @property
    def run(self):
        return self.wait(lambda: RunDirectory.all(self.desk.state_dir), "the run")[0][0]

    def messages(self):
        path = self.run.outputs[1]
        return path.read_text() if path.exists() else ""

    def wait_for_message(self, text):
        self.wait(lambda: text in self.messages() or self.run.read().exit_code is not None, text)
        assert text in self.messages()

    def jobs(self, daemon=None):
        return (daemon or self.member).status()["jobs"]

    def wait_for_published_state(self):
        self.wait(lambda: list(self.member.state_dir.glob("scripts/*/own-*")), "a published state")

    def kill_script(self, run=None):
        run = run or self.run
        os.killpg(int((run.path / "process").readlink().name), signal.SIGKILL)
        self.wait(lambda: not run.is_running(), "the script's end")

    def restart(self, daemon):
        self.cluster.start(daemon.name)
        self.cluster.wait_for_members(self.cluster.daemons, WAIT_S)

    def finish(self, viewer, output="out"):
        """Let the script end, and compare all that it has saved with python's."""
        self.clear("pace")
        reference = Reference.start("paced.py", "alone", self.framework)
        errors = viewer.communicate(timeout=WAIT_S)[1]
        assert viewer.returncode == 0, errors
        reference.output()
        saved = [{p.name: torch.load(p) for p in Path(d).glob("*.pt")} for d in (output, "alone")]
        assert len(saved[0]) == 17
        torch.testing.assert_close(*saved, rtol=0, atol=1e-4)
        return errors

    def check_export(self, *words, output="out"):
        """Check that export gives exactly the weights that the script has saved."""
        exported = self.greedw("export", *words, "-o", "model.pt")
        assert (exported.code, exported.err) == (0, "")
        assert "after round 320 of 320" in exported.out
        weights = torch.load("model.pt"), torch.load(f"{output}/final.pt")
        torch.testing.assert_close(*weights, rtol=0, atol=0)

    def attach(self, run=None):
        return self._start(
            "--state-dir", self.desk.state_dir, "run", "--attach", (run or self.run).read().id
        )


@pytest.fixture
def home(_fork, fork_scripts, project, tmp_path, greedw, start_greedw):
    (gates := tmp_path / "gates").mkdir()
    cluster = LocalCluster(["second", "third", "desk"], popen=ForkedPopen, environment=ENVIRONMENT)
    with closing(cluster):
        cluster.start()
        cluster.form()
        found = Home(cluster, gates, greedw, start_greedw)
        found.set("pace")
        try:
            yield found
        finally:
            for directory, _ in RunDirectory.all(found.desk.state_dir):
                print(*(p.read_text() for p in directory.outputs if p.exists()))  # noqa: T201
                directory.stop()
