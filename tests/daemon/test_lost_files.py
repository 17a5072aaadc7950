"""Daemons whose state directory is removed, cleaned, full or damaged."""

import os
import resource
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from greedw_daemon.cluster.state_dir import IDENTITY, NODE_KEY, StateDir
from greedw_p2p.errors import DaemonError

from .processes import WAIT_S, Start, starting, wait_for

pytestmark = pytest.mark.usefixtures("fork")


@pytest.fixture
def start() -> Iterator[Start]:
    with starting() as make:
        yield make


@pytest.mark.slow
def test_daemon_exits_with_an_error_when_its_directory_is_removed(
    tmp_path: Path, start: Start
) -> None:
    path = tmp_path / "a"
    daemon = start(path, "--name", "a").started()

    def is_removed() -> bool:
        shutil.rmtree(path, ignore_errors=True)  # the daemon may write a file meanwhile
        return not path.exists()

    wait_for(is_removed)
    _, log = daemon.process.communicate(timeout=WAIT_S)
    assert daemon.process.returncode == 1
    assert 'level=error node=a event="state directory lost"' in log
    assert 'event="daemon stopped"' in log.splitlines()[-1]
    assert "Traceback" not in log


@pytest.mark.slow
def test_deleted_files_are_restored_and_usable_by_the_next_daemon(
    tmp_path: Path, start: Start
) -> None:
    path = tmp_path / "a"
    daemon = start(path, "--name", "a").started()
    (path / IDENTITY).unlink()
    wait_for(lambda: daemon.call("status")["concerns"])
    assert IDENTITY in daemon.call("status")["concerns"][0]["text"]  # not in a cluster yet
    daemon.call("init", name="lab")
    daemon.call("invite")
    wait_for(lambda: daemon.members() == ["a"])
    before = daemon.call("status")
    for file in path.iterdir():
        if file.is_file():  # like temporary-file cleaners, skip directories and the live socket
            file.unlink()
    wait_for(lambda: NODE_KEY in daemon.call("status")["concerns"][0]["text"])
    assert len(daemon.call("invites")["invites"]) == 1
    daemon.process.kill()
    daemon.process.wait(WAIT_S)
    again = start(path).started()
    wait_for(lambda: again.members() == ["a"])
    after = again.call("status")
    same = ("node", "name", "cluster")
    assert [after[key] for key in same] == [before[key] for key in same]
    assert after["incarnation"] == before["incarnation"] + 1
    assert after["concerns"] == []


@pytest.mark.slow
def test_node_that_cannot_write_its_directory_stops_and_logs_the_reason_in_one_line(
    tmp_path: Path, start: Start
) -> None:
    a = start(tmp_path / "a", "--name", "a").started()
    b = start(tmp_path / "b", "--name", "b").started()
    a.call("init", name="lab")
    b.call("join", token=a.call("invite")["token"])
    wait_for(lambda: a.members() == b.members() == ["a", "b"])
    # Simulate a full disk: every later write to a file fails.
    resource.prlimit(b.process.pid, resource.RLIMIT_FSIZE, (0, 0))
    with pytest.raises(DaemonError) as caught:
        b.call("invite")
    # If another write failed first, the node has already stopped.
    if "closed the connection" not in str(caught.value):
        assert "cannot write" in str(caught.value)
        assert "free space" in caught.value.hint
    a.process.send_signal(signal.SIGTERM)
    _, log = b.process.communicate(timeout=WAIT_S)
    assert b.process.returncode == 1
    assert "Traceback" not in log
    stopped, ended = log.splitlines()[-2:]
    assert 'level=error node=b event="node stopped"' in stopped
    assert 'level=error node=b event="daemon stopped"' in ended
    assert "File too large" in ended


def test_daemon_does_not_start_with_a_damaged_key(tmp_path: Path, start: Start) -> None:
    StateDir.open(tmp_path / "a").close()
    os.truncate(tmp_path / "a" / NODE_KEY, 100)
    daemon = start(tmp_path / "a")
    _, log = daemon.process.communicate(timeout=WAIT_S)
    assert daemon.process.returncode == 78
    assert f"{tmp_path / 'a' / NODE_KEY} is damaged" in log
    assert "Traceback" not in log
