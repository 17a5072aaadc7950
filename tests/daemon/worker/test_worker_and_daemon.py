"""The daemon keeps running whatever its worker does, and no worker outlives its daemon."""

import asyncio
import itertools
import os
import select
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
import uvloop

from greedw_daemon.system.system_calls import pidfd_open
from greedw_daemon.worker.process.fault import FAULT_VARIABLE
from greedw_daemon.worker.run_queue import RunQueueWait
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.loading.registry import open_data
from tests.compiled import keep_most_kernels, kernels_are_kept

from .conftest import compute, freeze

if TYPE_CHECKING:
    from .conftest import RunLoop, StartWorker

EXIT_TIMEOUT_S = 30.0
"""Time within which a worker must exit after its daemon was killed."""


def environment_of(pid: int) -> dict[str, str]:
    lines = Path(f"/proc/{pid}/environ").read_text().split("\0")
    return dict(line.split("=", 1) for line in lines if line)


async def lags_until(done: Callable[[], object], tick_s: float = 0.01) -> list[float]:
    """Tick like a heartbeat until ``done``, and return each tick's delay in seconds.

    The wait for a core is excluded, because it depends on the host's load.
    """
    waits = RunQueueWait()
    lags: list[float] = []
    async with asyncio.timeout(60):
        while not done():
            started_ns = waits.begin()
            await asyncio.sleep(tick_s)
            lags.append(waits.worked_ns(started_ns) / 1e9 - tick_s)
    return lags


# -- the daemon keeps running ----------------------------------------------------------------------


def assert_heartbeats_on_time(lags: list[float], ticks_min: int) -> None:
    late = sorted(lags)[int(0.95 * len(lags))]
    # Check the 95th percentile, not every tick: other processes compete for the CPU.
    assert len(lags) >= ticks_min
    assert late < 0.05, f"heartbeats came late: {late:.3f} s"
    assert max(lags) < 1.0


@pytest.mark.slow
@pytest.mark.usefixtures("fork_workers")
def test_heartbeats_continue_while_worker_holds_its_gil(
    start_worker: "StartWorker",
    run_loop: "RunLoop",
    spec: JobSpec,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv(FAULT_VARIABLE, "hang:3")

    async def main() -> None:
        async with start_worker() as (worker, recorder):
            await worker.prepare(spec, initialise=True)
            compute(worker)
            assert_heartbeats_on_time(await lags_until(lambda: recorder.computed), 30)
            assert recorder.computed[0].compute_us >= 3_000_000

    run_loop(main())


@pytest.mark.slow
@pytest.mark.usefixtures("fork_workers")
def test_heartbeats_continue_while_worker_is_suspended_and_worker_resumes(
    start_worker: "StartWorker", run_loop: "RunLoop", spec: JobSpec
) -> None:
    async def main() -> None:
        async with start_worker() as (worker, recorder):
            await worker.prepare(spec, initialise=True)
            freeze(worker)
            compute(worker)
            ticks = itertools.count()

            lags = await lags_until(lambda: next(ticks) == 200)
            assert_heartbeats_on_time(lags, 200)
            assert recorder.computed == []
            os.kill(worker.pid, signal.SIGCONT)
            await recorder.until(lambda: recorder.computed)
            assert recorder.failures == recorder.losses == []

    run_loop(main())


@pytest.mark.slow
def test_heartbeats_continue_while_worker_compiles(
    start_worker: "StartWorker", spec: JobSpec, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    keep_most_kernels(tmp_path)
    monkeypatch.setenv("NUMBA_CACHE_DIR", str(tmp_path))

    async def main() -> None:
        async with start_worker() as (worker, _):
            preparing = asyncio.ensure_future(worker.prepare(spec, initialise=True))
            assert_heartbeats_on_time(await lags_until(preparing.done), 20)
            assert preparing.result()
        assert kernels_are_kept(tmp_path)

    uvloop.run(main())


@pytest.mark.slow
def test_worker_ignores_shutdown_signals_meant_for_daemon(
    start_worker: "StartWorker",
) -> None:
    async def main() -> None:
        async with start_worker() as (worker, recorder):
            assert os.getsid(worker.pid) == worker.pid
            os.kill(worker.pid, signal.SIGINT)
            os.kill(worker.pid, signal.SIGTERM)
            assert await worker.probe_data("mnist-2nn", "") == open_data("mnist-2nn", "")
            assert recorder.failures == recorder.losses == []

    uvloop.run(main())


def test_worker_inherits_no_modules_from_working_directory_and_no_systemd_socket(
    start_worker: "StartWorker", monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / "msgspec.py").write_text("raise SystemExit('the wrong module')")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("NOTIFY_SOCKET", "/run/systemd/notify")

    async def main() -> None:
        async with start_worker() as (worker, _):
            environment = environment_of(worker.pid)
        assert "NOTIFY_SOCKET" not in environment

    uvloop.run(main())


# -- the daemon dies -------------------------------------------------------------------------------

DAEMON = """
import asyncio, sys
import uvloop
from greedw_daemon.worker.hosting.host import Worker
from greedw_daemon.worker.hosting.job_memory import JobMemory
from greedw_p2p.ids import Ballot, EntryIndex, JobId, NodeId
from greedw_p2p.loading.registry import open_data
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.description.tasks import TrainingTask, UpdateRule
from greedw_p2p.reduction.parts import UnitRun
from greedw_p2p.cluster.executor.reports import BucketReady
from greedw_p2p.cluster.executor.requests import Compute

class Printer:
    def on_report(self, report):
        if isinstance(report, BucketReady):
            print("computing", flush=True)
    def on_output(self, text): pass
    def on_exit(self, reason, _, *, has_raised): print("ended", reason, flush=True)

async def main(computes):
    worker = await Worker.start(JobId("job-1"), Printer(), JobMemory())
    print(worker.pid, flush=True)
    if computes:
        facts = open_data("mnist-2nn", "")
        sizes = facts.digest, facts.samples, facts.held_out
        task = TrainingTask(3, UpdateRule(0.1, 0.9))
        spec = JobSpec(JobId("job-1"), "mnist-2nn", "", *sizes, 1, 64, task)
        await worker.prepare(spec, initialise=True)
        where = EntryIndex(0), Ballot(0, NodeId("0" * 32)), 0
        worker.send(Compute(*where, (UnitRun(0, 64),), extends=False))
    else:
        print("idle", flush=True)
    await asyncio.Event().wait()

uvloop.run(main(sys.argv[1] == "computes"))
"""


@pytest.mark.slow
@pytest.mark.parametrize("does", ["idles", "computes", "is suspended"])
def test_no_worker_outlives_a_killed_daemon(does: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(FAULT_VARIABLE, "hang:60")  # a long computation
    program = [sys.executable, "-c", DAEMON, does]
    with subprocess.Popen(program, stdout=subprocess.PIPE, text=True) as daemon:
        assert daemon.stdout is not None
        pid = int(daemon.stdout.readline())
        worker = pidfd_open(pid)
        try:
            assert daemon.stdout.readline().strip() == (
                "computing" if does == "computes" else "idle"
            )
            if does == "is suspended":
                os.kill(pid, signal.SIGSTOP)
            daemon.kill()
            poller = select.poll()
            poller.register(worker, select.POLLIN)
            assert poller.poll(EXIT_TIMEOUT_S * 1000), (
                f"the worker outlived its daemon by {EXIT_TIMEOUT_S} s"
            )
        finally:
            os.close(worker)
