"""An active job on this node: the I/O driver of the job's executor state machine.

Commands from the node and reports from the worker and the data plane are passed to the state
machine (``greedw_p2p.work``), which refers to memory regions only by number. This module performs
its effects, and owns the shared memory, the worker process and the transfers.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from math import ceil
from typing import Any

from msgspec.structs import replace

from greedw_daemon.data_plane.order import AttemptMemory, bytes_of
from greedw_daemon.jobs.attempts import attempt_order, parts_of, report_of, stretch_finished
from greedw_daemon.jobs.copies import (
    ServedCopies,
    begins_alike,
    bring_state,
    check_digest,
    content_digest_slowly,
    copy_slowly,
)
from greedw_daemon.jobs.exchange import Exchange
from greedw_daemon.jobs.notes import WorkNotes
from greedw_daemon.jobs.printed import Printed
from greedw_daemon.jobs.surroundings import JobSurroundings
from greedw_daemon.system.log_setup import get_logger
from greedw_daemon.system.tasks import TaskSet
from greedw_daemon.worker.hosting.host import Worker
from greedw_daemon.worker.hosting.job_memory import JobMemory
from greedw_daemon.worker.messages import Preload, TrainedToEnd
from greedw_p2p.errors import DataSetError, PeerError, WorkerError
from greedw_p2p.ids import NO_STATE, JobId, MemberId, NodeId, StateDigest
from greedw_p2p.jobs.job import DataSetFacts, DataUse
from greedw_p2p.jobs.kinds import PROGRAM
from greedw_p2p.jobs.spec import JobSpec
from greedw_p2p.node.effects import BeginAttempt, InstallState, LoadJob
from greedw_p2p.node.events import (
    AttemptFinished,
    JobLoaded,
    ResultFetched,
    ResultNotFetched,
    StateApplied,
    StateInstalled,
    StateNotInstalled,
    WorkerFailed,
    WorkerLost,
)
from greedw_p2p.wire.messages import StealingMessage
from greedw_p2p.work import events as ev
from greedw_p2p.work.job_work import JobWork, WorkerState
from greedw_p2p.work.requests import BeginEarly, Report, StageReached

LOST = "the worker of this node was lost"

log = get_logger()


class HostedJob:
    """A job that is loading or running on this node. Receives its worker's reports."""

    def __init__(
        self, job: JobId, around: JobSurroundings, copies: ServedCopies, printed: Printed
    ) -> None:
        self.id = job
        self.spec: JobSpec | None = None
        self.stage = "starting the worker"
        """Human-readable stage of the job's preparation."""

        self.lacks_program = False
        """Whether the job's program is still missing, for example for lack of program permission,
        which the machine's owner can grant while the job runs."""

        self._wanted: LoadJob | None = None
        self._note = ""
        """Warning about this machine for the job's user, displayed after the machine's name."""

        self._around = around
        self._copies = copies
        self._printed = printed
        self._recorder = around.data_plane.recorder
        self._notes = WorkNotes(self._recorder)
        self._work = JobWork(job, around.me.node)
        self._events: deque[ev.Event] = deque()
        self._memory: JobMemory | None = None
        self._worker: Worker | None = None
        self._exchange: Exchange | None = None
        self._order: BeginAttempt | None = None
        self._brought: tuple[memoryview, asyncio.Future[None]] | None = None
        """A state waiting to be copied into shared memory, and the future that signals completion.
        """

        self._preloading: asyncio.Task[None] | None = None
        self._installing: asyncio.Task[None] | None = None
        self._writing: asyncio.Task[None] | None = None
        self._fetching: asyncio.Task[None] | None = None
        self._tasks = TaskSet()

    @property
    def state(self) -> StateDigest:
        """Digest of the committed state; empty until it is known."""
        return self._work.state or NO_STATE

    @property
    def is_here(self) -> bool:
        """Whether the job's shared memory is mapped, with or without a running worker."""
        return self._memory is not None and self._memory.is_mapped

    @property
    def memory(self) -> JobMemory | None:
        """The job's shared memory and its layout; None before ``start`` and after ``stop``."""
        return self._memory

    @property
    def progress(self) -> int:
        """Progress counter.

        It grows with worker reports and during computations not yet overdue.
        """
        return self._work.progress

    # -- start and stop ------------------------------------------------------------------------

    async def start(self, kind: str) -> Worker:
        """Start a worker for the given job kind, unless one is running.

        Raises:
            WorkerError: the worker does not start.
            DataSetError: the Python environment configured for programs lacks this greedw version.
        """
        self._memory = self._memory or JobMemory()
        if self._worker is None or self._worker.has_ended:
            self._worker = await self._start_worker(self._memory, kind)
        return self._worker

    def preload(self, kind: str) -> None:
        """Start the worker before the spec is known. Errors are ignored and recur in ``load``."""

        async def begin() -> None:
            with suppress(DataSetError, WorkerError):
                (await self.start(kind)).ask(Preload(kind))

        self._preloading = self._tasks.start(begin(), f"prestart {self.id}")

    async def found(self, kind: str, data_dir: str, use: DataUse | None = None) -> DataSetFacts:
        """Start the worker for a job submitted on this node, and probe the job's data.

        Raises:
            WorkerError, DataSetError, JobError: the worker fails, or the data is unusable.
        """
        worker = await self.start(kind)
        return await worker.probe_data(kind, data_dir, use)

    async def time_step(self, spec: JobSpec) -> int:
        """Return the duration of one local step of the submitted job, in nanoseconds.

        Raises:
            WorkerError, DataSetError: the worker fails, or the job cannot be loaded.
        """
        assert self._worker is not None, "the worker was started"
        return await self._worker.time_step(await self._placed(spec))

    async def initialise(self, spec: JobSpec) -> StateDigest:
        """Load and compile the submitted job, create its initial state and return the digest.

        Raises:
            WorkerError, DataSetError: the worker fails, or the job cannot be loaded.
        """
        state = await self._prepare(spec, initialise=True)
        assert state is not None, "initialization was requested"
        self.tell(ev.Loaded(state))
        return state

    async def restore(self, spec: JobSpec, digest: StateDigest, state: memoryview) -> None:
        """Load and compile a resumed job, and install the verified state of its checkpoint.

        The worker must already be running.

        Raises:
            WorkerError, DataSetError: the job cannot be loaded, or the state has the wrong size.
        """
        await self._open(spec, self._around.me.node, initialise=False)
        size = self._mapped().layout.state_bytes
        if len(state) != size:
            raise WorkerError(
                f"the checkpoint's state has {len(state)} bytes, but the job needs {size}"
            )
        await self._put(digest, state)

    async def load(self, order: LoadJob) -> str:
        """Load a job submitted elsewhere, obtain its initial state, and notify the node.

        Returns:
            An empty string on success. Otherwise the reason for the refusal; the worker is then
                stopped.
        """
        self._wanted, spec = order, order.spec
        try:
            if spec.kind == PROGRAM:
                self.lacks_program = True
                await self._around.programs.bring(spec, order.holder)
                self.lacks_program = False
            if self._preloading is not None:
                await self._preloading
            await self.start(spec.kind)
            made = await self._open(spec, order.holder, initialise=begins_alike(order))
            order = self._wanted  # the job may have started while its data was being fetched
            if order.state not in {NO_STATE, made}:
                state, _ = await self._bring(order.state, order.holder)
                await self._put(order.state, state)
        except (DataSetError, WorkerError, PeerError) as error:
            refusal = refusal_of(error)
            if self.lacks_program and isinstance(error, DataSetError):
                unchecked = f"{error}, so packages and data were not checked yet"
                refusal = refusal_of(DataSetError(unchecked, hint=error.hint))
        else:
            if order.state in {NO_STATE, made}:
                self.tell(ev.Loaded(order.state))
            self.tell(order)
            return ""
        await self.stop()
        return refusal

    def load_again(self, order: LoadJob) -> None:
        """Handle a repeated load request: notify the node again as soon as the job is loaded."""
        self._wanted = order
        self.tell(order)

    async def stop(self) -> None:
        """Stop the worker and release the shared memory."""
        self._around.data_sets.withdraw(self.id)
        if self._exchange is not None:
            self._exchange.end()
        await self._tasks.close()
        worker, self._worker = self._worker, None
        memory, self._memory = self._memory, None
        try:
            if worker is not None:
                await worker.stop()
        finally:
            if memory is not None:
                memory.close()

    # -- events --------------------------------------------------------------------------------

    def begin(self, order: BeginAttempt) -> None:
        """Take part in an attempt."""
        if self._memory is None:
            return  # the job is being stopped
        self._notes.attempt_begins(order)
        # Stop sending from the buffers that the worker is about to overwrite.
        self._around.data_plane.make_way()
        self._close_share()
        self._exchange, self._order = None, order
        fixed_units = ceil(self._memory.fixed_cost.units)
        self.tell(ev.AttemptBegan(order, fixed_units, self._around.politeness.percent))

    def received(self, sender: MemberId, message: StealingMessage) -> None:
        """Handle a work-stealing message from another participant."""
        if self._exchange is not None:
            self._exchange.received(sender, message)

    def heard(self, report: Report) -> None:
        """Handle a report from the worker."""
        if isinstance(report, StageReached):
            self.stage = report.stage.value
        if self._recorder.is_on:
            self._notes.heard(report)
        self.tell(report)

    def trained_to_end(self, report: TrainedToEnd, state: memoryview) -> None:
        """Forward the final state of a solo run as the job's provisional result."""
        if self._memory is not None:
            self._around.early_results.trained(report, state, self._memory.legend)

    def said(self, text: str) -> None:
        """Store a line that the worker printed."""
        self._printed.add(self.id, text)

    def ended(self, reason: str, *, has_raised: bool) -> None:
        """Handle the exit of the worker."""
        self.tell(ev.WorkerGone(reason, has_raised))

    def tell(self, event: ev.Event) -> None:
        """Pass an event to the state machine, after the effects of all earlier events."""
        if self._memory is None:
            return  # the job was stopped
        events = self._events
        events.append(event)
        if len(events) > 1:
            return
        while events:
            try:
                for effect in self._work.handle(events[0]):
                    self._perform(effect)
            finally:
                events.popleft()

    def _perform(self, effect: ev.Effect) -> None:
        plane, worker = self._around.data_plane, self._worker
        match effect:
            case ev.OwnReady(bucket):
                if self._order is not None:
                    plane.own_bucket_ready(self._order.index, self._order.ballot, bucket)
            case ev.JoinAttempt():
                self._join(effect)
            case ev.AddOwnSums(order=order):
                me, cost = self._around.me, self._mapped().fixed_cost
                report = report_of(self._around, effect, cost)
                parts, tally = parts_of(me, effect), effect.figures.tally
                plane.own_finished(order.index, order.ballot, parts, tally, report, order.links)
            case ev.OwnLost(order):
                plane.own_failed(order.index, order.ballot, LOST)
            case ev.StretchEnded():
                self._around.post(stretch_finished(self._around, effect, self._mapped().fixed_cost))
            case ev.OfferShare():
                self._exchange = Exchange(self._around, effect, self._mapped())
            case ev.CloseShare():
                self._close_share()
            case ev.FetchInto():
                self._fetching = self._instead_of(self._fetching, self._fetch(effect))
            case ev.WriteCopy():
                self._writing = self._instead_of(self._writing, self._write(effect))
            case ev.Installed():
                if self._brought is not None and not self._brought[1].done():
                    self._brought[1].set_result(None)
            case ev.StartWorker():
                self._tasks.start(self._start_again(), "restart the worker")
            case ev.EndWorker(reason):
                if worker is not None:
                    worker.end(reason)
            case WorkerFailed(reason=reason):
                self._around.post(effect)
                if self._brought is not None and not self._brought[1].done():
                    self._brought[1].set_exception(WorkerError(reason))
            case StateApplied():
                self._notes.applied()
                self._around.post(effect)
            case JobLoaded():
                self._around.post(
                    replace(effect, note=self._note, round_us=self._mapped().round_us)
                )
            case ResultFetched() | ResultNotFetched() | WorkerLost():
                self._around.post(effect)
            case _:
                if worker is None:
                    return  # the job is being stopped
                if isinstance(effect, BeginEarly) and worker.is_crowded():
                    self.tell(ev.Crowded(effect.ticket))
                    return
                if self._recorder.is_on:
                    self._notes.asked(effect)
                worker.ask(effect)

    def _join(self, effect: ev.JoinAttempt) -> None:
        """Join the all-reduce, using this job's shared memory as its buffers."""
        around, memory = self._around, self._mapped()
        order = attempt_order(effect.order, around.me, memory.layout.gradient)
        regions = AttemptMemory(memory.sums[effect.own], memory.results[effect.region])
        around.data_plane.begin(order, regions, self._result_arrived if effect.follows else None)

    def _result_arrived(self, bucket: int) -> None:
        self.tell(ev.ResultBucket(bucket))

    def _close_share(self) -> None:
        """Stop giving away units of the share. Steal requests are still answered."""
        if self._exchange is not None:
            self._exchange.end()
            self.tell(ev.ShareClosed(self._exchange.runs))

    # -- results -------------------------------------------------------------------------------

    def finished(self, event: AttemptFinished) -> None:
        """Handle the completion of an attempt's result."""
        self._notes.attempt_finished(event)
        self.tell(event)

    async def _fetch(self, effect: ev.FetchInto) -> None:
        order = effect.order
        target = self._result(effect.region, is_state=order.is_state)
        self._notes.fetch_begins(order)
        try:
            await self._around.fetch(order.holder, order.digest, target, has_had=order.is_state)
            check_digest(await content_digest_slowly(target), order.digest)
        except PeerError as error:
            where = order.index, order.digest, order.holder
            self.tell(ResultNotFetched(*where, str(error)))
        else:
            self._notes.fetched(order, len(target))
            self.tell(ResultFetched(order.index, order.digest))

    # -- states and content ---------------------------------------------------------------------

    def install(self, order: InstallState) -> None:
        """Install a state as the committed copy and notify the node. Cancels an earlier install."""
        self._installing = self._instead_of(self._installing, self._install(order))

    def keep_state(self) -> None:
        """Cache a copy of the committed state for peers."""
        if self.is_here:
            self._copies.keep(self.state, self._read)

    def copy_state(self) -> "asyncio.Future[memoryview] | None":
        """Return a future for a copy of the current committed state; None without memory."""
        return self._copies.copy(self._read) if self.is_here else None

    def content(self, digest: bytes) -> memoryview | None:
        """Return the job's state or result with this digest, or None.

        The bytes may be overwritten later, so a caller that serves pieces must call this for each
        piece.
        """
        if not self.is_here or not digest:
            return None
        if digest == self.state:
            return self._copies.keep(self.state, self._read)
        region = self._work.region_of(digest)
        if region is None:
            return None
        return self._result(region, is_state=self._work.holds_state(region)).toreadonly()

    def _result(self, region: int, *, is_state: bool) -> memoryview:
        """Return the writable buffer of a result region."""
        memory = self._mapped()
        return memory.state_result(region) if is_state else bytes_of(memory.results[region])

    def _read(self) -> tuple[memoryview, Callable[[], None]]:
        """Pin the committed copy and return it with a callback that unpins it."""
        copy = self._work.copy
        self.tell(ev.ReadBegan(copy))
        return self._mapped().state(copy).toreadonly(), lambda: self.tell(ev.ReadEnded(copy))

    async def _install(self, order: InstallState) -> None:
        try:
            state, elapsed_us = await self._bring(order.state, order.holder)
            await self._put(order.state, state)
        except (PeerError, WorkerError) as error:
            where = (order.state, order.holder)
            self._around.post(StateNotInstalled(self.id, *where, str(error)))
        else:
            self._around.post(StateInstalled(self.id, order.state, elapsed_us))

    async def _bring(self, digest: StateDigest, holder: NodeId) -> tuple[memoryview, int]:
        size = self._mapped().layout.state_bytes
        return await bring_state(self._around, self._copies, digest, holder, size)

    async def _put(self, digest: StateDigest, state: memoryview) -> None:
        """Commit these bytes as the state. The current state stays intact until they are copied.

        Waits for a worker, and continues with its replacement if the worker is lost.

        Raises:
            WorkerError: the worker has failed permanently.
        """
        if self._work.worker is WorkerState.FAILED:
            raise WorkerError(f"the worker of job {self.id} has failed")
        brought = self._brought = state, asyncio.get_running_loop().create_future()
        try:
            self.tell(ev.StateBrought(digest))
            await brought[1]
        finally:
            if self._brought is brought:
                self._brought = None

    async def _write(self, effect: ev.WriteCopy) -> None:
        if self._brought is not None:
            await copy_slowly(self._mapped().state(effect.copy), self._brought[0])
            self.tell(ev.CopyWritten(effect.state))

    # -- the worker -----------------------------------------------------------------------------

    async def _open(self, spec: JobSpec, holder: NodeId, *, initialise: bool) -> StateDigest | None:
        """Load and compile a job, fetching its data if needed; see ``Worker.prepare``."""
        prepare = partial(self._prepare, spec, initialise=initialise)
        return await self._around.data_sets.opened(spec, holder, prepare)

    async def _prepare(self, spec: JobSpec, *, initialise: bool) -> StateDigest | None:
        assert self._worker is not None, "the worker was started"
        self.spec = spec
        state = await self._worker.prepare(await self._placed(spec), initialise=initialise)
        self._note = self._worker.note
        if self._note:
            log.warning("this machine differs", job=self.id, text=self._note)
        self._around.data_sets.offer(spec)
        self._opened(spec, self._work.copy)
        return state

    def _opened(self, spec: JobSpec, copy: int) -> None:
        memory = self._mapped()
        self.tell(ev.Opened(spec, len(memory.results), copy, memory.begins_early, memory.round_us))

    async def _placed(self, spec: JobSpec) -> JobSpec:
        """Return the spec for a local worker. Each call checks the program permission."""
        if spec.kind == PROGRAM:
            return await self._around.programs.placed(spec)
        return self._around.data_sets.placed(spec)

    async def _start_worker(self, memory: JobMemory, kind: str) -> Worker:
        equipment = self._around.equipment if kind == PROGRAM else None
        return await Worker.start(self.id, self, memory, self._around.worker_threads, equipment)

    async def _start_again(self) -> None:
        """Start a replacement worker on the same shared memory."""
        assert self.spec is not None, "the job was open"
        self.stage = "restarting the worker"
        self._worker = None
        try:
            self._worker = await self._start_worker(self._mapped(), self.spec.kind)
            copy = self._work.copy
            await self._worker.resume(await self._placed(self.spec), copy)
        except DataSetError as error:
            self.tell(ev.WorkerGone(refusal_of(error), for_good=True))
        except WorkerError as error:
            has_raised = self._worker is not None and self._worker.has_raised
            self.tell(ev.WorkerGone(refusal_of(error), has_raised))
        else:
            self._opened(self.spec, copy)

    # -- internals ------------------------------------------------------------------------------

    def _mapped(self) -> JobMemory:
        assert self._memory is not None, "the job was stopped"
        return self._memory

    def _instead_of(
        self, before: asyncio.Task[None] | None, work: Coroutine[Any, Any, None]
    ) -> asyncio.Task[None]:
        """Cancel the task ``before``, if any, and start ``work`` in its place."""
        if before is not None:
            before.cancel()
        return self._tasks.start(work, f"transfer for {self.id}")


def refusal_of(error: DataSetError | WorkerError | PeerError) -> str:
    """Return the reason for refusing a job: the error with its hint or details."""
    match error:
        case DataSetError():
            return f"{error}. {error.hint}" if error.hint else str(error)
        case WorkerError():
            return f"{error}\n{error.detail}".strip()
        case PeerError():
            return f"its initial state could not be fetched: {error}"
