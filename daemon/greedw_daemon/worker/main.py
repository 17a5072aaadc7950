"""The worker process, which does all computation for one job on behalf of the daemon.

The daemon runs it as ``python -m greedw_daemon.worker.main SOCKET MEMORY PARENT THREADS LOADERS
DEVICE PYTHON``. The arguments are two inherited file descriptors, the daemon's process id, and the
resources that the worker may use (``WorkerResources``).

One thread executes requests in order, so an ``Apply`` waits for the preceding ``Compute`` and two
requests never access the shared memory concurrently. Only a speculative round (``speculation.py``)
lets other requests run before it ends. A second thread watches the socket and exits the process
when the daemon closes it, regardless of what the first thread is computing. If C code holds the GIL
at that time, the kernel kills the process if the daemon has died, and otherwise the daemon sends
SIGKILL.

A user waits for the worker to start, so it does not import asyncio, and imports numba only when a
job needs it.
"""

import faulthandler
import os
import select
import signal
import socket
import sys
import threading
import traceback
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from greedw_daemon.worker.job_loading import open_data, open_job, preload, reopen_job, time_step
from greedw_daemon.worker.messages import (
    Adopt,
    Applied,
    Apply,
    BeginSpeculation,
    BucketArrived,
    CancelComputation,
    Compute,
    DataProbed,
    DataRefused,
    DigestState,
    Evaluate,
    Failed,
    FinishSegment,
    Flip,
    Inbox,
    OpenJob,
    Preload,
    ProbeData,
    ReopenJob,
    Report,
    Request,
    SoloJobFinished,
    SpeculationReport,
    Stage,
    StageReached,
    Started,
    StateDigested,
    StepTimed,
    TimeStep,
    TrainSegment,
    encode,
    truncate_text,
)
from greedw_daemon.worker.parent_death import die_with_parent
from greedw_daemon.worker.resources import WorkerResources
from greedw_daemon.worker.share_computer import ShareComputer, share_report
from greedw_daemon.worker.shared_memory import copy_to_memfd
from greedw_daemon.worker.solo_trainer import SoloTrainer
from greedw_daemon.worker.speculation import (
    SpeculationCanceledError,
    SpeculativeBuffers,
    SpeculativeRoundRun,
)
from greedw_p2p.errors import DataSetError, GreedwError
from greedw_p2p.ids import EntryId
from greedw_p2p.jobs.job import SpeculativeJob, StateBytes
from greedw_p2p.reduction.content import state_digest

_OOM_SCORE: Final = "500"
"""OOM score adjustment: adds half of the host's memory to the process's usage. The default is 0."""

_NICENESS: Final = 5
"""Niceness of a multithreaded worker, so that the daemon and the user's programs have priority."""

_TRACEBACK_FRAMES: Final = 6
"""Number of innermost traceback frames to report; they show the kernel or loader that failed."""


def main() -> None:
    """Serve the daemon that started this process until it closes the socket."""
    faulthandler.enable()  # a crash in native code prints its stack on stderr
    channel_fd, memory, parent, threads, loaders = map(int, sys.argv[1:6])
    resources = WorkerResources(loaders, sys.argv[6], sys.argv[7] or None)
    die_with_parent(parent)
    if threads > 1:
        _lower_priority()
    _raise_oom_score()
    _ensure_valid_cwd()
    # A service manager that stops the daemon also sends SIGTERM to the worker, but the current
    # round must finish. Only the daemon decides when its workers exit.
    for signal_number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(signal_number, signal.SIG_IGN)
    # Redirect stdout to stderr, so that the daemon captures all output of libraries.
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
    channel = socket.socket(fileno=channel_fd)
    threading.Thread(target=_exit_on_hangup, args=(channel,), daemon=True).start()
    try:
        channel.send(encode(Started(sys.executable, _configure_resources(resources))))
        _serve(JobRunner(memory, channel, threads))
    except ConnectionError:
        os._exit(0)  # the daemon is gone, so there is nothing left to do
    except GreedwError as error:
        _fail(channel, str(error), "")
    except Exception as error:  # noqa: BLE001 - every exception must be reported to the daemon
        frames = traceback.format_exception(error, limit=-_TRACEBACK_FRAMES)
        _fail(channel, f"{type(error).__name__}: {error}", "".join(frames))


def _lower_priority() -> None:
    """Lower this process's CPU priority below the daemon's and the user's programs'."""
    os.nice(_NICENESS)
    with suppress(OSError):  # without autogroups, the process's niceness is sufficient
        # With autogroup scheduling, the kernel uses the session's niceness. The worker has its own
        # session.
        Path("/proc/self/autogroup").write_text(str(_NICENESS), encoding="ascii")


def _raise_oom_score() -> None:
    """Make the OOM killer choose this process instead of the daemon."""
    with suppress(OSError):  # best effort: a sandbox may deny access to /proc
        Path("/proc/self/oom_score_adj").write_text(_OOM_SCORE, encoding="ascii")


def _ensure_valid_cwd() -> None:
    """Leave a deleted working directory, because numba calls getcwd while compiling."""
    try:
        Path.cwd()
    except OSError:
        os.chdir("/")  # all paths given to a job are absolute


def _exit_on_hangup(channel: socket.socket) -> None:
    """Exit the process when the daemon closes its end of the socket."""
    poller = select.poll()
    poller.register(channel, select.POLLRDHUP)
    poller.poll()
    os._exit(0)  # nothing to clean up: the shared memory is anonymous, and the kernel frees it


def _configure_resources(resources: WorkerResources) -> str:
    """Configure the device and the data loaders for a user's program.

    Returns:
        The installed greedw build if the worker runs in another interpreter than the daemon, else
            an empty string. The daemon monitors its own build, and the lookup takes 0.1 s.
    """
    if resources == WorkerResources():
        return ""
    from greedw_daemon.worker.programs.loader_pool import LoaderPool  # noqa: PLC0415 - for programs only
    from greedw_p2p.programs.machine import PROGRAM_HOST  # noqa: PLC0415

    PROGRAM_HOST.device = resources.device
    if resources.loaders:
        PROGRAM_HOST.make_reader = partial(LoaderPool, max_loaders=resources.loaders)
    if resources.python is None:
        return ""
    from greedw_daemon.upgrading.installation import installed_build  # noqa: PLC0415

    return installed_build()


def _serve(runner: "JobRunner") -> None:
    """Execute requests in order until the socket closes; run solo training in between."""
    while True:
        request = runner.inbox.poll() if runner.has_solo_work else runner.inbox.next()
        if request is not None:
            runner.handle(request)
        elif runner.has_solo_work:
            runner.step_solo()
        else:
            return


def _fail(channel: socket.socket, message: str, detail: str) -> None:
    """Report a failure and exit without running finalizers, which may block."""
    try:
        channel.send(encode(Failed(truncate_text(message), truncate_text(detail))))
    finally:
        os._exit(1)


class JobRunner:
    """Executes the requests for one job.

    Invariants:

    - A job is opened once. All requests except preloading, probing and step timing need an open
      job.
    - Of the two copies of the state, ``_committed_copy`` is the committed one and is read-only. The
      other holds the state after the entry ``_applied_entry``, if any.
    - ``Flip`` names that entry and swaps the copies. With any other entry it fails and changes
      nothing, so no entry is applied twice or partially.
    - Everything that must survive this process is in shared memory, from which a replacement worker
      resumes.
    """

    def __init__(self, memory_descriptor: int, channel: socket.socket, threads: int = 1) -> None:
        self.inbox: Final = Inbox(channel)
        self._memory_descriptor = memory_descriptor
        self._threads = threads
        self._channel = channel
        self._share_computer: ShareComputer | None = None
        self._committed_copy = 0
        self._applied_entry: EntryId | None = None
        self._apply_ns = 0
        self._speculative: SpeculativeRoundRun | None = None
        self._solo: SoloTrainer | None = None

    @property
    def has_solo_work(self) -> bool:
        """Whether solo training has work to do between requests."""
        return self._solo is not None and self._solo.has_work

    def step_solo(self) -> None:
        """Advance solo training by one step."""
        assert self._solo is not None, "solo training is active"
        self._solo.step()

    def handle(self, request: Request) -> None:
        """Execute one request and send its reports."""
        self._interrupt_solo(request)
        match request:
            case Preload(kind):
                preload(kind)
            case ProbeData():
                self._probe(request)
            case TimeStep():
                self._time_step(request)
            case OpenJob() | ReopenJob():
                self._open(request)
            case DigestState():
                self._report(StateDigested(state_digest(self._states()[0].data)))
            case Compute():
                self._compute(request)
            case Evaluate():
                self._evaluate(request)
            case Apply():
                self._apply(request)
            case Flip(entry_id=entry_id):
                self._flip(entry_id)
            case Adopt():
                self._end_speculation(is_kept=False)
                self._committed_copy, self._applied_entry = 1 - self._committed_copy, None
            case BeginSpeculation():
                self._speculate(request)
            case TrainSegment():
                self._start_segment(request)
            case BucketArrived() | CancelComputation() | FinishSegment():
                pass  # the computation that the request refers to has already ended

    def _interrupt_solo(self, request: Request) -> None:
        """Shorten, cancel or discard solo training if the request conflicts with it."""
        solo = self._solo
        if solo is None:
            return
        if isinstance(request, FinishSegment):
            solo.end_segment_early()
        elif solo.pending_request is not None:
            solo.cancel()
            self._solo = None
        elif isinstance(request, Compute | BeginSpeculation | Adopt | CancelComputation) or (
            isinstance(request, Apply) and not request.is_state
        ):
            self._solo = None

    def _start_segment(self, request: TrainSegment) -> None:
        self._end_speculation(is_kept=False)
        if self._solo is None or not self._solo.can_continue(request):
            opened, state = self._require_share_computer().opened, self._states()[0]
            self._solo = SoloTrainer(
                opened, self._report, self._report_job_end, state, request.round_number
            )
        self._solo.request_segment(request)

    def _report_job_end(self, report: SoloJobFinished, state: StateBytes) -> None:
        """Send the daemon a copy of the job's final state.

        If there is no memory for the copy, the daemon gets the state with the last segment.
        """
        descriptor = copy_to_memfd(state)
        if descriptor is not None:
            socket.send_fds(self._channel, [encode(report)], [descriptor])
            os.close(descriptor)

    def _probe(self, request: ProbeData) -> None:
        self._report(StageReached(Stage.LOADING))
        try:
            info = open_data(request)
        except DataSetError as error:
            self._refuse(error)
            return
        sizes = info.samples, info.held_out, info.payload_bytes
        description = tuple(map(truncate_text, info.description))
        self._report(DataProbed(info.digest, *sizes, info.text, description, info.findings))

    def _time_step(self, request: TimeStep) -> None:
        try:
            step_ns = time_step(request.spec, self._threads, self._report)
        except DataSetError as error:
            self._refuse(error)
            return
        self._report(StepTimed(step_ns))

    def _open(self, request: OpenJob | ReopenJob) -> None:
        assert self._share_computer is None
        args = self._memory_descriptor, self._threads, self._report
        try:
            if isinstance(request, OpenJob):
                opened, info = open_job(request, *args)
            else:
                opened, info = reopen_job(request, *args)
                self._committed_copy = request.current
        except DataSetError as error:
            self._refuse(error)
            return
        self._share_computer = ShareComputer(
            opened, self._memory_descriptor, self._report, self.inbox.has_cancellation
        )
        self._report(StageReached(Stage.READY))
        self._report(info)

    def _refuse(self, error: DataSetError) -> None:
        self._report(DataRefused(truncate_text(str(error)), truncate_text(error.hint)))

    def _compute(self, request: Compute) -> None:
        speculative = (
            self._speculative
            if self._speculative is not None and self._speculative.is_prefix_of(request)
            else None
        )
        self._end_speculation(is_kept=speculative is not None)
        apply_ns, self._apply_ns = self._apply_ns, 0
        self._require_share_computer().compute(request, self._states()[0], speculative, apply_ns)

    def _evaluate(self, request: Evaluate) -> None:
        opened = self._require_share_computer().opened
        started_ns = opened.run_queue.begin()
        state = self._states()[0]
        partials = [opened.job.evaluate(state, run.start, run.units) for run in request.ranges]
        self._report(share_report(opened, request, partials, started_ns, 0))

    def _apply(self, request: Apply) -> None:
        opened = self._require_share_computer().opened
        state, new_state = self._states()
        self._applied_entry = None
        started_ns = opened.run_queue.begin()
        if self._speculative is not None and self._speculative.has_applied(request):
            started_ns -= self._speculative.apply_ns
        elif request.is_state:
            self._end_speculation(is_kept=False)
            new_state[:] = opened.memory.state_results[request.result]
        else:
            self._end_speculation(is_kept=False)
            result = opened.memory.results[request.result]
            opened.job.apply(state, request.round_number, result, new_state)
        self._applied_entry = request.entry_id
        digest = state_digest(new_state.data)
        self._apply_ns = opened.run_queue.worked_ns(started_ns)
        self._report(Applied(request.entry_id, digest))

    def _flip(self, entry_id: EntryId) -> None:
        if entry_id != self._applied_entry:
            raise RuntimeError(
                f"cannot flip to the state after entry {entry_id.hex()}, the other copy holds"
                f" {'nothing' if self._applied_entry is None else self._applied_entry.hex()}"
            )
        self._committed_copy = 1 - self._committed_copy
        self._applied_entry = None
        if self._speculative is not None:
            self._speculative.is_committed = True

    def _speculate(self, request: BeginSpeculation) -> None:
        """Start the next round speculatively, and finish it if a matching request arrives."""
        self._end_speculation(is_kept=False)
        share_computer = self._require_share_computer()
        job, memory = share_computer.opened.job, share_computer.opened.memory
        assert isinstance(job, SpeculativeJob)
        assert self._applied_entry is None, "the spare copy still holds an applied state"
        state, new_state = self._states()
        buffers = SpeculativeBuffers(
            state, memory.results[request.result], new_state, memory.sums[request.own_vector]
        )
        speculative = self._speculative = SpeculativeRoundRun(
            request,
            job,
            buffers,
            self.inbox,
            serve=self.handle,
            finish=share_computer.finish_bucket,
        )
        try:
            speculative.run()
        except SpeculationCanceledError:
            self._end_speculation(is_kept=False)
        else:
            if speculative.confirmed_request is not None:
                self._compute(speculative.confirmed_request)

    def _end_speculation(self, *, is_kept: bool) -> None:
        """End the speculative round, if any, and report whether its work was used."""
        speculative, self._speculative = self._speculative, None
        if speculative is not None:
            self._report(SpeculationReport(tuple(speculative.work_intervals), is_kept))

    def _require_share_computer(self) -> ShareComputer:
        if self._share_computer is None:
            raise RuntimeError("no job is open")
        return self._share_computer

    def _states(self) -> tuple[StateBytes, StateBytes]:
        """Return the committed copy of the state and the spare copy."""
        states = self._require_share_computer().opened.memory.states
        return states[self._committed_copy], states[1 - self._committed_copy]

    def _report(self, report: Report) -> None:
        # Backpressure: this blocks while the daemon is not reading, which bounds memory and pauses
        # the worker of a stopped daemon.
        self._channel.send(encode(report))


if __name__ == "__main__":
    main()
