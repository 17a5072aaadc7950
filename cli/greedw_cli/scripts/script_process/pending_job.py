"""A script's pending job: the members load it while the script computes its own steps.

A thread uploads the job's files and then keeps the daemon informed, so the script's loop makes no
call until the hand-over. The thread uses none of the script's objects.
"""

import contextlib
import os
import threading
import time
from collections.abc import Callable, Generator
from typing import Final

from msgspec.structs import replace

from greedw_cli import formatting
from greedw_cli.console import print_stderr
from greedw_cli.jobs.jobs import reply_lines
from greedw_cli.scripts.job_client import RemoteJob
from greedw_cli.scripts.script_process.submission import SUBMIT_TIMEOUT_S, PackedJob
from greedw_cli.waiting import WaitingClient, reporting_wait
from greedw_daemon.control import job_calls
from greedw_daemon.control.client import ControlClient
from greedw_daemon.jobs.job_request import given_fields
from greedw_daemon.jobs.pending.records import Forecast, PendingStatus, PendingUpdate, SavedState
from greedw_daemon.jobs.replies import SubmissionReply
from greedw_daemon.runs.directory import RunDirectory
from greedw_p2p.errors import DaemonError, Exit, GreedwError, StateDirError
from greedw_p2p.log.hand_over import is_worth_loading, is_worthwhile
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

_DAEMON_DOWN: Final = frozenset({Exit.NOT_RUNNING, Exit.UNREACHABLE})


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

        self.on_start: Callable[[int | None, SubmissionReply], RemoteJob] | None = None
        self.status = PendingStatus()
        self._state: SavedState | None = None
        self._progress, self._is_waiting, self._wants_worker = (update.steps_done, 0), False, False
        self._published_step = self._sent_step = 0
        self._next_load_s = self._next_progress_s = 0.0
        self._notices: set[str] = set()
        self._packed: PackedJob | None = None
        self._thread: threading.Thread | None = None
        self._ended, self._calling = threading.Event(), threading.Lock()
        with contextlib.suppress(DaemonError):  # ``wait_for_turn`` tries again
            self._call()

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

    def offer(self, packed: PackedJob, *, waits: bool) -> None:
        """Upload the job in the background. If the script ``waits``, this machine loads it too."""
        self._packed, self._is_waiting, self._wants_worker = packed, waits, waits
        self._thread = threading.Thread(
            target=self._serve, args=(packed,), name="greedw", daemon=True
        )
        self._thread.start()

    @contextlib.contextmanager
    def waiting_at_start(self) -> Generator[None]:
        """Return a context for a hand-over before the first step, after a wait if that pays off."""
        if self._is_waiting:
            with DEVICE_TURN.released(), reporting_wait(self._describe_wait):
                while not (self.failure or self.has_started or self._is_decided()):
                    time.sleep(_POLL_S)
        yield
        self._is_waiting = False

    def _describe_wait(self) -> str:
        if self.status.activities:
            return self.status.activities
        names = *self.status.loading, *([] if self.status.has_worker else [self.status.machine])
        return f"the script is being loaded on {formatting.listing(names)}" if names else ""

    # -- the script's loop ------------------------------------------------------------------------

    def note_progress(self, steps_done: int, step_s: float) -> None:
        """Note the script's newest step, and its time per step; 0 if that is unknown."""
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
        return self._wants_worker and not self.status.has_worker

    @property
    def wants_state(self) -> bool:
        """Whether the members are due to get a newer state."""
        return self.status.wants_state and self._sent_step >= self._published_step

    @property
    def is_ready(self) -> bool:
        """Whether the job can take over now, and would finish sooner than the script."""
        return self._is_loaded() and self.status.has_turn and self._promises_gain()

    def hand_over(self, step: int | None, path: str) -> RemoteJob:
        """Start the job from a saved state, or else from its own start; raises GreedwError."""
        assert self.on_start is not None, "the job has been offered"
        with self._calling:
            self._ended.set()
        state = None if step is None else SavedState(step, os.fsencode(path))
        client = WaitingClient(self._directory.state_dir, SUBMIT_TIMEOUT_S)
        with DEVICE_TURN.released():
            reply = client.send(job_calls.HandOver(self.id, state))
            return self.on_start(step, reply)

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
        if self._packed is not None:
            self._packed.close()

    # -- the thread -------------------------------------------------------------------------------

    def _serve(self, packed: PackedJob) -> None:
        try:
            while not self._ended.is_set():
                try:
                    self._tend(packed)
                except DaemonError as error:
                    if error.exit_code not in _DAEMON_DOWN:
                        raise
                    self.status, self._is_waiting = PendingStatus(), False
                self._ended.wait(_INTERVAL_S)
        except GreedwError as error:
            hint = getattr(error, "hint", "")
            self.failure = f"{error}. {hint}" if hint else str(error)
        finally:
            packed.close()
            if not (self._ended.is_set() or self.failure):
                self.failure = "greedw has failed; please report the error above"

    def _tend(self, packed: PackedJob) -> None:
        if self._update.request is None:
            request = packed.upload(self._client)
            packed.close()
            self._directory.record_program(self.id, request.program)
            self.program = request.program
            self._update = replace(self._update, request=given_fields(request))
        self._choose_worker()
        self._call()
        self.failure = self.status.refusal
        for warning in self.status.warnings:
            self._notify(f"warning: {warning}")
        forecast = self.status.forecast
        if forecast is not None and not (self._wants_worker or self.status.awaits_members):
            self._explain(forecast)
        if time.monotonic() >= self._next_progress_s:
            self._next_progress_s = time.monotonic() + _PROGRESS_INTERVAL_S
            with self._calling, contextlib.suppress(StateDirError):
                if not self._ended.is_set():
                    self._directory.update(own_steps=OwnSteps(self._progress[0], self._steps))

    def _call(self) -> None:
        (steps_done, step_us), state = self._progress, self._state
        update = replace(
            self._update,
            steps_done=steps_done,
            step_us=step_us,
            state=state,
            wants_worker=self._wants_worker,
        )
        with self._calling:
            if not self._ended.is_set():
                self.status = self._client.send(job_calls.UpdatePendingJob(update))
                self._sent_step = 0 if state is None else state.step

    def _choose_worker(self) -> None:
        if self._is_waiting or self.status.forecast is None:
            return
        if not self._wants_worker:
            is_due = time.monotonic() >= self._next_load_s
            self._wants_worker = is_due and self._promises_gain(is_loaded=False)
        elif not (self._promises_gain() or self.status.awaits_members):
            self._wants_worker, self._next_load_s = False, time.monotonic() + _RELOAD_AFTER_S

    def _is_decided(self) -> bool:
        return not self._is_waiting or self._is_loaded()

    def _is_loaded(self) -> bool:
        status = self.status
        return status.has_worker and status.forecast is not None and not status.awaits_members

    def _promises_gain(self, *, is_loaded: bool = True) -> bool:
        if (forecast := self.status.forecast) is None:
            return False
        steps = self._steps - self._progress[0]
        is_at_start = self._is_waiting and self._progress[0] == self._update.steps_done
        state = (0, 0) if is_at_start else (self.status.transfer_us, self._update.state_bytes)
        times_us = forecast.alone_us, forecast.step_us + self.error_us
        if is_loaded:
            return is_worthwhile(*times_us, steps, *state)
        return is_worth_loading(*times_us, steps, *state, forecast.loading_loss_us)

    def _explain(self, forecast: Forecast) -> None:
        """Say once why the script stays on this machine."""
        if self._promises_gain(is_loaded=False) or "forecast" in self._notices:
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
