"""Workers must be forkable: spawning one takes a second, and the tests start hundreds."""

import sys

import pytest

from greedw_daemon.worker.hosting.process import worker_environment
from tests.support.forked_process import ForkedPopen


@pytest.mark.usefixtures("fork")
def test_worker_environment_does_not_prevent_forking():
    command = [sys.executable, "-P", "-m", "greedw_daemon.worker.main"]
    assert ForkedPopen.server is not None
    assert ForkedPopen.server.can_start(command, worker_environment(1))
