"""Run-queue wait, measured on real processes that are pinned to one core."""

import os
import subprocess
import sys
import threading
import time

from greedw_daemon.worker.run_queue import RunQueueWait

SPIN_SCRIPT = "import os, sys; os.sched_setaffinity(0, {int(sys.argv[1])})\nwhile True: pass"


def spinning(core: int) -> subprocess.Popen[bytes]:
    return subprocess.Popen([sys.executable, "-c", SPIN_SCRIPT, str(core)])


def test_thread_run_queue_wait_excludes_sleep_time() -> None:
    core = min(os.sched_getaffinity(0))
    rival = spinning(core)
    worked: list[tuple[int, int]] = []

    def work() -> None:
        os.sched_setaffinity(0, {core})  # pins only this thread
        waits, uncounted = RunQueueWait(), RunQueueWait(is_counted=False)
        time.sleep(0.2)
        started_ns, before_ns = time.perf_counter_ns(), waits.total_ns()
        ran_ns = time.thread_time_ns()
        while (
            waits.total_ns() - before_ns < 50_000_000 and time.perf_counter_ns() < started_ns + 3e10
        ):
            pass
        waited_ns, ran_ns = waits.total_ns() - before_ns, time.thread_time_ns() - ran_ns
        worked.append((waited_ns + ran_ns, time.perf_counter_ns() - started_ns))
        assert uncounted.total_ns() == 0

    try:
        thread = threading.Thread(target=work)
        thread.start()
        thread.join(60)
    finally:
        rival.kill()
        rival.wait()
    [(accounted_ns, elapsed_ns)] = worked
    assert accounted_ns > 50_000_000
    assert abs(accounted_ns - elapsed_ns) < elapsed_ns // 5


def test_run_queue_wait_of_thread_pool_is_mean_over_threads() -> None:
    single, pooled = RunQueueWait(), RunQueueWait([0, 3_000_000_000, 6_000_000_000])
    before_ns = single.total_ns()
    found_ns = pooled.total_ns()
    assert before_ns // 3 <= found_ns - 3_000_000_000 <= single.total_ns() // 3 + 1
