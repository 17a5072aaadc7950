"""Loads a job on this node: its program, packages, data and first state."""

import asyncio
import enum
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from greedw_daemon.jobs.active_job import ActiveJob, refusal_reason
from greedw_daemon.jobs.context import JobContext
from greedw_daemon.jobs.device_wait import wait_for_device
from greedw_daemon.jobs.snapshots import SnapshotCache, obtain_state
from greedw_daemon.system.log_setup import get_logger
from greedw_daemon.system.tasks import TaskSet
from greedw_daemon.worker.hosting.host import Worker
from greedw_daemon.worker.messages import Preload
from greedw_p2p.cluster.executor import events as ev
from greedw_p2p.cluster.node.effects import LoadJob
from greedw_p2p.cluster.node.scheduling.installations import LoadingStep
from greedw_p2p.compute.jobs.job import DataOptions, DataSetInfo
from greedw_p2p.compute.snapshot import Snapshot
from greedw_p2p.description.kinds import PROGRAM
from greedw_p2p.description.program_settings import ProgramOptions
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.diagnosis import Diagnosis
from greedw_p2p.errors import DataSetError, PeerError, WorkerError
from greedw_p2p.ids import NO_STATE, NodeId, StateDigest
from greedw_p2p.plan.mode_records import StepTime
from greedw_p2p.wire.messages import JobExpected

log = get_logger()


class LoadPhase(enum.Enum):
    """How far a job is on this node, and on whose request it is loaded."""

    UNLISTED = enum.auto()
    """The job is only announced, or its data is being checked for the queue."""

    SUBMITTED = enum.auto()
    """A user's command on this node prepares the job."""

    PENDING = enum.auto()
    """The job's script computes its own steps, and the node does not know the job."""

    CLAIMED = enum.auto()
    """The node has requested a pending job, which needs its final spec and its script's state."""

    FETCHING_PROGRAM = enum.auto()
    LOADING = enum.auto()
    LOADED = enum.auto()
    ENDING = enum.auto()
    """The worker is being stopped. No other phase follows."""

    @property
    def is_loading(self) -> bool:
        """Whether the node waits for the outcome of its request."""
        return self in {LoadPhase.CLAIMED, LoadPhase.FETCHING_PROGRAM, LoadPhase.LOADING}


class LoadRefusal(NamedTuple):
    """The reason why this node cannot load a job."""

    reason: str
    diagnosis: Diagnosis
    lacks_program: bool
    """Whether the job's program is still missing, for example for lack of program permission,
    which the machine's owner can grant while the job runs."""


class ActiveJobLoader:
    """Takes an ``ActiveJob`` through its phases."""

    def __init__(self, job: ActiveJob, context: JobContext, cache: SnapshotCache) -> None:
        self.job: Final = job
        self.announcement: JobExpected | None = None
        self._worker: Final = job.worker
        self._context = context
        self._cache = cache
        self._phase = LoadPhase.UNLISTED
        self._load_request: LoadJob | None = None
        self._announced_task: asyncio.Task[None] | None = None
        self._has_early_imports = self._has_program = False
        """Whether the current worker has imported a script's libraries, or loaded its program."""

        self._tasks = TaskSet()

    @property
    def phase(self) -> LoadPhase:
        """The job's current phase."""
        return self._phase

    @property
    def is_loading_announced(self) -> bool:
        """Whether the steps of ``load_announced`` are in progress."""
        return self._announced_task is not None and not self._announced_task.done()

    def note_submitted(self) -> None:
        """Note that a user's command prepares the job."""
        self._enter(LoadPhase.SUBMITTED)

    def note_pending(self) -> None:
        """Note that the job is loaded while its script computes its own steps."""
        self._enter(LoadPhase.PENDING)

    def note_ending(self) -> None:
        """Note that the job is about to be stopped."""
        self._enter(LoadPhase.ENDING)

    async def start(self, kind: str) -> Worker:
        """Start a worker for the given job kind, unless one is running.

        Raises:
            WorkerError: the worker does not start.
            DataSetError: the Python environment configured for programs lacks this greedw version.
        """
        if self._phase not in {LoadPhase.UNLISTED, LoadPhase.PENDING}:  # these give way instead
            report = self._worker.reporter.on_whole_run
            await wait_for_device(self._context.device, self.job.id, report)
        process = self._worker.process
        if process is None or process.has_ended:
            self._has_early_imports = self._has_program = False
            self._worker.reporter.step = LoadingStep.STARTING
            process = await self._worker.start(kind)
            self._worker.reporter.step = LoadingStep.LOADING
        return process

    def load_announced(self, message: JobExpected, holder: NodeId) -> None:
        """Load the job as far as it is announced. Errors are left for ``load`` to report."""
        is_new, self.announcement = message != self.announcement, message
        if is_new and not self.is_loading_announced:
            work = self._follow_announcements(holder)
            self._announced_task = self._tasks.start(work, f"load the announced job {self.job.id}")

    async def load_program(
        self, main: str, options: ProgramOptions, thread_socket: Path | None = None
    ) -> None:
        """Start the worker or use a script's thread, and load a program as for ``LoadProgram``.

        Raises:
            WorkerError, DataSetError: the worker fails, or the program's packages are missing.
        """
        await self._finish_announced()
        if thread_socket is not None:
            await self._provide_packages(Path(main).parent)  # for a process that may replace it
            if self._worker.process is not None:
                await self._worker.process.stop()
            self._has_early_imports = False
            await self._worker.start(PROGRAM, thread_socket)
        await self._load_program(main, options)

    async def probe_data(
        self, kind: str, data_dir: str, use: DataOptions | None = None
    ) -> DataSetInfo:
        """Start the worker for a job submitted on this node, and probe the job's data.

        Raises:
            WorkerError, DataSetError, JobError: the worker fails, or the data is unusable.
        """
        await self._finish_announced()
        if kind == PROGRAM:
            await self._provide_packages(Path(data_dir).parent)
            await self._check_early_imports(data_dir)
        worker = await self.start(kind)
        await self._worker.pass_credentials(worker, kind, data_dir)
        return await worker.probe_data(kind, data_dir, use)

    async def open_data(self, spec: JobSpec, holder: NodeId) -> None:
        """Start the worker and open a job without a state, fetching its data if needed.

        Raises:
            WorkerError, DataSetError: the worker fails, or the data is unavailable.
        """
        await self.start(spec.kind)
        await self._open(spec, holder, initialise=False)

    async def initialise(self, spec: JobSpec) -> StateDigest:
        """Load and compile the submitted job, create its initial state and return the digest.

        Raises:
            WorkerError, DataSetError: the worker fails, or the job cannot be loaded.
        """
        state = await self.job.open(spec, initialise=True)
        assert state is not None, "initialization was requested"
        self.job.dispatch(ev.Loaded(state))
        return state

    async def time_again(self) -> None:
        """Update a pending job's timing if this machine has become faster; raises WorkerError."""
        if self.job.spec is not None and self.job.is_ready:
            await self._worker.time_again(self.job.spec)

    async def restore(self, spec: JobSpec, snapshot: Snapshot) -> None:
        """Load and compile a resumed job, and install the verified snapshot of its checkpoint.

        The worker must already be running.

        Raises:
            WorkerError, DataSetError: the job cannot be loaded.
        """
        await self._open(spec, self._context.me.node, initialise=False)
        self.job.commit_state(snapshot)

    async def take_over(
        self, spec: JobSpec, script_state: Path | None, script_time: StepTime | None
    ) -> StateDigest:
        """Give a pending job its final spec, and return the digest of its initial state.

        ``script_time`` is the timing for a worker that has not timed the job.

        Raises:
            WorkerError, DataSetError: the script's state cannot be loaded.
        """
        self._enter(LoadPhase.SUBMITTED)
        self._worker.use_script_time(script_time)
        if spec != self.job.spec:
            self.job.dispatch(ev.Loaded(await self.job.change_mode(spec, script_state)))
        else:
            self._worker.complete_timing(spec)
        if not self.job.state:
            raise WorkerError(f"the worker of job {self.job.id} has no state to start from")
        return self.job.state

    def request_load(self, request: LoadJob) -> bool:
        """Note the node's newest request, and return whether the caller must now run ``load``.

        If the job is loaded already, the node is notified again.
        """
        self._load_request = request
        if self._phase.is_loading:
            return False
        if request.spec == self.job.spec:
            self._notify_loaded()
            return False
        if self._phase is LoadPhase.SUBMITTED and self.job.spec is None:
            return False  # the user's command opens the job
        self._enter(LoadPhase.CLAIMED if self._phase is LoadPhase.PENDING else LoadPhase.LOADING)
        return True

    async def load(self) -> LoadRefusal | None:
        """Load the requested job or change its mode, and notify the node.

        Returns:
            None on success. After a refusal, the worker is stopped.
        """
        await self._finish_announced()
        spec = self._request.spec
        try:
            if self.job.spec is None:
                await self._load_with_state(self._request)
            elif self._phase is LoadPhase.CLAIMED and spec != self.job.spec:
                await self._obtain_state(spec, await self.job.change_mode(spec))
            while self.job.spec != self._request.spec:
                self.job.dispatch(ev.Loaded(await self.job.change_mode(self._request.spec)))
        except (DataSetError, WorkerError, PeerError) as error:
            refusal = self._refusal_for(error)
            self._worker.environment.report_refusal(refusal.reason, refusal.diagnosis)
        else:
            self._notify_loaded()
            return None
        await self.stop()
        return refusal

    async def stop(self) -> None:
        """Cancel the announced steps, and stop the job."""
        await self._tasks.close()
        await self.job.stop()

    # -- internals ---------------------------------------------------------------------------------

    def _enter(self, phase: LoadPhase) -> None:
        if self._phase is not LoadPhase.ENDING:  # a step may finish just before it is canceled
            self._phase = phase

    def _notify_loaded(self) -> None:
        self._enter(LoadPhase.LOADED)
        self.job.dispatch(self._request)

    def _refusal_for(self, error: DataSetError | WorkerError | PeerError) -> LoadRefusal:
        lacks_program = self._phase is LoadPhase.FETCHING_PROGRAM
        diagnosis = Diagnosis.of(error)
        if lacks_program and isinstance(error, DataSetError):
            message = f"{error}, so packages and data were not checked yet"
            error = DataSetError(message, hint=error.hint)
        elif isinstance(error, DataSetError):
            error = self._worker.environment.explain(error)
            diagnosis = Diagnosis.of(error)
        return LoadRefusal(refusal_reason(error), diagnosis, lacks_program)

    async def _follow_announcements(self, holder: NodeId) -> None:
        done = None
        with suppress(DataSetError, WorkerError):
            while (message := self.announcement) is not None and message != done:
                if message.imports is not None:
                    await self._expect_variables(dict(message.imports.variables))
                worker = await self.start(message.kind)
                if message.imports is not None and message.kind == PROGRAM:
                    self._has_early_imports = True
                    worker.send(
                        Preload(PROGRAM, message.imports.modules, message.imports.variables)
                    )
                elif not message.program or message.kind != PROGRAM:
                    worker.send(Preload(message.kind))
                elif not self._has_program:
                    await self._load_announced_program(message, holder)
                done = message

    async def _expect_variables(self, variables: dict[str, bytes]) -> None:
        if self._worker.environment.expect(variables) and self._worker.process is not None:
            await self._worker.process.stop()

    async def _load_announced_program(self, message: JobExpected, holder: NodeId) -> None:
        main = await self._context.programs.prepare_announced(message, holder)
        await self._load_program(main, message.options)

    async def _load_program(self, main: str, options: ProgramOptions | None) -> None:
        await self._provide_packages(Path(main).parent)
        await self._check_early_imports(main)
        worker = await self.start(PROGRAM)
        await self._worker.pass_credentials(worker, PROGRAM, main)
        await worker.load_program(main, options)
        self._has_program = True

    async def _finish_announced(self) -> None:
        if self._announced_task is not None:
            await self._announced_task

    async def _check_early_imports(self, main: str) -> None:
        """Load a script in a worker with early imports, which exits if they do not suit it."""
        if self._has_early_imports and self._worker.process is not None:
            has_credentials = bool(await self._context.programs.credentials_for(main))
            self._has_early_imports = False
            if has_credentials:  # a library may read them when it is imported
                await self._worker.process.stop()
                return
            await self._worker.pass_credentials(self._worker.process, PROGRAM, main)
            try:
                await self._worker.process.load_program(main, None)
            except WorkerError as error:
                reason = error.detail.rpartition("\n")[2] or str(error)
                log.info("early imports discarded", job=self.job.id, reason=reason)

    @property
    def _request(self) -> LoadJob:
        assert self._load_request is not None, "the node has requested the job"
        return self._load_request

    async def _load_with_state(self, request: LoadJob) -> None:
        spec = request.spec
        if spec.kind == PROGRAM:
            self._enter(LoadPhase.FETCHING_PROGRAM)
            await self._context.programs.ensure_stored(spec, request.holder)
            self._enter(LoadPhase.LOADING)
        await self.start(spec.kind)
        own_state = await self._open(
            spec, request.holder, initialise=_can_initialize_locally(request)
        )
        await self._obtain_state(spec, own_state)

    async def _obtain_state(self, spec: JobSpec, own_state: StateDigest | None) -> None:
        request = self._request  # the job may have started while its data was being fetched
        if request.state in {NO_STATE, own_state}:
            self.job.dispatch(ev.Loaded(request.state))
            return
        self._worker.reporter.step = LoadingStep.DOWNLOADING
        try:
            snapshot, _ = await obtain_state(
                self._context, self._cache, request.state, request.holder
            )
        except PeerError:
            if spec.mode.choice is None:
                raise
            # The holder may have changed to the chosen mode. This node catches up after the start.
            self.job.dispatch(ev.Loaded(NO_STATE))
        else:
            self.job.commit_state(snapshot)

    async def _open(self, spec: JobSpec, holder: NodeId, *, initialise: bool) -> StateDigest | None:
        """Load and compile a job, fetching its data if needed; see ``Worker.prepare``."""
        if spec.kind == PROGRAM and not self._has_program:
            directory = self._context.programs.working_directory(spec)
            try:
                await self._context.programs.prepare_directory(spec, holder)
            except DataSetError as error:
                raise await self._worker.environment.with_missing_packages(
                    error, directory
                ) from error
            await self._provide_packages(directory)
            if self._has_early_imports:
                await self._check_early_imports((await self._worker.localize_spec(spec)).data_dir)
            await self.start(spec.kind)
        prepare = partial(self.job.open, spec, initialise=initialise)
        return await self._context.data_sets.open_with_data(spec, holder, prepare)

    async def _provide_packages(self, directory: Path) -> None:
        """Prepare a program's environment, and stop a worker that was started in another one."""
        if await self._worker.environment.provide(directory) and self._worker.process is not None:
            await self._worker.process.stop()


def _can_initialize_locally(request: LoadJob) -> bool:
    """Return whether this node can probably compute a job's initial state bit for bit.

    If the digests then match, no state transfer is needed. A job with pretrained embeddings does
    not qualify, because their file exists only on the submitting machine.
    """
    spec = request.spec
    reads_vectors = spec.text is not None and bool(spec.text.embeddings)
    return not spec.first_round and not reads_vectors and request.state != NO_STATE
