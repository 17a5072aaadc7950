"""greedw on a Python built against an old glibc, whose standard library lacks newer calls."""

import os
import select
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.system import system_calls

TRAIN_S = 120.0

OLD_PYTHON = """
import fcntl, os, select, signal, socket, time
for module, beginnings in {
    os: ("memfd_", "MFD_", "pidfd_", "P_PIDFD", "O_PATH", "getrandom", "GRND_", "copy_file_range",
         "eventfd", "EFD_", "RWF_", "preadv", "pwritev"),
    signal: ("pidfd_",),
    fcntl: ("F_ADD_SEALS", "F_GET_SEALS", "F_SEAL_", "F_OFD_"),
    socket: ("TCP_NOTSENT_LOWAT", "SO_INCOMING_CPU", "IPPROTO_MPTCP"),
    select: ("EPOLLEXCLUSIVE",),
    time: ("CLOCK_BOOTTIME", "CLOCK_TAI"),
}.items():
    for name in dir(module):
        if name.startswith(beginnings):
            delattr(module, name)
"""
"""Source of a ``sitecustomize`` module, which Python loads before any of greedw."""


@pytest.fixture
def old_python(tmp_path: Path) -> dict[str, str]:
    """Return environment variables that make Python lack the newer calls and constants."""
    (tmp_path / "sitecustomize.py").write_text(OLD_PYTHON)
    environment = {"PYTHONPATH": str(tmp_path)}
    code = "import os, fcntl; print(hasattr(os, 'memfd_create') or hasattr(fcntl, 'F_ADD_SEALS'))"
    process = subprocess.run(
        [sys.executable, "-P", "-c", code],
        env=os.environ | environment, capture_output=True, text=True, check=True,
    )  # fmt: skip
    assert process.stdout == "False\n", "the newer names were not removed"
    return environment


@pytest.mark.slow
def test_node_trains_on_python_without_newer_calls(old_python: dict[str, str]) -> None:
    with LocalCluster(["old"], environment=old_python) as cluster:
        cluster.start()
        cluster.form()
        daemon = cluster.first
        daemon.call("train", timeout_s=TRAIN_S, kind="mnist-2nn", epochs=1, batch=1000)

        def ended() -> bool:
            job = daemon.newest_job()
            assert job is not None
            return job["state"] != "running"

        cluster.wait_for(ended, TRAIN_S, "the end of the job")
        job = daemon.newest_job()
        assert job is not None
        assert (job["state"], job["reason"]) == ("finished", "")


@pytest.fixture(params=["standard library", "greedw fallback"])
def _both_implementations(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "greedw fallback":
        monkeypatch.delattr(os, "memfd_create", raising=False)
        monkeypatch.delattr(os, "pidfd_open", raising=False)


@pytest.mark.usefixtures("_both_implementations")
def test_pidfd_becomes_readable_when_the_process_ends() -> None:
    with subprocess.Popen(["sleep", "60"]) as process:
        descriptor = system_calls.pidfd_open(process.pid)
        try:
            assert select.select([descriptor], [], [], 0)[0] == []
            process.send_signal(signal.SIGKILL)
            assert select.select([descriptor], [], [], 30)[0] == [descriptor]
        finally:
            os.close(descriptor)


@pytest.mark.usefixtures("_both_implementations")
@pytest.mark.parametrize(
    ("call", "error"),
    [
        (lambda: system_calls.pidfd_open(2**22 + 1), ProcessLookupError),
        (lambda: system_calls.memfd_create("greedw", 1 << 20), OSError),
    ],
)
def test_failed_call_raises_kernel_error(call: Callable[[], int], error: type[OSError]) -> None:
    with pytest.raises(error) as caught:
        call()
    assert caught.value.strerror


def test_unknown_syscall_number_for_architecture_raises_error(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delattr(os, "memfd_create", raising=False)
    monkeypatch.setattr(system_calls, "_MEMFD_CREATE", {})
    with pytest.raises(OSError, match="not implemented"):
        system_calls.memfd_create("greedw", 0)
