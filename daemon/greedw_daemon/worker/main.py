"""The worker process, which does all computation for one job on behalf of the daemon.

The daemon runs it as ``python -m greedw_daemon.worker.main SOCKET MEMORY PARENT THREADS LOADERS
DEVICE PYTHON``. The arguments are two inherited file descriptors, the daemon's process id, and the
resources that the worker may use (``WorkerResources``).

One thread executes requests in order, so an ``Apply`` waits for the preceding ``Compute`` and two
requests never access the shared memory concurrently. A second thread watches the socket and exits
the process when the daemon closes it, regardless of what the first thread is computing. If C code
holds the GIL at that time, the kernel kills the process if the daemon has died, and otherwise the
daemon sends SIGKILL.

The worker's startup time delays every job, so the worker does not import asyncio, and imports numba
only when a job needs it.
"""

import faulthandler
import os
import select
import socket
import sys
import threading
import traceback
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, NoReturn

import msgspec

from greedw_daemon.system import proc_files, system_calls
from greedw_daemon.system.measurements import available_bytes
from greedw_daemon.system.parent_death import die_with_parent
from greedw_daemon.worker.messages import (
    Adopt,
    Applied,
    Apply,
    CancelComputation,
    ChangeMode,
    Compute,
    DataProbed,
    DataRefused,
    DeviceLost,
    Evaluate,
    Failed,
    FinishSegment,
    Inbox,
    JobOpened,
    LoadProgram,
    OpenJob,
    PassKeptStep,
    Preload,
    ProbeData,
    ProgramLoaded,
    ReopenJob,
    Report,
    Request,
    SaveSnapshot,
    ShareTimed,
    SnapshotSaved,
    Stage,
    StageReached,
    Started,
    TimeShare,
    TrainSegment,
    send_message,
    truncate_text,
)
from greedw_daemon.worker.process.child_processes import ignore_stop_signals
from greedw_daemon.worker.process.compilations import report_compilations
from greedw_daemon.worker.process.job_loading import JobLoader
from greedw_daemon.worker.process.live_state import LiveState
from greedw_daemon.worker.process.share_computer import ShareComputer, share_report
from greedw_daemon.worker.process.share_timer import time_share
from greedw_daemon.worker.process.solo_trainer import SoloTrainer
from greedw_daemon.worker.resources import WorkerResources
from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.programs.device_turn import DEVICE_TURN, POLL_S
from greedw_p2p.compute.snapshot import Snapshot
from greedw_p2p.diagnosis import Diagnosis
from greedw_p2p.errors import CheckpointError, DataSetError, GreedwError
from greedw_p2p.ids import NO_STATE
from greedw_p2p.limits import MIB
from greedw_p2p.reduction.parts import FAULT_CHARS_MAX, HeldOutLoss

_OOM_SCORE: Final = 500
"""OOM score adjustment: adds half of the host's memory to the process's usage. The default is 0."""

_NICENESS: Final = 5
"""Niceness of a multithreaded worker, so that the daemon and the user's programs have priority."""

_RETAINED_BYTES_MAX: Final = 1024 * MIB
_RETAINED_DIVISOR: Final = 8
"""The heap retains at most this part of the available memory between passes. Otherwise each pass
takes a page fault for every page of its activations."""

_TRACEBACK_FRAMES: Final = 6
"""Number of innermost traceback frames to report; they show the kernel or loader that failed."""


def main() -> None:
    """Serve the daemon that started this process until it closes the socket."""
    # A crash in native code prints its Python stack. The C stack would displace it in the report.
    if sys.version_info >= (3, 14):
        faulthandler.enable(c_stack=False)
    else:
        faulthandler.enable()
    channel_fd, memory, parent, threads, loaders = map(int, sys.argv[1:6])
    resources = WorkerResources(loaders, sys.argv[6], sys.argv[7] or None)
    die_with_parent(parent)
    if threads > 1:
        _lower_priority()
    proc_files.set_oom_score(_OOM_SCORE)
    _ensure_valid_cwd()
    # A service manager that stops the daemon also sends SIGTERM to the worker, but the current
    # round must finish. Only the daemon decides when its workers exit.
    ignore_stop_signals()
    # Redirect stdout to stderr, so that the daemon captures all output of libraries.
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
    channel = socket.socket(fileno=channel_fd)
    threading.Thread(target=_exit_on_hangup, args=(channel,), daemon=True).start()
    report_compilations(partial(send_message, channel, StageReached(Stage.COMPILING)))
    loader = JobLoader(threads, resources, partial(send_message, channel))
    runner = JobRunner(memory, channel, loader)
    try:
        send_message(channel, Started(sys.executable, _other_build(resources)))
        _serve(runner)
        if runner.device_loss is not None:
            _exit_after(partial(send_message, channel, runner.device_loss))
    except ConnectionError:
        os._exit(0)  # the daemon is gone, so there is nothing left to do
    except Exception as error:  # noqa: BLE001 - every exception must be reported to the daemon
        _exit_after(partial(runner.report_failure, error))


def _lower_priority() -> None:
    """Lower this process's CPU priority below the daemon's and the user's programs'."""
    os.nice(_NICENESS)
    proc_files.set_session_niceness(_NICENESS)  # the worker has its own session


def _ensure_valid_cwd() -> None:
    """Leave a deleted working directory, because numba calls getcwd while compiling."""
    try:
        Path.cwd()
    except OSError:
        os.chdir("/")  # all paths given to a job are absolute


def _exit_on_hangup(channel: socket.socket) -> None:
    """Exit the process when the daemon closes its end of the socket."""
    system_calls.wait_for_hangup(channel)
    os._exit(0)  # nothing to clean up: the shared memory is anonymous, and the kernel frees it


def _other_build(resources: WorkerResources) -> str:
    """Return the installed greedw build, or an empty string in the daemon's interpreter.

    The daemon monitors its own build, and the lookup takes 0.1 s.
    """
    if resources.python is None:
        return ""
    from greedw_daemon.upgrading.installation import installed_build  # noqa: PLC0415

    return installed_build()


def _serve(runner: "JobRunner") -> None:
    """Execute requests in order until the socket closes or the device is lost.

    Solo training runs between the requests.
    """
    while runner.device_loss is None:
        if DEVICE_TURN.is_held and DEVICE_TURN.is_wanted():
            DEVICE_TURN.release()
        is_polling = runner.has_background_work or DEVICE_TURN.is_held
        request = runner.inbox.poll() if is_polling else runner.inbox.next()
        if request is not None:
            runner.handle(request)
        elif runner.has_background_work:
            runner.step_background()
        elif is_polling:
            runner.wait_for_request(POLL_S)
        else:
            return
    runner.wait_for_failed_round()


def _exit_after(report: Callable[[], None]) -> NoReturn:
    """Report a failure and exit without running finalizers, which may block."""
    try:
        report()
    finally:
        os._exit(1)


class JobRunner:
    """Executes the requests for one job.

    Invariants:

    - A job is opened once, and may change its mode until it starts. All requests except those that
      load it need an open job.
    - The replica holds the job's only live state. ``LiveState`` tracks whether it is the committed
      one, and every request that reads or advances the committed state restores it first.
    - The state survives this process only as a snapshot that the daemon holds.
    """

    def __init__(
        self, memory_descriptor: int, channel: socket.socket, loader: JobLoader | None = None
    ) -> None:
        self.inbox: Final = Inbox(channel)
        self._memory_descriptor = memory_descriptor
        self._loader = loader or JobLoader(1, WorkerResources(), self._report)
        self._channel = channel
        self._share_computer: ShareComputer | None = None
        self._opening: OpenJob | ReopenJob | None = None
        self._initial: tuple[Snapshot, bool] | None = None
        """The initial state for further mode changes, and whether it is without local SGD."""

        self._state: LiveState | None = None
        self._rounds_done = 0
        """Number of committed rounds, as of the newest request. Stored in snapshot headers."""

        self._apply_ns = 0
        self._has_open_share = False
        """Whether a later attempt may extend the newest share, or commit its residual."""

        self._solo: SoloTrainer | None = None
        self._has_freed_gradients = True
        """Whether the heap may have the free pages of a whole gradient, after the calibration or
        after solo training. A share needs only a few buckets of them at a time."""

    @property
    def has_background_work(self) -> bool:
        """Whether solo training has work to do between requests."""
        return self._solo is not None and self._solo.has_work

    @property
    def device_loss(self) -> DeviceLost | None:
        """The report that the job's device is unusable, if any. The worker must then exit."""
        return None if self._share_computer is None else self._share_computer.opened.guard.loss

    def close(self) -> None:
        """Release the job and its shared memory, in a process that outlasts the worker."""
        self._share_computer = self._state = self._solo = self._initial = None
        os.close(self._memory_descriptor)

    def wait_for_request(self, timeout_s: float) -> None:
        """Return when the daemon sends a request, or after a timeout."""
        poller = select.poll()
        poller.register(self._channel, select.POLLIN)
        poller.poll(1000 * timeout_s)

    def wait_for_failed_round(self) -> None:
        """After losing the device in a data-parallel round, wait for the next entry's request.

        An earlier exit would abort the attempt, and the retry would give the same sample to another
        member, whose device would be lost too.
        """
        loss = self.device_loss
        if self._solo is None and loss is not None and loss.round_number is not None:
            while isinstance(self.inbox.next(), CancelComputation):
                pass

    def report_failure(self, error: Exception) -> None:
        """Report an exception that ends the worker, with the committed state if it is intact."""
        message, detail = f"{type(error).__name__}: {error}", ""
        diagnosis = Diagnosis.of(error)
        if isinstance(error, CheckpointError) and error.hint:
            message = f"{error}; {error.hint}"
        elif isinstance(error, ProgramError):
            message = error.problem
            diagnosis = error.diagnosis
        elif isinstance(error, GreedwError):
            message = str(error)
        else:
            detail = "".join(traceback.format_exception(error, limit=-_TRACEBACK_FRAMES))
        saved = None
        if self._share_computer is not None:
            with suppress(Exception):  # the job's code has failed once, and may fail again
                if self._share_computer.opened.replica.is_device_lost():
                    fault = truncate_text(message[:FAULT_CHARS_MAX])
                    self._report(self.device_loss or DeviceLost(None, fault, diagnosis))
                    return
                saved = self._require_state().save(self._rounds_done)
        digest = NO_STATE if saved is None else saved.state
        self._report(
            Failed(truncate_text(message), truncate_text(detail), digest, diagnosis), saved
        )

    def step_background(self) -> None:
        """Advance solo training by one step."""
        assert self._solo is not None, "there is background work"
        self._solo.step()

    def handle(self, request: Request) -> None:
        """Execute one request and send its reports."""
        if isinstance(request, Apply | Adopt | TrainSegment):
            self._initial = None
            self._has_open_share = False
        self._interrupt_solo(request)
        match request:
            case Preload():
                self._loader.preload(request)
            case LoadProgram():
                self._loader.load_program(request)
                self._report(ProgramLoaded())
            case ProbeData():
                self._probe(request)
            case OpenJob() | ReopenJob():
                if (opened := self._open(request)) is not None:
                    self._report(opened)
            case ChangeMode():
                self._change_mode(request)
            case Compute():
                self._compute(request)
            case Evaluate():
                self._evaluate(request)
            case TimeShare():
                self._time_share(request)
            case Apply():
                self._apply(request)
            case Adopt():
                self._adopt(request)
            case SaveSnapshot():
                self._save_snapshot(request)
            case TrainSegment():
                self._start_segment(request)
            case CancelComputation() | FinishSegment() | PassKeptStep():
                pass  # the computation that the request refers to has already ended

    def _interrupt_solo(self, request: Request) -> None:
        """Shorten, cancel or discard solo training if the request conflicts with it."""
        solo = self._solo
        if solo is None:
            return
        if isinstance(request, FinishSegment):
            solo.end_segment_early()
        elif isinstance(request, PassKeptStep):
            solo.stored_round = request.rounds_done
        elif solo.pending_request is not None:
            solo.cancel()
            self._solo = None
        elif not (
            isinstance(request, TrainSegment | SaveSnapshot)
            or (isinstance(request, Adopt) and solo.has_delivered(request.state))
        ):
            self._solo = None

    def _start_segment(self, request: TrainSegment) -> None:
        self._rounds_done = request.round_number
        if self._solo is None or not self._solo.can_continue(request):
            opened, state = self._require_share_computer().opened, self._require_state()
            self._solo = None
            opened.memory.release_sum()
            state.save(request.round_number)
            state.restore()
            self._solo = SoloTrainer(opened, state, self._report, request.round_number)
        self._solo.request_segment(request)
        self._has_freed_gradients = True

    def _adopt(self, request: Adopt) -> None:
        snapshot = self.inbox.take_snapshot(request)
        if snapshot is None or snapshot.state != request.state:
            raise RuntimeError(f"the snapshot of the state {request.state.hex()} did not arrive")
        self._require_state().adopt(snapshot)

    def _save_snapshot(self, request: SaveSnapshot) -> None:
        state = self._require_state()
        try:
            snapshot = state.save(request.round_number)
        except CheckpointError as error:
            reason = f"{error}; {error.hint}" if error.hint else str(error)
            self._report(SnapshotSaved(state.digest, truncate_text(reason)))
        else:
            self._report(SnapshotSaved(state.digest), snapshot)

    def _probe(self, request: ProbeData) -> None:
        try:
            info = self._loader.open_data(request)
        except DataSetError as error:
            self._refuse(error)
            return
        sizes = info.samples, info.held_out, info.payload_bytes
        description = tuple(map(truncate_text, info.description))
        warnings = tuple(map(truncate_text, info.warnings))
        self._report(
            DataProbed(info.digest, *sizes, info.text, description, info.findings, warnings)
        )

    def _open(self, request: OpenJob | ReopenJob) -> JobOpened | None:
        """Open the job and return its report, or report a refusal and return None."""
        assert self._share_computer is None
        self._opening = request
        try:
            if isinstance(request, OpenJob):
                opened, info = self._loader.open_job(request, self._memory_descriptor)
            else:
                opened, info = self._loader.reopen_job(request, self._memory_descriptor)
        except DataSetError as error:
            self._refuse(error)
            return None
        directory = Path(os.fsdecode(request.directory)) if request.directory else None
        self._state = LiveState(opened, info.state, directory, self._report)
        self._rounds_done = request.spec.first_round
        self._share_computer = ShareComputer(
            opened, self._memory_descriptor, self._report, self.inbox.has_cancellation
        )
        self._report(StageReached(Stage.READY))
        return info

    def _change_mode(self, request: ChangeMode) -> None:
        before, has_state = self._opening, bool(self._require_state().digest)
        assert before is not None, "a job is open"
        if self._initial is None and (saved := self._require_state().snapshot) is not None:
            self._initial = saved, before.spec.mode.local is None
        # Only local SGD has another state. A state without a snapshot was created by this worker.
        snapshot, is_plain = self._initial or (None, None)
        has_same_state = is_plain == (request.spec.mode.local is None)
        initialise, scripts = has_state and not has_same_state, (before.spec, request.spec)
        if len({one.script and one.script.first_step for one in scripts}) > 1:
            self._initial, snapshot, initialise = None, None, bool(request.script_state)
        self._share_computer = self._state = None
        os.close(self._memory_descriptor)
        self._memory_descriptor = request.memory
        opened = self._open(
            OpenJob(
                request.spec,
                initialise,
                before.directory,
                before.device_losses,
                request.script_state,
            )
        )
        if opened is None:
            return
        state = self._require_state()
        if snapshot is not None:
            (state.adopt if has_same_state else state.take_parameters)(snapshot)
        self._report(msgspec.structs.replace(opened, state=state.digest))

    def _refuse(self, error: DataSetError) -> None:
        self._report(
            DataRefused(truncate_text(str(error)), truncate_text(error.hint), Diagnosis.of(error))
        )

    def _compute(self, request: Compute) -> None:
        apply_ns, self._apply_ns = self._apply_ns, 0
        self._has_open_share = bool(request.ranges)
        if self._has_freed_gradients:
            self._has_freed_gradients = False
            system_calls.trim_heap()
            retained_bytes = min(available_bytes() // _RETAINED_DIVISOR, _RETAINED_BYTES_MAX)
            system_calls.retain_heap(retained_bytes)
        self._restore(request.round_number, request.evaluation)
        self._require_share_computer().compute(request, apply_ns)

    def _time_share(self, request: TimeShare) -> None:
        timed = ShareTimed()
        if not self._has_open_share:
            opened = self._require_share_computer().opened
            timed = time_share(opened, self._rounds_done, request.duration_us)
        self._report(timed)

    def _evaluate(self, request: Evaluate) -> None:
        opened = self._require_share_computer().opened
        self._require_state().restore()
        started_ns = opened.run_queue.begin()
        partials = [opened.guard.evaluate(run.start, run.units) for run in request.ranges]
        self._report(share_report(opened, request, partials, started_ns, 0))

    def _apply(self, request: Apply) -> None:
        opened, state = self._require_share_computer().opened, self._require_state()
        self._restore(request.round_number, request.evaluation)
        if opened.spec.mode.local is not None:
            opened.memory.release_sum()  # the partial sum is idle until the next share ends
        started_ns = opened.run_queue.begin()
        state.begin_change()
        if opened.spec.mode.rank and not request.includes_share:
            # Other nodes may have computed the share's samples, so its residual must go.
            opened.replica.begin_share(0, lambda: None, extends=False)
        opened.replica.apply(request.round_number, opened.memory.results[request.result])
        if request.defers_repair:
            state.commit_unrepaired(request.entry_id)
        else:
            state.commit_change()
        self._rounds_done = request.round_number + 1
        self._apply_ns = opened.run_queue.worked_ns(started_ns)
        if (parameters := self.inbox.take_snapshot(request)) is not None:
            state.repair(parameters)
        published = state.publish() if request.publishes else None
        self._report(Applied(request.entry_id, state.digest), published)

    def _restore(self, rounds_done: int, evaluation: HeldOutLoss | None) -> None:
        """Restore the committed state, then give the held-out loss to the replica's scheduler."""
        self._rounds_done = rounds_done
        self._require_state().restore()
        self._require_share_computer().opened.replica.observe(evaluation)

    def _require_share_computer(self) -> ShareComputer:
        if self._share_computer is None:
            raise RuntimeError("no job is open")
        return self._share_computer

    def _require_state(self) -> LiveState:
        if self._state is None:
            raise RuntimeError("no job is open")
        return self._state

    def _report(self, report: Report, snapshot: Snapshot | None = None) -> None:
        # Backpressure: this blocks while the daemon is not reading, which bounds memory and pauses
        # the worker of a stopped daemon.
        send_message(self._channel, report, snapshot)


if __name__ == "__main__":
    main()
