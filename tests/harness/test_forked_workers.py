"""Workers can be forked: to start one costs a second, and the tests start hundreds."""

import sys

import pytest

from greedw_daemon.worker.hosting.process import worker_environment
from tests.support.forked_process import ForkedPopen


@pytest.mark.usefixtures("fork")
def test_nothing_that_a_worker_is_told_keeps_it_from_being_forked():
    command = [sys.executable, "-P", "-m", "greedw_daemon.worker.main"]
    assert ForkedPopen.server is not None
    assert ForkedPopen.server.can_start(command, worker_environment(1))
