"""Forked processes see the same environment as spawned ones, and leave nothing behind."""

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.support.forked_process import SCRIPTS_VARIABLE, ForkedPopen, fork_server, is_fork_server

INSPECTOR_SOURCE = """
import json, os, signal, subprocess, sys
from pathlib import Path

if __name__ != "__main__":
    os.environ["SET_BY_A_LIBRARY"] = "1"

def texts(name):
    return [text for text in Path("/proc/self", name).read_text().split("\\0") if text.strip()]

def open_file(link):
    try:
        leads_to = os.readlink(link)
    except FileNotFoundError:  # the descriptor of the directory listing
        return ""
    return "" if leads_to.startswith("socket:") else f"{link.name} {leads_to.partition(':')[0]}"

def main():
    if sys.argv[1:] == ["nest"]:
        os._exit(not subprocess.Popen.server.can_start(sys.orig_argv, os.environ))
    if sys.argv[1:] == ["wait"]:
        print(*Path(f"/proc/self/task/{os.getpid()}/children").read_text().split(), flush=True)
        signal.pause()
    print(json.dumps({
        "argv": sys.argv, "original": sys.orig_argv, "command": texts("cmdline"),
        "environ": sorted(texts("environ")), "mine": os.environ["GREEDW_MINE"],
        "cwd": os.getcwd(), "parent": os.getppid(), "leads": os.getpgid(0) == os.getpid(),
        "session": os.getsid(0) == os.getpid(), "input": sys.stdin.read(),
        "kept": os.read(int(sys.argv[2]), 100).decode(),
        "open": sorted(filter(None, map(open_file, Path("/proc/self/fd").iterdir()))),
        "direct": [stream.write_through for stream in (sys.stdout, sys.stderr)],
    }))
    print("grüße", file=sys.stderr)
    sys.exit(7)

if __name__ == "__main__":
    main()
"""


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    """Yield a directory with an importable module that a fork server has loaded."""
    directory = tmp_path_factory.mktemp("modules")
    (directory / "looks.py").write_text(INSPECTOR_SOURCE)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ForkedPopen, "server", None)  # restores the server of other tests afterwards
        patch.setenv("PYTHONPATH", str(directory))
        patch.setenv("PYTHONUNBUFFERED", "1")
        with fork_server(["looks"]):
            yield directory


def started(popen, directory, *arguments, **options):
    command = [sys.executable, "-P", "-m", "looks", *arguments]
    piped = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    return popen(command, text=True, cwd=directory, **piped, **options)


def is_forked(process):
    """Return whether the process was forked, in which case it has its own fork server."""
    return any(map(is_fork_server, map(int, process.stdout.readline().split())))


@pytest.mark.parametrize("place", [{"process_group": 0}, {"start_new_session": True}, {}])
def test_forked_process_sees_the_same_environment_as_a_spawned_one(directory, place):
    found = []
    for popen in (subprocess.Popen, ForkedPopen):
        read, write = os.pipe()
        os.write(write, b"kept")
        os.close(write)
        environment = os.environ | {"GREEDW_MINE": "yes"}
        options = {"env": environment, "pass_fds": (read,)} | place
        with started(popen, directory, "look", str(read), **options) as process:
            os.close(read)
            out, err = process.communicate("given", 20)
        assert (process.returncode, err) == (7, "grüße\n")
        found.append(json.loads(out))
    spawned, forked = found
    assert forked == spawned
    assert spawned["parent"] == os.getpid()


def test_process_is_spawned_if_its_environment_could_configure_libraries_differently(directory):
    for change, forks in (({}, True), ({"TERM": "x"}, True), ({"NUMBA_OPT": "0"}, False)):
        with started(ForkedPopen, directory, "wait", env=os.environ | change) as process:
            assert is_forked(process) is forks, change
            process.kill()


def test_variable_that_an_import_sets_does_not_prevent_a_forks_own_forks(directory):
    with started(ForkedPopen, directory, "nest") as process:
        assert process.communicate(timeout=60) == ("", "")
    assert process.returncode == 0


SCRIPT = """
import sys
left_open = open("written", "w")
left_open.write(str("looks" in sys.modules))
print(__name__, globals().get("__file__"), sys.argv, sys.path, sys.flags, "tests" in sys.modules)
raise ValueError("on purpose")
"""


@pytest.mark.parametrize("words", [["script.py"], ["-c", SCRIPT]], ids=["file", "code"])
def test_script_is_forked_only_on_request_and_ends_like_a_spawned_one(directory, words):
    (directory / "script.py").write_text(SCRIPT)
    found, piped = [], dict.fromkeys(("stdout", "stderr"), subprocess.PIPE)
    for change in ({}, {SCRIPTS_VARIABLE: "1"}):
        command = [sys.executable, *words, "argument"]
        with ForkedPopen(command, cwd=directory, env=os.environ | change, **piped) as process:
            out, err = process.communicate(timeout=60)
        assert (directory / "written").read_text() == str(bool(change))
        found.append((process.returncode, out, err.splitlines()[:2], err.splitlines()[-1]))
    assert found[0] == found[1]


def test_fork_server_of_a_process_ends_with_it(directory):
    with started(ForkedPopen, directory, "wait") as process:
        (server,) = map(int, process.stdout.readline().split())
        assert Path(f"/proc/{server}").exists()
        process.send_signal(signal.SIGKILL)
    assert process.returncode == -signal.SIGKILL
    until_s = time.monotonic() + 5
    while os.path.exists(f"/proc/{server}/fd") and time.monotonic() < until_s:
        os.sched_yield()
    assert is_fork_server(server), "the PID is still recognized as a fork server's"
