"""The search for a daemon that has not locked its state directory yet."""

import subprocess

import pytest

from greedw_daemon.control.starting import is_starting


@pytest.mark.parametrize(
    ("set_up", "is_ours"), [("true", True), ('mount -t tmpfs none "$2"', False)]
)
def test_daemon_of_a_container_with_the_same_path_does_not_count(tmp_path, set_up, is_ours):
    script = f"{set_up} && echo ready && read line"
    command = "unshare", "-rm", "sh", "-c", script, "greedwd", "--state-dir", tmp_path
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline() == b"ready\n"
        assert is_starting(tmp_path) is is_ours
