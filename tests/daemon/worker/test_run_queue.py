"""Run-queue wait, from injected counters and from real processes that are pinned to one core."""

import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from greedw_daemon.worker import run_queue
from greedw_daemon.worker.run_queue import RunQueueWait

SPIN_SCRIPT = "import os, sys; os.sched_setaffinity(0, {int(sys.argv[1])})\nwhile True: pass"


def spinning(core: int) -> subprocess.Popen[bytes]:
    return subprocess.Popen([sys.executable, "-c", SPIN_SCRIPT, str(core)])


@pytest.fixture
def schedstat(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Replace the kernel's counters: CPU time, run-queue wait and time slices."""
    (path := tmp_path / "schedstat").write_text("0 0 0\n")
    monkeypatch.setattr(run_queue, "schedstat_path", lambda *_: path)
    return path


def test_discarded_counter_closes_its_file(schedstat: Path) -> None:
    waits = RunQueueWait()
    assert str(schedstat) in [file.path for file in psutil.Process().open_files()]
    del waits
    assert str(schedstat) not in [file.path for file in psutil.Process().open_files()]


def test_thread_run_queue_wait_excludes_sleep_time(
    schedstat: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = SimpleNamespace(perf_counter_ns=lambda: 5000)
    monkeypatch.setattr("greedw_daemon.system.measurements.time", clock)
    schedstat.write_text("100 700 1\n")
    waits, uncounted = RunQueueWait(), RunQueueWait(is_counted=False)
    started_ns = waits.begin()
    ran_ns, waited_ns, slept_ns = 30, 50, 200
    schedstat.write_text(f"{100 + ran_ns} {700 + waited_ns} 4\n")
    clock.perf_counter_ns = lambda: started_ns + ran_ns + waited_ns + slept_ns
    assert waits.wait_since_begin_ns() == waited_ns
    assert waits.worked_ns(started_ns) == ran_ns + slept_ns
    assert uncounted.total_ns() == 0


def test_run_queue_wait_is_the_kernels_counter_of_the_creating_thread() -> None:
    core = min(os.sched_getaffinity(0))

    def kernel_wait_ns() -> int:
        return int(Path("/proc/thread-self/schedstat").read_text().split()[1])

    def work() -> None:
        os.sched_setaffinity(0, {core})  # pins only this thread
        waits, deadline_s = RunQueueWait(), time.monotonic() + 30
        while kernel_wait_ns() < 50_000_000:
            assert time.monotonic() < deadline_s
        assert kernel_wait_ns() <= waits.total_ns() <= kernel_wait_ns()

    with spinning(core) as rival, ThreadPoolExecutor(1) as thread:
        try:
            thread.submit(work).result()
        finally:
            rival.kill()


def test_run_queue_wait_of_thread_pool_is_mean_over_threads() -> None:
    single, pooled = RunQueueWait(), RunQueueWait([0, 3_000_000_000, 6_000_000_000])
    before_ns = single.total_ns()
    found_ns = pooled.total_ns()
    assert before_ns // 3 <= found_ns - 3_000_000_000 <= single.total_ns() // 3 + 1
