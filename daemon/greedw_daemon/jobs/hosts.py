"""The jobs on this node: one is running, one may be about to, and those before are ending."""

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
"""Workers at a time."""

LINES_TOLD: Final = 20
"""Of what a program printed before it was refused."""

LOOK_AGAIN_S: Final = 2.0
"""How often a program that may not run here is looked at again while its job runs."""

log = get_logger()


class JobHosts:
    """Keeps the jobs that have a worker here, by id."""

    def __init__(self, around: JobSurroundings) -> None:
        self._around = around
        self._jobs: dict[JobId, HostedJob] = {}
        self._kinds: dict[JobId, str] = {}
        self._loading: dict[JobId, asyncio.Task[None]] = {}
        self._preparing: dict[JobId, tuple[asyncio.Timeout, asyncio.Event]] = {}
        """Jobs that a user's command prepares: what ends that, and what says that it has ended."""

        self._ending: set[JobId] = set()
        self._lacking: dict[JobId, asyncio.Task[None]] = {}
        """Running jobs that were refused for want of consent or of the program, which may come."""

        self._awaited: dict[JobId, LoadJob] = {}
        """Jobs that are asked for again while their worker is on its way out."""

        self._last: tuple[JobId, asyncio.Task[None]] | None = None
        """The last state of a job that has ended, on its way here."""

        self.about: tuple[str, ...] = ()
        """What was found in the data of the newest job that a user submitted here, in lines."""

        self._legend_before: tuple[JobId, str] | None = None
        """That of the job that was ended last: its last state may still be on its way here."""

        self.guesses: Final[dict[JobId, Guess]] = {}
        """What guessing reaches in jobs that have ended, as far as known."""

        self._progress_before = 0
        self._acting: JobId | None = None
        self._copies = ServedCopies(around.load_state)
        self._printed = Printed()
        self._expected = ExpectedJob()
        self._tasks = TaskSet()

    # -- beginning and end ------------------------------------------------------------------------

    async def found(
        self,
        order: JobOrder | PageRankOrder,
        choose: Callable[[JobOrder, JobSpec, int], Awaitable[JobOrder]] | None = None,
        fit: Callable[[JobSpec], JobSpec] = lambda spec: spec,
    ) -> tuple[JobSpec, StateDigest]:
        """Prepare a job that a user submits here: worker, data, code, initial state.

        ``choose`` tells how many local steps a round gets, or that it gets none, where one takes
        so many nanoseconds; the spec has a single one. ``fit`` suits it to the members' memory.

        Raises:
            DaemonError: it cannot be done; nothing of it is left then.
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
        """Prepare an all-reduce that a user submits here: worker, code, memory.

        Raises:
            DaemonError: it cannot be done; nothing of it is left then.
        """
        spec = order.spec(new_job_id(ALLREDUCE), units)
        async with self._hosting(spec.id, spec.kind) as hosted:
            await hosted.start(spec.kind)
            return spec, await hosted.initialise(spec)

    async def resume(self, spec: JobSpec, digest: StateDigest, state: bytearray) -> JobSpec:
        """Prepare a job that goes on from a checkpoint's state: worker, data, code.

        Returns:
            The spec, made for the rounds that are left: those of texts may touch more words.

        Raises:
            DaemonError: it cannot be done; nothing of it is left then.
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
        """End a job that only this process knows of yet; tell whether it is one."""
        if job not in self._preparing:
            return False
        limit, ended = self._preparing[job]
        if limit.when() is None:
            limit.reschedule(0)
        await ended.wait()
        return True

    def round_us(self, job: JobId) -> int:
        """Return how long a whole round of a job takes this machine, 0 where that is not known."""
        memory = self._memory_of(job)
        return 0 if memory is None else memory.round_us

    def free_mib(self) -> int:
        """Return how much memory another job could have here: those before it will be gone."""
        memories = (hosted.memory for hosted in self._jobs.values())
        held = sum(Regions.of(m.layout).total for m in memories if m is not None and m.is_mapped)
        return (available_bytes() + held) // MIB

    def expect(self, message: JobExpected) -> None:
        """Start a worker for a job that another node is about to submit, or end it."""
        if not message.kind:
            self._expected.forget(message.job)
        elif self._jobs.keys() <= self._ending:
            self._expected.expect(self._new(message.job), message.kind)

    def end_stretch(self, order: EndStretch) -> None:
        """Ask a job's worker to end its solo segment early."""
        if order.job in self._jobs:
            self._jobs[order.job].tell(order)

    def load(self, order: LoadJob) -> None:
        """Prepare a job of another node; a job that is ready says so again."""
        job = order.spec.id
        self._look_no_more(job)
        if job in self._ending:
            self._awaited[job] = order  # the node would wait long until it asks again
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
        """End a job's worker, in the background, and bring its last state no more."""
        self._awaited.pop(job, None)
        if self._last is not None and self._last[0] == job:
            self._last[1].cancel()
        self._look_no_more(job)
        if job in self._jobs and job not in self._ending:
            self._ending.add(job)
            self._tasks.start(self.discard(job), f"unload {job}")

    async def discard(self, job: JobId) -> None:
        """End a job's worker and wait until it is gone."""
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
        """End all workers."""
        await self._tasks.close()
        await self._expected.close()
        await asyncio.gather(*(hosted.stop() for hosted in self._jobs.values()))
        self._jobs.clear()
        await self._copies.close()

    def tick(self, elapsed_us: int) -> None:
        """Let time pass: workers that hang are replaced, copies that nobody wants are dropped."""
        for hosted in self._jobs.values():
            hosted.tell(TimePassed(elapsed_us))
        self._copies.expire()
        self._expected.tick(elapsed_us)
        self._around.data_sets.tick(elapsed_us)

    @property
    def progress(self) -> int:
        """Grows while the workers here do what they should; it never shrinks."""
        return self._progress_before + sum(hosted.progress for hosted in self._jobs.values())

    # -- attempts ----------------------------------------------------------------------------------

    def begin(self, order: BeginAttempt) -> None:
        """Take part in an attempt."""
        hosted = self._acting_job(order.spec.id)
        if hosted is not None:
            hosted.begin(order)

    def received(self, sender: MemberId, message: StealingMessage) -> None:
        """Handle what another participant says of a running round's units."""
        for hosted in self._jobs.values():
            hosted.received(sender, message)

    def fetch_result(self, order: FetchResult) -> None:
        """Fetch a result's bytes for the job that runs."""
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
        """Compute the state after an entry."""
        hosted = self._acting_job(order.spec.id)
        if hosted is not None:
            hosted.tell(order)

    def flip(self, entry_id: EntryId) -> None:
        """Make the state after an entry the current one."""
        for hosted in self._jobs.values():
            hosted.tell(FlipState(entry_id))

    def note_result(self, finished: AttemptFinished) -> None:
        """Remember that an attempt's result is whole."""
        for hosted in self._jobs.values():
            hosted.finished(finished)

    # -- states and content ------------------------------------------------------------------------

    def install(self, order: InstallState) -> None:
        """Bring a state into the committed copy of its job; one without a job is kept."""
        if order.is_last:
            if self._last is not None:
                self._last[1].cancel()
            bringing = self._tasks.start(self._bring_last(order), f"bring {order.spec.id}")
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
        """Keep a copy of a committed state for peers, as long as they fetch it."""
        if not digest:
            return
        hosted = self._holder_of(digest)
        if hosted is None:
            self._copies.keep_stored(digest)
        else:
            hosted.keep_state()

    def copy_state(self, digest: StateDigest) -> "asyncio.Future[memoryview] | None":
        """Return a copy of a committed state, when it is made; None if it is not in memory."""
        hosted = self._holder_of(digest)
        if hosted is not None:
            return hosted.copy_state()
        kept = self._copies.find(digest)
        if kept is None:
            return None
        whole: asyncio.Future[memoryview] = asyncio.get_running_loop().create_future()
        whole.set_result(kept)  # nobody writes it: the job has ended
        return whole

    def content(self, digest: bytes) -> memoryview | None:
        """Return bytes that this node has, by their digest, as they are for now."""
        kept = self._copies.find(digest)
        if kept is not None:
            return kept
        found = (hosted.content(digest) for hosted in self._jobs.values())
        return next((content for content in found if content is not None), None)

    def legend_of(self, job: JobId) -> str:
        """Return what the data of a job stand for, empty where it is not in memory."""
        memory, before = self._memory_of(job), self._legend_before
        if memory is not None and memory.legend:
            return memory.legend
        return before[1] if before is not None and before[0] == job else ""

    # -- for people --------------------------------------------------------------------------------

    def guess_of(self, job: JobId) -> Guess | None:
        """Return what guessing reaches in a job, where that is known."""
        memory = self._memory_of(job)
        return self.guesses.get(job) if memory is None or memory.guess is None else memory.guess

    def printed(self, job: JobId, after: int) -> dict[str, Any]:
        """Return what a job's program has printed here since, and whether that may be all."""
        return self._printed.after(job, after) | {"ended": job not in self._jobs}

    def preparing(self, listed: set[str]) -> list[dict[str, Any]]:
        """Describe the jobs that only this process knows of yet."""
        return [
            _preparing(hosted, self._kinds[hosted.id])
            for hosted in self._jobs.values()
            if hosted.id not in listed and hosted.id in self._kinds
        ]

    # -- inside ------------------------------------------------------------------------------------

    @contextlib.asynccontextmanager
    async def _hosting(
        self, job: JobId, kind: str, without: Collection[str] = ()
    ) -> AsyncGenerator[HostedJob]:
        """Host a job while a user's command prepares it; discard it if that fails."""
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
                    raise TimeoutError  # noqa: TRY301 - it was stopped in the last moment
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
        """Return what a program printed that could not be started: nobody follows its job."""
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
            self._lacking[hosted.id] = self._tasks.start(work, f"look again at {hosted.id}")
        self._around.post(JobRefused(hosted.id, refusal))  # which unloads it, unless it runs

    async def _bring_last(self, order: InstallState) -> None:
        """Bring the last state of a job that has no worker here any more, and tell."""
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
        """Tell the node when a program can run that it refused; ended when its job is unloaded."""
        job = order.spec.id
        while True:
            await asyncio.sleep(LOOK_AGAIN_S)
            with contextlib.suppress(DataSetError):
                await self._around.programs.bring(order.spec, order.holder)
                break
        del self._lacking[job]
        self._around.post(JobMayLoad(job))

    def _holder_of(self, digest: StateDigest) -> HostedJob | None:
        """Return the job whose committed state this is."""
        holders = (hosted for hosted in self._jobs.values() if hosted.is_here)
        return next((hosted for hosted in holders if hosted.state == digest), None)

    def _acting_job(self, job: JobId) -> HostedJob | None:
        """Return the job that runs; None if it has no worker here, of which the node is told."""
        hosted = self._jobs.get(job)
        if hosted is None:
            # For instance a user gave up a job that was entering the log at that moment. The node
            # must hear of it, or all would wait for this node's share.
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
