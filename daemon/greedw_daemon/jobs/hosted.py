"""One job on this node: it carries out what the machine of the job's work decides.

The node says what to do, the worker and the data plane report, and all of that is passed to the
machine (``greedw_p2p.work``), which knows regions of memory by number. Here are the bytes, the
worker's process, and the transfers.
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
    """One job; implements what its worker reports to."""

    def __init__(
        self, job: JobId, around: JobSurroundings, copies: ServedCopies, printed: Printed
    ) -> None:
        self.id = job
        self.spec: JobSpec | None = None
        self.stage = "starting the worker"
        """How far its preparation is, for people."""

        self.lacks_program = False
        """It was refused for what the machine's owner can give while the job runs."""

        self._wanted: LoadJob | None = None
        self._note = ""
        """What the job's user should know of this machine, after its name."""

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
        """A state that is to be written into the memory, and who waits for that."""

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
        """Tell whether this node has the job's memory, be there a worker or not."""
        return self._memory is not None and self._memory.is_mapped

    @property
    def memory(self) -> JobMemory | None:
        """What it holds in memory, and what is known of it; None before and after its worker."""
        return self._memory

    @property
    def progress(self) -> int:
        """Grows with what the worker reports, and while it computes no longer than it may."""
        return self._work.progress

    # -- its beginning and its end -------------------------------------------------------------

    async def start(self, kind: str) -> Worker:
        """Start the worker for a kind of job, unless it runs.

        Raises:
            WorkerError: it does not come up.
            DataSetError: programs cannot run where this machine's owner wants them to.
        """
        self._memory = self._memory or JobMemory()
        if self._worker is None or self._worker.has_ended:
            self._worker = await self._start_worker(self._memory, kind)
        return self._worker

    def preload(self, kind: str) -> None:
        """Start the worker before the job is known. What fails shows again in ``load``."""

        async def begin() -> None:
            with suppress(DataSetError, WorkerError):
                (await self.start(kind)).ask(Preload(kind))

        self._preloading = self._tasks.start(begin(), f"expect {self.id}")

    async def found(self, kind: str, data_dir: str, use: DataUse | None = None) -> DataSetFacts:
        """Start the worker for a job that a user submits here, and look at its data.

        Raises:
            WorkerError, DataSetError, JobError: it cannot be done.
        """
        worker = await self.start(kind)
        return await worker.probe_data(kind, data_dir, use)

    async def time_step(self, spec: JobSpec) -> int:
        """Return the nanoseconds that a local step of the submitted job takes here.

        Raises:
            WorkerError, DataSetError: it cannot be done.
        """
        assert self._worker is not None, "it was started"
        return await self._worker.time_step(await self._placed(spec))

    async def initialise(self, spec: JobSpec) -> StateDigest:
        """Load and compile the submitted job and make its initial state; return the digest.

        Raises:
            WorkerError, DataSetError: it cannot be done.
        """
        state = await self._prepare(spec, initialise=True)
        assert state is not None, "it was asked for"
        self.tell(ev.Loaded(state))
        return state

    async def restore(self, spec: JobSpec, digest: StateDigest, state: memoryview) -> None:
        """Load and compile a job that goes on from a checkpoint, whose state is verified.

        Its worker runs already.

        Raises:
            WorkerError, DataSetError: it cannot be done.
        """
        await self._open(spec, self._around.me.node, initialise=False)
        size = self._mapped().layout.state_bytes
        if len(state) != size:
            raise WorkerError(f"the checkpoint's state has {len(state)} bytes, the job's {size}")
        await self._put(digest, state)

    async def load(self, order: LoadJob) -> str:
        """Start the worker for a job of another node, fetch its initial state, and tell.

        Returns:
            Why it cannot be done, and the worker is gone then; empty if it is done.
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
            order = self._wanted  # its data may have come so late that the job runs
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
        """Tell the node again that the job is loaded, as soon as it is."""
        self._wanted = order
        self.tell(order)

    async def stop(self) -> None:
        """End the worker and forget its memory."""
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

    # -- what happens --------------------------------------------------------------------------

    def begin(self, order: BeginAttempt) -> None:
        """Take part in an attempt."""
        if self._memory is None:
            return  # the job is being ended
        self._notes.attempt_begins(order)
        # Nothing is sent any more of what the worker writes over.
        self._around.data_plane.make_way()
        self._close_share()
        self._exchange, self._order = None, order
        fixed_units = ceil(self._memory.fixed_cost.units)
        self.tell(ev.AttemptBegan(order, fixed_units, self._around.politeness.percent))

    def received(self, sender: MemberId, message: StealingMessage) -> None:
        """Handle what another participant says of the units of a round."""
        if self._exchange is not None:
            self._exchange.received(sender, message)

    def heard(self, report: Report) -> None:
        """Take what the worker reports."""
        if isinstance(report, StageReached):
            self.stage = report.stage.value
        if self._recorder.is_on:
            self._notes.heard(report)
        self.tell(report)

    def trained_to_end(self, report: TrainedToEnd, state: memoryview) -> None:
        """Pass on the last state, which the worker has come to by itself."""
        if self._memory is not None:
            self._around.early_results.trained(report, state, self._memory.legend)

    def said(self, text: str) -> None:
        """Take a line that the worker printed."""
        self._printed.add(self.id, text)

    def ended(self, reason: str, *, has_raised: bool) -> None:
        """Take note that the worker is gone."""
        self.tell(ev.WorkerGone(reason, has_raised))

    def tell(self, event: ev.Event) -> None:
        """Have the machine handle an event, when all that followed from those before it is done."""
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
                self._tasks.start(self._start_again(), "start the worker again")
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
                    return  # the job is being ended
                if isinstance(effect, BeginEarly) and worker.is_crowded():
                    self.tell(ev.Crowded(effect.ticket))
                    return
                if self._recorder.is_on:
                    self._notes.asked(effect)
                worker.ask(effect)

    def _join(self, effect: ev.JoinAttempt) -> None:
        """Take part in the all-reduce, with this job's memory."""
        around, memory = self._around, self._mapped()
        order = attempt_order(effect.order, around.me, memory.layout.gradient)
        regions = AttemptMemory(memory.sums[effect.own], memory.results[effect.region])
        around.data_plane.begin(order, regions, self._result_arrived if effect.follows else None)

    def _result_arrived(self, bucket: int) -> None:
        self.tell(ev.ResultBucket(bucket))

    def _close_share(self) -> None:
        """Let nobody have units of the share any more; who asks for some is still answered."""
        if self._exchange is not None:
            self._exchange.end()
            self.tell(ev.ShareClosed(self._exchange.runs))

    # -- results -------------------------------------------------------------------------------

    def finished(self, event: AttemptFinished) -> None:
        """Take note that an attempt's result is whole."""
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
        """Bring a state into the committed copy, and tell; a later order replaces this one."""
        self._installing = self._instead_of(self._installing, self._install(order))

    def keep_state(self) -> None:
        """Keep a copy of the committed state for peers."""
        if self.is_here:
            self._copies.keep(self.state, self._read)

    def copy_state(self) -> "asyncio.Future[memoryview] | None":
        """Return a copy of the committed state as it is now, when it is made."""
        return self._copies.copy(self._read) if self.is_here else None

    def content(self, digest: bytes) -> memoryview | None:
        """Return the bytes with this digest, if this job has them: its state or a result.

        They may change later on: whoever serves pieces of them asks again for each.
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
        """Return the bytes of a result, or where they are to go."""
        memory = self._mapped()
        return memory.state_result(region) if is_state else bytes_of(memory.results[region])

    def _read(self) -> tuple[memoryview, Callable[[], None]]:
        """Return the committed copy, which stays as it is until the second value is called."""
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
        """Make these bytes the committed state; the one in force stays whole until they are there.

        Waits for a worker, and goes on with the next one if it is lost meanwhile.

        Raises:
            WorkerError: there will be none any more.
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
        """Load and compile a job, on data that may have to be fetched; see ``Worker.prepare``."""
        prepare = partial(self._prepare, spec, initialise=initialise)
        return await self._around.data_sets.opened(spec, holder, prepare)

    async def _prepare(self, spec: JobSpec, *, initialise: bool) -> StateDigest | None:
        assert self._worker is not None, "it was started"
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
        """Return the spec as a worker takes it; each time, a program must be allowed here."""
        if spec.kind == PROGRAM:
            return await self._around.programs.placed(spec)
        return self._around.data_sets.placed(spec)

    async def _start_worker(self, memory: JobMemory, kind: str) -> Worker:
        equipment = self._around.equipment if kind == PROGRAM else None
        return await Worker.start(self.id, self, memory, self._around.worker_threads, equipment)

    async def _start_again(self) -> None:
        """Start another worker on the same memory."""
        assert self.spec is not None, "the job was open"
        self.stage = "starting the worker again"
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

    # -- inside ---------------------------------------------------------------------------------

    def _mapped(self) -> JobMemory:
        assert self._memory is not None, "the job was stopped"
        return self._memory

    def _instead_of(
        self, before: asyncio.Task[None] | None, work: Coroutine[Any, Any, None]
    ) -> asyncio.Task[None]:
        """Do something in the place of what was to be done before."""
        if before is not None:
            before.cancel()
        return self._tasks.start(work, f"bring what {self.id} lacks")


def refusal_of(error: DataSetError | WorkerError | PeerError) -> str:
    """Return what failed, and what to do about it."""
    match error:
        case DataSetError():
            return f"{error}. {error.hint}" if error.hint else str(error)
        case WorkerError():
            return f"{error}\n{error.detail}".strip()
        case PeerError():
            return f"its initial state could not be fetched: {error}"
