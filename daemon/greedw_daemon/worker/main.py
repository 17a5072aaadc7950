"""The worker process: computes one job, so that the daemon never has to.

Run by the daemon as ``python -m greedw_daemon.worker.main SOCKET MEMORY PARENT THREADS LOADERS
DEVICE PYTHON``: two inherited descriptors, the daemon's process id, and what the worker may use of
this machine (``Equipment``). One thread takes requests and carries them out in order, so an
``Apply`` waits for the ``Compute`` before it and no two ever touch the memory at once. Only a round
that nobody has asked for yet (``early``) lets others pass. A second thread only watches the socket,
and ends the process when the daemon closes it, whatever the first one is computing. Should C code
hold the interpreter at that moment, the kernel ends the process when the daemon dies, and the
daemon's SIGKILL when it does not.

Start-up counts, as a user waits for it: no asyncio here, and numba only once a job needs it.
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
"""Counts as half of the host's memory on top of what the process uses; an ordinary one has 0."""

_NICENESS: Final = 5
"""Of a worker that may take all cores: the daemon and its owner's programs come first."""

_TRACEBACK_FRAMES: Final = 6
"""Innermost frames that are reported: those of the kernel or loader that failed."""


def main() -> None:
    """Serve the daemon that started this process until it closes the socket."""
    faulthandler.enable()  # a crash in native code then leaves its stack on stderr
    channel_number, memory, parent, threads, loaders = map(int, sys.argv[1:6])
    equipment = Equipment(loaders, sys.argv[6], sys.argv[7] or None)
    die_with(parent)
    if threads > 1:
        _give_way()
    _die_before_the_daemon()
    _stand_somewhere()
    # A service manager that stops the daemon sends SIGTERM to us as well, but the round in progress
    # is still to be finished: the daemon decides when its workers end.
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)
    # What libraries print joins what they complain about, for the daemon to keep.
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
    channel = socket.socket(fileno=channel_number)
    threading.Thread(target=_exit_at_hang_up, args=(channel,), daemon=True).start()
    try:
        channel.send(encode(Started(sys.executable, _equip(equipment))))
        _serve(JobRunner(memory, channel, threads))
    except ConnectionError:
        os._exit(0)  # the daemon has gone, and with it all that this process is for
    except GreedwError as error:
        _fail(channel, str(error), "")
    except Exception as error:  # noqa: BLE001 - whatever a job raises, the daemon must hear of it
        last = traceback.format_exception(error, limit=-_TRACEBACK_FRAMES)
        _fail(channel, f"{type(error).__name__}: {error}", "".join(last))


def _give_way() -> None:
    """Let the daemon and the programs of this machine's owner come first."""
    os.nice(_NICENESS)
    with suppress(OSError):  # where there is none, nothing else counts
        # Kernels that share cores among sessions ask for the session's niceness. It is our own.
        Path("/proc/self/autogroup").write_text(str(_NICENESS), encoding="ascii")


def _die_before_the_daemon() -> None:
    """Have the kernel pick this process, not the daemon, when the host is out of memory."""
    with suppress(OSError):  # a sandbox may keep /proc from us; it is a preference, no need
        Path("/proc/self/oom_score_adj").write_text(_OOM_SCORE, encoding="ascii")


def _stand_somewhere() -> None:
    """Leave a working directory that was deleted: numba asks where it is while it compiles."""
    try:
        Path.cwd()
    except OSError:
        os.chdir("/")  # all paths that a job is told are absolute


def _exit_at_hang_up(channel: socket.socket) -> None:
    """End the process when the daemon has closed its end of the socket."""
    poller = select.poll()
    poller.register(channel, select.POLLRDHUP)
    poller.poll()
    os._exit(0)  # nothing to clean up: the memory is anonymous, and no file is ever open


def _equip(equipment: Equipment) -> str:
    """Prepare for a program; return which greedw this is, if it is not the daemon's own.

    The daemon watches its own, and it takes a tenth of a second to find out.
    """
    if equipment == Equipment():
        return ""
    from greedw_daemon.worker.programs.loaders import Loaders  # noqa: PLC0415 - other jobs need none of it
    from greedw_p2p.programs.machine import HERE  # noqa: PLC0415

    HERE.device = equipment.device
    if equipment.loaders:
        HERE.make_reader = partial(Loaders, most=equipment.loaders)
    if equipment.python is None:
        return ""
    from greedw_daemon.upgrading.installation import installed_build  # noqa: PLC0415

    return installed_build()


def _serve(runner: "JobRunner") -> None:
    """Carry out requests in order until the socket ends, and train alone in between."""
    while True:
        request = runner.inbox.look() if runner.trains_alone else runner.inbox.next()
        if request is not None:
            runner.handle(request)
        elif runner.trains_alone:
            runner.train_on()
        else:
            return


def _fail(channel: socket.socket, message: str, detail: str) -> None:
    """Say what went wrong, and end without finalisers, which may block."""
    try:
        channel.send(encode(Failed(clipped(message), clipped(detail))))
    finally:
        os._exit(1)


class JobRunner:
    """Carries out requests on one job: rules.

    - A job is opened once. Everything but probing needs it.
    - Of the two copies of the state, ``_current`` is the committed one and is only read. The other
      holds the state after the entry ``_applied``, if any.
    - ``Flip`` names that entry and swaps the copies; with any other entry it changes nothing and
      fails, so that no entry is applied twice or in part.
    - All that must survive this process is in the shared memory. Another one goes on with it.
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
        """Tell whether there is a round to be trained alone while nothing else is asked."""
        return self._lone is not None and self._lone.has_work

    def train_on(self) -> None:
        """Go on with what is trained alone."""
        assert self._lone is not None, "there is something to go on with"
        self._lone.go_on()

    def handle(self, request: Request) -> None:
        """Carry out one request and send its reports."""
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
                pass  # what was begun has ended

    def _interrupt(self, request: Request) -> None:
        """End what is trained alone, or forget it, if the request does not go with it."""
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
        """Send a copy of the last state; without room for one it comes with the last stretch."""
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
        """Begin the next round, and go on with it if it turns out to be what is asked for."""
        self._end_early(is_kept=False)
        shares = self._shares()
        job, memory = shares.opened.job, shares.opened.memory
        assert isinstance(job, EarlyJob)
        assert self._applied is None, "the copy that it writes is still of use"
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
        """Use or forget the round that was begun early, if there is one, and tell."""
        early, self._early = self._early, None
        if early is not None:
            self._report(WorkedEarly(tuple(early.spells), is_kept))

    def _shares(self) -> ShareWork:
        if self._work is None:
            raise RuntimeError("no job is open")
        return self._work

    def _states(self) -> tuple[StateBytes, StateBytes]:
        """Return the current copy and the other one."""
        states = self._shares().opened.memory.states
        return states[self._current], states[1 - self._current]

    def _report(self, report: Report) -> None:
        # Blocks while the daemon does not read: bounded memory, and a stopped daemon goes nowhere.
        self._channel.send(encode(report))


if __name__ == "__main__":
    main()
