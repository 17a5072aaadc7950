"""The daemon's side of a worker: its process, and the conversation with it.

Theory of operation. The event loop watches three descriptors: the socket, the pipe with what the
worker writes to stderr, and its pidfd, which becomes readable when the process has ended. Plain
callbacks serve them, so a packet costs one system call and no task switch, and there is no task
that a loop in shutdown could cancel under us. When the process has ended, all that it ever said
lies in socket and pipe: they are read empty, the process is reaped, and its end is told, once.

asyncio's own subprocesses are not used: they report the end of a process and the ends of its pipes
in no order, need a thread per process on Python 3.11, and cannot be reaped once the loop is closed.
"""

import asyncio
import mmap
import os
import socket
import subprocess
import sys
from collections import deque
from contextlib import ExitStack, suppress
from typing import Final, Protocol, Self, TypeVar

from greedw_daemon.emulation.conditions import slowdown_of_process
from greedw_daemon.system.log_setup import get_logger
from greedw_daemon.system.system_calls import pidfd_open
from greedw_daemon.upgrading.installation import installation_of_process
from greedw_daemon.worker.calibration import FixedCost
from greedw_daemon.worker.crowding import Crowding
from greedw_daemon.worker.equipment import Equipment, threads_of
from greedw_daemon.worker.hosting.job_memory import JobMemory
from greedw_daemon.worker.hosting.output import WorkerOutput
from greedw_daemon.worker.hosting.process import ProcessEnd, spawn, unfit
from greedw_daemon.worker.messages import (
    PACKET_BYTES_MAX,
    DataProbed,
    DataRefused,
    Failed,
    JobOpened,
    OpenJob,
    ProbeData,
    ReopenJob,
    Request,
    Started,
    StepTimed,
    TimeStep,
    TrainedToEnd,
    clipped,
    decode_report,
    encode,
)
from greedw_p2p.errors import DataSetError, GreedwError, MalformedMessageError, WorkerError
from greedw_p2p.ids import JobId, StateDigest
from greedw_p2p.jobs.job import DataSetFacts, DataUse, JobLayout
from greedw_p2p.jobs.spec import JobSpec
from greedw_p2p.limits import KIB, TEXT_CHARS_MAX
from greedw_p2p.reduction.layout import BucketLayout
from greedw_p2p.work.requests import Report


class WorkerListener(Protocol):
    """Whoever is told what a worker reports. All calls come from the event loop."""

    def heard(self, report: Report) -> None:
        """The worker has reported something."""
        ...

    def trained_to_end(self, report: TrainedToEnd, state: memoryview) -> None:
        """The worker has come to the job's last state by itself."""
        ...

    def said(self, text: str) -> None:
        """The worker has printed a line that the log has, too."""
        ...

    def ended(self, reason: str, *, has_raised: bool) -> None:
        """The worker is gone: it has died, or was ended. Called at most once, as the last.

        ``has_raised``: the job's code did, and in another worker it would as well. Not called after
        ``stop``, nor if a request was being awaited: that raises the WorkerError instead.
        """
        ...


log = get_logger()

START_TIMEOUT_S: Final = 60.0
"""For the interpreter and its imports: 0.3 s on a desktop, seconds on a board with an SD card."""

HANG_UP_GRACE_S: Final = 1.0
"""A worker that has not ended this long after its socket was closed gets SIGKILL. Not SIGTERM: it
has nothing to clean up, and ignores what a service manager sends to all processes of a service."""

REAP_TIMEOUT_S: Final = 10.0
"""Only a process stuck inside the kernel outlives SIGKILL for long; then it is left to init."""

LAST_BYTES_MAX: Final = 4 * KIB
LAST_LINES_MAX: Final = 20
"""How much of a worker's stderr is kept to explain its end."""

_PACKETS_PER_WAKE: Final = 64
"""Packets served before the loop gets its turn again."""

_DESCRIPTOR_SPACE: Final = socket.CMSG_SPACE(4)
_CLOSE_ON_EXEC: Final = int(socket.MSG_CMSG_CLOEXEC)

Reply = Started | DataProbed | StepTimed | JobOpened
ReplyT = TypeVar("ReplyT", Started, DataProbed, StepTimed, JobOpened)


class Worker:
    """One process that computes a job: rules.

    - It carries requests out in order. What it reports goes to the listener, but for the answers
      that somebody awaits.
    - Its end is told exactly once: to whoever awaits an answer, else to the listener, after the
      last report. Requests to a worker that has ended are dropped.
    - No wait is without bound, and no descriptor or zombie is left behind.
    - Must be started in the thread that lives as long as the daemon: the kernel kills the worker
      when that thread ends.
    """

    def __init__(
        self,
        job: JobId,
        listener: WorkerListener,
        memory: JobMemory,
        threads: int,
        equipment: Equipment | None,
    ) -> None:
        """Start the process; ``start`` also waits for it.

        Raises:
            OSError: if the host has no descriptors, processes or memory left.
        """
        self.memory: Final = memory
        self.has_raised = False
        """Whether it ended because the job's code raised: another one would raise as well."""

        self.note = ""
        """What the job's user should know of this machine, to be read after its name."""

        self._job = job
        self._listener = listener
        self._loop = asyncio.get_running_loop()
        self._ended: asyncio.Future[None] = self._loop.create_future()
        self._awaited: deque[asyncio.Future[Reply]] = deque()
        self._is_stopping = False
        self._is_reaped = False
        self._failure: WorkerError | None = None
        self._last = bytearray()
        self._given: memoryview | None = None
        """The memory that came with the newest packet."""

        self._output = WorkerOutput(job, said=listener.said)
        self._overdue: asyncio.TimerHandle | None = None
        # ``opened`` undoes what was done so far if a later step fails; ``given`` is for the child.
        with ExitStack() as opened, ExitStack() as given:
            self._channel, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            opened.callback(self._channel.close)
            given.callback(theirs.close)
            self._stderr, stderr = os.pipe()
            opened.callback(os.close, self._stderr)
            given.callback(os.close, stderr)
            descriptors = theirs.fileno(), memory.descriptor, stderr
            self._process = spawn(*descriptors, threads, equipment)
            opened.callback(self._process.wait)
            opened.callback(self._process.kill)
            self._pidfd = pidfd_open(self._process.pid)
            opened.callback(os.close, self._pidfd)
            self._descriptors = opened.pop_all()
        self._channel.settimeout(0)
        os.set_blocking(self._stderr, False)
        self._loop.add_reader(self._channel.fileno(), self._channel_readable)
        self._loop.add_reader(self._stderr, self._read_stderr)
        self._loop.add_reader(self._pidfd, self._reap)
        self._crowding = Crowding(self._process.pid, slowdown_of_process)

    @classmethod
    async def start(
        cls,
        job: JobId,
        listener: WorkerListener,
        memory: JobMemory,
        threads: int = 1,
        equipment: Equipment | None = None,
    ) -> Self:
        """Start the worker of a job, of which no more than the id need be known.

        Args:
            job: its id.
            listener: whoever is told what the worker reports.
            memory: new, or that of a worker that has died.
            threads: how many it computes with; 0 is ``auto``.
            equipment: what it gets of this machine if it is to run a program.

        Raises:
            WorkerError: if the process does not come up, or would run another version.
            DataSetError: if programs are to run in an environment that has not this greedw.
        """
        given = equipment or Equipment()
        try:
            installation = installation_of_process()
            if installation.has_changed():
                raise WorkerError(installation.refusal())
            worker = cls(job, listener, memory, threads_of(threads), equipment)
        except OSError as error:
            if given.python is not None and error.filename == given.python:
                raise unfit(given.python, f"cannot be run: {error.strerror}") from error
            raise WorkerError(f"worker of job {job} cannot be started: {error.strerror}") from error
        try:
            async with asyncio.timeout(START_TIMEOUT_S):
                started = await worker._answer_to(None, Started)
        except TimeoutError as error:
            await worker.stop()
            raise WorkerError(
                f"worker of job {job} did not come up within {START_TIMEOUT_S:.0f} s"
            ) from error
        except asyncio.CancelledError:
            worker.kill()
            raise
        except WorkerError as error:
            if given.python is None:
                raise
            last = error.detail.strip().rpartition("\n")[2] or str(error)
            raise unfit(given.python, f"does not run greedw: {last}") from error
        if given.python is not None:
            log.info("worker started", job=job, python=started.python, greedw=started.build)
            if started.build != installation.running:
                await worker.stop()
                what = f"has greedw {started.build}, and this daemon runs {installation.running}"
                raise unfit(given.python, what)
        return worker

    # -- what is asked of it -------------------------------------------------------------------

    async def probe_data(
        self, kind: str, data_dir: str, use: DataUse | None = None
    ) -> DataSetFacts:
        """Return which data set a folder holds, and what a model of its texts is made for.

        Raises:
            DataSetError: if it cannot be read; the worker goes on.
            WorkerError: if the worker fails or is stopped meanwhile.
        """
        probed = await self._answer_to(ProbeData(kind, data_dir, use), DataProbed)
        return DataSetFacts(
            probed.digest,
            probed.samples,
            probed.held_out,
            probed.payload_bytes,
            probed.text,
            probed.about,
            probed.findings,
        )

    async def time_step(self, spec: JobSpec) -> int:
        """Return the nanoseconds that a local step of a job takes here; its data stay loaded.

        Raises:
            DataSetError: if the data is missing, malformed, or not what the spec names; the worker
                goes on.
            WorkerError: if the worker fails or is stopped meanwhile.
        """
        return (await self._answer_to(TimeStep(spec), StepTimed)).step_ns

    async def prepare(self, spec: JobSpec, *, initialise: bool) -> StateDigest | None:
        """Load the job's data, compile its code, and map its memory.

        Args:
            spec: the complete spec.
            initialise: also write the initial state.

        Returns:
            The digest of the initial state, or None without ``initialise``.

        Raises:
            DataSetError: if the data is missing, malformed, or not what the spec names; the worker
                goes on.
            WorkerError: if the worker fails or is stopped meanwhile.
        """
        opened = await self._answer_to(OpenJob(spec, initialise), JobOpened)
        self.memory.map(_layout_of(opened, spec))
        self.memory.fixed_cost = FixedCost(opened.fixed_units, opened.apply_units)
        self.memory.begins_early = opened.begins_early
        self.memory.round_us = opened.round_us
        self.note = opened.note
        return opened.state if initialise else None

    async def resume(self, spec: JobSpec, copy: int) -> None:
        """Load the job's data and compile its code, and go on in the memory of a dead worker.

        ``copy`` is the committed one of the state.

        Raises:
            DataSetError: if the data is not there any more; the worker goes on.
            WorkerError: if the worker fails or is stopped meanwhile.
        """
        opened = await self._answer_to(ReopenJob(spec, copy), JobOpened)
        self.memory.map(_layout_of(opened, spec))

    def ask(self, request: Request) -> None:
        """Send a request, and wait for nothing."""
        if self.has_ended:
            return
        try:
            self._channel.send(encode(request))
        except BlockingIOError:
            # Hundreds of requests wait: it has been stuck for as long as that many attempts took.
            self.end("it takes no more requests")
        except ConnectionError:
            pass  # its end will be told

    def is_crowded(self) -> bool:
        """Tell whether others have wanted the core that it runs on, since this was last asked."""
        return self._crowding.is_crowded()

    # -- its end -------------------------------------------------------------------------------

    @property
    def pid(self) -> int:
        """The process id."""
        return self._process.pid

    @property
    def has_ended(self) -> bool:
        """Tell whether it takes no requests any more."""
        return self._is_stopping or self._is_reaped

    def end(self, reason: str) -> None:
        """Kill a worker that does not do what it should; told when it has ended."""
        if self._failure is None:
            self._failure = self._error(f"was killed: {reason}", "")
        self._process.kill()

    async def stop(self) -> None:
        """End the process and wait until it is reaped, 11 s at most; may be called again.

        Whoever awaits an answer gets a WorkerError. The closed socket ends the process at once,
        SIGKILL if that does not. If the waiting is cancelled, it is killed.
        """
        self._give_up()
        if self._is_reaped:
            return
        with suppress(OSError):  # not connected any more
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
        self._report_survivor()

    def kill(self) -> None:
        """Kill and reap the process without the help of the loop: the last resort, at exit."""
        self._give_up()
        self._process.kill()
        try:
            self._process.wait(REAP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self._report_survivor()
        else:
            self._reap()

    async def _ends_within(self, seconds: float) -> bool:
        await asyncio.wait((self._ended,), timeout=seconds)
        return self._is_reaped

    def _report_survivor(self) -> None:
        log.error("worker outlived SIGKILL", pid=self.pid, after_s=REAP_TIMEOUT_S)

    def _give_up(self) -> None:
        self._is_stopping = True
        self._fail_awaited(WorkerError(f"worker of job {self._job} was stopped"))

    # -- what it says --------------------------------------------------------------------------

    async def _answer_to(self, request: Request | None, kind: type[ReplyT]) -> ReplyT:
        """Send a request and return its answer; answers come in the order of requests.

        A process that starts owes an answer without being asked.
        """
        if self.has_ended:
            raise WorkerError(f"worker of job {self._job} has ended")
        answer: asyncio.Future[Reply] = self._loop.create_future()
        self._awaited.append(answer)
        if request is not None:
            self.ask(request)
        reply = await answer
        assert isinstance(reply, kind)
        return reply

    def _channel_readable(self) -> None:
        for _ in range(_PACKETS_PER_WAKE):
            packet = self._receive()
            if packet is None:
                return
            if not packet:
                # It is ending, or has lost its socket and must: it could never be reached again.
                self._loop.remove_reader(self._channel.fileno())
                self._overdue = self._loop.call_later(HANG_UP_GRACE_S, self._process.kill)
                return
            self._take(packet)

    def _receive(self) -> bytes | None:
        """Return the next packet, None if there is none yet, empty at the end."""
        if self._is_reaped:
            return None
        try:
            packet, beside, _, _ = self._channel.recvmsg(
                PACKET_BYTES_MAX, _DESCRIPTOR_SPACE, _CLOSE_ON_EXEC
            )
        except BlockingIOError:
            return None
        except ConnectionError:
            return b""
        self._given = _mapped(beside[0][2]) if beside else None
        return packet

    def _take(self, packet: bytes) -> None:
        try:
            report = decode_report(packet)
        except MalformedMessageError as error:
            self.end(str(error))
            return
        if self._is_stopping:
            return
        match report:
            case Started() | DataProbed() | StepTimed() | JobOpened():
                answer = self._awaited.popleft()
                if not answer.done():  # its waiter may have been cancelled
                    answer.set_result(report)
            case DataRefused(message=message, hint=hint):
                answer = self._awaited.popleft()
                if not answer.done():
                    answer.set_exception(DataSetError(message, hint=hint))
            case TrainedToEnd():
                state, self._given = self._given, None
                if state is not None:  # else the host had no descriptor or memory left for it
                    self._listener.trained_to_end(report, state)
            case Failed(message=message, detail=detail):
                self.has_raised = True
                self._failure = self._error(f"failed: {message}", detail)
            case _:
                self._listener.heard(report)

    def _read_stderr(self) -> bool:
        """Log what the process writes and keep the end, so that its pipe never fills.

        Returns:
            Whether there may be more.
        """
        try:
            data = os.read(self._stderr, 64 * KIB)
        except BlockingIOError:
            return False
        if not data:
            self._remove_reader(self._stderr)
            return False
        self._output.take(data)
        self._last += data
        del self._last[:-LAST_BYTES_MAX]
        return True

    def _reap(self) -> None:
        """Take leave of a process that has ended; the only place that does."""
        if self._is_reaped or self._process.poll() is None:
            return
        for descriptor in (self._channel.fileno(), self._stderr, self._pidfd):
            self._remove_reader(descriptor)
        try:
            while packet := self._receive():
                self._take(packet)
            while self._read_stderr():
                pass
            self._output.end()
        finally:
            self._is_reaped = True
            self._descriptors.close()
            if self._overdue is not None:
                self._overdue.cancel()
            if not self._loop.is_closed() and not self._ended.done():
                self._ended.set_result(None)
            self._tell_end()

    def _tell_end(self) -> None:
        lines = self._last.decode(errors="replace").splitlines()[-LAST_LINES_MAX:]
        ending = ProcessEnd(self._process.returncode, "\n".join(lines))
        error = self._failure or self._error(str(ending), ending.last_lines)
        if not self._is_stopping and not self._fail_awaited(error):
            self._is_stopping = True
            told = f"{error}\n{error.detail}".strip()
            self._listener.ended(told, has_raised=self.has_raised)

    def _remove_reader(self, descriptor: int) -> None:
        if not self._loop.is_closed():
            self._loop.remove_reader(descriptor)

    def _fail_awaited(self, error: GreedwError) -> bool:
        """Raise an error where answers are awaited; tell whether any was."""
        waiting = [answer for answer in self._awaited if not answer.done()]
        self._awaited.clear()
        for answer in waiting:
            answer.set_exception(error)
        return bool(waiting)

    def _error(self, what: str, detail: str) -> WorkerError:
        """Return an error whose message and detail fit into one text that travels."""
        message = f"worker of job {self._job} {what}"[: TEXT_CHARS_MAX // 2]
        return WorkerError(message, detail=clipped(detail)[-TEXT_CHARS_MAX // 2 + 1 :])


def _mapped(given: bytes) -> memoryview | None:
    """Return the memory whose descriptor has come, and close that."""
    if not given:
        return None
    descriptor = int.from_bytes(given[:4], sys.byteorder)
    try:
        return memoryview(mmap.mmap(descriptor, 0, prot=mmap.PROT_READ))
    except (OSError, ValueError):
        return None
    finally:
        os.close(descriptor)


def _layout_of(opened: JobOpened, spec: JobSpec) -> JobLayout:
    gradient = BucketLayout(opened.buckets, opened.kind, opened.order)
    return JobLayout(gradient, opened.state_bytes, spec.has_room)
