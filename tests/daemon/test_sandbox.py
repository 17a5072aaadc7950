"""The daemon under the restrictions of its systemd unit, emulated without systemd."""

import ctypes.util
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from greedw_daemon.harness.process import RawClient
from tests.compiled import keep_most_kernels, kernels_are_kept

SANDBOX = Path(__file__).with_name("sandbox.py")
UNIT = Path(__file__).parents[2] / "systemd" / "greedwd.service"
WAIT_S = 120.0
"""Long enough to compile all kernels into the unit's cache directory."""

PROBE = """
import os, socket, sys
from pathlib import Path
def fails(action, *arguments):
    try:
        action(*arguments)
    except OSError:
        return True
    return False
print(
    os.getuid() != 0,
    fails(Path("/etc/probe").touch), fails(Path("/usr/probe").touch),
    fails(socket.if_nameindex), fails(os.chroot, "/"), fails(os.listdir, "/root/.ssh"),
    not fails(Path(sys.argv[1], "probe").touch), not fails(socket.socket),
)
"""

NETWORK = """
ip link set lo up && ip link add eth0 type veth peer name switch && ip link set eth0 up &&
ip address add 198.18.0.5/24 dev eth0 && exec "$@"
"""
"""Script that sets up a private network for the daemon."""

SETTINGS = {
    "GREEDW_LISTEN": "0.0.0.0:7946", "GREEDW_METRICS_LISTEN": "0.0.0.0:9746",
    "GREEDW_SHARE_HOURS": "00:00-24:00 = 1", "GREEDW_PAUSE_LOAD": "1",
}  # fmt: skip
"""The settings that the manual recommends, or equivalents with no effect on the test."""

UNSHARE = ("unshare", "--net", "--mount", "--propagation", "private")

pytestmark = pytest.mark.skipif(
    os.geteuid() != 0
    or not all(map(shutil.which, ("systemd-analyze", "unshare", "mount", "ip")))
    or ctypes.util.find_library("seccomp") is None
    or subprocess.run([*UNSHARE, "true"], capture_output=True, check=False).returncode != 0,
    reason="needs root, systemd-analyze, libseccomp, and a kernel with namespaces",
)


def start(tmp_path: Path, *arguments: str) -> "subprocess.Popen[str]":
    directories = [tmp_path / "state", tmp_path / "cache"]
    for directory in directories:
        directory.mkdir()
    keep_most_kernels(directories[1])
    tmp_path.chmod(0o755)
    words = [sys.executable, str(SANDBOX), str(UNIT), *map(str, directories), sys.executable]
    return subprocess.Popen(
        [*UNSHARE, "sh", "-c", NETWORK, "sh", *words, "-P", *arguments],
        env=os.environ
        | {"GREEDW_DIE_WITH_PARENT": "1", "GREEDW_STATE_DIR": str(directories[0])}
        | {"NUMBA_CACHE_DIR": str(directories[1]), "HOME": "/"}
        | SETTINGS,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )


def wait_for(condition: Callable[[], object], process: "subprocess.Popen[str]") -> None:
    deadline = time.monotonic() + WAIT_S
    while not condition():
        assert process.poll() is None, process.communicate()
        assert time.monotonic() < deadline
        time.sleep(0.05)


@pytest.mark.slow
def test_sandbox_enforces_its_restrictions(tmp_path: Path) -> None:
    out, _ = start(tmp_path, "-c", PROBE, str(tmp_path / "state")).communicate(timeout=WAIT_S)
    assert out.split() == ["True"] * 8


@pytest.mark.slow
def test_daemon_trains_under_the_restrictions_of_the_unit(tmp_path: Path) -> None:
    daemon = start(tmp_path, "-m", "greedw_daemon")
    try:
        client = RawClient(tmp_path / "state", WAIT_S)
        wait_for(client.is_running, daemon)
        client.call("init", name="lab")
        assert client.call("status")["address"] == "198.18.0.5:7946"
        client.call("train", kind="mnist-2nn", epochs=1, batch=1000)
        wait_for(lambda: client.call("jobs")["jobs"][-1]["state"] != "running", daemon)
        (job,) = client.call("jobs")["jobs"]
        assert (job["state"], job["reason"]) == ("finished", "")
        assert kernels_are_kept(tmp_path / "cache")
        daemon.terminate()
        log, _ = daemon.communicate(timeout=WAIT_S)
        assert daemon.returncode == 0, log
        assert "level=error" not in log
    finally:
        daemon.kill()
        daemon.communicate()
