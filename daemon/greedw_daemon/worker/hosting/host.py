"""The daemon's side of a worker: process supervision, requests and reports.

The event loop watches three descriptors: the socket, the pipe of the worker's stderr, and its
pidfd, which becomes readable when the process exits. Plain callbacks serve them, so a packet costs
one system call and no task switch, and there is no task that the loop could cancel during shutdown.
After the exit, all remaining output is in the socket and the pipe. Both are drained, the process is
reaped, and its exit is reported once.

asyncio's subprocesses are not used. They report the exit and the closing of the pipes in arbitrary
order, need a thread per process on Python 3.11, and cannot be reaped once the loop is closed.
"""

import asyncio
import os
import socket
import subprocess
from collections import deque
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final, Protocol, Self, TypeVar

from greedw_daemon.system.log_setup import get_logger
from greedw_daemon.system.system_calls import packet_socket_pair, pidfd_open
from greedw_daemon.upgrading.installation import installation_of_process
from greedw_daemon.worker.calibration import FixedCost
from greedw_daemon.worker.hosting.job_memory import JobMemory
from greedw_daemon.worker.hosting.masking import CredentialMask
from greedw_daemon.worker.hosting.output import WorkerOutput
from greedw_daemon.worker.hosting.process import ProcessExit, interpreter_error, spawn
from greedw_daemon.worker.hosting.thread import WorkerThreadHandle
from greedw_daemon.worker.messages import (
    LOSSES_MAX,
    ChangeMode,
    DataProbed,
    DataRefused,
    DeviceLost,
    Failed,
    JobOpened,
    KeptStepReached,
    LoadProgram,
    OpenJob,
    Preload,
    ProbeData,
    ProgramLoaded,
    ReopenJob,
    Request,
    SoloJobFinished,
    Started,
    decode_report,
    receive_packet,
    send_message,
    truncate_text,
)
from greedw_daemon.worker.number_formats import load_daemon_kernel
from greedw_daemon.worker.resources import WorkerResources, resolve_threads
from greedw_p2p.cluster.executor.reports import Report, SegmentTrained, ShareTimed, SnapshotSaved
from greedw_p2p.cluster.executor.requests import TimeShare
from greedw_p2p.compute.jobs.job import DataOptions, DataSetInfo, JobLayout
from greedw_p2p.compute.snapshot import Snapshot
from greedw_p2p.description.program_settings import ProgramOptions
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.diagnosis import NO_DIAGNOSIS, Diagnosis
from greedw_p2p.errors import (
    Cause,
    CheckpointError,
    DataSetError,
    GreedwError,
    MalformedMessageError,
    WorkerError,
)
from greedw_p2p.ids import JobId, StateDigest
from greedw_p2p.limits import KIB, TEXT_CHARS_MAX
from greedw_p2p.reduction.layout import BucketLayout, ElementKind

_PART_CHARS_MAX: Final = TEXT_CHARS_MAX // 2
"""The problem and its detail together must fit into one text field of the protocol."""


class _Failure:
    """A worker's failure. Its texts omit the job, which every message that quotes them names."""

    def __init__(self, problem: str, detail: str, diagnosis: Diagnosis = NO_DIAGNOSIS) -> None:
        self.diagnosis: Final = diagnosis
        self._problem = problem[:_PART_CHARS_MAX]
        self._detail = truncate_text(detail)[1 - _PART_CHARS_MAX :]

    def reason(self) -> str:
        """Return the text that accompanies ``diagnosis``."""
        return f"{self._problem}\n{self._detail}".strip()

    def error(self) -> WorkerError:
        """Return the error for a request that the worker has not answered."""
        return WorkerError(
            self.diagnosis.locate(self._problem)[:_PART_CHARS_MAX],
            detail=self._detail,
            cause=self.diagnosis.cause,
            subject=self.diagnosis.subject,
        )


class WorkerListener(Protocol):
    """Receiver of a worker's reports. All calls come from the event loop."""

    def on_report(self, report: Report) -> None:
        """Handle a report from the worker."""
        ...

    def on_snapshot(self, report: Report, snapshot: Snapshot) -> None:
        """Take the snapshot that accompanies a report. ``on_report`` follows."""
        ...

    def on_solo_state(self, report: SoloJobFinished | KeptStepReached, snapshot: Snapshot) -> None:
        """Handle a final or kept state, which the worker reached in single-node mode."""
        ...

    def on_output(self, text: str) -> None:
        """Handle a line that the worker printed. The line has already been logged."""
        ...

    def on_exit(self, reason: str, diagnosis: Diagnosis, /, *, has_raised: bool) -> None:
        """Handle the worker's exit, after a crash or a kill. Called at most once, and last.

        ``has_raised`` means that the job's code raised an exception, which another worker would
        raise too. This method is not called after ``stop``, or if a reply was awaited: the waiting
        call raises the WorkerError instead.
        """
        ...


log = get_logger()

START_TIMEOUT_S: Final = 60.0
"""Timeout for the interpreter and its imports: 0.3 s on a desktop, seconds from an SD card."""

HANG_UP_GRACE_S: Final = 1.0
"""Time between closing a worker's socket and sending SIGKILL. SIGTERM is not used: a worker has
nothing to clean up, and ignores the signals that a service manager sends to the whole service."""

REAP_TIMEOUT_S: Final = 10.0
"""Time to wait for the exit after SIGKILL. Only a process that is stuck in the kernel survives this
long, and it is left to init."""

STDERR_TAIL_BYTES_MAX: Final = 4 * KIB
STDERR_TAIL_LINES_MAX: Final = 20
"""Amount of a worker's stderr that is kept to explain its exit."""

_PACKETS_PER_WAKE: Final = 64
"""Maximum number of packets handled before control returns to the event loop."""

_THREAD_ENDED: Final = "the worker thread has ended with its script, or has left it"

Reply = Started | ProgramLoaded | DataProbed | JobOpened | ShareTimed
ReplyT = TypeVar("ReplyT", Started, ProgramLoaded, DataProbed, JobOpened, ShareTimed)


class Worker:
    """Handle of the process that computes one job.

    - The process executes requests in order. Awaited replies go to their callers, and all other
      reports go to the listener.
    - Its exit is reported exactly once: to the callers that await a reply, or else to the listener
      after the last report. Requests to a worker that has ended are dropped.
    - Every wait is bounded, and no descriptor or zombie is left behind.
    - It must be started from a thread that lives as long as the daemon, because the kernel kills
      the worker when that thread exits.
    """

    def __init__(
        self,
        job: JobId,
        listener: WorkerListener,
        memory: JobMemory,
        threads: int,
        resources: WorkerResources | None,
        thread_socket: Path | None = None,
    ) -> None:
        """Spawn the process, or connect to a thread. ``start`` also waits until it is ready.

        Raises:
            OSError: if the host has no descriptors, processes or memory left.
        """
        self.memory = memory
        self.has_raised = False
        """Whether the job's code raised an exception, which another worker would raise too."""

        self.warning = ""
        """Warning about this machine for the job's user, worded to follow the machine's name."""

        self.rounding_signature = 0
        """Signature of the optimizer's floating-point rounding (``Replica.rounding_signature``)."""

        self.device = ""
        """Human-readable device of a PyTorch model; empty for other models."""

        self.device_loss: DeviceLost | None = None
        """The worker's last report, if it exited because its device became unusable."""

        self.saved: Snapshot | None = None
        """The committed state, if the worker saved it after an exception."""

        self._job = job
        self._listener = listener
        self._loop = asyncio.get_running_loop()
        self._exit_future: asyncio.Future[None] = self._loop.create_future()
        self._pending_replies: deque[asyncio.Future[Reply]] = deque()
        self._is_stopping = False
        self._is_reaped = False
        self._failure: _Failure | None = None
        self._stderr_tail = bytearray()
        self._has_lost_report = False
        """Whether a report was unusable. Later replies would be matched with the wrong requests."""

        self._mask = CredentialMask()
        self._output = WorkerOutput(job, on_line=listener.on_output)
        self._kill_timer: asyncio.TimerHandle | None = None
        self._process: subprocess.Popen[bytes] | WorkerThreadHandle
        # ``opened`` undoes the earlier steps if a later one fails. ``child_ends`` closes this
        # process's copies of the child's socket and pipe ends.
        with ExitStack() as opened, ExitStack() as child_ends:
            self._channel, child_channel = packet_socket_pair()
            opened.callback(self._channel.close)
            child_ends.callback(child_channel.close)
            self._stderr, stderr = os.pipe()
            opened.callback(os.close, self._stderr)
            child_ends.callback(os.close, stderr)
            descriptors = child_channel.fileno(), memory.descriptor, stderr
            self._process, self._pidfd = (
                _start_process(opened, descriptors, threads, resources)
                if thread_socket is None
                else _connect_thread(opened, descriptors, thread_socket, resources)
            )
            self._descriptors = opened.pop_all()
        self._channel.settimeout(0)
        os.set_blocking(self._stderr, False)
        self._loop.add_reader(self._channel.fileno(), self._channel_readable)
        self._loop.add_reader(self._stderr, self._read_stderr)
        self._loop.add_reader(self._pidfd, self._reap)

    @classmethod
    async def start(
        cls,
        job: JobId,
        listener: WorkerListener,
        memory: JobMemory,
        threads: int = 1,
        resources: WorkerResources | None = None,
        thread_socket: Path | None = None,
    ) -> Self:
        """Start a job's worker and wait until it is ready. Only the job's id is needed.

        Args:
            job: the job's id.
            listener: receiver of the worker's reports.
            memory: new shared memory, or the shared memory of a worker that has died.
            threads: number of compute threads; 0 means ``auto``.
            resources: the worker's resources, if it runs a program.
            thread_socket: the socket of a script's worker thread, which replaces a process.

        Raises:
            WorkerError: if the process does not start, or would run another version.
            DataSetError: if the environment configured for programs lacks this greedw version.
        """
        configured = resources or WorkerResources()
        try:
            installation = installation_of_process()
            if installation.has_changed():
                raise WorkerError(installation.refusal_message(), cause=Cause.NEEDS_RESTART)
            worker = cls(job, listener, memory, resolve_threads(threads), resources, thread_socket)
        except OSError as error:
            if configured.python is not None and error.filename == configured.python:
                raise interpreter_error(
                    configured.python, f"cannot be run: {error.strerror}"
                ) from error
            raise WorkerError(f"worker of job {job} cannot be started: {error.strerror}") from error
        try:
            async with asyncio.timeout(START_TIMEOUT_S):
                started = await worker._call(None, Started)
        except TimeoutError as error:
            await worker.stop()
            raise WorkerError(
                f"worker of job {job} did not start within {START_TIMEOUT_S:.0f} s"
            ) from error
        except asyncio.CancelledError:
            worker.kill()
            raise
        except WorkerError as error:
            if configured.python is None or worker.is_thread:
                raise
            last_line = error.detail.strip().rpartition("\n")[2] or str(error)
            raise interpreter_error(configured.python, f"cannot run greedw: {last_line}") from error
        log.info("worker started", job=job, python=started.python)
        if (
            configured.python is not None
            and not worker.is_thread
            and started.build != installation.running
        ):
            await worker.stop()
            problem = f"has greedw {started.build}, and this daemon runs {installation.running}"
            raise interpreter_error(configured.python, problem)
        return worker

    # -- requests ------------------------------------------------------------------------------

    async def load_program(self, path: str, options: ProgramOptions | None) -> None:
        """Load a program ahead of its use, as for ``LoadProgram``; raises WorkerError."""
        await self._call(LoadProgram(path, options), ProgramLoaded)

    async def probe_data(
        self, kind: str, data_dir: str, use: DataOptions | None = None
    ) -> DataSetInfo:
        """Return the properties of the data set in a directory, including its text settings.

        Raises:
            DataSetError: if the data cannot be read; the worker keeps running.
            WorkerError: if the worker fails or is stopped in the meantime.
        """
        probed = await self._call(ProbeData(kind, data_dir, use), DataProbed)
        return DataSetInfo(
            probed.digest,
            probed.samples,
            probed.held_out,
            probed.payload_bytes,
            probed.text,
            probed.description,
            probed.findings,
            warnings=probed.warnings,
        )

    async def prepare(
        self,
        spec: JobSpec,
        *,
        initialise: bool,
        directory: Path | None = None,
        device_losses: Sequence[DeviceLost] = (),
    ) -> StateDigest | None:
        """Load the job's data, compile its code, and map its memory.

        Args:
            spec: the complete spec.
            initialise: also set the initial state.
            directory: the directory for large snapshots; None keeps all in memory.
            device_losses: the rounds in which earlier workers of the job lost their device.

        Returns:
            The digest of the initial state, or None without ``initialise``.

        Raises:
            DataSetError: if the data is missing, malformed, or does not match the spec; the worker
                keeps running.
            WorkerError: if the worker fails or is stopped in the meantime.
        """
        losses = tuple(device_losses[-LOSSES_MAX:])
        opened = await self._open(OpenJob(spec, initialise, os.fsencode(directory or ""), losses))
        self._record_timing(opened)
        return opened.state if initialise else None

    async def change_mode(
        self, spec: JobSpec, memory: JobMemory, script_state: Path | None = None
    ) -> StateDigest:
        """Open the job again in new memory, as for ``ChangeMode``; raises as ``prepare`` does.

        Returns:
            The digest of the initial state in the new mode; empty if the worker has no state.
        """
        self.memory = memory
        opened = await self._open(ChangeMode(spec, script_state=os.fsencode(script_state or "")))
        self._record_timing(opened)
        return opened.state

    async def time_share(self, duration_us: int) -> ShareTimed:
        """Time a share of a job that has not started; raises WorkerError."""
        return await self._call(TimeShare(duration_us), ShareTimed)

    def _record_timing(self, opened: JobOpened) -> None:
        self.memory.fixed_cost = FixedCost(opened.fixed_units, opened.apply_units)
        self.memory.step_time = opened.step_time
        self.memory.micro_batch_max = opened.micro_batch_max
        self.warning = opened.warning

    async def resume(
        self, spec: JobSpec, directory: Path | None = None, device_losses: Sequence[DeviceLost] = ()
    ) -> None:
        """Load the job's data, compile its code, and map a dead worker's shared memory.

        The worker has no state until it gets ``Adopt``. The arguments are as for ``prepare``.

        Raises:
            DataSetError: if the data has disappeared; the worker keeps running.
            WorkerError: if the worker fails or is stopped in the meantime.
        """
        losses = tuple(device_losses[-LOSSES_MAX:])
        limit = self.memory.micro_batch_max
        await self._open(ReopenJob(spec, os.fsencode(directory or ""), losses, limit))

    async def _open(self, request: OpenJob | ReopenJob | ChangeMode) -> JobOpened:
        opened = await self._call(request, JobOpened)
        gradient = BucketLayout(opened.buckets, opened.kind)
        self.memory.map(JobLayout(gradient, opened.state_bytes))
        self.rounding_signature, self.device = opened.rounding_signature, opened.device
        if opened.kind is not ElementKind.FLOAT32:  # that kernel is loaded at startup
            await asyncio.to_thread(load_daemon_kernel, opened.kind)
            if self.has_ended:
                failure = self._failure or _Failure(
                    "the worker process has ended while its job was loading", ""
                )
                raise failure.error()
        return opened

    def mask(self, values: Iterable[bytes]) -> None:
        """Remove further credentials from the worker's output and errors."""
        self._mask.add_values(values)

    def send(self, request: Request, snapshot: Snapshot | None = None) -> None:
        """Send a request, and with it a snapshot, without waiting for a reply."""
        if self.has_ended:
            return
        if isinstance(request, Preload):
            self._mask.add(request.credentials)
        attachment = self.memory.descriptor if isinstance(request, ChangeMode) else snapshot
        try:
            send_message(self._channel, request, attachment)
        except BlockingIOError:
            # Hundreds of requests are queued, so the worker has been stuck for that many attempts.
            self.end("it stopped reading requests")
        except ConnectionError:
            pass  # the exit is reported when the process is reaped
        except OSError as error:
            self.end(f"a request could not be sent to it: {error.strerror}")

    # -- termination ---------------------------------------------------------------------------

    @property
    def pid(self) -> int:
        """The process id."""
        return self._process.pid

    @property
    def is_thread(self) -> bool:
        """Whether the worker is a thread of its script."""
        return isinstance(self._process, WorkerThreadHandle)

    @property
    def has_ended(self) -> bool:
        """Whether the worker has stopped accepting requests."""
        return self._is_stopping or self._is_reaped

    def end(self, reason: str) -> None:
        """Kill a misbehaving worker. The reason is reported once the process has exited."""
        if self._failure is None:
            self._failure = _Failure(f"the worker process was killed: {reason}", "")
        self._process.kill()

    async def stop(self) -> None:
        """Stop the process and wait up to 11 s until it is reaped. Idempotent.

        Callers that await a reply get a WorkerError. Closing the socket normally ends the process
        immediately; otherwise it gets SIGKILL. Canceling the wait also kills the process.
        """
        self._mark_stopping()
        if self._is_reaped:
            return
        with suppress(OSError):  # already disconnected
            self._channel.shutdown(socket.SHUT_WR)
        try:
            if await self._ends_within(HANG_UP_GRACE_S):
                return
            self._process.kill()
            if await self._ends_within(REAP_TIMEOUT_S):
                return
        except asyncio.CancelledError:
            self.kill()
            raise
        self._log_unkillable()

    def kill(self) -> None:
        """Kill and reap the process without the event loop, as a last resort at exit."""
        self._mark_stopping()
        self._process.kill()
        try:
            self._process.wait(REAP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self._log_unkillable()
        else:
            self._reap()

    async def _ends_within(self, seconds: float) -> bool:
        await asyncio.wait((self._exit_future,), timeout=seconds)
        return self._is_reaped

    def _log_unkillable(self) -> None:
        log.error("worker outlived SIGKILL", pid=self.pid, after_s=REAP_TIMEOUT_S)

    def _mark_stopping(self) -> None:
        self._is_stopping = True
        self._fail_pending_replies(WorkerError(f"worker of job {self._job} was stopped"))

    # -- reports and output --------------------------------------------------------------------

    async def _call(self, request: Request | None, kind: type[ReplyT]) -> ReplyT:
        """Send a request and return its reply. Replies arrive in the order of the requests.

        A starting process sends its first reply without a request.
        """
        if self.has_ended:
            raise WorkerError(f"worker of job {self._job} has ended")
        reply_future: asyncio.Future[Reply] = self._loop.create_future()
        self._pending_replies.append(reply_future)
        if request is not None:
            self.send(request)
        reply = await reply_future
        assert isinstance(reply, kind)
        return reply

    def _channel_readable(self) -> None:
        for _ in range(_PACKETS_PER_WAKE):
            packet, snapshot = self._receive()
            if packet is None:
                return
            if not packet:
                # The worker is exiting or has lost its socket. Kill it if it does not exit.
                self._loop.remove_reader(self._channel.fileno())
                self._kill_timer = self._loop.call_later(HANG_UP_GRACE_S, self._process.kill)
                return
            self._handle_packet(packet, snapshot)

    def _receive(self) -> tuple[bytes | None, Snapshot | None]:
        """Return the next packet and its snapshot.

        The packet is None if there is none yet, and empty at the end of the stream.
        """
        if self._is_reaped:
            return None, None
        try:
            return receive_packet(self._channel)
        except BlockingIOError:
            return None, None
        except ConnectionError:
            return b"", None
        except CheckpointError as error:
            self._kill_for_bad_report(str(error))
            return None, None

    def _kill_for_bad_report(self, reason: str) -> None:
        self._has_lost_report = True
        self.end(reason)

    def _handle_packet(self, packet: bytes, snapshot: Snapshot | None) -> None:
        try:
            report = self._mask.report(decode_report(packet), packet)
        except MalformedMessageError as error:
            self._kill_for_bad_report(str(error))
            return
        if self._is_stopping or self._has_lost_report:
            return
        match report:
            case ShareTimed() if not self._pending_replies:  # a running job's executor has asked
                self._listener.on_report(report)
            case Started() | ProgramLoaded() | DataProbed() | JobOpened() | ShareTimed():
                reply_future = self._pending_replies.popleft()
                if not reply_future.done():  # the caller may have been canceled
                    reply_future.set_result(report)
            case DataRefused(message=message, hint=hint, diagnosis=found):
                reply_future = self._pending_replies.popleft()
                if not reply_future.done():
                    reply_future.set_exception(
                        DataSetError(message, hint=hint, cause=found.cause, subject=found.subject)
                    )
            case SoloJobFinished() | KeptStepReached():
                if snapshot is not None:  # None if the daemon is out of file descriptors
                    self._listener.on_solo_state(report, snapshot)
            case Failed(message=message, detail=detail):
                self.has_raised, self.saved = True, snapshot
                self._failure = _Failure(message, detail, report.diagnosis)
            case DeviceLost(fault=fault):
                self.device_loss = report
                self._failure = _Failure(
                    f"the worker process lost its device: {fault}", "", report.diagnosis
                )
            case _ if snapshot is None and _needs_snapshot(report):
                self._kill_for_bad_report("the daemon has no descriptor left for its snapshot")
            case _:
                if snapshot is not None:
                    self._listener.on_snapshot(report, snapshot)
                self._listener.on_report(report)

    def _read_stderr(self) -> bool:
        """Log the worker's stderr and keep its tail. Reading keeps the pipe from filling.

        Returns:
            Whether more data may be available.
        """
        try:
            data = os.read(self._stderr, 64 * KIB)
        except BlockingIOError:
            return False
        if not data:
            self._remove_reader(self._stderr)
            return False
        data = self._mask.output(data)
        self._output.feed(data)
        self._stderr_tail += data
        del self._stderr_tail[:-STDERR_TAIL_BYTES_MAX]
        return True

    def _reap(self) -> None:
        """Drain and release an exited process, and report its exit. Only this method reaps."""
        if self._is_reaped or self._process.poll() is None:
            return
        for descriptor in (self._channel.fileno(), self._stderr, self._pidfd):
            self._remove_reader(descriptor)
        try:
            packet, snapshot = self._receive()
            while packet:
                self._handle_packet(packet, snapshot)
                packet, snapshot = self._receive()
            while self._read_stderr():
                pass
            self._output.flush()
        finally:
            self._is_reaped = True
            self._descriptors.close()
            if self._kill_timer is not None:
                self._kill_timer.cancel()
            if not self._loop.is_closed() and not self._exit_future.done():
                self._exit_future.set_result(None)
            self._report_exit()

    def _report_exit(self) -> None:
        lines = self._stderr_tail.decode(errors="replace").splitlines()[-STDERR_TAIL_LINES_MAX:]
        process_exit = ProcessExit(self._process.returncode or 0, "\n".join(lines))
        problem = _THREAD_ENDED if self.is_thread else f"the worker process {process_exit}"
        failure = self._failure or _Failure(problem, process_exit.last_lines)
        if not self._is_stopping and not self._fail_pending_replies(failure.error()):
            self._is_stopping = True
            self._listener.on_exit(failure.reason(), failure.diagnosis, has_raised=self.has_raised)

    def _remove_reader(self, descriptor: int) -> None:
        if not self._loop.is_closed():
            self._loop.remove_reader(descriptor)

    def _fail_pending_replies(self, error: GreedwError) -> bool:
        """Fail all awaited replies with an error, and return whether there were any."""
        waiting = [
            reply_future for reply_future in self._pending_replies if not reply_future.done()
        ]
        self._pending_replies.clear()
        for reply_future in waiting:
            reply_future.set_exception(error)
        return bool(waiting)


def _start_process(
    opened: ExitStack,
    descriptors: tuple[int, int, int],
    threads: int,
    resources: WorkerResources | None,
) -> tuple[subprocess.Popen[bytes], int]:
    """Return a new process, and a descriptor that is readable after its exit."""
    process = spawn(*descriptors, threads, resources)
    opened.callback(process.wait)
    opened.callback(process.kill)
    pidfd = pidfd_open(process.pid)
    opened.callback(os.close, pidfd)
    return process, pidfd


def _connect_thread(
    opened: ExitStack,
    descriptors: tuple[int, int, int],
    path: Path,
    resources: WorkerResources | None,
) -> tuple[WorkerThreadHandle, int]:
    """Do the same for a script's thread, whose output is the script's."""
    thread = WorkerThreadHandle(path, *descriptors[:2], resources or WorkerResources())
    opened.callback(thread.close)
    return thread, thread.fileno()


def _needs_snapshot(report: Report) -> bool:
    if isinstance(report, SegmentTrained):
        return report.rounds > 0
    return isinstance(report, SnapshotSaved) and not report.error
