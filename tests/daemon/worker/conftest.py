"""Fixtures: workers that stop with the test, and an in-process job with synchronous requests."""

import asyncio
import os
import signal
import socket
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from pathlib import Path
from typing import Any, TypeVar

import numpy as np
import pytest
import uvloop
from threadpoolctl import threadpool_limits

from greedw_daemon.worker.hosting.host import Worker
from greedw_daemon.worker.hosting.job_memory import JobMemory
from greedw_daemon.worker.main import JobRunner
from greedw_daemon.worker.messages import (
    Adopt,
    BucketReady,
    Compute,
    Computed,
    DeviceLost,
    OpenJob,
    Report,
    Request,
    SaveSnapshot,
    SnapshotSaved,
    SoloJobFinished,
    StageReached,
    decode_report,
    receive_packet,
    send_message,
)
from greedw_daemon.worker.resources import WorkerResources
from greedw_daemon.worker.shared_memory import SharedMemory, create_memory
from greedw_p2p.compute.jobs.job import StateBytes
from greedw_p2p.compute.snapshot import Snapshot
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.diagnosis import Diagnosis
from greedw_p2p.ids import Ballot, EntryIndex, JobId, NodeId
from greedw_p2p.loading.registry import layout_of, open_data
from greedw_p2p.reduction.parts import UnitRun
from tests.daemon.snapshots import filled_state, flat_state, snapshot_of
from tests.support.specs import make_spec

JOB = JobId("job-1")
WAIT_S = 60.0
BALLOT = Ballot(0, NodeId("0" * 32))

ReportT = TypeVar("ReportT")


class Recorder:
    """A WorkerListener that records its callbacks and lets a test wait for them."""

    def __init__(self) -> None:
        self.reports: list[Report] = []
        self.final_states: list[tuple[SoloJobFinished, Snapshot]] = []
        self.snapshots: list[Snapshot] = []
        self.failures: list[str] = []
        self.losses: list[str] = []
        self._changed = asyncio.Event()

    def on_report(self, report: Report) -> None:
        self.reports.append(report)
        self._changed.set()

    def on_snapshot(self, report: Report, snapshot: Snapshot) -> None:
        self.snapshots.append(snapshot)

    def on_solo_state(self, report: SoloJobFinished, snapshot: Snapshot) -> None:
        self.final_states.append((report, snapshot))
        self._changed.set()

    def on_output(self, text: str) -> None:
        pass

    def on_exit(self, reason: str, _diagnosis: Diagnosis, /, *, has_raised: bool) -> None:
        (self.failures if has_raised else self.losses).append(reason)
        self._changed.set()

    def all(self, kind: type[ReportT]) -> list[ReportT]:
        return only(self.reports, kind)

    @property
    def computed(self) -> list[Computed]:
        return self.all(Computed)

    @property
    def stages(self) -> list[str]:
        return [report.stage.value for report in self.all(StageReached)]

    async def until(self, condition: Callable[[], object]) -> None:
        async with asyncio.timeout(WAIT_S):
            while not condition():
                self._changed.clear()
                await self._changed.wait()


def only(reports: list[Report], kind: type[ReportT]) -> list[ReportT]:
    return [report for report in reports if isinstance(report, kind)]


def share(*runs: tuple[int, int], index: int = 7, round_number: int = 1, **changes: Any) -> Compute:
    """Return a request to compute the gradient of the given sample ranges."""
    ranges = tuple(UnitRun(*run) for run in runs)
    options = {"extends": False} | changes
    return Compute(EntryIndex(index), BALLOT, round_number, ranges, **options)


class InProcessJob:
    """A job that runs in the test process and handles requests synchronously."""

    def __init__(
        self,
        spec: JobSpec,
        directory: Path | None = None,
        device_losses: tuple[DeviceLost, ...] = (),
    ) -> None:
        self.spec = spec
        self.snapshots: list[Snapshot] = []
        """The snapshots that accompanied the reports, oldest first."""

        self._descriptor = create_memory()
        self._ours, self._theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._ours.settimeout(0)
        self.runner = JobRunner(self._descriptor, self._theirs)
        self.send(OpenJob(spec, True, os.fsencode(directory or ""), device_losses))
        self.memory = SharedMemory(self._descriptor, layout_of(spec))
        self._initial_state = self.state()

    @property
    def replica(self) -> Any:
        return self.runner._require_share_computer().opened.replica

    def send(self, *requests: Request, snapshot: Snapshot | None = None) -> list[Report]:
        """Queue the requests, each with the snapshot, handle them, and return the reports."""
        for request in requests:
            send_message(self._ours, request, snapshot)
        while (request := self.runner.inbox.poll()) is not None:
            self.runner.handle(request)
        reports: list[Report] = []
        with suppress(BlockingIOError):
            while True:
                packet, attached = receive_packet(self._ours)
                reports.append(decode_report(packet))
                self.snapshots += [] if attached is None else [attached]
        return reports

    def adopt(self, snapshot: Snapshot) -> list[Report]:
        return self.send(Adopt(snapshot.state), snapshot=snapshot)

    def state(self) -> StateBytes:
        """Return the committed state, from a snapshot."""
        (saved,) = only(self.send(SaveSnapshot(0)), SnapshotSaved)
        assert (saved.state, saved.error) == (self.snapshots[-1].state, "")
        return np.frombuffer(bytearray(flat_state(self.spec, self.snapshots.pop())), np.uint8)

    def set_result(self, region: int, values: Any) -> None:
        """Fill a result region. Its padding is zero, as in every gradient."""
        result = self.memory.results[region]
        result[:] = values
        result *= np.frombuffer(filled_state(self.spec, 1), np.uint32)[: result.size] != 0
        result += 0.0  # no negative zeros

    def reset(self) -> StateBytes:
        """Reset the job to its initial state, and return that state."""
        self.adopt(snapshot_of(self.spec, self._initial_state.data))
        self.snapshots.clear()
        for vector in (self.memory.own_sum, *self.memory.results):
            vector[:] = np.nan if vector.dtype.kind == "f" else -1
        return self._initial_state.copy()

    def close(self) -> None:
        self._ours.close()
        self._theirs.close()
        os.close(self._descriptor)


@pytest.fixture(scope="module")
def opened(spec: JobSpec) -> Iterator[InProcessJob]:
    with threadpool_limits(1):  # the runner never restores the limit
        job = InProcessJob(spec)
        yield job
        job.close()


RunLoop = Callable[[Coroutine[Any, Any, None]], None]
StartWorker = Callable[..., AbstractAsyncContextManager[tuple[Worker, Recorder]]]


@pytest.fixture(params=["uvloop", "asyncio"])
def run_loop(request: pytest.FixtureRequest) -> RunLoop:
    """Run a coroutine on uvloop, as the daemon does, or on the standard asyncio loop."""
    factory = uvloop.new_event_loop if request.param == "uvloop" else asyncio.new_event_loop

    def run(main: Coroutine[Any, Any, None]) -> None:
        with asyncio.Runner(loop_factory=factory) as runner:
            runner.run(main)

    return run


@pytest.fixture
def start_worker() -> StartWorker:
    return _running_worker


@pytest.fixture(scope="session")
def spec() -> JobSpec:
    facts = open_data("mnist-2nn", "")
    return make_spec(
        id=JOB,
        kind="mnist-2nn",
        data_dir="",
        data_digest=facts.digest,
        samples=facts.samples,
        held_out=facts.held_out,
        epochs=1,
        batch=64,
        learning_rate=0.1,
        momentum=0.9,
        seed=3,
    )


@asynccontextmanager
async def _running_worker(
    threads: int = 1, resources: WorkerResources | None = None
) -> AsyncGenerator[tuple[Worker, Recorder], None]:
    recorder = Recorder()
    memory = JobMemory()
    try:
        worker = await Worker.start(JOB, recorder, memory, threads, resources)
        try:
            yield worker, recorder
        finally:
            await worker.stop()
    finally:
        memory.close()


@pytest.fixture
def recorder() -> Recorder:
    return Recorder()


def compute(worker: Worker, round_number: int = 0) -> None:
    worker.send(share((0, 64), index=round_number, round_number=round_number))


async def saved_snapshot(worker: Worker, recorder: Recorder) -> Snapshot:
    """Return a snapshot of a worker's committed state."""
    count = len(recorder.all(SnapshotSaved))
    worker.send(SaveSnapshot(0))
    await recorder.until(lambda: len(recorder.all(SnapshotSaved)) > count)
    return recorder.snapshots[-1]


def buckets_of(reports: list[Report]) -> list[int]:
    return [report.bucket for report in only(reports, BucketReady)]


def freeze(worker: Worker) -> None:
    """Suspend a worker with SIGSTOP, after which only SIGKILL can terminate it."""
    os.kill(worker.pid, signal.SIGSTOP)
    os.waitid(os.P_PID, worker.pid, os.WSTOPPED | os.WNOWAIT)
