"""A wait ends at a change or an exit. Its own timeout would exceed that of the test."""

import os
import subprocess
from contextlib import closing

import pytest

from greedw_daemon.system.change_waiter import ChangeWaiter

FOREVER_S = 100_000

CHANGES = {
    "created": lambda top: (top / "new").touch(),
    "removed": lambda top: (top / "file").unlink(),
    "replaced": lambda top: (top / "inner/draft").replace(top / "file"),
    "written": lambda top: (top / "inner/draft").write_text("output"),
}


@pytest.mark.parametrize("change", CHANGES)
def test_change_before_the_wait_ends_it(tmp_path, change):
    (tmp_path / "inner").mkdir()
    (tmp_path / "inner/draft").touch()
    (tmp_path / "file").touch()
    descriptors = os.listdir("/proc/self/fd")
    with closing(ChangeWaiter(entries_of=[tmp_path], writes_in=[tmp_path / "inner"])) as changes:
        CHANGES[change](tmp_path)
        changes.wait(os.getpid(), FOREVER_S)
    assert os.listdir("/proc/self/fd") == descriptors


def test_exit_ends_the_wait_and_leaves_the_status_to_the_parent(tmp_path):
    with (
        closing(ChangeWaiter(entries_of=[tmp_path])) as changes,
        subprocess.Popen(["/bin/sh", "-c", "sleep 0.1; exit 3"]) as child,
    ):
        changes.wait(child.pid, FOREVER_S)
        assert child.poll() == 3


def test_directory_that_cannot_be_watched_is_polled(tmp_path):
    with (
        closing(ChangeWaiter(entries_of=[tmp_path / "missing"])) as changes,
        subprocess.Popen(["/bin/cat"], stdin=subprocess.PIPE) as child,
    ):
        changes.wait(child.pid, FOREVER_S)
        assert child.poll() is None
