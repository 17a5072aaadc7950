"""Two real daemons on small disks, and runs of ``gated.py`` on them."""

import contextlib
import os
import runpy
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.runs.directory import RunDirectory
from tests.scripts.conftest import ENVIRONMENT, WAIT_S, waiting_options
from tests.shell.conftest import closing, greedw, start_greedw  # noqa: F401
from tests.support.forked_process import ForkedPopen

SCRIPT = Path(__file__).with_name("gated.py")
EPOCHS = 40
WAITING = waiting_options(16)
STATE_BYTES = 2 * 257 * 256 * 4
RESERVE_BYTES = 200_000_000
DISK_BYTES = RESERVE_BYTES + 26 * STATE_BYTES


@pytest.fixture(scope="module")
def _fork(fork_pytorch):
    pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")


@contextlib.contextmanager
def small_disk(path, nbytes=DISK_BYTES):
    path.mkdir()
    command = ["mount", "-t", "tmpfs", "-o", f"size={nbytes},mode=700", "none", path]
    if subprocess.run(command, capture_output=True, check=False).returncode:
        report = pytest.fail if os.environ.get("TESTS_NEED_SYSTEM") else pytest.skip
        report("mounting a small disk needs root")
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", path], check=True)


def enlarge_disk(path):
    subprocess.run(["mount", "-o", f"remount,size={2 * DISK_BYTES}", path], check=True)


@pytest.fixture
def home(_fork, fork_scripts, tmp_path, monkeypatch, greedw, start_greedw):  # noqa: F811
    """Yield a desktop, which breaks ties, and a laptop. Neither disk holds all states of a run."""
    for name in ("project", "gates"):
        (tmp_path / name).mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    shutil.copy(SCRIPT, ".")
    environment = ENVIRONMENT | {"GREEDW_FREE_DISK": f"{RESERVE_BYTES // 10**6}MB"}
    cluster = LocalCluster(["desk", "laptop"], popen=ForkedPopen, environment=environment)
    with closing(cluster), contextlib.ExitStack() as disks:
        cluster.make_directory()
        for daemon in cluster.daemons.values():
            disks.enter_context(small_disk(daemon.state_dir))
        cluster.start()
        cluster.form()
        found = Home(cluster, tmp_path, greedw, start_greedw)
        try:
            yield found
        finally:
            for directory, _ in RunDirectory.all(found.laptop.state_dir):
                sys.stdout.writelines(p.read_text() for p in directory.outputs if p.exists())
                directory.stop()


class Home:
    """The user's commands. A run is known by the name in its command line."""

    def __init__(self, cluster, directory, greedw, start_greedw):  # noqa: F811
        self.cluster, self._directory = cluster, directory
        self._greedw, self._start = greedw, start_greedw
        self.desk, self.laptop = cluster.daemons.values()
        self.rates = {}
        self.least_free_bytes = DISK_BYTES

    def greedw(self, *words, on=None, **options):
        state_dir = (on or self.laptop).state_dir
        return self._greedw("--state-dir", state_dir, *words, limit_s=WAIT_S, **options)

    def start(self, *words):
        return self._start("--state-dir", self.laptop.state_dir, *words, stdin=subprocess.PIPE)

    def submit(self, name, *arguments, options=()):
        self.rates[name] = str(0.1 * (1 + len(self.rates)))
        self.allow(name, 0)
        gates = f"GATES={self._directory / 'gates'}"
        return self.start(
            "run", *options, "--env", gates, SCRIPT.name, name, self.rates[name], *arguments
        )

    def allow(self, name, epochs):
        (self._directory / "gates" / name).write_text(str(epochs))

    def run(self, name, on=None):
        """Return a run's status, with that of its job; empty if the daemon does not know it."""
        daemon = on or self.laptop
        daemon.call("refresh_runs")
        status = daemon.status()
        jobs = {job["id"]: job for job in status["jobs"]}
        runs = (run for run in status["runs"] if run["command"].split()[1] == name)
        return next((run | {"job": jobs.get(run["job"])} for run in runs), {})

    def wait(self, condition, description):
        def check():
            free = (shutil.disk_usage(d.state_dir).free for d in (self.desk, self.laptop))
            self.least_free_bytes = min(self.least_free_bytes, *free)
            return condition()

        return self.cluster.wait_for(check, WAIT_S, description)

    def wait_for(self, name, *texts, on=None):
        """Wait until a run's state or the subject of its wait has one of the texts."""

        def check():
            run = self.run(name, on)
            return run and any(t == run["state"] or t in run["waits_for"] for t in texts) and run

        return self.wait(check, f"{name} to show {texts}")

    def wait_for_epoch(self, name, epoch):
        self.allow(name, epoch)
        self.wait(Path(name, f"{epoch}.pt").exists, f"epoch {epoch} of {name}")

    def kill_scripts(self, *names, number=signal.SIGKILL):
        for directory, record in RunDirectory.all(self.laptop.state_dir):
            if record.command[1].decode() in names and directory.is_running():
                os.kill(int((directory.path / "process").readlink().name), number)
                self.wait(lambda run=directory: not run.is_running(), "the script to exit")

    def restart(self, daemon):
        self.cluster.start(daemon.name)
        self.cluster.wait_for_members(self.cluster.daemons, WAIT_S)

    def kept_states(self, daemon):
        return len(list(daemon.state_dir.glob("scripts/*/*.safetensors")))

    def assert_complete(self):
        """Check that each run has saved what python does, and that the disks were spared."""
        torch = sys.modules["torch"]
        for name, rate in self.rates.items():
            self.wait_for(name, "finished", on=self.desk)
            expected = self._directory / name
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(sys, "argv", ["", str(expected), rate])
                runpy.run_path(str(SCRIPT))
            saved = [{p.name: torch.load(p) for p in d.iterdir()} for d in (Path(name), expected)]
            assert len(saved[0]) == EPOCHS + 1
            torch.testing.assert_close(*saved, rtol=1e-4, atol=1e-6)
        self.wait(lambda: not any(map(self.kept_states, (self.desk, self.laptop))), "the release")
        assert self.least_free_bytes >= RESERVE_BYTES
