"""This node's job table: the running job, one that may be starting, and any ending."""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection
from functools import partial
from typing import Any, Final

import msgspec

from greedw_daemon.jobs.copies import ServedCopies, bring_state
from greedw_daemon.jobs.expected import ExpectedJob
from greedw_daemon.jobs.hosted import HostedJob
from greedw_daemon.jobs.order import AllReduceOrder, JobOrder, PageRankOrder
from greedw_daemon.jobs.printed import Printed
from greedw_daemon.jobs.resumption import new_job_id
from greedw_daemon.jobs.surroundings import JobSurroundings
from greedw_daemon.system.log_setup import get_logger
from greedw_daemon.system.tasks import TaskSet
from greedw_daemon.worker.hosting.job_memory import JobMemory
from greedw_daemon.worker.shared_memory import Regions, available_bytes
from greedw_p2p.errors import DaemonError, DataSetError, Exit, JobError, PeerError, WorkerError
from greedw_p2p.ids import EntryId, JobId, MemberId, StateDigest
from greedw_p2p.jobs.kinds import ALLREDUCE, PROGRAM
from greedw_p2p.jobs.legend import Guess
from greedw_p2p.jobs.registry import layout_of
from greedw_p2p.jobs.spec import JobSpec
from greedw_p2p.limits import MIB
from greedw_p2p.models.text_settings import TextUse
from greedw_p2p.node.effects import (
    ApplyResult,
    BeginAttempt,
    EndStretch,
    FetchResult,
    FlipState,
    InstallState,
    LoadJob,
)
from greedw_p2p.node.events import (
    AttemptFinished,
    JobMayLoad,
    JobRefused,
    ResultNotFetched,
    StateInstalled,
    StateNotInstalled,
    WorkerFailed,
)
from greedw_p2p.node.status import JobStatus
from greedw_p2p.wire.messages import JobExpected, StealingMessage
from greedw_p2p.work.events import TimePassed

HOSTED_MAX: Final = 4
"""Maximum number of workers at a time."""

LINES_TOLD: Final = 20
"""Number of trailing output lines shown when a program is refused."""

LOOK_AGAIN_S: Final = 2.0
"""Interval at which a refused program is checked again while its job runs."""

log = get_logger()


class JobHosts:
    """Table of the jobs that have a worker on this node, by job id."""

    def __init__(self, around: JobSurroundings) -> None:
        self._around = around
        self._jobs: dict[JobId, HostedJob] = {}
        self._kinds: dict[JobId, str] = {}
        self._loading: dict[JobId, asyncio.Task[None]] = {}
        self._preparing: dict[JobId, tuple[asyncio.Timeout, asyncio.Event]] = {}
        """Jobs that a user's command is preparing, each with a timeout that cancels the preparation
        and an event that is set when the preparation has ended."""

        self._ending: set[JobId] = set()
        self._lacking: dict[JobId, asyncio.Task[None]] = {}
        """Recheck tasks of running jobs that were refused because the program or the permission to
        run it was missing. Either may still arrive."""

        self._awaited: dict[JobId, LoadJob] = {}
        """Load requests for jobs whose previous worker is still shutting down."""

        self._last: tuple[JobId, asyncio.Task[None]] | None = None
        """Id of an ended job, and the task that fetches its final state."""

        self.about: tuple[str, ...] = ()
        """Lines that describe the data of the newest job submitted on this node."""

        self._legend_before: tuple[JobId, str] | None = None
        """Labels and vocabulary of the job that was unloaded last, whose final state may still be
        in transit to this node."""

        self.guesses: Final[dict[JobId, Guess]] = {}
        """Majority-class baselines of ended jobs, where known."""

        self._progress_before = 0
        self._acting: JobId | None = None
        self._copies = ServedCopies(around.load_state)
        self._printed = Printed()
        self._expected = ExpectedJob()
        self._tasks = TaskSet()

    # -- job lifecycle ----------------------------------------------------------------------------

    async def found(
        self,
        order: JobOrder | PageRankOrder,
        choose: Callable[[JobOrder, JobSpec, int], Awaitable[JobOrder]] | None = None,
        fit: Callable[[JobSpec], JobSpec] = lambda spec: spec,
    ) -> tuple[JobSpec, StateDigest]:
        """Prepare a job submitted on this node: its worker, data, code and initial state.

        Args:
            order: the user's job request.
            choose: selects the number of local steps per round, or none. It receives the request, a
                spec with one local step per round, and the duration of a step in nanoseconds.
            fit: adapts the spec to the members' memory.

        Raises:
            DaemonError: preparation failed; the job has been discarded.
        """
        job, data_dir = new_job_id(order.name), order.data_dir
        without = order.without if isinstance(order, JobOrder) else ()
        async with self._hosting(job, order.kind, without) as hosted:
            if isinstance(order, JobOrder) and order.program:
                order, data_dir = await self._around.programs.own(order)
            facts = await hosted.found(order.kind, data_dir, order.data_use())
            self.about = facts.about
            spec = order.spec(job, facts)
            if isinstance(order, JobOrder) and order.local_steps == 0 and choose is not None:
                chosen = await choose(order, spec, await hosted.time_step(spec))
                spec = chosen.spec(job, facts)
            spec = fit(spec)
            return spec, await hosted.initialise(spec)

    async def found_all_reduce(
        self, order: AllReduceOrder, units: int
    ) -> tuple[JobSpec, StateDigest]:
        """Prepare an all-reduce submitted on this node: its worker, code and memory.

        Raises:
            DaemonError: preparation failed; the job has been discarded.
        """
        spec = order.spec(new_job_id(ALLREDUCE), units)
        async with self._hosting(spec.id, spec.kind) as hosted:
            await hosted.start(spec.kind)
            return spec, await hosted.initialise(spec)

    async def resume(self, spec: JobSpec, digest: StateDigest, state: bytearray) -> JobSpec:
        """Prepare a job that resumes from a checkpoint: its worker, data and code.

        Returns:
            The spec, adjusted for the remaining rounds, which in a text job may touch more words.

        Raises:
            DaemonError: preparation failed; the job has been discarded.
        """
        async with self._hosting(spec.id, spec.kind, spec.without) as hosted:
            text = spec.text
            if spec.kind == PROGRAM:
                await self._around.programs.bring(spec, self._around.me.node)
            if text is None:
                await hosted.start(spec.kind)
            else:
                is_static = text.touched == 0
                use = TextUse(spec.epochs, spec.batch, spec.seed, is_static=is_static)
                worker, me = await hosted.start(spec.kind), self._around.me.node
                probe = partial(worker.probe_data, spec.kind, use=use)
                found = (await self._around.data_sets.look(spec, me, probe)).text
                touched = 0 if found is None else found.touched
                text = msgspec.structs.replace(text, touched=touched)
                spec = msgspec.structs.replace(spec, text=text)
            await hosted.restore(spec, digest, memoryview(state))
            return spec

    async def stop_preparing(self, job: JobId) -> bool:
        """Cancel a job that is still being prepared; return False if there is no such job."""
        if job not in self._preparing:
            return False
        limit, ended = self._preparing[job]
        if limit.when() is None:
            limit.reschedule(0)
        await ended.wait()
        return True

    def round_us(self, job: JobId) -> int:
        """Return the time this machine needs for a whole round of a job, or 0 if unknown."""
        memory = self._memory_of(job)
        return 0 if memory is None else memory.round_us

    def free_mib(self) -> int:
        """Return the memory available to a new job, including what current jobs will free."""
        memories = (hosted.memory for hosted in self._jobs.values())
        held = sum(Regions.of(m.layout).total for m in memories if m is not None and m.is_mapped)
        return (available_bytes() + held) // MIB

    def expect(self, message: JobExpected) -> None:
        """Prestart a worker for a job that another node is about to submit, or cancel it."""
        if not message.kind:
            self._expected.forget(message.job)
        elif self._jobs.keys() <= self._ending:
            self._expected.expect(self._new(message.job), message.kind)

    def end_stretch(self, order: EndStretch) -> None:
        """Ask a job's worker to end its solo segment early."""
        if order.job in self._jobs:
            self._jobs[order.job].tell(order)

    def load(self, order: LoadJob) -> None:
        """Load a job submitted on another node. A loaded job reports its readiness again."""
        job = order.spec.id
        self._look_no_more(job)
        if job in self._ending:
            self._awaited[job] = order  # the node would not repeat the request for a long time
            return
        known = self._jobs.get(job)
        if known is not None:
            known.load_again(order)
            return
        if len(self._jobs) >= HOSTED_MAX:
            self._around.post(JobRefused(job, "too many jobs are starting or ending here"))
            return
        hosted = self._jobs[job] = self._expected.take(job, order.spec.kind) or self._new(job)
        self._loading[job] = self._tasks.start(self._load(hosted, order), f"load {job}")

    def unload(self, job: JobId) -> None:
        """Stop a job's worker in the background, and cancel any fetch of its final state."""
        self._awaited.pop(job, None)
        if self._last is not None and self._last[0] == job:
            self._last[1].cancel()
        self._look_no_more(job)
        if job in self._jobs and job not in self._ending:
            self._ending.add(job)
            self._tasks.start(self.discard(job), f"unload {job}")

    async def discard(self, job: JobId) -> None:
        """Stop a job's worker and wait until it has exited."""
        self._ending.add(job)
        loading = self._loading.pop(job, None)
        if loading is not None:
            loading.cancel()
            await asyncio.wait((loading,))
        hosted = self._jobs.get(job)
        if hosted is not None:
            if hosted.memory is not None and hosted.memory.legend:
                self._legend_before = job, hosted.memory.legend
            if (guess := self.guess_of(job)) is not None:
                self.guesses[job] = guess
            await hosted.stop()
        if hosted is not None and self._jobs.get(job) is hosted:
            del self._jobs[job]
            self._progress_before += hosted.progress
        if self._kinds.pop(job, None) is not None:
            self._around.announce(JobExpected(job, ""), ())
        self._ending.discard(job)
        awaited = self._awaited.pop(job, None)
        if awaited is not None:
            self.load(awaited)

    async def close(self) -> None:
        """Stop all workers."""
        await self._tasks.close()
        await self._expected.close()
        await asyncio.gather(*(hosted.stop() for hosted in self._jobs.values()))
        self._jobs.clear()
        await self._copies.close()

    def tick(self, elapsed_us: int) -> None:
        """Advance the timers that replace hung workers and expire unused state copies."""
        for hosted in self._jobs.values():
            hosted.tell(TimePassed(elapsed_us))
        self._copies.expire()
        self._expected.tick(elapsed_us)
        self._around.data_sets.tick(elapsed_us)

    @property
    def progress(self) -> int:
        """Monotonic counter that increases while this node's workers make progress."""
        return self._progress_before + sum(hosted.progress for hosted in self._jobs.values())

    # -- attempts ----------------------------------------------------------------------------------

    def begin(self, order: BeginAttempt) -> None:
        """Take part in an attempt."""
        hosted = self._acting_job(order.spec.id)
        if hosted is not None:
            hosted.begin(order)

    def received(self, sender: MemberId, message: StealingMessage) -> None:
        """Handle a work-stealing message from another participant of the running round."""
        for hosted in self._jobs.values():
            hosted.received(sender, message)

    def fetch_result(self, order: FetchResult) -> None:
        """Fetch the bytes of a result for the running job."""
        here = [hosted for hosted in self._jobs.values() if hosted.is_here]
        hosted = next((hosted for hosted in here if hosted.id == self._acting), None)
        if hosted is None and here:
            hosted = here[-1]
        if hosted is not None:
            hosted.tell(order)
            return
        where = (order.index, order.digest, order.holder)
        self._around.post(ResultNotFetched(*where, "no job is loaded here"))

    def apply(self, order: ApplyResult) -> None:
        """Apply an entry's result to compute the next state."""
        hosted = self._acting_job(order.spec.id)
        if hosted is not None:
            hosted.tell(order)

    def flip(self, entry_id: EntryId) -> None:
        """Make the state after an entry the current one."""
        for hosted in self._jobs.values():
            hosted.tell(FlipState(entry_id))

    def note_result(self, finished: AttemptFinished) -> None:
        """Record that an attempt's result is complete."""
        for hosted in self._jobs.values():
            hosted.finished(finished)

    # -- states and content ------------------------------------------------------------------------

    def install(self, order: InstallState) -> None:
        """Install a state as its job's committed copy, or cache an ended job's final state."""
        if order.is_last:
            if self._last is not None:
                self._last[1].cancel()
            bringing = self._tasks.start(
                self._bring_last(order), f"fetch the final state of {order.spec.id}"
            )
            self._last = order.spec.id, bringing
            return
        hosted = self._jobs.get(order.spec.id)
        if hosted is None or not hosted.is_here:
            where = (order.spec.id, order.state, order.holder)
            self._around.post(StateNotInstalled(*where, "the job is not loaded here"))
            return
        self._acting = order.spec.id
        hosted.install(order)

    def keep_state(self, digest: StateDigest) -> None:
        """Cache a copy of a committed state for as long as peers keep fetching it."""
        if not digest:
            return
        hosted = self._holder_of(digest)
        if hosted is None:
            self._copies.keep_stored(digest)
        else:
            hosted.keep_state()

    def copy_state(self, digest: StateDigest) -> "asyncio.Future[memoryview] | None":
        """Return a future for a copy of a committed state, or None if it is not in memory."""
        hosted = self._holder_of(digest)
        if hosted is not None:
            return hosted.copy_state()
        kept = self._copies.find(digest)
        if kept is None:
            return None
        whole: asyncio.Future[memoryview] = asyncio.get_running_loop().create_future()
        whole.set_result(kept)  # the job has ended, so the state cannot change
        return whole

    def content(self, digest: bytes) -> memoryview | None:
        """Return a view of the content with a digest, or None. The bytes may change later."""
        kept = self._copies.find(digest)
        if kept is not None:
            return kept
        found = (hosted.content(digest) for hosted in self._jobs.values())
        return next((content for content in found if content is not None), None)

    def legend_of(self, job: JobId) -> str:
        """Return a job's encoded labels and vocabulary; empty if they are not in memory."""
        memory, before = self._memory_of(job), self._legend_before
        if memory is not None and memory.legend:
            return memory.legend
        return before[1] if before is not None and before[0] == job else ""

    # -- status -----------------------------------------------------------------------------------

    def guess_of(self, job: JobId) -> Guess | None:
        """Return a job's majority-class baseline, or None if it is unknown."""
        memory = self._memory_of(job)
        return self.guesses.get(job) if memory is None or memory.guess is None else memory.guess

    def printed(self, job: JobId, after: int) -> dict[str, Any]:
        """Return a program's output on this node after a line number, and whether it ended."""
        return self._printed.after(job, after) | {"ended": job not in self._jobs}

    def preparing(self, listed: set[str]) -> list[dict[str, Any]]:
        """Return status entries for the jobs that are being prepared and not in ``listed``."""
        return [
            _preparing(hosted, self._kinds[hosted.id])
            for hosted in self._jobs.values()
            if hosted.id not in listed and hosted.id in self._kinds
        ]

    # -- internals --------------------------------------------------------------------------------

    @contextlib.asynccontextmanager
    async def _hosting(
        self, job: JobId, kind: str, without: Collection[str] = ()
    ) -> AsyncGenerator[HostedJob]:
        """Register a job while a user's command prepares it; discard the job on failure."""
        if len(self._jobs) >= HOSTED_MAX:
            raise DaemonError(
                "too many jobs are starting or ending on this node",
                hint="try again in a few seconds; greedw jobs lists them",
                exit_code=Exit.REFUSED,
            )
        hosted = self._jobs[job] = self._new(job)
        self._kinds[job] = kind
        self._around.announce(JobExpected(job, kind), without)
        limit, ended = asyncio.timeout(None), asyncio.Event()
        try:
            async with limit:
                self._preparing[job] = limit, ended
                try:
                    yield hosted
                finally:
                    del self._preparing[job]
                if limit.when() is not None:
                    raise TimeoutError  # noqa: TRY301 - stopped just as preparation ended
        except BaseException as error:
            await self.discard(job)
            if isinstance(error, TimeoutError) and limit.when() is not None:
                raise DaemonError(f"job {job} was stopped by a user before it began") from None
            if isinstance(error, DataSetError):
                told = f"{error}{self._printed_before(job)}"
                raise DaemonError(told, hint=error.hint, exit_code=Exit.INCOMPATIBLE) from error
            if isinstance(error, WorkerError):
                raise DaemonError(str(error), hint=error.detail) from error
            if isinstance(error, JobError):
                raise DaemonError(str(error)) from error
            raise
        finally:
            ended.set()

    def _printed_before(self, job: JobId) -> str:
        """Return the last output of a program that failed to start, for the error message.

        No client follows the job's output yet, so the user would not see it otherwise.
        """
        lines = self._printed.after(job, 0)["lines"][-LINES_TOLD:]
        return "\n".join(["\nIt had printed:", *lines]) if lines else ""

    def _memory_of(self, job: JobId) -> JobMemory | None:
        hosted = self._jobs.get(job)
        return None if hosted is None else hosted.memory

    def _new(self, job: JobId) -> HostedJob:
        return HostedJob(job, self._around, self._copies, self._printed)

    async def _load(self, hosted: HostedJob, order: LoadJob) -> None:
        refusal = await hosted.load(order)
        self._loading.pop(hosted.id, None)
        if not refusal:
            return
        self._jobs.pop(hosted.id, None)
        if hosted.lacks_program:
            work = self._look_again(order)
            self._lacking[hosted.id] = self._tasks.start(work, f"recheck {hosted.id}")
        self._around.post(
            JobRefused(hosted.id, refusal)
        )  # the node unloads it unless it is running

    async def _bring_last(self, order: InstallState) -> None:
        """Fetch the final state of a job that has no local worker, and report the outcome."""
        where = order.spec.id, order.state, order.holder
        try:
            size = layout_of(order.spec).state_bytes
            brought = await bring_state(self._around, self._copies, order.state, order.holder, size)
        except (JobError, PeerError) as error:
            self._around.post(StateNotInstalled(*where, str(error)))
        else:
            self._copies.hold(order.state, brought[0])
            self._around.post(StateInstalled(order.spec.id, order.state, brought[1]))

    def _look_no_more(self, job: JobId) -> None:
        lacking = self._lacking.pop(job, None)
        if lacking is not None:
            lacking.cancel()

    async def _look_again(self, order: LoadJob) -> None:
        """Notify the node once a refused program can run. Unloading the job cancels this."""
        job = order.spec.id
        while True:
            await asyncio.sleep(LOOK_AGAIN_S)
            with contextlib.suppress(DataSetError):
                await self._around.programs.bring(order.spec, order.holder)
                break
        del self._lacking[job]
        self._around.post(JobMayLoad(job))

    def _holder_of(self, digest: StateDigest) -> HostedJob | None:
        """Return the job whose committed state has this digest, if any."""
        holders = (hosted for hosted in self._jobs.values() if hosted.is_here)
        return next((hosted for hosted in holders if hosted.state == digest), None)

    def _acting_job(self, job: JobId) -> HostedJob | None:
        """Mark a job as the running one and return it.

        If the job has no worker on this node, report a worker failure and return None.
        """
        hosted = self._jobs.get(job)
        if hosted is None:
            # For example, a user canceled the job just as it entered the log. The node must be
            # notified, or all members would wait for this node's share.
            log.error("job has no worker here", job=job)
            self._around.post(WorkerFailed(job, "its worker was ended before the job began"))
        else:
            self._acting = job
        return hosted


def _preparing(hosted: HostedJob, kind: str) -> dict[str, Any]:
    spec = hosted.spec
    status = JobStatus(
        id=hosted.id,
        kind=kind,
        state="preparing",
        round=0,
        rounds=0 if spec is None else spec.rounds,
        epochs=0 if spec is None else spec.epochs,
        batch=0 if spec is None else spec.batch,
        samples=0 if spec is None else spec.samples,
        held_out=0 if spec is None else spec.held_out,
        loss=None,
        accuracy=None,
        accuracy_round=0,
        digests={},
        reason=hosted.stage,
    )
    described: dict[str, Any] = msgspec.to_builtins(status)
    return described
