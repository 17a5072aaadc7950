"""The worker process, which does all computation for one job on behalf of the daemon.

The daemon runs it as ``python -m greedw_daemon.worker.main SOCKET MEMORY PARENT THREADS LOADERS
DEVICE PYTHON``. The arguments are two inherited file descriptors, the daemon's process id, and the
resources that the worker may use (``Equipment``).

One thread executes requests in order, so an ``Apply`` waits for the preceding ``Compute`` and two
requests never access the shared memory concurrently. Only a speculative round (``early.py``) lets
other requests run before it ends. A second thread watches the socket and exits the process when the
daemon closes it, regardless of what the first thread is computing. If C code holds the GIL at that
time, the kernel kills the process if the daemon has died, and otherwise the daemon sends SIGKILL.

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

from greedw_daemon.worker.computing import ShareWork, computed
from greedw_daemon.worker.early import CalledOffError, EarlyMemory, EarlyRound
from greedw_daemon.worker.equipment import Equipment
from greedw_daemon.worker.lifeline import die_with
from greedw_daemon.worker.lone import LoneProgress
from greedw_daemon.worker.messages import (
    Adopt,
    Applied,
    Apply,
    BeginEarly,
    BucketArrived,
    CallOff,
    Compute,
    DataProbed,
    DataRefused,
    DigestState,
    Evaluate,
    Failed,
    Flip,
    HandOver,
    Inbox,
    OpenJob,
    Preload,
    ProbeData,
    ReopenJob,
    Report,
    Request,
    Stage,
    StageReached,
    Started,
    StateDigested,
    StepTimed,
    TimeStep,
    TrainAlone,
    TrainedToEnd,
    WorkedEarly,
    clipped,
    encode,
)
from greedw_daemon.worker.opening import open_data, open_job, preload, reopen_job, time_step
from greedw_daemon.worker.shared_memory import memory_with
from greedw_p2p.errors import DataSetError, GreedwError
from greedw_p2p.ids import EntryId
from greedw_p2p.jobs.job import EarlyJob, StateBytes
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
    channel_number, memory, parent, threads, loaders = map(int, sys.argv[1:6])
    equipment = Equipment(loaders, sys.argv[6], sys.argv[7] or None)
    die_with(parent)
    if threads > 1:
        _give_way()
    _die_before_the_daemon()
    _stand_somewhere()
    # A service manager that stops the daemon also sends SIGTERM to the worker, but the current
    # round must finish. Only the daemon decides when its workers exit.
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)
    # Redirect stdout to stderr, so that the daemon captures all output of libraries.
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
    channel = socket.socket(fileno=channel_number)
    threading.Thread(target=_exit_at_hang_up, args=(channel,), daemon=True).start()
    try:
        channel.send(encode(Started(sys.executable, _equip(equipment))))
        _serve(JobRunner(memory, channel, threads))
    except ConnectionError:
        os._exit(0)  # the daemon is gone, so there is nothing left to do
    except GreedwError as error:
        _fail(channel, str(error), "")
    except Exception as error:  # noqa: BLE001 - every exception must be reported to the daemon
        last = traceback.format_exception(error, limit=-_TRACEBACK_FRAMES)
        _fail(channel, f"{type(error).__name__}: {error}", "".join(last))


def _give_way() -> None:
    """Lower this process's CPU priority below the daemon's and the user's programs'."""
    os.nice(_NICENESS)
    with suppress(OSError):  # without autogroups, the process's niceness is sufficient
        # With autogroup scheduling, the kernel uses the session's niceness. The worker has its own
        # session.
        Path("/proc/self/autogroup").write_text(str(_NICENESS), encoding="ascii")


def _die_before_the_daemon() -> None:
    """Make the OOM killer choose this process instead of the daemon."""
    with suppress(OSError):  # best effort: a sandbox may deny access to /proc
        Path("/proc/self/oom_score_adj").write_text(_OOM_SCORE, encoding="ascii")


def _stand_somewhere() -> None:
    """Leave a deleted working directory, because numba calls getcwd while compiling."""
    try:
        Path.cwd()
    except OSError:
        os.chdir("/")  # all paths given to a job are absolute


def _exit_at_hang_up(channel: socket.socket) -> None:
    """Exit the process when the daemon closes its end of the socket."""
    poller = select.poll()
    poller.register(channel, select.POLLRDHUP)
    poller.poll()
    os._exit(0)  # nothing to clean up: the memory is anonymous, and no file is ever open


def _equip(equipment: Equipment) -> str:
    """Configure the device and the data loaders for a user's program.

    Returns:
        The installed greedw build if the worker runs in another interpreter than the daemon, else
            an empty string. The daemon monitors its own build, and the lookup takes 0.1 s.
    """
    if equipment == Equipment():
        return ""
    from greedw_daemon.worker.programs.loaders import Loaders  # noqa: PLC0415 - for programs only
    from greedw_p2p.programs.machine import HERE  # noqa: PLC0415

    HERE.device = equipment.device
    if equipment.loaders:
        HERE.make_reader = partial(Loaders, most=equipment.loaders)
    if equipment.python is None:
        return ""
    from greedw_daemon.upgrading.installation import installed_build  # noqa: PLC0415

    return installed_build()


def _serve(runner: "JobRunner") -> None:
    """Execute requests in order until the socket closes; run solo training in between."""
    while True:
        request = runner.inbox.look() if runner.trains_alone else runner.inbox.next()
        if request is not None:
            runner.handle(request)
        elif runner.trains_alone:
            runner.train_on()
        else:
            return


def _fail(channel: socket.socket, message: str, detail: str) -> None:
    """Report a failure and exit without running finalizers, which may block."""
    try:
        channel.send(encode(Failed(clipped(message), clipped(detail))))
    finally:
        os._exit(1)


class JobRunner:
    """Executes the requests for one job.

    Invariants:

    - A job is opened once. All requests except preloading, probing and step timing need an open
      job.
    - Of the two copies of the state, ``_current`` is the committed one and is read-only. The other
      holds the state after the entry ``_applied``, if any.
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
        self._work: ShareWork | None = None
        self._current = 0
        self._applied: EntryId | None = None
        self._applied_ns = 0
        self._early: EarlyRound | None = None
        self._lone: LoneProgress | None = None

    @property
    def trains_alone(self) -> bool:
        """Whether solo training has work to do between requests."""
        return self._lone is not None and self._lone.has_work

    def train_on(self) -> None:
        """Advance solo training by one step."""
        assert self._lone is not None, "solo training is active"
        self._lone.go_on()

    def handle(self, request: Request) -> None:
        """Execute one request and send its reports."""
        self._interrupt(request)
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
                self._end_early(is_kept=False)
                self._current, self._applied = 1 - self._current, None
            case BeginEarly():
                self._begin_early(request)
            case TrainAlone():
                self._train_alone(request)
            case BucketArrived() | CallOff() | HandOver():
                pass  # the computation that the request refers to has already ended

    def _interrupt(self, request: Request) -> None:
        """Shorten, cancel or discard solo training if the request conflicts with it."""
        lone = self._lone
        if lone is None:
            return
        if isinstance(request, HandOver):
            lone.hurry()
        elif lone.wanted is not None:
            lone.call_off()
            self._lone = None
        elif isinstance(request, Compute | BeginEarly | Adopt | CallOff) or (
            isinstance(request, Apply) and not request.is_state
        ):
            self._lone = None

    def _train_alone(self, request: TrainAlone) -> None:
        self._end_early(is_kept=False)
        if self._lone is None or not self._lone.goes_on_with(request):
            opened, state = self._shares().opened, self._states()[0]
            self._lone = LoneProgress(
                opened, self._report, self._tell_end, state, request.round_number
            )
        self._lone.ask(request)

    def _tell_end(self, report: TrainedToEnd, state: StateBytes) -> None:
        """Send the daemon a copy of the job's final state.

        If there is no memory for the copy, the daemon gets the state with the last segment.
        """
        descriptor = memory_with(state)
        if descriptor is not None:
            socket.send_fds(self._channel, [encode(report)], [descriptor])
            os.close(descriptor)

    def _probe(self, request: ProbeData) -> None:
        self._report(StageReached(Stage.LOADING))
        try:
            facts = open_data(request)
        except DataSetError as error:
            self._refuse(error)
            return
        sizes = facts.samples, facts.held_out, facts.payload_bytes
        about = tuple(map(clipped, facts.about))
        self._report(DataProbed(facts.digest, *sizes, facts.text, about, facts.findings))

    def _time_step(self, request: TimeStep) -> None:
        try:
            step_ns = time_step(request.spec, self._threads, self._report)
        except DataSetError as error:
            self._refuse(error)
            return
        self._report(StepTimed(step_ns))

    def _open(self, request: OpenJob | ReopenJob) -> None:
        assert self._work is None
        where = self._memory_descriptor, self._threads, self._report
        try:
            if isinstance(request, OpenJob):
                opened, facts = open_job(request, *where)
            else:
                opened, facts = reopen_job(request, *where)
                self._current = request.current
        except DataSetError as error:
            self._refuse(error)
            return
        self._work = ShareWork(opened, self._memory_descriptor, self._report, self.inbox.calls_off)
        self._report(StageReached(Stage.READY))
        self._report(facts)

    def _refuse(self, error: DataSetError) -> None:
        self._report(DataRefused(clipped(str(error)), clipped(error.hint)))

    def _compute(self, request: Compute) -> None:
        early = self._early if self._early is not None and self._early.begins(request) else None
        self._end_early(is_kept=early is not None)
        applied_ns, self._applied_ns = self._applied_ns, 0
        self._shares().compute(request, self._states()[0], early, applied_ns)

    def _evaluate(self, request: Evaluate) -> None:
        opened = self._shares().opened
        began = opened.waits.begin()
        state = self._states()[0]
        partials = [opened.job.evaluate(state, run.start, run.units) for run in request.ranges]
        self._report(computed(opened, request, partials, began, 0))

    def _apply(self, request: Apply) -> None:
        opened = self._shares().opened
        state, new_state = self._states()
        self._applied = None
        began = opened.waits.begin()
        if self._early is not None and self._early.has_applied(request):
            began -= self._early.applied_ns
        elif request.is_state:
            self._end_early(is_kept=False)
            new_state[:] = opened.memory.state_results[request.result]
        else:
            self._end_early(is_kept=False)
            result = opened.memory.results[request.result]
            opened.job.apply(state, request.round_number, result, new_state)
        self._applied = request.entry_id
        digest = state_digest(new_state.data)
        self._applied_ns = opened.waits.worked_ns(began)
        self._report(Applied(request.entry_id, digest))

    def _flip(self, entry_id: EntryId) -> None:
        if entry_id != self._applied:
            raise RuntimeError(
                f"cannot flip to the state after entry {entry_id.hex()}, the other copy holds"
                f" {'nothing' if self._applied is None else self._applied.hex()}"
            )
        self._current = 1 - self._current
        self._applied = None
        if self._early is not None:
            self._early.is_committed = True

    def _begin_early(self, request: BeginEarly) -> None:
        """Start the next round speculatively, and finish it if a matching request arrives."""
        self._end_early(is_kept=False)
        shares = self._shares()
        job, memory = shares.opened.job, shares.opened.memory
        assert isinstance(job, EarlyJob)
        assert self._applied is None, "the spare copy still holds an applied state"
        state, new_state = self._states()
        regions = EarlyMemory(
            state, memory.results[request.result], new_state, memory.sums[request.own]
        )
        early = self._early = EarlyRound(
            request, job, regions, self.inbox, serve=self.handle, finish=shares.finish
        )
        try:
            early.run()
        except CalledOffError:
            self._end_early(is_kept=False)
        else:
            if early.wanted is not None:
                self._compute(early.wanted)

    def _end_early(self, *, is_kept: bool) -> None:
        """End the speculative round, if any, and report whether its work was used."""
        early, self._early = self._early, None
        if early is not None:
            self._report(WorkedEarly(tuple(early.spells), is_kept))

    def _shares(self) -> ShareWork:
        if self._work is None:
            raise RuntimeError("no job is open")
        return self._work

    def _states(self) -> tuple[StateBytes, StateBytes]:
        """Return the committed copy of the state and the spare copy."""
        states = self._shares().opened.memory.states
        return states[self._current], states[1 - self._current]

    def _report(self, report: Report) -> None:
        # Backpressure: this blocks while the daemon is not reading, which bounds memory and pauses
        # the worker of a stopped daemon.
        self._channel.send(encode(report))


if __name__ == "__main__":
    main()
