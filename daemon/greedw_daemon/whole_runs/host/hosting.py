"""The host's side: it stores the queue, and does the work that each attempt's phase needs."""

import asyncio
import time
from collections.abc import Callable, Collection, Hashable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from greedw_daemon.checkpoints.files import make_parents
from greedw_daemon.cluster.state_files import Reserve, remove_tree
from greedw_daemon.runs.disk_waits import evict_for_waits
from greedw_daemon.system.clock import monotonic_us
from greedw_daemon.system.log_setup import get_logger
from greedw_daemon.system.tasks import TaskSet
from greedw_daemon.whole_runs.context import (
    CONTENTS_NAME,
    GROWING_BYTES,
    LIST_NAME,
    STREAM_NAMES,
    RetriedWork,
    WholeRunContext,
    Work,
    entries_of,
    served_as,
)
from greedw_daemon.whole_runs.directories import (
    FINISHED_FILE,
    HOSTED,
    QUEUE_FILE,
    RELEASED_FILE,
    HostedFiles,
    RunResults,
    read_host_queue,
)
from greedw_daemon.whole_runs.host.attempt_process import AttemptProcess
from greedw_daemon.whole_runs.host.device_monitor import HostDeviceMonitor
from greedw_daemon.whole_runs.host.live_offers import offering_files
from greedw_daemon.whole_runs.host.preparation import PreparedRun, RunPreparer, Turn
from greedw_daemon.whole_runs.host.spare_files import give_up
from greedw_daemon.whole_runs.host.workspace import move_tree
from greedw_daemon.whole_runs.path_lists import PathList
from greedw_p2p.cluster.whole_runs.gpu_watch import NOTICE_US
from greedw_p2p.cluster.whole_runs.host import (
    HostQueue,
    QueueFacts,
    advance_queue,
    attempt_with_job,
    next_attempt,
    startable,
)
from greedw_p2p.cluster.whole_runs.records import (
    DELETED_RESULTS,
    AttemptId,
    AttemptOutcome,
    AttemptProgress,
    Ending,
    HostedAttempt,
    HostPhase,
    HostProgress,
    HostReport,
    RunOrder,
    as_reason,
    explained,
)
from greedw_p2p.compute.shipping.manifest import DataStream, read_exactly
from greedw_p2p.errors import DataSetError, PeerError, StateDirError
from greedw_p2p.ids import JobId, NodeId, short
from greedw_p2p.record import pack

_EXPIRY_INTERVAL_S: Final = 3600
_EVICTION_POLL_S: Final = 0.5
_EXPIRED: Final = ".expired-"

log = get_logger()


@dataclass(frozen=True, slots=True)
class _ResultFile:
    """A listed file. A failed read gives zeros, so that only this file fails its verification."""

    path: bytes

    def read(self, start: int, nbytes: int) -> bytes:
        try:
            return read_exactly(self.path, start, nbytes)
        except OSError:
            return bytes(nbytes)


class RunHost:
    """This node's queue. Only ``advance`` changes it."""

    def __init__(self, context: WholeRunContext, wake: Callable[[], None]) -> None:
        """Read the queue; raises StateDirError."""
        self.queue = read_host_queue(context.state_dir)
        self.orders: Final[dict[NodeId, tuple[RunOrder, ...]]] = {}
        self.needed: Final[dict[NodeId, tuple[JobId, ...]]] = {}
        self.incomplete: Final[dict[NodeId, set[JobId]]] = {}
        """The runs of ``RunOrders.incomplete`` whose results are not protected yet."""

        self.work: Final = RetriedWork(wake)
        self._stops: Final[set[JobId]] = set()
        self._context = context
        self._wake = wake
        self._preparer = RunPreparer(context)
        self._monitor = HostDeviceMonitor(wake)
        self._paused_until_us = 0
        self._prepared: dict[AttemptId, PreparedRun] = {}
        self._outcomes: dict[AttemptId, AttemptOutcome] = {}
        self._cleaned: set[AttemptId] = set()
        self._process: AttemptProcess | None = None
        self._write_error = ""
        self._cleaning = asyncio.Lock()
        markers = (context.state_dir.resolve() / HOSTED).glob(f"[!.]*.*/{FINISHED_FILE}")
        self._finished = {marker.parent for marker in markers}
        if (running := self.queue.running) is not None:
            self._process = AttemptProcess(running.order, context)
            context.device.whole_run = self.queue.device_holder

    async def detect_device(self) -> None:
        """Find the hardware, before the first step."""
        device = self._context.worker_resources.device
        await self._monitor.detect(device, is_used=self._is_device_used())

    def request_gpu_reading(self) -> None:
        """Let the next step replace an old reading of the GPU."""
        self._monitor.request_reading()

    async def close(self) -> None:
        """Cancel all work. The running command continues."""
        await self.work.close()
        await self._monitor.close()

    def stop(self, run: JobId) -> None:
        """Note a user's stop for the next step."""
        self._stops.add(run)
        if self._process is not None and self._process.files.run_id == run:
            self._process.renew_stop()

    async def advance(self) -> None:
        """Take one step of the state machine."""
        has_ready_run = bool(self._prepared) and self._context.throttle.percent == 100
        await self._monitor.refresh(is_used=self._is_device_used(), has_ready_run=has_ready_run)
        self._protect_incomplete()
        await self._give_up_unneeded()
        stops = set(self._stops)
        with_jobs = self._context.runs_with_jobs()
        is_available = self.queue.running is None and self._take_device(with_jobs)
        orders = [order for group in self.orders.values() for order in group]
        warnings = {one: self._warnings_of(run) for one, run in self._prepared.items()}
        facts = QueueFacts(
            orders,
            stops,
            self._prepared,
            self._outcomes,
            self._cleaned,
            is_available,
            warnings,
            int(time.time()),
            with_jobs,
            self._context.has_quorum(),
        )
        queue = advance_queue(self.queue, facts)
        try:
            if queue != self.queue:
                await asyncio.to_thread(self._write, queue)
                self._adopt(queue)
        except (OSError, StateDirError) as error:
            self._write_error = explained(error)
        else:
            self._write_error = ""
            self._stops.difference_update(stops)
        # A stop must reach the command even if the disk is too full to record it.
        if (running := queue.running) is not None and self._process is not None:
            self._process.pass_requests(running.order)
        wanted = {_key_of(attempt): self._work_for(attempt) for attempt in self.queue.attempts}
        wanted[int(time.monotonic()) // _EXPIRY_INTERVAL_S] = self._expire
        self.work.keep(wanted)

    def report(self) -> HostReport:
        """Return the report for the peers."""
        context, attempts = self._context, self.queue.attempts
        device = replace(
            self._monitor.device,
            allows_members=context.allows_programs(),
            accepted_bytes=context.data_limits().accepted_bytes,
            is_limited=context.throttle.percent < 100,
            user=context.device.other_user,
        )
        waiting = (one for one in attempts if one.phase <= HostPhase.QUEUED)
        stalled = tuple(one.id for one in waiting if _key_of(one) in self.work.errors)
        return HostReport(device, attempts, stalled)

    def progress(self, origin: NodeId) -> HostProgress:
        """Return the progress of an origin's attempts."""
        own = (one for one in self.queue.attempts if one.id.origin == origin)
        found = {one.id: self._progress_of(one) for one in own if one.id not in self._prepared}
        has_quorum = self._context.has_quorum()
        ready = startable(self.queue.attempts, self._prepared, has_quorum=has_quorum)
        for one in self.queue.attempts:
            if one.id.origin != origin or one.id in ready or one.id not in self._prepared:
                continue
            if one.order.submission.needs_quorum and not has_quorum:
                found[one.id] = AttemptProgress(one.id, "a quorum of the cluster")
            elif self._process is None:
                found[one.id] = AttemptProgress(one.id, "an earlier run of its project to start")
        for order in self.orders.get(origin, ()) if self._write_error else ():
            text = as_reason(f"its disk: {self._write_error}")
            found[order.attempt] = AttemptProgress(order.attempt, text)
        return HostProgress(tuple(one for one in found.values() if one.is_notable))

    def check_results(self) -> None:
        """Look for the results again, because the owner may have removed them."""
        self._preparer.doubt_own_files()
        for attempt in self.queue.attempts:
            if attempt.phase is HostPhase.ENDED:
                self.work.forget(_key_of(attempt))

    def _progress_of(self, attempt: HostedAttempt) -> AttemptProgress:
        error = self.work.errors.get(_key_of(attempt))
        problem = "" if error is None else as_reason(f"a retry after an error: {explained(error)}")
        if attempt.phase is HostPhase.RUNNING and self._process is not None:
            files = self._process.files
            activity = files.activity.read()
            return AttemptProgress(attempt.id, problem or activity, files.output_bytes())
        activity = as_reason(self._preparer.activity_of(attempt.id))
        return AttemptProgress(attempt.id, activity or problem)

    def _is_device_used(self) -> bool:
        return self.queue.running is not None or self._context.has_workers()

    def _warnings_of(self, prepared: PreparedRun) -> tuple[str, ...]:
        return *self._monitor.warnings(), *prepared.warnings

    def _take_device(self, with_jobs: Collection[JobId]) -> bool:
        context, first = self._context, self._next_current_attempt(with_jobs)
        may_start = context.throttle.percent == 100 and not self._write_error
        if first is None or first.id.run in with_jobs or not may_start:
            return context.device.request(None)
        is_granted = context.device.request(first.id.run)
        is_delayed = self._monitor.delays_starts or monotonic_us() < self._paused_until_us
        return is_granted and context.clear_device() and not is_delayed

    def _next_current_attempt(self, with_jobs: Collection[JobId]) -> HostedAttempt | None:
        """Return the attempt that starts next. Outdated ones before it are prepared again."""
        attempts, has_quorum = self.queue.attempts, self._context.has_quorum()
        while True:
            ready = startable(attempts, self._prepared, has_quorum=has_quorum)
            first = attempt_with_job(attempts, ready, with_jobs) or next_attempt(attempts, ready)
            if first is None or self._preparer.is_current(first.id, self._prepared[first.id]):
                return first
            del self._prepared[first.id]
            self.work.forget(_key_of(first))

    def _protect_incomplete(self) -> None:
        """Withdraw the marks by which results expire, or are cleaned without a question."""
        for origin, runs in self.incomplete.items():
            listed = {one.id.run for one in self.queue.attempts} if runs else set[JobId]()
            for name in runs - listed:
                runs.remove(name)
                files = HostedFiles.of(self._context.state_dir, AttemptId(origin, name, 1))
                self._finished.discard(files.run)
                with suppress(OSError):
                    files.run_results.withdraw_release()

    async def _give_up_unneeded(self) -> None:
        """Turn the results that no run will inherit into spare files."""
        if self._process is not None and not self._process.files.baseline.exists():
            return  # the supervisor may be copying them
        needed = {f".{short(origin)}": runs for origin, runs in self.needed.items()}
        listed = {one.id.run for one in self.queue.attempts if one.phase < HostPhase.RELEASED}
        known = [run for run in self._finished if run.suffix in needed and run.stem not in listed]
        for run in (one for one in known if one.stem not in needed[one.suffix]):
            self._finished.remove(run)
            async with self._cleaning:
                with suppress(OSError):  # they expire like those of a failed run
                    await asyncio.to_thread(give_up, RunResults(run), keeps_spare=True)
            self._preparer.doubt_own_files()

    def _write(self, queue: HostQueue) -> None:
        path = self._context.state_dir / QUEUE_FILE
        with suppress(OSError):  # the write reports the cause
            make_parents(path.parent)
        Reserve(self._context.state_dir).write_file(path, pack(queue))

    def _adopt(self, queue: HostQueue) -> None:
        before, self.queue = self.queue.running, queue
        if before is None and (running := queue.running) is not None:
            log.info("whole run started", run=running.id.run, of=running.order.submission.machine)
            if queue.device_holder is None:
                self._context.device.request(None)
            self._context.device.whole_run = queue.device_holder
            self._process = AttemptProcess(running.order, self._context)
            prepared = self._prepared[running.id]
            self._process.start(prepared, self._warnings_of(prepared))
            self._preparer.doubt_own_files()
        elif before is not None and queue.running is None:
            log.info("whole run ended", run=before.id.run)
            self._process = None
            self._pause_after_quick_failure(before.id)
        listed = {one.id for one in queue.attempts}
        waiting = {one.id for one in queue.attempts if one.phase <= HostPhase.QUEUED}
        self._preparer.retain(waiting, None if queue.running is None else queue.running.id)
        self._prepared = {one: run for one, run in self._prepared.items() if one in waiting}
        self._outcomes = {one: end for one, end in self._outcomes.items() if one in listed}
        self._cleaned &= listed
        self._wake()

    def _pause_after_quick_failure(self, ended: AttemptId) -> None:
        """Give the origin time to move its waiting runs, before the next one fails as well."""
        outcome = self._outcomes.get(ended)
        waiting = (one.id for one in self.queue.attempts if one.phase <= HostPhase.QUEUED)
        has_more_runs = any(one.origin == ended.origin for one in waiting)
        if has_more_runs and outcome is not None and outcome.is_quick_failure:
            self._paused_until_us = monotonic_us() + NOTICE_US

    # -- the work of each phase -------------------------------------------------------------------

    def _work_for(self, attempt: HostedAttempt) -> Work:
        match attempt.phase:
            case HostPhase.RECEIVING | HostPhase.QUEUED:
                return partial(self._prepare, attempt)
            case HostPhase.RUNNING:
                return partial(self._watch, attempt.order)
            case HostPhase.ENDED:
                return partial(self._keep_results, attempt)
            case HostPhase.RELEASED:
                return partial(self._clean, attempt)

    async def _prepare(self, attempt: HostedAttempt) -> None:
        await self._pin(attempt.order)
        async with self._cleaning:  # the project may have the results that are being released
            pass
        try:
            prepared = await self._preparer.prepare(attempt.order, partial(self._turn, attempt.id))
        except DataSetError as error:
            if isinstance(error.__cause__, PeerError):
                raise error.__cause__ from None
            if attempt.phase is HostPhase.QUEUED:  # its user may be asleep, and relies on it
                raise
            self._outcomes[attempt.id] = AttemptOutcome(Ending.REFUSED, explained(error))
            return
        is_returned = attempt.order.needs_gpu and attempt.phase is HostPhase.RECEIVING
        if is_returned and prepared.gpu_warning:
            outcome = AttemptOutcome(Ending.NO_GPU, as_reason(prepared.gpu_warning))
            self._outcomes[attempt.id] = outcome
        else:
            self._prepared[attempt.id] = prepared

    def _turn(self, attempt: AttemptId) -> Turn:
        if self._process is not None:
            return Turn.BUSY
        waiting = (one.id for one in self.queue.attempts if one.phase <= HostPhase.QUEUED)
        return Turn.NEXT if next(waiting, None) == attempt else Turn.LATER

    async def _watch(self, order: RunOrder) -> None:
        assert self._process is not None, "a running attempt has a process"
        await self._serve_output(order)
        tasks = TaskSet()
        tasks.start(self._evict_for_output(self._process.files), "making room for a run's output")
        try:
            async with offering_files(order, self._context):
                outcome = await self._process.outcome()
        finally:
            await tasks.close()
        if outcome.results is not None:
            await self._serve_results(order)
        self._outcomes[order.attempt] = outcome

    async def _evict_for_output(self, files: HostedFiles) -> None:
        while True:
            await asyncio.sleep(_EVICTION_POLL_S)
            await asyncio.to_thread(evict_for_waits, files.path, self._context.store)

    async def _keep_results(self, attempt: HostedAttempt) -> None:
        if attempt.outcome is None or attempt.outcome.results is None:
            return
        try:
            await self._serve_output(attempt.order)
            await self._serve_results(attempt.order)
        except FileNotFoundError:
            self._outcomes[attempt.id] = AttemptOutcome(Ending.EXITED, DELETED_RESULTS)

    async def _clean(self, attempt: HostedAttempt) -> None:
        store = self._context.store
        for name in (*STREAM_NAMES, LIST_NAME, CONTENTS_NAME):
            store.server.withdraw(*served_as(attempt.order, name))
        files = HostedFiles.of(self._context.state_dir, attempt.id)
        if (outcome := attempt.outcome) is not None and outcome.results is not None:
            async with self._cleaning:
                await asyncio.to_thread(_release, files, is_success=outcome.is_success)
            if outcome.is_success:
                self._finished.add(files.run)
        store.release(_pin_owner(attempt.id))
        self._cleaned.add(attempt.id)

    async def _expire(self) -> None:
        """Delete the directories that have waited ``keep-data`` days for a resume."""
        state_dir = self._context.state_dir
        oldest_s = time.time() - self._context.data_limits().retention_s
        used = {HostedFiles.of(state_dir, one.id).run.name for one in self.queue.attempts}
        for marker in list((state_dir / HOSTED).glob(f"[!.]*/{RELEASED_FILE}")):
            if (run := marker.parent).name not in used and marker.stat().st_mtime < oldest_s:
                run.rename(run.with_name(f"{_EXPIRED}{run.name}"))
                self._preparer.doubt_own_files()
        for run in list((state_dir / HOSTED).glob(f"{_EXPIRED}*")):
            await asyncio.to_thread(_remove_expired, run)

    async def _pin(self, order: RunOrder) -> None:
        pin = _pin_owner(order.attempt), entries_of(order.submission)
        await asyncio.to_thread(self._context.store.pin, *pin, is_durable=True)

    async def _serve_output(self, order: RunOrder) -> None:
        await self._pin(order)
        files = HostedFiles.of(self._context.state_dir, order.attempt)
        for name, path in zip(STREAM_NAMES, files.outputs, strict=True):
            stream = DataStream([(bytes(path), 0, GROWING_BYTES)])
            self._context.store.server.offer(*served_as(order, name), stream)

    async def _serve_results(self, order: RunOrder) -> None:
        files = HostedFiles.of(self._context.state_dir, order.attempt)
        streams = await asyncio.to_thread(_result_streams, files)
        for name, stream in zip((LIST_NAME, CONTENTS_NAME), streams, strict=True):
            self._context.store.server.offer(*served_as(order, name), stream)


def _release(files: HostedFiles, *, is_success: bool) -> None:
    remove_tree(files.path)
    with suppress(OSError):
        files.run_results.released.touch()
        if is_success:
            files.run_results.finished.touch()


def _remove_expired(run: Path) -> None:
    give_up(RunResults(run), keeps_spare=False)
    move_tree(bytes(run), bytes(run.with_name(run.name.removeprefix(_EXPIRED))))


def _result_streams(files: HostedFiles) -> tuple[DataStream, DataStream]:
    run = files.run_results
    packed, root = run.list.read_bytes(), bytes(run.files)
    results = PathList.decode(packed).states
    contents = ((_ResultFile(root + o.path), 0, o.content.nbytes) for o in results if o.content)
    return DataStream([(bytes(run.list), 0, len(packed))]), DataStream(contents)


def _key_of(attempt: HostedAttempt) -> Hashable:
    return attempt.id, max(attempt.phase, HostPhase.QUEUED)


def _pin_owner(attempt: AttemptId) -> str:
    return f"hosted {attempt.origin} {attempt.run} {attempt.number}"
