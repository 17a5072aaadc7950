"""Runs sample scripts on machines with and without the test device."""

import json
import os
import re
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from greedw_daemon.configuration.sources import ROLE_VARIABLE
from greedw_daemon.control.calls import FoundCluster
from greedw_daemon.harness.cluster import LocalCluster
from tests.scripts.conftest import ENVIRONMENT, WAIT_S, closing, newest_job
from tests.support.device_runs import DEVICE_VARIABLE, ON_SCRIPT_DEVICE, peak_bytes
from tests.support.forked_process import ForkedPopen


class DeviceCluster:
    """Daemons of which those with "gpu" in their names have a device."""

    def __init__(self, cluster, greedw, limit_s):
        self.cluster, self._greedw, self._limit_s = cluster, greedw, limit_s

    def device_of(self, name):
        return self.cluster.daemons[name].state_dir / "test-device"

    def variables_of(self, name):
        own = {DEVICE_VARIABLE: str(self.device_of(name))} if "gpu" in name else {}
        own |= {"PYTEST_DEVICE_LACKS_BFLOAT16": "1"} if "old" in name else {}
        return own | ({"PYTEST_DEVICE_COUNT": "2", ROLE_VARIABLE: ""} if "two" in name else {})

    @contextmanager
    def shell_of(self, name):
        """Yield the start of a ``greedw run`` command, in a machine's environment."""
        with pytest.MonkeyPatch.context() as patch:
            for variable, value in self.variables_of(name).items():
                patch.setenv(variable, value)
            yield "run", "--state-dir", self.cluster.daemons[name].state_dir

    def run(self, name, *words, code=0):
        self.device_of(name).unlink(missing_ok=True)
        with self.shell_of(name) as command:
            done = self._greedw(*command, *words, limit_s=self._limit_s)
        assert done.code == code, done
        assert "trains by itself" not in done.err, "the script must wait for its job"
        assert "cannot verify" not in done.err, done
        return done

    def peak_bytes(self, name):
        return peak_bytes(self.device_of(name))

    def assert_memory_like_python(self, name, alone_bytes):
        print(f"peak memory relative to python: {self.peak_bytes(name) / alone_bytes:.3f}")  # noqa: T201
        assert 0.5 < self.peak_bytes(name) / alone_bytes <= 1.15

    def python(self, *words):
        """Run a script alone on a device, and return its peak memory."""
        device = Path("python-device").absolute()
        device.unlink(missing_ok=True)
        done = subprocess.run(
            [sys.executable, *words],
            env=os.environ | {DEVICE_VARIABLE: str(device)},
            capture_output=True,
            text=True,
            timeout=self._limit_s,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        return peak_bytes(device)


@contextmanager
def device_cluster(greedw, *names, limit_s=2 * WAIT_S):
    cluster = LocalCluster(list(names), popen=ForkedPopen, environment=ENVIRONMENT)
    machines = DeviceCluster(cluster, greedw, limit_s)
    for name, daemon in cluster.daemons.items():
        daemon.environment |= machines.variables_of(name)
    with closing(cluster):
        cluster.start()
        if len(names) > 1:
            cluster.form()
        else:  # form() would not expect a secondary node
            cluster.first.send(FoundCluster("local"), WAIT_S)
        yield machines


def assert_bfloat16_rounds(cluster):
    """Check that all machines have computed a finished job in bfloat16, with identical replicas."""

    def are_identical():  # a member has no digest while it applies the last round
        jobs = {name: newest_job(daemon) for name, daemon in cluster.daemons.items()}
        digests = {job["digests"].get(name) for name, job in jobs.items()}
        is_finished = all(job["state"] == "finished" for job in jobs.values())
        return is_finished and len(digests) == 1 and None not in digests

    cluster.wait_for(are_identical, WAIT_S, "identical final states")
    assert newest_job(cluster.first)["compression"] > 1.8
    shares = ", ".join([r"\S+ [1-9]\d*"] * len(cluster.daemons))
    assert re.search(f'shares="{shares}"', cluster.first.log_tail(1000))
    assert "replica diverged" not in cluster.log_tails(10_000)


def with_device(script):
    """Return the name of a copy of a sample that uses the test device where there is one."""
    Path(name := f"device_{script}").write_text(ON_SCRIPT_DEVICE + Path(script).read_text())
    return name


def log_of(directory):
    return json.loads(Path(directory, "log.json").read_text())


def assert_same_log(found, expected, tolerance):
    assert log_of(expected)
    assert log_of(found) == pytest.approx(log_of(expected), rel=tolerance)
