"""A script's pending job: the members load it while the script computes its own steps.

A thread selects and uploads the job's files and then keeps the daemon informed, so the script's
loop makes no call until the hand-over. The thread uses none of the script's objects, and waits for
a missing daemon or quorum without a limit.

This machine's worker is a thread of the script if ``worker_choice.py`` allows that, and opens the
job during the hand-over. A worker process on a CPU loads beside the script as soon as a gain is
likely. On a GPU, it loads during the hand-over, in the same turn as its first round.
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
from greedw_cli.jobs.host_advice import waiting_advice
from greedw_cli.scripts.interrupts import interruptible
from greedw_cli.scripts.local_worker import LocalWorker
from greedw_cli.scripts.script_clock import ForecastCorrection
from greedw_cli.scripts.script_process.pending_notices import (
    MemoryShortage,
    PendingNotices,
    busy_reason,
)
from greedw_cli.scripts.script_process.start_client import start_client
from greedw_cli.scripts.script_process.submission import JobDraft, PackedJob
from greedw_cli.scripts.script_process.worker_choice import WorkerChoice
from greedw_cli.waiting import reporting_wait
from greedw_daemon.control import job_calls
from greedw_daemon.control.client import ControlClient
from greedw_daemon.jobs.job_request import JobRequest, given_fields
from greedw_daemon.jobs.pending.records import PendingStatus, PendingUpdate, SavedState
from greedw_daemon.jobs.replies import SubmissionReply
from greedw_daemon.runs import run_events
from greedw_daemon.runs.directory import RunDirectory
from greedw_daemon.runs.run_output import store_alone_reason
from greedw_daemon.system.measurements import available_bytes
from greedw_daemon.system.proc_files import anonymous_rss_bytes, peak_rss_bytes
from greedw_p2p.cluster.log.hand_over import LOADING_US, is_worth_loading, is_worthwhile
from greedw_p2p.cluster.log.history import OwnSteps
from greedw_p2p.compute.programs.device_turn import DEVICE_TURN
from greedw_p2p.compute.shipping.exclusions import IgnoredUseError
from greedw_p2p.compute.shipping.hosted_scripts import script_machine
from greedw_p2p.compute.shipping.script_files import ScriptUse
from greedw_p2p.description.program_settings import ScriptSettings
from greedw_p2p.errors import DaemonError, Exit, StateDirError
from greedw_p2p.scripts.recipes.recipe import Recipe
from greedw_p2p.scripts.recipes.recipe_summary import RecipeSummary
from greedw_p2p.scripts.refusals.rank_advice import RANK_ADVICE
from greedw_p2p.scripts.script_process.failures import (
    OUTAGE_S_MAX,
    FailureKind,
    ScriptFailure,
    describe,
    kind_of,
)
from greedw_p2p.scripts.script_process.shared_objects import SharedObjects

_CALL_TIMEOUT_S: Final = 10.0
_INTERVAL_S: Final = 0.5
_OPENING_INTERVAL_S: Final = 0.1
_POLL_S: Final = 0.02
_TURN_WAIT_S: Final = 5.0
"""Time for a reservation to enter the log."""

_UPLOAD_WAIT_S: Final = 3.0
"""Time that a script waits at its end for its files to be stored. Most exports do not need them."""

_BUSY_HOST_FACTOR: Final = 5
"""That time is CPU time while the thread computes, up to this multiple in real time."""

_PROGRESS_INTERVAL_S: Final = 10.0
_RELOAD_AFTER_S: Final = 120.0
"""Time before this machine loads a job again, for each earlier worker loaded in vain."""

_LOADING_S_MIN: Final = 120.0
_LOADING_FACTOR: Final = 5
"""A script waits for its worker for this time plus this multiple of the forecast loading time."""

_READING_FILES: Final = threading.Lock()
"""A script may replace its offer many times while a large data set is hashed. Threads that did so
at the same time would each read all of it, and hold its list of files in memory."""


class WantedWorker(Enum):
    """What the script wants of this machine's worker."""

    UNWANTED = auto()
    WANTED = auto()
    AWAITED = auto()
    """The script stands still until the worker has loaded the job."""


class RemotePendingJob:
    """Implements :class:`greedw_p2p.scripts.script_process.script_job.PendingJob`."""

    def __init__(
        self, directory: RunDirectory, update: PendingUpdate, steps: int, notices: PendingNotices
    ) -> None:
        """Ask for the job's place in the queue."""
        self._directory, self._update, self._steps = directory, update, steps
        self._client = ControlClient(directory.state_dir, _CALL_TIMEOUT_S, starting_s=0)
        self.id: Final = update.job
        self.program = ""
        self.failure: ScriptFailure | None = None
        self.lacks_files = False
        self.is_replaced = False
        """Whether a newer job has been offered, so that an export does not need these files."""

        self.reason = ""
        """Why the job does not take over, with the remedy; empty while it is being loaded."""

        self.correction = ForecastCorrection()
        self.summary: RecipeSummary | None = None
        """None until the job is offered."""

        self.status = PendingStatus()
        self._state: SavedState | None = None
        self._progress = update.steps_done, 0
        self._worker = WantedWorker.UNWANTED
        self._shortage: MemoryShortage | None = MemoryShortage.STEPS
        """None if the memory allows a worker. Only the script's steps show that."""

        self._choice: Final = WorkerChoice(directory.read())
        self.local_worker = LocalWorker()
        self._thread_socket = b""
        self._request: JobRequest | None = None
        self._reference: bytes | None = None
        """None while the members wait for it; empty if the job's files include it."""

        self._published_step = self._sent_step = 0
        self._unloads = 0
        self._next_load_s = self._next_progress_s = 0.0
        self._notices: Final = notices
        self._draft: JobDraft | None = None
        self._packed: PackedJob | None = None
        self._first_step_use: ScriptUse | None = None
        self._reached_s = time.monotonic()
        """The newest time at which the daemon has answered with a quorum."""

        self._thread: threading.Thread | None = None
        self._ended, self._calling = threading.Event(), threading.Lock()
        self._has_news: Final = threading.Event()
        self._tending: Final = threading.Lock()
        with contextlib.suppress(DaemonError):  # the thread or a submission reports it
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
        status = self.status
        is_blocked = status.lacks_quorum or (status.may_train and status.must_wait)
        return is_fastest and status.transfer_us > LOADING_US and not is_blocked

    def consider_thread(self, recipe: Recipe, obstacle: str) -> None:
        """Note the result of ``exchange_obstacle`` for the script's current objects."""
        self._choice.examine(recipe, obstacle, self._update.state_bytes)

    @property
    def _thread_obstacle(self) -> str:
        return self._choice.obstacle(self._progress[1], self.status.forecast)

    @property
    def _has_thread(self) -> bool:
        """Whether this machine's worker is or will be a thread."""
        if self._worker is not WantedWorker.UNWANTED:
            return bool(self._thread_socket)
        return not self._thread_obstacle

    @property
    def _loads_at_hand_over(self) -> bool:
        return self._update.takes_turns or self._has_thread

    def claim_device(self) -> bool:
        """Return whether the script may train now. Otherwise, say which run it waits for."""
        status = self.status
        if status.lacks_quorum or not status.machine:  # no job could be queued
            return self._directory.read().survives_failures
        if status.device_user:
            wait = f"{status.device_user}, which uses its device"
            advice = waiting_advice(self._directory.state_dir, self._directory.read())
            print_stderr(f"The run {self._update.run} waits for {wait}. {advice}".strip())
        return status.may_train

    @interruptible
    def wait_in_queue(self) -> bool:
        """Wait for the device or the turn. Return False if the job to be replaced is to stay."""
        survives_failures = self._directory.read().survives_failures
        # The job may be the head already, while the reservation is entering the log.
        deadline_s = time.monotonic() + _TURN_WAIT_S
        while True:
            status = self.status
            if status.lacks_quorum or not status.machine:
                if not survives_failures:  # the job's follower waits, and says so
                    return False
                if self._is_cut_off() and not status.device_user:
                    return True
            elif status.is_next or (status.is_queued and status.may_train):
                return True
            elif not status.is_queued and (status.must_wait or time.monotonic() > deadline_s):
                return False
            time.sleep(_INTERVAL_S)
            with contextlib.suppress(DaemonError):
                self._call()

    def offer(self, draft: JobDraft, summary: RecipeSummary, *, waits: bool) -> None:
        """Upload the job in the background. If the script ``waits``, this machine loads it too."""
        self._draft = draft
        self.summary = summary
        self._reference = b"" if summary.is_examined else None
        self._worker = WantedWorker.AWAITED if waits else WantedWorker.UNWANTED
        self._set_reason(self._notices.explain_cluster(self.status))
        thread = threading.Thread(target=self._serve, args=(draft,), name="greedw", daemon=True)
        thread.start()
        self._thread = thread

    def complete(self, summary: RecipeSummary, use: ScriptUse) -> None:
        """Send the values with which the workers are compared, if the job has all used files."""
        self.summary = summary
        self._first_step_use = use

    @interruptible
    def wait_at_start(self) -> bool:
        """Wait for the workers before the first step, and return whether the job is to start."""
        with DEVICE_TURN.released():
            self._wait_until(self._is_loaded)
        is_ready = self._is_loaded() and self.is_ready
        if self._worker is WantedWorker.AWAITED and not is_ready:
            self._worker = (
                WantedWorker.UNWANTED if self._update.takes_turns else WantedWorker.WANTED
            )
        return is_ready

    def _wait_until(self, is_done: Callable[[], bool]) -> None:
        """Wait for the workers, unless the job fails or the cluster is out of reach."""
        with reporting_wait(self._describe_wait, is_routine=True):
            while self._worker is WantedWorker.AWAITED and not (
                self.failure or self.has_started or self._is_cut_off() or is_done()
            ):
                self.local_worker.admit()
                time.sleep(_POLL_S)

    def _is_cut_off(self) -> bool:
        is_reached = bool(self.status.machine) and not self.status.lacks_quorum
        return not is_reached and time.monotonic() - self._reached_s > OUTAGE_S_MAX

    def _describe_wait(self) -> str:
        if self.status.activities:
            return self.status.activities
        names = *self.status.loading, *([] if self.status.has_worker else [self.status.machine])
        return f"the script is being loaded on {formatting.listing(names)}" if names else ""

    # -- the script's loop ------------------------------------------------------------------------

    def note_progress(self, steps_done: int, step_s: float) -> None:
        """Note the script's newest step, and its time per step; 0 if that is unknown."""
        if self._worker is WantedWorker.UNWANTED:
            self._shortage = _memory_shortage()
        self._progress = steps_done, max(round(1e6 * step_s), 0)

    @property
    def _lacks_memory(self) -> MemoryShortage | None:
        return None if self._has_thread else self._shortage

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
        return self._worker is not WantedWorker.UNWANTED and not self.status.has_worker

    @property
    def leaves_machine_idle(self) -> bool:
        """Whether the job has no worker on this machine, and reads and sends no files."""
        if self._ended.is_set():
            return True
        has_files = bool(self.program) and not self.status.preparations
        return has_files and self._worker is WantedWorker.UNWANTED

    @property
    def wants_state(self) -> bool:
        """Whether the members are due to get a newer state."""
        return self.status.wants_state and self._sent_step >= self._published_step

    @property
    def is_ready(self) -> bool:
        """Whether the job can take over now, and would finish sooner than the script."""
        if not self.status.has_turn or self.status.awaits_members or self.status.lacks_quorum:
            return False
        if self._loads_at_hand_over and not self.status.has_worker:
            return not self._lacks_memory and self._promises_gain(is_loaded=False)
        return self.status.has_worker and self._promises_gain()

    def hand_over(
        self, state: SavedState | None, share: Callable[[], SharedObjects]
    ) -> SubmissionReply:
        """Start the job from a saved state, or else from its own start; raises GreedwError."""
        try:
            if state is not None and self._has_thread:
                self._open_thread(share())
            with self.local_worker.with_whole_device():
                self._await_worker()
                return start_client(self._directory).send(job_calls.HandOver(self.id, state))
        except Exception:
            self.withdraw()  # the worker may have the device
            DEVICE_TURN.take()
            raise

    def _open_thread(self, objects: SharedObjects) -> None:
        """Let a worker thread open the job. If it cannot, leave that to a process."""
        from greedw_daemon.worker.thread import WorkerThread  # noqa: PLC0415 - takes 0.2 s

        forecast, draft = self.status.forecast, self._draft
        if forecast is None or draft is None:
            return
        thread = WorkerThread(self._directory.path, objects, forecast.data_digest, draft.unrecorded)
        self.local_worker = LocalWorker(thread)
        with self._tending:  # no call may ask for a worker without it
            self._thread_socket = os.fsencode(thread.path)
        with self.local_worker.waiting():
            self._load_now(lambda: bool(self.status.refusal))
        if not self.status.has_worker:
            self.local_worker.close()
            self._choice.known_obstacle = self.status.refusal or "its thread has not opened the job"
            self._forget_thread()

    def _forget_thread(self) -> None:
        """Make the daemon discard the thread's refusal; raises DaemonError."""
        with self._tending:
            self._worker, self._thread_socket = WantedWorker.UNWANTED, b""
            self._call()
            self._worker = WantedWorker.AWAITED

    def _load_now(self, has_failed: Callable[[], bool] = bool) -> None:
        """Stand still until this machine's worker has loaded the job."""
        if (forecast := self.status.forecast) is not None:
            limit_s = _LOADING_S_MIN + _LOADING_FACTOR * forecast.loading_loss_us / 1e6
            deadline_s = time.monotonic() + limit_s
            self._worker = WantedWorker.AWAITED
            self._has_news.set()
            self._wait_until(
                lambda: self.status.has_worker or has_failed() or time.monotonic() > deadline_s
            )

    def _await_worker(self) -> None:
        """Let this machine's worker load unless it has, and end the calls; raises DaemonError."""
        if not self.status.has_worker:
            self._load_now()
        self._end_calls()
        if self.failure:
            is_lasting = self.failure.kind is FailureKind.LASTING
            exit_code = Exit.INCOMPATIBLE if is_lasting else Exit.FAILED
            raise DaemonError(self.failure.text, exit_code=exit_code)
        if not self.status.has_worker:
            raise DaemonError(
                f"{script_machine()}'s worker has not loaded the job in time",
                hint="greedw logs has the details",
            )
        if (forecast := self.status.forecast) is None or forecast.step_us >= forecast.alone_us:
            raise DaemonError(
                "the machines that are connected now would not be faster",
                hint="greedw status lists them",
            )

    def wait_for_upload(self) -> str:
        """Return the digest of the job's files; empty unless they are stored soon."""
        deadline_s = time.monotonic() + _BUSY_HOST_FACTOR * _UPLOAD_WAIT_S
        cpu_deadline_s = time.process_time() + _UPLOAD_WAIT_S
        while self._thread is not None and self._thread.is_alive() and not self.program:
            if self._packed is not None:
                deadline_s = min(deadline_s, time.monotonic() + _UPLOAD_WAIT_S)
            if time.monotonic() > deadline_s or time.process_time() > cpu_deadline_s:
                break
            time.sleep(_POLL_S)
        return self.program

    def withdraw(self) -> None:
        """End the job, also if the members have started it."""
        self.close()
        self.local_worker.close()
        with contextlib.suppress(DaemonError):  # the daemon also sees the end of the script
            self._client.send(job_calls.WithdrawPendingJob(self.id))

    def close(self) -> None:
        """End the thread's calls."""
        self._end_calls()
        if self._thread is not None:  # it must not write while the interpreter shuts down
            self._thread.join(_INTERVAL_S)
        if self._draft is not None:
            self._draft.close()

    def _end_calls(self) -> None:
        with self._calling:
            self._ended.set()
            self._has_news.set()
            self._notices.end_progress()

    def memory_obstacle(self) -> str:
        """Return why a worker would not fit beside the script; empty if it would."""
        shortage = None if self.status.has_worker or self._has_thread else _memory_shortage()
        return "" if shortage is None else shortage.value.format(machine=self.status.machine)

    # -- the thread -------------------------------------------------------------------------------

    def _serve(self, draft: JobDraft) -> None:
        try:
            with contextlib.closing(draft), draft.unrecorded():
                while not _READING_FILES.acquire(timeout=_INTERVAL_S):
                    if self.is_replaced:
                        return
                try:
                    packed = self._packed = _pack(draft)
                    self._tend_unless_down(draft, packed)  # also if it has ended, for an export
                finally:
                    _READING_FILES.release()
                while self._wait_for_next_call():
                    self._tend_unless_down(draft, packed)
        except Exception as error:  # noqa: BLE001 - the script's loop reports it, and continues
            if draft.has_start_file and self._ended.is_set():  # ``close`` has removed that file
                return
            # The user can repair files while the script trains, but has chosen the ignored ones.
            is_chosen = isinstance(error, IgnoredUseError)
            kind = FailureKind.LASTING if is_chosen else FailureKind.TEMPORARY
            self.failure = ScriptFailure(describe(error), kind, time.thread_time())

    def _wait_for_next_call(self) -> bool:
        """Return False once the calls have ended."""
        self._has_news.wait(_OPENING_INTERVAL_S if self._thread_socket else _INTERVAL_S)
        self._has_news.clear()
        return not self._ended.is_set()

    def _tend_unless_down(self, draft: JobDraft, packed: PackedJob) -> None:
        try:
            if self._request is None:
                self._upload(packed)
                draft.close()
            with self._tending:
                self._tend(packed)
        except DaemonError as error:
            if kind_of(error) is not FailureKind.OUTAGE:
                raise
            self._worker = WantedWorker.UNWANTED
            self._set_reason(self._notices.explain_outage(describe(error)))

    def _set_reason(self, reason: str) -> None:
        if reason and reason != self.reason:
            store_alone_reason(self._directory.path, reason)
        self.reason = reason

    def _upload(self, packed: PackedJob) -> None:
        self._call()  # without a daemon, the data would be read in vain
        request = packed.upload(self._client)
        self._directory.record(run_events.ProgramUploaded(self.id, request.program))
        self.program = request.program
        self._request = request

    def _tend(self, packed: PackedJob) -> None:
        if (use := self._first_step_use) is not None and self.summary is not None:
            self._first_step_use = None
            self.lacks_files = packed.lacks_files(use)
            self._reference = None if self.lacks_files else self.summary.reference()
        self._choose_worker()
        self._call()
        status = self.status
        if status.forecast is not None and not (status.loading or status.absent):
            self.correction.observe(status.forecast.step_us, status.forecast.alone_us)
        if status.refusal and not self._thread_socket:  # a process may succeed
            causes = status.refusal_causes
            is_temporary = any(cause.is_temporary for cause in causes)
            kind = FailureKind.TEMPORARY if is_temporary else FailureKind.LASTING
            self.failure = ScriptFailure(RANK_ADVICE.added_to_refusal(status.refusal, causes), kind)
        self._notices.print_warnings(status.warnings)
        with self._calling:
            # A script that stands still reports its own wait.
            if not self._ended.is_set() and self._worker is not WantedWorker.AWAITED:
                self._notices.show_progress(status, time.monotonic())
        reason = (
            self._notices.explain_cluster(status)
            or self._notices.explain_preparations(status, time.monotonic())
            or self._explain_forecast(status)
        )
        if status.busy and not (status.run_ahead or self._promises_gain(is_loaded=False)):
            reason = busy_reason(status)
        self._set_reason(reason)
        if time.monotonic() >= self._next_progress_s:
            self._next_progress_s = time.monotonic() + _PROGRESS_INTERVAL_S
            with self._calling, contextlib.suppress(StateDirError):
                if not self._ended.is_set():
                    steps = OwnSteps(self._progress[0], self._steps)
                    self._directory.record(run_events.OwnStepsCounted(steps))

    def _call(self) -> None:
        (steps_done, step_us), state = self._progress, self._state
        request, reference = self._request, self._reference
        has_thread = self._has_thread
        update = replace(
            self._update,
            takes_turns=self._update.takes_turns and not has_thread,
            has_thread=has_thread,
            thread_obstacle=self._thread_obstacle,
            thread_socket=self._thread_socket,
            steps_done=steps_done,
            step_us=step_us,
            state=state,
            wants_worker=self._worker is not WantedWorker.UNWANTED,
            request=request and given_fields(replace(request, reference=reference or b"")),
            is_observing=reference is None,
            steps_left=max(self._steps - steps_done, 0),
        )
        with self._calling:
            if self._ended.is_set():
                return
            try:
                self.status = self._client.send(job_calls.UpdatePendingJob(update))
            except DaemonError:
                self.status = PendingStatus()
                raise
            self._sent_step = 0 if state is None else state.step
            if not self.status.lacks_quorum:
                self._reached_s = time.monotonic()

    def _choose_worker(self) -> None:
        status = self.status
        if self._worker is WantedWorker.AWAITED or self._loads_at_hand_over:
            return
        if self._worker is WantedWorker.UNWANTED:
            is_promising = status.may_gain or self._promises_gain(is_loaded=False)
            if is_promising and not self._shortage and time.monotonic() >= self._next_load_s:
                self._worker = WantedWorker.WANTED
        elif status.forecast is not None and not (self._promises_gain() or status.awaits_members):
            self._worker = WantedWorker.UNWANTED
            # The first worker may have been a guess, made before any member was timed.
            self._next_load_s = time.monotonic() + _RELOAD_AFTER_S * self._unloads
            self._unloads += not status.busy  # a member that joins later changes the forecast

    def _is_loaded(self) -> bool:
        status = self.status
        return status.has_worker and status.forecast is not None and not status.awaits_members

    def _promises_gain(self, *, is_loaded: bool = True) -> bool:
        if (forecast := self.status.forecast) is None:
            return False
        steps = self._steps - self._progress[0]
        is_at_start = (
            self._worker is WantedWorker.AWAITED and self._progress[0] == self._update.steps_done
        )
        state = (0, 0) if is_at_start else (self.status.transfer_us, self._update.state_bytes)
        times_us = forecast.alone_us, forecast.step_us + self.correction.step_us
        if is_loaded:
            return is_worthwhile(*times_us, steps, *state)
        return is_worth_loading(*times_us, steps, *state, forecast.loading_loss_us)

    def _explain_forecast(self, status: PendingStatus) -> str:
        """Return why this machine loads no worker despite a forecast, and say so once."""
        forecast = status.forecast
        if forecast is None or self._worker is not WantedWorker.UNWANTED or status.awaits_members:
            return ""
        if self._promises_gain(is_loaded=False):
            shortage = self._lacks_memory  # the script's thread changes it
            if shortage is None:
                return ""
            return self._notices.explain_memory(status, shortage)
        step_us = forecast.step_us + self.correction.step_us
        is_faster = is_worthwhile(forecast.alone_us, step_us, 2**40, 0, 0)
        corrected = replace(forecast, shared_us=max(forecast.shared_us, step_us))
        return self._notices.explain_forecast(status, corrected, is_faster=is_faster)


def _pack(draft: JobDraft) -> PackedJob:
    # CPython cannot resize a tuple that ``gc.get_objects`` has returned to the script's thread.
    for _ in range(3):
        with contextlib.suppress(SystemError):
            return draft.pack()
    return draft.pack()


def _memory_shortage() -> MemoryShortage | None:
    """Return None if a worker leaves the script the memory that it has needed so far."""
    if not DEVICE_TURN.is_claimed:
        return MemoryShortage.STEPS if available_bytes() < peak_rss_bytes() else None
    memory = DEVICE_TURN.memory()
    if memory is not None and not memory.has_room_for_context:
        return MemoryShortage.STEPS
    # The peak would include the mapped files of weights and libraries, which a worker shares.
    return MemoryShortage.DATA if available_bytes() < anonymous_rss_bytes() else None
