"""Performs the requests to a pending job's worker."""

import json
from pathlib import Path

from msgspec.structs import replace

from greedw_daemon.jobs.job_request import JobRequest
from greedw_daemon.jobs.pending.services import PendingServices
from greedw_p2p.cluster.pending import effects as fx
from greedw_p2p.cluster.pending import events as ev
from greedw_p2p.description.kinds import PROGRAM
from greedw_p2p.description.program_settings import ProgramOptions
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.errors import DaemonError, with_hint
from greedw_p2p.ids import JobId
from greedw_p2p.limits import TEXT_CHARS_MAX
from greedw_p2p.wire.messages import JobExpected
from greedw_p2p.wire.pending_messages import Analysis, LoadedJob


class PendingLoader:
    """Loads one job in one worker."""

    def __init__(self, job: JobId, services: PendingServices) -> None:
        self._job = job
        self._services = services
        self._main = ""
        self.thread_socket: Path | None = None
        """The socket of the script's worker thread, until the first request has used it."""

        self._spec: JobSpec | None = None

    async def perform(self, request: fx.WorkerRequest) -> ev.WorkerEvent:
        """Perform a request, and return its result."""
        try:
            match request:
                case fx.RunSetUp(assignment):
                    return await self._load(assignment)
                case fx.ProbeJob():
                    return await self._probe(request)
                case fx.OpenPendingJob() | fx.TimePendingJob():
                    return await self._time(request)
        except DaemonError as error:
            self._services.jobs.discard_pending(self._job)
            reason = with_hint(error, error.hint)
            return ev.WorkerRefused(reason, error.cause)

    async def _load(self, assignment: fx.Assignment) -> ev.SetUpFinished:
        request, options = self._read(assignment)
        if not self._main:
            await self._services.jobs.add_pending(self._job)
        async with self._services.jobs.loading_pending(self._job) as loader:
            if not self._main:
                digest = assignment.offer.program
                message = JobExpected(self._job, PROGRAM, None, digest, request.program_bytes)
                programs = self._services.context.programs
                self._main = await programs.prepare_announced(message, assignment.origin)
            thread_socket, self.thread_socket = self.thread_socket, None
            await loader.load_program(self._main, options, thread_socket)
        return ev.SetUpFinished()

    async def _probe(self, probe: fx.ProbeJob) -> ev.Probed:
        request, options = self._read(probe.assignment)
        options = replace(options, analysis=probe.findings)
        async with self._services.jobs.loading_pending(self._job) as loader:
            info = await loader.probe_data(PROGRAM, self._main, options)
            if info.findings is None or info.findings.script is None:
                raise DaemonError("the job's program is not a script")
            run = None if self._job == request.run else request.run
            self._spec = replace(request.spec(self._job, info), continued_run=run)
        return ev.Probed(Analysis(info.findings, info.description, info.warnings))

    async def _time(self, request: fx.OpenPendingJob | fx.TimePendingJob) -> ev.WorkerOpened:
        assert self._spec is not None, "the job has been probed"
        async with self._services.jobs.loading_pending(self._job) as loader:
            if isinstance(request, fx.OpenPendingJob):
                await loader.initialise(self._spec)
            else:
                await loader.time_again()
        step_time = self._services.jobs.step_time_of(self._job)
        warning = loader.job.worker.machine_warning[:TEXT_CHARS_MAX]
        return ev.WorkerOpened(
            LoadedJob(self._spec, step_time, loader.job.rounding_signature, warning)
        )

    def _read(self, assignment: fx.Assignment) -> tuple[JobRequest, ProgramOptions]:
        try:
            request = JobRequest.parse(json.loads(assignment.offer.request))
        except (DaemonError, ValueError, TypeError, RecursionError) as error:
            raise DaemonError(f"its request cannot be read: {error}") from error
        options = request.data_use()
        is_offered = request.program == assignment.offer.program.hex()
        if not isinstance(options, ProgramOptions) or not is_offered:
            raise DaemonError("its request does not name the offered program")
        return request, replace(
            options,
            is_submitter=assignment.origin == self._services.me.node,
            is_timed=assignment.is_timed,
            is_analyst=assignment.is_analyst,
        )
