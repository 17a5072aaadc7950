"""Unusual process environments in which ``greedwd`` may be started."""

import os
import socket
import stat
import subprocess
import sys

import pytest

from greedw_daemon.configuration.sources import user_directory


@pytest.mark.slow
@pytest.mark.parametrize("umask", [0o777, 0o277, 0o000])
def test_state_directory_is_private_regardless_of_the_umask(tmp_path, umask):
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


def test_home_falls_back_to_the_root_directory_for_an_unknown_user(monkeypatch):
    def find(name: str, appauthor: bool) -> str:
        if "HOME" not in os.environ:
            raise RuntimeError("could not determine the home directory")
        return f"{os.environ['HOME']}.local/share/{name}"

    monkeypatch.setenv("HOME", "restored after the test")
    monkeypatch.delenv("HOME")
    assert str(user_directory(find)) == "/.local/share/greedw"
