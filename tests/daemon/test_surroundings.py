"""What ``greedwd`` is started with that nobody thinks of."""

import os
import socket
import stat
import subprocess
import sys

import pytest

from greedw_daemon.configuration.sources import user_directory


@pytest.mark.parametrize("umask", [0o777, 0o277, 0o000])
def test_the_state_directory_is_open_to_its_daemon_alone_whatever_the_umask_is(tmp_path, umask):
    place = tmp_path / "deeper" / "state"
    with socket.create_server(("127.0.0.1", 0)) as taken:
        listen = f"127.0.0.1:{taken.getsockname()[1]}"
        done = subprocess.run(
            [sys.executable, "-m", "greedw_daemon", "--state-dir", place, "--listen", listen],
            umask=umask,
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
    assert "in use" in done.stderr
    assert stat.S_IMODE(place.stat().st_mode) == 0o700
    assert {stat.S_IMODE(file.stat().st_mode) for file in place.iterdir()} == {0o600}


def test_the_root_is_home_for_a_user_whom_the_system_does_not_know(monkeypatch):
    def find(name: str, appauthor: bool) -> str:
        if "HOME" not in os.environ:
            raise RuntimeError("could not determine the home directory")
        return f"{os.environ['HOME']}.local/share/{name}"

    monkeypatch.setenv("HOME", "gone again afterwards")
    monkeypatch.delenv("HOME")
    assert str(user_directory(find)) == "/.local/share/greedw"
