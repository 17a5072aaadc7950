"""A job's worker process on this node, with the shared memory and the timing that outlast it."""

from pathlib import Path
from typing import Final

from greedw_daemon.jobs.context import JobContext
from greedw_daemon.jobs.job_environment import JobEnvironment
from greedw_daemon.jobs.loading_reporter import LoadingReporter
from greedw_daemon.jobs.share_timings import recovered_time
from greedw_daemon.system.log_setup import get_logger
from greedw_daemon.worker.hosting.host import Worker, WorkerListener
from greedw_daemon.worker.hosting.job_memory import JobMemory
from greedw_daemon.worker.messages import DeviceLost, Preload
from greedw_p2p.cluster.log.hand_over import round_time
from greedw_p2p.description.kinds import PROGRAM
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import JobId, StateDigest
from greedw_p2p.plan.mode_records import StepTime

log = get_logger()


class JobWorker:
    """Starts, opens and replaces the worker of one job."""

    def __init__(self, job: JobId, context: JobContext, listener: WorkerListener) -> None:
        self._job = job
        self._context = context
        self._listener = listener
        self.environment: Final = JobEnvironment(job, context)
        self.reporter: Final = LoadingReporter(job, self.environment, context.post)
        self.process: Worker | None = None
        self.memory: JobMemory | None = None
        """The job's shared memory and its layout; None before ``start`` and after ``stop``."""

        self.machine_warning = ""
        """Warning about this machine for the job's user, displayed after the machine's name."""

        self._recovered_time: StepTime | None = None
        self._script_time: StepTime | None = None

    @property
    def device_losses(self) -> list[DeviceLost]:
        """The rounds of this job in which a worker's device became unusable."""
        return self._context.device_losses.get(self._job, [])

    def require_memory(self) -> JobMemory:
        """Return the shared memory of a job that has been started and not stopped."""
        assert self.memory is not None, "the job was stopped"
        return self.memory

    def replace_memory(self) -> JobMemory:
        """Release the shared memory, and return a new one for another mode."""
        old_memory = self.require_memory()
        self.memory = JobMemory()
        old_memory.close()
        return self.memory

    async def start(self, kind: str, thread_socket: Path | None = None) -> Worker:
        """Start a process for a job kind, or use a thread; raises WorkerError and DataSetError."""
        self.memory = self.memory or JobMemory()
        resources = self.environment.resources if kind == PROGRAM else None
        threads = self._context.worker_threads
        self.process = await Worker.start(
            self._job, self._listener, self.memory, threads, resources, thread_socket
        )
        return self.process

    async def prepare(self, spec: JobSpec, *, initialise: bool) -> StateDigest | None:
        """Load and compile the job in the running process; see ``Worker.prepare``."""
        process = self.process
        assert process is not None, "the worker was started"
        local_spec = await self.localize_spec(spec)
        await self.pass_credentials(process, spec.kind, local_spec.data_dir)
        state = await process.prepare(
            local_spec,
            initialise=initialise,
            directory=self._context.state_dir,
            device_losses=self.device_losses,
        )
        self.machine_warning = "; ".join(filter(None, (process.warning, self.environment.warning)))
        if self.machine_warning:
            log.warning("this machine differs", job=self._job, text=self.machine_warning)
        return state

    async def restart(self, spec: JobSpec) -> None:
        """Open the job in a new process on the same memory; raises WorkerError and DataSetError."""
        assert self.memory is not None, "the job was stopped"
        self.process = None
        process = await self.start(spec.kind)
        if spec.kind == PROGRAM:
            await self._context.programs.prepare_directory(spec, self._context.me.node)
        local_spec = await self.localize_spec(spec)
        await self.pass_credentials(process, spec.kind, local_spec.data_dir)
        await process.resume(local_spec, self._context.state_dir, self.device_losses)

    async def stop(self) -> None:
        """Stop the process, and release the memory."""
        process, self.process = self.process, None
        memory, self.memory = self.memory, None
        try:
            if process is not None:
                await process.stop()
        finally:
            if memory is not None:
                memory.close()

    async def localize_spec(self, spec: JobSpec) -> JobSpec:
        """Return the spec for a local worker. Each call checks the program permission."""
        if spec.kind == PROGRAM:
            return await self._context.programs.localize_spec(spec)
        return self._context.data_sets.localize_spec(spec)

    async def pass_credentials(self, worker: Worker, kind: str, main: str) -> None:
        """Give a worker its program's credentials and mask them, before it loads the program."""
        if kind != PROGRAM:
            return
        worker.mask(await self._context.programs.secrets_in(main))
        values = await self._context.programs.credentials_for(main)
        if worker.is_thread:  # its script has them already
            worker.mask(values.values())
        elif values:
            worker.send(Preload(PROGRAM, credentials=tuple(values.items())))

    def use_script_time(self, script_time: StepTime | None) -> None:
        """Set the timing for a worker that has not timed the job."""
        self._script_time = script_time

    async def time_again(self, spec: JobSpec) -> None:
        """Update the timing if this machine has become faster; raises WorkerError."""
        if self.process is None:
            return
        memory = self.require_memory()
        if found := await recovered_time(self.process, memory.step_time, spec.round_samples):
            memory.step_time = self._recovered_time = found

    def complete_timing(self, spec: JobSpec) -> None:
        """Replace the timing that the process has reported, if a better one is known."""
        memory = self.require_memory()
        if self._script_time is not None and not memory.step_time.step_us:
            memory.step_time = round_time(self._script_time, spec)
        elif self._recovered_time is not None:  # the worker repeats its first timing
            memory.step_time = round_time(self._recovered_time, spec)
