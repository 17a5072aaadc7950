"""Worker failures and shutdown, and that the daemon survives them.

Most tests that compute use forked workers, because a normal start takes a second. The other tests
cover the normal start.
"""

import asyncio
import gc
import os
import re
import resource
import signal
import subprocess
import sys
import threading
from collections.abc import Generator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

import psutil
import pytest
import uvloop

from greedw_daemon.worker.hosting.host import Worker
from greedw_daemon.worker.hosting.job_memory import JobMemory
from greedw_daemon.worker.messages import (
    Adopt,
    Applied,
    Apply,
    BucketReady,
)
from greedw_daemon.worker.process.fault import FAULT_EXIT_CODE, FAULT_VARIABLE
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.errors import WorkerError
from greedw_p2p.ids import EntryId, JobId
from greedw_p2p.limits import TEXT_CHARS_MAX

from .conftest import buckets_of, compute, freeze, saved_snapshot, share

if TYPE_CHECKING:
    from .conftest import Recorder, RunLoop, StartWorker


ISOLATED_VARIABLE = "GREEDW_TEST_ALONE"
"""Environment variable that marks a subprocess that runs a single test."""


def open_descriptors() -> set[str]:
    # Listing the directory uses a descriptor that is closed before its link can be read.
    found: set[str] = set()
    for entry in os.listdir("/proc/self/fd"):
        try:
            found.add(f"{entry} {os.readlink(f'/proc/self/fd/{entry}')}")
        except FileNotFoundError:
            continue
    return found


@contextmanager
def descriptors_left(spare: int) -> Generator[None, None, None]:
    """Let this process open no more than ``spare`` descriptors."""
    # Otherwise leftovers of earlier tests could free descriptors during the test.
    for thread in threading.enumerate():
        if thread.name == "touch memory":
            thread.join(30)
    gc.collect()
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    highest = max(int(entry.split()[0]) for entry in open_descriptors())
    resource.setrlimit(resource.RLIMIT_NOFILE, (highest + 1, hard))
    filler: list[int] = []
    try:
        with suppress(OSError):
            while True:
                filler.append(os.dup(0))
        while len(filler) < spare:
            resource.setrlimit(resource.RLIMIT_NOFILE, (highest + 1 + spare, hard))
            filler.append(os.dup(0))
        for _ in range(spare):
            os.close(filler.pop())
        yield
    finally:
        for descriptor in filler:
            os.close(descriptor)
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def has_children() -> bool:
    """Return whether a child process remains, ignoring the resource tracker and fork server."""
    commands = (" ".join(child.cmdline()) for child in psutil.Process().children())
    return any(not re.search("resource_tracker|fork_server", command) for command in commands)


# -- the worker fails ------------------------------------------------------------------------------


@pytest.mark.slow_variants
def test_killed_worker_is_reported_once_with_the_signal(
    start_worker: "StartWorker", run_loop: "RunLoop"
) -> None:
    async def main() -> None:
        async with start_worker() as (worker, recorder):
            os.kill(worker.pid, signal.SIGKILL)
            await recorder.until(lambda: recorder.losses)
            compute(worker)
            with pytest.raises(WorkerError, match="worker of job job-1 has ended"):
                await worker.probe_data("mnist-2nn", "")
        (loss,) = recorder.losses
        assert loss.startswith("the worker process died: signal 9 (SIGKILL: killed)")
        assert "memory" in loss

    run_loop(main())


def test_crash_in_native_code_is_reported_with_its_stack(start_worker: "StartWorker") -> None:
    async def main() -> None:
        async with start_worker() as (worker, recorder):
            os.kill(worker.pid, signal.SIGSEGV)
            await recorder.until(lambda: recorder.losses)
        (reason,) = recorder.losses
        assert reason.startswith(
            "the worker process died: signal 11 (SIGSEGV: segmentation fault)\n"
        )
        assert "greedw_daemon/worker/main.py" in reason

    uvloop.run(main())


@pytest.mark.usefixtures("fork_workers")
def test_exception_in_job_is_reported_with_type_message_and_location(
    start_worker: "StartWorker", spec: JobSpec, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(FAULT_VARIABLE, "raise:1")

    async def main() -> None:
        async with start_worker() as (worker, recorder):
            state = await worker.prepare(spec, initialise=True)
            compute(worker, 0)
            compute(worker, 1)
            await recorder.until(lambda: recorder.failures)
        assert worker.saved is not None
        worker.saved.verify(state)
        (reason,) = recorder.failures
        assert reason.startswith("RuntimeError: ")
        assert "asked for an exception in round 1" in reason
        assert "greedw_daemon/worker/process/share_computer.py" in reason
        assert [computed.index for computed in recorder.computed] == [0]
        assert (recorder.all(BucketReady)[-1].index, buckets_of(recorder.reports)[-1]) == (1, 0)

    uvloop.run(main())


@pytest.mark.usefixtures("fork_workers")
def test_silent_exit_is_reported_with_status_and_last_output(
    start_worker: "StartWorker", spec: JobSpec, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(FAULT_VARIABLE, "exit:0")

    async def main() -> None:
        async with start_worker() as (worker, recorder):
            await worker.prepare(spec, initialise=True)
            compute(worker)
            await recorder.until(lambda: recorder.losses)
        (reason,) = recorder.losses
        how, last = reason.splitlines()
        assert how == f"the worker process ended with exit status {FAULT_EXIT_CODE}"
        assert last == f"{FAULT_VARIABLE} asked for an exit in round 0"

    uvloop.run(main())


@pytest.mark.slow
def test_death_during_request_is_raised_only_to_its_caller(
    start_worker: "StartWorker", run_loop: "RunLoop", spec: JobSpec
) -> None:
    async def main() -> None:
        async with start_worker() as (worker, recorder):
            preparing = asyncio.ensure_future(worker.prepare(spec, initialise=True))
            await recorder.until(lambda: recorder.stages)
            os.kill(worker.pid, signal.SIGKILL)
            with pytest.raises(WorkerError, match=r"process died: signal 9 \(SIGKILL: killed\)"):
                await preparing
        assert recorder.failures == recorder.losses == []

    run_loop(main())


def test_interpreter_startup_failure_raises_worker_error_with_last_output(
    start_worker: "StartWorker", run_loop: "RunLoop", monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONHOME", "/nowhere")

    async def main() -> None:
        with pytest.raises(WorkerError, match="ended with exit status 1") as caught:
            async with start_worker():
                pass
        assert "encodings" in caught.value.detail
        assert not has_children()

    run_loop(main())


@pytest.mark.usefixtures("fork_workers")
def test_worker_that_stops_reading_requests_is_killed_and_reported(
    start_worker: "StartWorker", spec: JobSpec, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(FAULT_VARIABLE, "hang:60")

    async def main() -> None:
        async with start_worker() as (worker, recorder):
            await worker.prepare(spec, initialise=True)
            for number in range(10_000):
                compute(worker, number % 100)
            await recorder.until(lambda: recorder.losses)
        assert recorder.losses == ["the worker process was killed: it stopped reading requests"]

    uvloop.run(main())


@pytest.mark.slow
def test_descriptor_exhaustion_raises_worker_error_and_leaks_none(
    start_worker: "StartWorker",
) -> None:
    if ISOLATED_VARIABLE not in os.environ:
        # Use a new process: leftovers of earlier tests could free descriptors at any time.
        name = f"{__file__}::test_descriptor_exhaustion_raises_worker_error_and_leaks_none"
        ours = {k: v for k, v in os.environ.items() if not k.startswith("PYTEST_")}
        command = [sys.executable, "-m", "pytest", "-q", "-n", "0", name]
        done = subprocess.run(
            command,
            env=ours | {ISOLATED_VARIABLE: "1"},
            capture_output=True,
            text=True,
            timeout=120,
            check=False,
        )
        assert done.returncode == 0, done.stdout
        assert "1 passed" in done.stdout
        return

    async def main() -> None:
        before = open_descriptors()
        for spare in range(7):  # each of the first steps fails once
            with (
                descriptors_left(spare),
                pytest.raises(
                    WorkerError,
                    match=(
                        r"(cannot create the job's shared memory|cannot be started): Too many "
                        r"open files"
                    ),
                ),
            ):
                async with start_worker():
                    pass
            # Descriptors left by earlier tests may be closed in the meantime.
            assert not open_descriptors() - before
        assert not has_children()

    uvloop.run(main())


def test_flood_on_stderr_does_not_block_worker_and_is_truncated(
    start_worker: "StartWorker", monkeypatch: pytest.MonkeyPatch
) -> None:
    # Hundreds of KiB, several times a pipe's capacity: without a reader, startup would block.
    monkeypatch.setenv("PYTHONVERBOSE", "1")

    async def main() -> None:
        async with start_worker() as (worker, recorder):
            os.kill(worker.pid, signal.SIGKILL)
            await recorder.until(lambda: recorder.losses)
        (reason,) = recorder.losses
        assert len(reason) <= TEXT_CHARS_MAX
        assert 2 <= len(reason.splitlines()) <= 21

    uvloop.run(main())


@pytest.mark.slow
@pytest.mark.usefixtures("fork_workers")
def test_replacement_worker_resumes_from_a_snapshot_in_shared_memory_of_dead_one(
    start_worker: "StartWorker", run_loop: "RunLoop", spec: JobSpec
) -> None:
    entry = EntryId(b"1" * 16)

    async def main() -> None:
        async with start_worker() as (worker, recorder):
            await worker.prepare(spec, initialise=True)
            memory = worker.memory
            compute(worker, 0)
            await recorder.until(lambda: recorder.computed)
            memory.results[2][:] = memory.own_sum
            recorder.reports.clear()
            worker.send(Apply(entry, 0, 2))
            compute(worker, 0)
            await recorder.until(lambda: recorder.computed)
            state, own = await saved_snapshot(worker, recorder), memory.own_sum.tobytes()
            os.kill(worker.pid, signal.SIGKILL)
            await recorder.until(lambda: recorder.losses)
            fixed = memory.fixed_cost.units
            second = await Worker.start(JobId("job-1"), recorder, memory)
            try:
                await second.resume(spec)
                assert memory.own_sum.tobytes() == own
                assert memory.fixed_cost.units == fixed > 0
                assert recorder.all(Applied) == [Applied(entry, state.state)]
                second.send(Adopt(state.state), state)
                memory.own_sum[:] = 0
                compute(second, 0)
                await recorder.until(lambda: len(recorder.computed) == 2)
                assert memory.own_sum.tobytes() == own
                first, again = recorder.computed
                assert first.metric_sums == again.metric_sums
            finally:
                await second.stop()

    run_loop(main())


def test_killed_unresponsive_worker_is_reported_with_given_reason(
    start_worker: "StartWorker",
) -> None:
    async def main() -> None:
        async with start_worker() as (worker, recorder):
            freeze(worker)
            worker.end("it gave no answer")
            await recorder.until(lambda: recorder.losses)
        assert recorder.losses == ["the worker process was killed: it gave no answer"]
        assert recorder.failures == []

    uvloop.run(main())


# -- the daemon stops the worker -------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.usefixtures("fork_workers")
def test_stop_leaves_no_process_no_descriptor_and_reports_no_failure(
    start_worker: "StartWorker", run_loop: "RunLoop", spec: JobSpec
) -> None:
    async def main() -> None:
        before = open_descriptors()
        for _ in range(2):
            async with start_worker() as (worker, recorder):
                await worker.prepare(spec, initialise=True)
                compute(worker)
                await worker.stop()
                await worker.stop()
                compute(worker)
            assert recorder.failures == recorder.losses == []
            del worker
            assert not has_children()
        assert open_descriptors() == before

    run_loop(main())


@pytest.mark.usefixtures("fork_workers")
def test_stop_terminates_computing_worker_immediately(
    start_worker: "StartWorker", spec: JobSpec, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("greedw_daemon.worker.hosting.host.HANG_UP_GRACE_S", 600.0)  # no SIGKILL

    async def main() -> None:
        async with start_worker() as (worker, recorder):
            await worker.prepare(spec, initialise=True)
            for _ in range(100):
                worker.send(share((0, spec.samples)))
            await recorder.until(lambda: recorder.computed)
            async with asyncio.timeout(30):
                await worker.stop()
        assert len(recorder.computed) < 100

    uvloop.run(main())


def test_stop_terminates_suspended_worker(start_worker: "StartWorker") -> None:
    async def main() -> None:
        async with start_worker() as (worker, recorder):
            freeze(worker)
            await worker.stop()
            assert recorder.failures == recorder.losses == []
            assert not has_children()

    uvloop.run(main())


@pytest.mark.slow
def test_canceled_stop_kills_and_reaps_worker(
    start_worker: "StartWorker", run_loop: "RunLoop"
) -> None:
    async def main() -> None:
        async with start_worker() as (worker, recorder):
            freeze(worker)
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.1):
                    await worker.stop()
            assert not has_children()
            assert recorder.failures == recorder.losses == []

    run_loop(main())


def test_pending_request_raises_when_worker_is_stopped(
    start_worker: "StartWorker", spec: JobSpec
) -> None:
    async def main() -> None:
        async with start_worker() as (worker, recorder):
            preparing = asyncio.ensure_future(worker.prepare(spec, initialise=True))
            await recorder.until(lambda: recorder.stages)
            await worker.stop()
            with pytest.raises(WorkerError, match="worker of job job-1 was stopped"):
                await preparing

    uvloop.run(main())


@pytest.mark.slow_variants
def test_kill_needs_no_event_loop(recorder: "Recorder", run_loop: "RunLoop") -> None:
    workers: list[Worker] = []

    async def main() -> None:
        workers.append(await Worker.start(JobId("job-1"), recorder, JobMemory()))

    run_loop(main())
    assert has_children()
    workers[0].kill()
    workers[0].kill()
    assert not has_children()
    assert recorder.failures == recorder.losses == []
