"""Forked processes see the same environment as spawned ones, and leave nothing behind."""

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.support.forked_process import ForkedPopen, fork_server, is_fork_server

INSPECTOR_SOURCE = """
import json, os, signal, sys
from pathlib import Path

def texts(name):
    return [text for text in Path("/proc/self", name).read_text().split("\\0") if text.strip()]

def open_file(link):
    try:
        leads_to = os.readlink(link)
    except FileNotFoundError:  # the descriptor of the directory listing
        return ""
    return "" if leads_to.startswith("socket:") else f"{link.name} {leads_to.partition(':')[0]}"

def main():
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
