"""A script's pending job: the members load it while the script computes its own steps.

A thread uploads the job's files and then keeps the daemon informed, so the script's loop makes no
call until the hand-over. The thread uses none of the script's objects.

On a CPU, this machine's worker loads beside the script as soon as a gain is likely. On a GPU, it
loads during the hand-over, in the same turn as its first round.
"""

import contextlib
import os
import threading
import time
from collections.abc import Callable
from enum import Enum, auto
from typing import Final

from msgspec.structs import replace

from greedw_cli import formatting
from greedw_cli.console import print_stderr
from greedw_cli.jobs.jobs import reply_lines
from greedw_cli.jobs.member_notices import print_submission_warning
from greedw_cli.scripts.script_process.submission import SUBMIT_TIMEOUT_S, PackedJob
from greedw_cli.waiting import WaitingClient, reporting_wait
from greedw_daemon.control import job_calls
from greedw_daemon.control.client import ControlClient
from greedw_daemon.jobs.job_request import JobRequest, given_fields
from greedw_daemon.jobs.pending.records import Forecast, PendingStatus, PendingUpdate, SavedState
from greedw_daemon.jobs.replies import SubmissionReply
from greedw_daemon.runs.directory import RunDirectory
from greedw_daemon.system.proc_files import peak_rss_bytes
from greedw_daemon.worker.shared_memory import available_bytes
from greedw_p2p.adapters.recipes.recipe_summary import RecipeSummary
from greedw_p2p.description.program_settings import ScriptSettings
from greedw_p2p.errors import DaemonError, Exit, GreedwError, StateDirError
from greedw_p2p.log.hand_over import LOADING_US, is_worth_loading, is_worthwhile
from greedw_p2p.log.history import OwnSteps
from greedw_p2p.programs.device_turn import DEVICE_TURN

_CALL_TIMEOUT_S: Final = 10.0
_INTERVAL_S: Final = 0.5
_POLL_S: Final = 0.02
_TURN_WAIT_S: Final = 5.0
"""Time for a reservation to enter the log. After that, an ordinary submission reports the cause."""

_UPLOAD_WAIT_S: Final = 3.0
"""Time that a script waits at its end for its files to be stored. Most exports do not need them."""

_PROGRESS_INTERVAL_S: Final = 10.0
_RELOAD_AFTER_S: Final = 120.0
"""Time before this machine loads a job again, after its forecast has stopped promising a gain."""

_LOADING_S_MIN: Final = 120.0
_LOADING_FACTOR: Final = 5
"""A script waits for its worker for this time plus this multiple of the forecast loading time."""

_NO_ROOM: Final = (
    "warning: the script stays on this machine, because its steps leave too little memory on "
    "{machine} for a worker. Use a smaller batch with more gradient accumulation, or --together"
)

_DAEMON_DOWN: Final = frozenset({Exit.NOT_RUNNING, Exit.UNREACHABLE})


class _Worker(Enum):
    """What the script wants of this machine's worker."""

    UNWANTED = auto()
    WANTED = auto()
    AWAITED = auto()
    """The script stands still until the worker has loaded the job."""


class RemotePendingJob:
    """Implements :class:`greedw_p2p.adapters.user_process.script_job.PendingJob`."""

    def __init__(self, directory: RunDirectory, update: PendingUpdate, steps: int) -> None:
        """Ask for the job's place in the queue."""
        self._directory, self._update, self._steps = directory, update, steps
        self._client = ControlClient(directory.state_dir, _CALL_TIMEOUT_S, starting_s=0)
        self.id: Final = update.job
        self.changes, self.program, self.failure = b"", "", ""
        self.error_us = 0
        """The time by which an earlier job's steps were slower than its forecast."""

        self.summary: RecipeSummary | None = None
        """None until the job is offered."""

        self.status = PendingStatus()
        self._state: SavedState | None = None
        self._progress = update.steps_done, 0
        self._worker = _Worker.UNWANTED
        self._has_room = False
        """Whether the device's memory allows a worker. Only the script's steps show that."""

        self._request: JobRequest | None = None
        self._reference: bytes | None = None
        """None while the members wait for it; empty if the job's files include it."""

        self._published_step = self._sent_step = 0
        self._next_load_s = self._next_progress_s = 0.0
        self._notices: set[str] = set()
        self.packed: PackedJob | None = None
        self._thread: threading.Thread | None = None
        self._ended, self._calling = threading.Event(), threading.Lock()
        with contextlib.suppress(DaemonError):  # ``wait_for_turn`` tries again
            self._call()

    @property
    def settings(self) -> ScriptSettings:
        """The settings with which the job has been offered."""
        assert self.summary is not None, "the job has been offered"
        return self.summary.settings

    @property
    def pays_to_wait(self) -> bool:
        """Whether sending the script's state later would take longer than the members' start."""
        is_fastest = bool(self._directory.read().job_options.get("fastest"))
        return is_fastest and self.status.transfer_us > LOADING_US

    def wait_for_turn(self) -> bool:
        """Return whether the job is the head of the queue, so that its script may train now."""
        deadline_s = time.monotonic() + _TURN_WAIT_S
        while not (self.status.has_turn or self.status.must_wait):
            try:
                self._call()
            except DaemonError:
                return False
            if time.monotonic() > deadline_s:
                break
            time.sleep(_POLL_S)
        return self.status.has_turn

    def wait_in_queue(self) -> bool:
        """Wait for the turn of the job to be replaced, and return whether this one is behind it."""
        # The job may be the head already, while the reservation is entering the log.
        deadline_s = time.monotonic() + _TURN_WAIT_S
        while self.status.is_queued or not (
            self.status.is_next or self.status.must_wait or time.monotonic() > deadline_s
        ):
            time.sleep(_INTERVAL_S)
            try:
                self._call()
            except DaemonError:  # the job's follower waits for the daemon, and says so
                return False
        return self.status.is_next

    def offer(self, packed: PackedJob, summary: RecipeSummary, *, waits: bool) -> None:
        """Upload the job in the background. If the script ``waits``, this machine loads it too."""
        self.packed = packed
        self.summary = summary
        self._reference = b"" if summary.is_examined else None
        self._worker = _Worker.AWAITED if waits else _Worker.UNWANTED
        self._thread = threading.Thread(
            target=self._serve, args=(packed,), name="greedw", daemon=True
        )
        self._thread.start()

    def complete(self, summary: RecipeSummary) -> None:
        """Send the values with which the workers are compared."""
        self.summary = summary
        self._reference = summary.reference()

    def wait_at_start(self) -> bool:
        """Wait for the workers before the first step, and return whether the job is to start."""
        with DEVICE_TURN.released():
            self._wait_until(self._is_loaded)
        is_ready = self._is_loaded() and self.is_ready
        if self._worker is _Worker.AWAITED and not is_ready:
            self._worker = _Worker.UNWANTED if self._update.takes_turns else _Worker.WANTED
        return is_ready

    def _wait_until(self, is_done: Callable[[], bool]) -> None:
        """Wait for the workers, unless the job fails or the daemon goes away."""
        with reporting_wait(self._describe_wait):
            while self._worker is _Worker.AWAITED and not (
                self.failure or self.has_started or is_done()
            ):
                time.sleep(_POLL_S)

    def _describe_wait(self) -> str:
        if self.status.activities:
            return self.status.activities
        names = *self.status.loading, *([] if self.status.has_worker else [self.status.machine])
        return f"the script is being loaded on {formatting.listing(names)}" if names else ""

    # -- the script's loop ------------------------------------------------------------------------

    def note_progress(self, steps_done: int, step_s: float) -> None:
        """Note the script's newest step, and its time per step; 0 if that is unknown."""
        if self._worker is _Worker.UNWANTED:
            self._has_room = _has_room_for_worker()
        self._progress = steps_done, round(1e6 * step_s)

    def note_state(self, step: int, path: str, *, is_published: bool) -> None:
        """Note a saved state from which the job could start."""
        self._published_step = step if is_published else self._published_step
        if is_published or self._sent_step >= self._published_step:
            self._state = SavedState(step, os.fsencode(path), is_published)

    @property
    def has_started(self) -> bool:
        """Whether the members have started the job without the script."""
        return self.status.has_started

    @property
    def is_loading_here(self) -> bool:
        """Whether a worker on this machine is loading the job."""
        return self._worker is not _Worker.UNWANTED and not self.status.has_worker

    @property
    def wants_state(self) -> bool:
        """Whether the members are due to get a newer state."""
        return self.status.wants_state and self._sent_step >= self._published_step

    @property
    def is_ready(self) -> bool:
        """Whether the job can take over now, and would finish sooner than the script."""
        if not self.status.has_turn or self.status.awaits_members:
            return False
        if self._update.takes_turns and not self.status.has_worker:
            return self._has_room and self._promises_gain(is_loaded=False)
        return self.status.has_worker and self._promises_gain()

    def hand_over(self, state: SavedState | None) -> SubmissionReply:
        """Start the job from a saved state, or else from its own start; raises GreedwError."""
        DEVICE_TURN.release()
        try:
            self._await_worker()
            client = WaitingClient(self._directory.state_dir, SUBMIT_TIMEOUT_S)
            return client.send(job_calls.HandOver(self.id, state))
        except GreedwError:
            self.withdraw()  # the worker may have the device
            DEVICE_TURN.take()
            raise

    def _await_worker(self) -> None:
        """Let this machine's worker load in its turn, and end the calls; raises DaemonError."""
        if self._update.takes_turns and (forecast := self.status.forecast) is not None:
            limit_s = _LOADING_S_MIN + _LOADING_FACTOR * forecast.loading_loss_us / 1e6
            deadline_s = time.monotonic() + limit_s
            self._worker = _Worker.AWAITED
            self._wait_until(lambda: self.status.has_worker or time.monotonic() > deadline_s)
        with self._calling:
            self._ended.set()
        if self.failure:
            raise DaemonError(self.failure, exit_code=Exit.INCOMPATIBLE)
        if not self.status.has_worker:
            raise DaemonError("this machine's worker has not loaded it in time")
        if (forecast := self.status.forecast) is None or forecast.step_us >= forecast.alone_us:
            raise DaemonError("the machines that are connected now would not be faster")

    def wait_for_upload(self) -> str:
        """Return the digest of the job's files; empty unless they are stored soon."""
        deadline_s = time.monotonic() + _UPLOAD_WAIT_S
        while self._thread is not None and self._thread.is_alive():
            if self.program or time.monotonic() > deadline_s:
                break
            time.sleep(_POLL_S)
        return self.program

    def withdraw(self) -> None:
        """End the job, also if the members have started it."""
        self.close()
        with contextlib.suppress(DaemonError):  # the daemon also sees the end of the script
            self._client.send(job_calls.WithdrawPendingJob(self.id))

    def close(self) -> None:
        """End the thread's calls."""
        with self._calling:
            self._ended.set()
        if self._thread is not None:  # it must not write while the interpreter shuts down
            self._thread.join(_INTERVAL_S)
        if self.packed is not None:
            self.packed.close()

    # -- the thread -------------------------------------------------------------------------------

    def _serve(self, packed: PackedJob) -> None:
        try:
            while not self._ended.is_set():
                try:
                    self._tend(packed)
                except DaemonError as error:
                    if error.exit_code not in _DAEMON_DOWN:
                        raise
                    self.status = PendingStatus()
                    self._worker = _Worker.UNWANTED
                self._ended.wait(_INTERVAL_S)
        except GreedwError as error:
            hint = getattr(error, "hint", "")
            self.failure = f"{error}. {hint}" if hint else str(error)
        finally:
            packed.close()
            if not (self._ended.is_set() or self.failure):
                self.failure = "greedw has failed; please report the error above"

    def _tend(self, packed: PackedJob) -> None:
        if self._request is None:
            request = packed.upload(self._client)
            packed.close()
            self._directory.record_program(self.id, request.program)
            self.program = request.program
            self._request = request
        self._choose_worker()
        self._call()
        self.failure = self.status.refusal
        for warning in self.status.warnings:
            if warning not in self._notices:
                self._notices.add(warning)
                print_submission_warning(warning)
        forecast = self.status.forecast
        if (
            forecast is not None
            and self._worker is _Worker.UNWANTED
            and not self.status.awaits_members
        ):
            self._explain(forecast)
        if time.monotonic() >= self._next_progress_s:
            self._next_progress_s = time.monotonic() + _PROGRESS_INTERVAL_S
            with self._calling, contextlib.suppress(StateDirError):
                if not self._ended.is_set():
                    self._directory.update(own_steps=OwnSteps(self._progress[0], self._steps))

    def _call(self) -> None:
        (steps_done, step_us), state = self._progress, self._state
        request, reference = self._request, self._reference
        update = replace(
            self._update,
            steps_done=steps_done,
            step_us=step_us,
            state=state,
            wants_worker=self._worker is not _Worker.UNWANTED,
            request=request and given_fields(replace(request, reference=reference or b"")),
            is_observing=reference is None,
            steps_left=max(self._steps - steps_done, 0),
        )
        with self._calling:
            if not self._ended.is_set():
                self.status = self._client.send(job_calls.UpdatePendingJob(update))
                self._sent_step = 0 if state is None else state.step

    def _choose_worker(self) -> None:
        status = self.status
        if self._worker is _Worker.AWAITED or self._update.takes_turns:
            return
        if self._worker is _Worker.UNWANTED:
            is_promising = status.may_gain or self._promises_gain(is_loaded=False)
            if is_promising and self._has_room and time.monotonic() >= self._next_load_s:
                self._worker = _Worker.WANTED
        elif status.forecast is not None and not (self._promises_gain() or status.awaits_members):
            self._worker = _Worker.UNWANTED
            self._next_load_s = time.monotonic() + _RELOAD_AFTER_S

    def _is_loaded(self) -> bool:
        status = self.status
        return status.has_worker and status.forecast is not None and not status.awaits_members

    def _promises_gain(self, *, is_loaded: bool = True) -> bool:
        if (forecast := self.status.forecast) is None:
            return False
        steps = self._steps - self._progress[0]
        is_at_start = (
            self._worker is _Worker.AWAITED and self._progress[0] == self._update.steps_done
        )
        state = (0, 0) if is_at_start else (self.status.transfer_us, self._update.state_bytes)
        times_us = forecast.alone_us, forecast.step_us + self.error_us
        if is_loaded:
            return is_worthwhile(*times_us, steps, *state)
        return is_worth_loading(*times_us, steps, *state, forecast.loading_loss_us)

    def _explain(self, forecast: Forecast) -> None:
        """Say once why the script stays on this machine."""
        if self._promises_gain(is_loaded=False):
            if not self._has_room:
                self._notify(_NO_ROOM.format(machine=self.status.machine))
            return
        if "forecast" in self._notices:
            return
        self._notices.add("forecast")
        for line in reply_lines(replace(forecast.reply, mode_choice=None)):
            print_stderr(line)
        alone, job = (formatting.millis(us / 1e3) for us in (forecast.alone_us, forecast.step_us))
        cause = "The cluster would not be clearly faster"
        if is_worthwhile(forecast.alone_us, forecast.step_us + self.error_us, 2**40, 0, 0):
            cause = f"The cluster would need {job}, but too few steps are left for a hand-over"
        elif self.status.loading:
            cause += f" without {formatting.listing(self.status.loading)}, which may still join"
        print_stderr(
            f"Machines: {self.status.machine}. Mode: single-node. A step takes {alone}. {cause}."
        )

    def _notify(self, text: str) -> None:
        if text not in self._notices:
            self._notices.add(text)
            print_stderr(text)


def _has_room_for_worker() -> bool:
    """Return whether a worker leaves the script the memory that its steps have needed so far."""
    if not DEVICE_TURN.is_claimed:
        return available_bytes() >= peak_rss_bytes()
    memory = DEVICE_TURN.memory()
    return memory is None or memory.has_room_for_context
