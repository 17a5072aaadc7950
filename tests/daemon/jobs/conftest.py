"""An active job with a real worker and data plane, in a fake node that records events."""

import asyncio
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, TypeVar

import numpy as np
import pytest
import uvloop
import xxhash

from greedw_daemon.configuration.data_limits import DataLimits
from greedw_daemon.data_plane.plane import DataPlane
from greedw_daemon.datasets.resolver import DataSetResolver
from greedw_daemon.jobs.job_table import JobTable
from greedw_daemon.jobs.programs import ProgramDistributor
from greedw_daemon.network.content import ContentPart
from greedw_daemon.programs.files import ProgramFiles
from greedw_daemon.store.file_store import FileStore
from greedw_daemon.system.throttle import CpuThrottle, Hours
from greedw_daemon.worker.messages import DeviceLost
from greedw_daemon.worker.resources import WorkerResources
from greedw_p2p.cluster.device_access.owner import DeviceOwner
from greedw_p2p.cluster.log.entry import EntryKind
from greedw_p2p.cluster.node.effects import ApplyResult, BeginAttempt, LoadJob
from greedw_p2p.cluster.node.events import AttemptFinished, Event, JobLoaded, StateApplied
from greedw_p2p.compute.snapshot import Snapshot
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.errors import PeerError
from greedw_p2p.ids import (
    NO_STATE,
    Ballot,
    ContentDigest,
    EntryId,
    EntryIndex,
    Incarnation,
    JobId,
    LineageId,
    MemberId,
    NodeId,
    StateDigest,
)
from greedw_p2p.loading.registry import open_data
from greedw_p2p.plan.plan import NodeUnits, Plan
from greedw_p2p.plan.view import Stripe, Tree
from greedw_p2p.wire.messages import JobExpected, StealingMessage
from tests.daemon.snapshots import file_bytes, flat_state, snapshot_of
from tests.support.specs import make_spec

ME: Final = MemberId(NodeId("0" * 32), Incarnation(1))
OTHER: Final = MemberId(NodeId("f" * 32), Incarnation(1))
HOLDER: Final = NodeId("e" * 32)
LINEAGE: Final = LineageId("ab" * 16)
BATCH: Final = 64
WAIT_S: Final = 60.0

EventT = TypeVar("EventT")
Runs = tuple[tuple[int, int], ...]


@dataclass(frozen=True)
class FakeThrottleSettings:
    share: int = 100
    share_hours: tuple[Hours, ...] | None = None
    pause_load: int | None = None


class FakeNode:
    """Fake node for a job: records events and serves content from a dictionary."""

    def __init__(self, folder: Path = Path("/nowhere")) -> None:
        self.me = ME
        self.state_dir = folder
        self.device_losses: dict[JobId, list[DeviceLost]] = {}
        self.data_limits = lambda: DataLimits(10**9, 0, 10**6)
        self.throttle = CpuThrottle(FakeThrottleSettings())
        self.worker_threads = 1
        self.worker_resources = WorkerResources()
        self.installs_packages = lambda: False
        self.device = DeviceOwner()
        self.events: list[Event] = []
        self.contents: dict[bytes, bytes] = {}
        self.sent: list[tuple[MemberId, StealingMessage]] = []
        self.announced: list[JobExpected] = []
        self.stored: dict[bytes, Snapshot] = {}
        self.fetches: list[tuple[NodeId, bytes]] = []
        self.fetch_allowed = asyncio.Event()
        self.fetch_allowed.set()
        self.data_plane = DataPlane(
            me=ME,
            dial=self._dial,
            name_of=lambda node: node[:4],
            on_finished=self._finished,
            on_aborted=self.post,
        )
        self.store = FileStore(
            folder,
            "lab-2",
            self.data_limits,
            fetch=self.fetch,
            send=lambda _to, _message, _body: None,
            peers=lambda: [HOLDER],
        )
        self.data_sets = DataSetResolver(self.store, self.fetch, self.post, is_busy=lambda: False)
        files = ProgramFiles(folder, "lab-2", lambda: False)
        self.programs = ProgramDistributor(self.store, files, self.data_sets)
        self.jobs = JobTable(self)
        self._changed = asyncio.Event()

    def post(self, event: Event) -> None:
        self.events.append(event)
        self._changed.set()

    def send_stealing_message(self, to: MemberId, message: StealingMessage) -> None:
        self.sent.append((to, message))
        self._changed.set()

    def announce(self, message: JobExpected, without: object) -> None:
        self.announced.append(message)

    def share_losses(self, message: object) -> None:
        pass

    async def fetch(
        self,
        holder: NodeId,
        digest: bytes,
        target: memoryview,
        *,
        was_available: bool = False,
        part: ContentPart | None = None,
    ) -> None:
        self.fetches.append((holder, digest))
        self._changed.set()
        await self.fetch_allowed.wait()
        content = self.contents.get(digest)
        if content is None:
            raise PeerError("it does not have it")
        if part is None:
            target[:] = content
        else:
            part.total = part.total or len(content)
            data = memoryview(content)[part.start : part.start + len(target)]
            target[: len(data)] = data

    def offer(self, spec: JobSpec, state: bytes) -> StateDigest:
        """Let the fake peers serve the snapshot of a flat state, and return its digest."""
        snapshot = snapshot_of(spec, state)
        self.contents[snapshot.state] = file_bytes(snapshot)
        return snapshot.state

    async def load_state(self, digest: StateDigest) -> Snapshot | None:
        return self.stored.get(digest)

    async def until(self, condition: Callable[[], object]) -> None:
        async with asyncio.timeout(WAIT_S):
            while not condition():
                self._changed.clear()
                await self._changed.wait()

    async def next(self, kind: type[EventT]) -> EventT:
        """Wait for an event of type ``kind``, and remove it and all earlier events."""
        await self.until(lambda: any(isinstance(event, kind) for event in self.events))
        while True:
            event = self.events.pop(0)
            if isinstance(event, kind):
                return event

    def _finished(self, finished: AttemptFinished) -> None:
        self.jobs.on_attempt_finished(finished)
        self.post(finished)

    async def _dial(self, node: NodeId, tree: int) -> asyncio.Transport:
        raise PeerError("there are no other nodes")


class JobHarness:
    """A node with one loaded job."""

    def __init__(self, node: FakeNode, spec: JobSpec) -> None:
        self.node, self.spec = node, spec
        self.jobs = node.jobs
        self.index = 1

    @property
    def active_job(self) -> Any:
        return self.jobs._loaders[self.spec.id].job  # pyright: ignore[reportPrivateUsage]

    @property
    def memory(self) -> Any:
        return self.active_job.worker.memory

    @property
    def own_sum(self) -> Any:
        return self.memory.own_sum

    @property
    def pid(self) -> int:
        return int(self.active_job.worker.process.pid)

    async def until_answered(self) -> None:
        """Wait until the worker has answered all requests."""
        while self.active_job._executor._queue.awaits_reply:  # noqa: ASYNC110 - there is no event to wait for
            await asyncio.sleep(0.001)

    def begin_attempt(
        self,
        runs: Runs,
        *,
        ballot: int = 0,
        round_number: int = 0,
        first: int = 0,
        alone: bool = True,
        kind: EntryKind = EntryKind.ROUND,
    ) -> None:
        """Start an attempt. Unless ``alone``, it has a silent participant and cannot finish."""
        participants = (ME,) if alone else (ME, OTHER)
        held = [sample for start, count in runs for sample in range(start, start + count)]
        spans = [NodeUnits(start, count, ME.node) for start, count in runs]
        if not alone:
            rest = [sample for sample in range(BATCH) if sample not in held]
            spans += [NodeUnits(sample, 1, OTHER.node) for sample in rest]
        tree = Tree((0,) * len(participants))
        plan = Plan(
            entry=EntryIndex(self.index),
            view_digest=b"",
            nodes=tuple(m.node for m in participants),
            stripes=(Stripe(1, tree, tree),),
            spans=tuple(sorted(spans, key=lambda span: span.start)),
            chunk_bytes=65_536,
            window_chunks=8,
            send_buffers=(0,) * len(participants),
            predicted_ns=0,
            bound_ns=0,
        )
        self.jobs.begin_attempt(
            BeginAttempt(
                lineage=LINEAGE,
                index=EntryIndex(self.index),
                ballot=Ballot(ballot, ME.node),
                kind=kind,
                plan=plan,
                spec=self.spec,
                round_number=round_number,
                start=first,
                stop=first + BATCH,
                participants=participants,
                links=(),
            )
        )

    def apply(self, entry_id: EntryId, digest: ContentDigest, round_number: int = 0) -> None:
        self.jobs.apply(ApplyResult(entry_id, digest, BATCH, self.spec, round_number))

    async def round(self, entry_id: EntryId) -> tuple[ContentDigest, StateDigest]:
        """Run a round on this node only, and return the digests of its result and new state."""
        self.begin_attempt(((0, BATCH),), round_number=self.index - 1)
        finished = await self.node.next(AttemptFinished)
        self.apply(entry_id, finished.digest)
        self.jobs.commit_result(entry_id)
        applied = await self.node.next(StateApplied)
        self.index += 1
        return finished.digest, applied.state

    async def state(self) -> bytes:
        """Return the committed state. The job holds a snapshot of it afterward."""
        return flat_state(self.spec, await self.active_job.snapshot_state())

    def result(self, digest: ContentDigest) -> Any:
        content = self.jobs.content(digest)
        assert content is not None
        return np.frombuffer(bytes(content), np.float32)


def digest_of(content: bytes) -> bytes:
    return xxhash.xxh3_128(content).digest()


@pytest.fixture(autouse=True)
def _fork(fork_workers: None) -> None:  # pyright: ignore[reportUnusedFunction]
    """Fork the workers: to start one takes a second of processor time."""


@pytest.fixture(scope="session")
def spec() -> JobSpec:
    facts = open_data("mnist-2nn", "")
    return make_spec(
        id=JobId("job-1"),
        kind="mnist-2nn",
        data_dir="",
        data_digest=facts.digest,
        samples=facts.samples,
        held_out=facts.held_out,
        epochs=1,
        batch=BATCH,
        learning_rate=0.1,
        momentum=0.9,
        seed=3,
    )


@asynccontextmanager
async def loaded_job(
    spec: JobSpec, state: bytes | None, folder: Path = Path("/nowhere")
) -> AsyncGenerator[JobHarness, None]:
    node = FakeNode(folder)
    try:
        digest = NO_STATE if state is None else node.offer(spec, state)
        node.jobs.load(LoadJob(spec, digest, HOLDER))
        loaded = await node.next(JobLoaded)
        assert loaded.state == digest
        yield JobHarness(node, spec)
    finally:
        await node.jobs.close()
        await node.data_plane.close()


def run(test: Coroutine[Any, Any, None]) -> None:
    uvloop.run(asyncio.wait_for(test, WAIT_S))
