"""A daemon started with closed standard streams, as by some cron jobs and scripts."""

import subprocess
import sys
import time
from pathlib import Path

import pytest

from greedw_daemon.cluster.state_dir import CONTROL_SOCKET
from greedw_daemon.harness.process import RawClient

WAIT_S = 20.0


@pytest.mark.slow
def test_daemon_runs_with_closed_standard_streams(tmp_path: Path) -> None:
    line = f'exec "{sys.executable}" -P -m greedw_daemon --state-dir a --listen 127.0.0.1:0'
    daemon = subprocess.Popen(["sh", "-c", f"{line} <&- >&- 2>&-"], cwd=tmp_path)
    started_s = time.monotonic()
    while not (tmp_path / "a" / CONTROL_SOCKET).exists():
        assert daemon.poll() is None
        assert time.monotonic() < started_s + WAIT_S
        time.sleep(0.02)
    RawClient(tmp_path / "a", WAIT_S).call("shutdown")
    assert daemon.wait(WAIT_S) == 0
