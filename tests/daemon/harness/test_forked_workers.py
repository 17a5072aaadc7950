"""Workers must be forkable: spawning one takes a second, and the tests start hundreds."""

import os
import sys

import pytest

from greedw_cli.scripts.execution import SCRIPT_HOOK
from greedw_daemon.runs.hook_variables import with_hook
from greedw_daemon.worker.hosting.process import worker_environment
from tests.support.forked_process import ForkedPopen


@pytest.mark.usefixtures("fork")
def test_worker_environment_does_not_prevent_forking():
    command = [sys.executable, "-P", "-m", "greedw_daemon.worker.main"]
    assert ForkedPopen.server is not None
    assert ForkedPopen.server.can_start(command, worker_environment(1))


@pytest.mark.usefixtures("fork", "fork_scripts")
def test_variables_of_the_hook_do_not_prevent_forking_a_script(tmp_path):
    assert ForkedPopen.server.can_start(
        [sys.executable, "a.py"], with_hook(os.environ, tmp_path, SCRIPT_HOOK)
    )
