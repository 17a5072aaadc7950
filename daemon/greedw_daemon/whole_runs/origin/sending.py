"""The origin's side: it stores the runs, and brings their output and results home.

A stop during the command only ends the command, so that a large last checkpoint still arrives. A
*late* stop, after the command's end, sets a deadline. The run then ends with the results that are
here, or with none if even that fails. So does a stopped run that this machine cannot store.
"""

import asyncio
import hashlib
import math
import os
import sys
import time
from collections.abc import Awaitable, Callable, Collection, Hashable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple, Self

from msgspec.structs import replace

from greedw_daemon.checkpoints.files import make_parents
from greedw_daemon.cluster.state_files import Reserve, remove_tree
from greedw_daemon.jobs.resumption import new_job_id
from greedw_daemon.system.log_setup import get_logger
from greedw_daemon.system.tasks import TaskSet
from greedw_daemon.whole_runs.context import RetriedWork, WholeRunContext, Work, entries_of
from greedw_daemon.whole_runs.directories import (
    SentFiles,
    read_command,
    read_sent_run,
    read_submission,
    sent_pin_owner,
    sent_record_path,
    sent_run_ids,
)
from greedw_daemon.whole_runs.origin.delivery_records import read_missing
from greedw_daemon.whole_runs.origin.live_copy import copying_files
from greedw_daemon.whole_runs.origin.lost_hosts import is_host_silent, record_loss, silent_host_wait
from greedw_daemon.whole_runs.origin.order_check import OrderCheck, may_be_delivered, read_verdict
from greedw_daemon.whole_runs.origin.result_download import ResultDownload
from greedw_daemon.whole_runs.origin.run_history import forgotten_runs
from greedw_daemon.whole_runs.origin.run_view import create_view, known_secrets
from greedw_p2p.cluster.whole_runs.origin import OriginFacts, advance_runs
from greedw_p2p.cluster.whole_runs.placement import KnownHosts
from greedw_p2p.cluster.whole_runs.records import (
    ATTEMPTS_MAX,
    AttemptId,
    AttemptProgress,
    Ending,
    Goal,
    RunOrder,
    Submission,
    as_reason,
)
from greedw_p2p.cluster.whole_runs.sent_run import HostChoice, SentPhase, SentRun
from greedw_p2p.errors import (
    NO_ROOM_HINT,
    DaemonError,
    Exit,
    GreedwError,
    MalformedMessageError,
    PeerError,
    StateDirError,
)
from greedw_p2p.ids import JobId, NodeId
from greedw_p2p.limits import LATE_STOP_S, MIB
from greedw_p2p.record import DIGEST_BYTES, pack, pack_without_defaults

_DELIVERY_MODULE: Final = "greedw_daemon.whole_runs.origin.delivery"
_SOURCE_SUFFIXES: Final = b".py", b".sh", b".ipynb"
"""Configuration files do not count, because many runs return one with their results."""

_POLL_S: Final = 0.05
_ORDER_POLL_S: Final = 0.2
_EXIT_S: Final = 10.0
_ATTACHED_DELIVERY_S: Final = 1.0
"""Time in which a waiting command usually delivers, without a second process beside it."""

_FIRST_OUTPUT_BYTES: Final = MIB
"""The output that precedes the results, because its reader is waiting for the last lines."""

_OUTPUT_FIRST_S: Final = 2.0
"""Time for which fetched results wait for the rest of the output."""

_OUTPUT_RETRY_S: Final = 1.0
_OUTPUT_WAIT: Final = "disk space for its output on this machine, but the command continues"
_OUTPUT_GAP: Final = "some output has not been fetched"

_TRANSFERS_MAX: Final = 2
"""A laptop that wakes after a sweep finds hundreds of results at once."""

log = get_logger()


class RunKinship(NamedTuple):
    """The values of ``SentRun`` that relate a run to the others."""

    script: bytes = b""
    earlier: tuple[JobId, ...] = ()

    @classmethod
    def of(cls, state_dir: Path, submission: Submission) -> Self:
        """Read them from a run's uploaded programs. This blocks."""
        try:
            command, project = read_submission(state_dir, submission)
        except (OSError, MalformedMessageError):  # the run's host reports the cause
            return cls()
        digest = hashlib.blake2b(command.project + b"\0" + command.task, digest_size=DIGEST_BYTES)
        sources = (one.content for one in project.states if one.path.endswith(_SOURCE_SUFFIXES))
        # A copy that a logger has saved with an earlier run's results is no edit.
        for content in sorted({one.digest for one in sources if one is not None}):
            digest.update(content)
        # The runs of a sweep repeat each other's ids.
        return cls(digest.digest(), tuple(JobId(sys.intern(one)) for one in command.earlier))


class RunSender:
    """This node's runs, in order of submission. The caller runs one changing method at a time."""

    def __init__(self, context: WholeRunContext, wake: Callable[[], None]) -> None:
        self.runs: dict[JobId, SentRun] = {}
        self.progress: Final[dict[NodeId, dict[AttemptId, AttemptProgress]]] = {}
        self.work: Final = RetriedWork(wake)
        self._context = context
        self._wake = wake
        self._downloads: dict[AttemptId, ResultDownload] = {}
        self._order_waits: dict[AttemptId, str] = {}
        self._output_waits: set[AttemptId] = set()
        self._deadlines_s: dict[AttemptId, float] = {}
        self._fetched: set[AttemptId] = set()
        self._write_errors: dict[JobId, DaemonError] = {}
        self._transfers = asyncio.Semaphore(_TRANSFERS_MAX)
        self._deliveries = asyncio.Semaphore(_TRANSFERS_MAX)
        self.read_runs()

    def read_runs(self) -> None:
        """Read the records, at the start and after a user has removed some."""
        runs: list[SentRun] = []
        for name in sent_run_ids(self._context.state_dir):
            try:
                runs += filter(None, [read_sent_run(self._context.state_dir, name)])
            except StateDirError as error:  # its host keeps the results
                log.warning("whole run not readable", reason=str(error), hint=error.hint)
        self.runs = {run.id: run for run in sorted(runs, key=lambda run: run.position)}

    @property
    def open_runs(self) -> list[SentRun]:
        """The runs that have not ended."""
        return [run for run in self.runs.values() if run.phase is not SentPhase.ENDED]

    async def submit(
        self, name: str, submission: Submission, choice: HostChoice, restarts: int, kin: RunKinship
    ) -> JobId:
        """Store a run whose two programs are uploaded; raises DaemonError."""
        context = self._context
        if len(self.open_runs) >= ATTEMPTS_MAX:
            raise DaemonError(
                f"this machine has {ATTEMPTS_MAX:,} runs that have not ended",
                hint="wait for some of them; greedw jobs lists them",
                exit_code=Exit.REFUSED,
            )
        while (run := new_job_id(name)) in self.runs:
            pass
        position = max((one.position for one in self.runs.values()), default=0) + 1
        order = RunOrder(AttemptId(context.me.node, run, 1), submission)
        await self.store(
            SentRun(order, position, choice, restarts, script=kin.script, earlier=kin.earlier)
        )
        context.data_sets.end_upload(submission.command.digest)
        context.data_sets.end_upload(submission.project.digest)
        oldest_s = time.time() - context.data_limits().retention_s
        runs = list(self.runs.values())
        for old in await asyncio.to_thread(forgotten_runs, context.state_dir, runs, oldest_s):
            del self.runs[old]
            context.store.release(sent_pin_owner(old))
            await asyncio.to_thread(remove_tree, sent_record_path(context.state_dir, old).parent)
        return run

    def note_stop(self, run: SentRun) -> None:
        """Note a user's stop, which may be late."""
        if run.phase in {SentPhase.FETCHING, SentPhase.DELIVERING}:
            self._set_deadline(run)
            if _key_of(run) in self.work.errors and run.order.attempt not in self._downloads:
                self.work.forget(_key_of(run))  # its next try may be too late
            self._wake()

    async def store(self, run: SentRun) -> None:
        """Replace a run's record; raises DaemonError."""
        try:
            await asyncio.to_thread(self._write, run, self.runs.get(run.id))
        except (OSError, StateDirError) as error:
            raise DaemonError(f"the run cannot be recorded: {error}", hint=NO_ROOM_HINT) from error
        self.runs[run.id] = run
        self._wake()

    async def advance(self, hosts: KnownHosts, evicted: Collection[NodeId]) -> None:
        """Take one step of the state machine."""
        runs = self.open_runs
        delivering = (run for run in runs if run.phase is SentPhase.DELIVERING)
        delivered = {run.order.attempt for run in delivering if self._files(run).receipt.exists()}
        runs = [self._judged(run) if run.order.attempt in delivered else run for run in runs]
        runs = [run if run.order.attempt in delivered else self._after_stop(run) for run in runs]
        errors: dict[JobId, DaemonError] = {}
        ended = [run for run in self.runs.values() if run.phase is SentPhase.ENDED]
        facts = OriginFacts(hosts, evicted, self._fetched, delivered, ended, int(time.time()))
        for run in advance_runs(runs, facts):
            try:
                if run != self.runs[run.id]:
                    await record_loss(self.runs[run.id], run, evicted, self._context)
                    await self.store(run)
            except DaemonError as error:
                errors[run.id] = error
        self._write_errors = errors
        started = [run for run in self.open_runs if run.phase >= SentPhase.RUNNING]
        self._fetched.intersection_update(run.order.attempt for run in started)
        attempts = {run.order.attempt for run in started}
        self._deadlines_s = {one: at for one, at in self._deadlines_s.items() if one in attempts}
        possible = (
            run
            for run in started
            if run.host in hosts or not run.is_on_host or self._is_given_up(run)
        )
        self.work.keep({_key_of(run): self._work_for(run) for run in possible})

    def progress_of(self, run: SentRun) -> AttemptProgress:
        """Return the host's newest progress, or that of the transfer of results."""
        attempt = run.order.attempt
        if is_host_silent(run, self._context):
            return AttemptProgress(attempt, silent_host_wait(run, self._context))
        if (download := self._downloads.get(attempt)) is not None and download.progress:
            return AttemptProgress(attempt, f"its results: {download.progress}")
        if attempt in self._output_waits:
            return AttemptProgress(attempt, _OUTPUT_WAIT)
        if attempt in self._order_waits:
            return AttemptProgress(attempt, as_reason(self._order_waits[attempt]))
        if run.phase is SentPhase.DELIVERING and (text := self._files(run).activity.read()):
            return AttemptProgress(attempt, as_reason(f"its results: {text}"))
        known = {} if run.host is None else self.progress.get(run.host, {})
        return known.get(attempt) or AttemptProgress(attempt)

    def error_of(self, run: SentRun) -> Exception | None:
        """Return this node's newest failure for a run, unless a transfer has resumed since."""
        download = self._downloads.get(run.order.attempt)
        if download is not None and download.progress:
            return None
        return self._write_errors.get(run.id) or self.work.errors.get(_key_of(run))

    def _files(self, run: SentRun) -> SentFiles:
        return SentFiles.of(self._context.state_dir, run)

    def _judged(self, run: SentRun) -> SentRun:
        """Return a delivered run with the outcome that its verdict gives it."""
        assert run.outcome is not None, "the attempt has ended"
        files = self._files(run)
        verdict = read_verdict(files)
        outcome = run.outcome
        if verdict.problem or verdict.is_unchecked:
            ending = Ending.OUTDATED if verdict.problem else Ending.STOPPED
            reason = as_reason(verdict.problem)
            outcome = replace(outcome, ending=ending, reason=reason, exit_code=None)
        elif files.output_gap.exists():
            reason = "; ".join(filter(None, (outcome.reason, _OUTPUT_GAP)))
            outcome = replace(outcome, reason=as_reason(reason))
        run = replace(run, outcome=outcome)
        return run.with_left_results() if read_missing(files).on_host else run

    def _set_deadline(self, run: SentRun) -> None:
        self._deadlines_s.setdefault(run.order.attempt, time.monotonic() + LATE_STOP_S)

    def _is_given_up(self, run: SentRun, delay_s: float = 0.0) -> bool:
        return time.monotonic() > self._deadlines_s.get(run.order.attempt, math.inf) + delay_s

    def _after_stop(self, run: SentRun) -> SentRun:
        """Return a run that has ended, if it still waits well after its deadline."""
        attempt, error = run.order.attempt, self.work.errors.get(_key_of(run))
        is_fetching = run.phase is SentPhase.FETCHING
        is_own_error = error is not None and not isinstance(error, PeerError)
        if is_fetching and is_own_error and run.order.goal is Goal.STOP:
            self._set_deadline(run)
        if not self._is_given_up(run, LATE_STOP_S):
            return run
        if is_fetching and self._files(run).receipt.exists():  # only its output is missing
            self._fetched.add(attempt)
        is_idle = is_fetching and attempt not in {*self._downloads, *self._fetched}
        if is_idle or attempt in self._order_waits or (error and not is_fetching):
            return run.given_up(f"its results stay on {run.host_name}, because it was stopped")
        return run

    def _write(self, run: SentRun, before: SentRun | None) -> None:
        state_dir, store = self._context.state_dir, self._context.store
        is_fetched = before is not None and before.phase > SentPhase.FETCHING
        if before is not None and is_fetched and self._files(before).receipt.exists():
            delivered = self._files(before)
            for fetched in (delivered.files, delivered.view, delivered.incoming):
                remove_tree(fetched)
        if before is not None and before.phase is SentPhase.FETCHING and run.has_ended_on_host:
            remove_tree(self._files(before).files)
        path = sent_record_path(state_dir, run.id)
        make_parents(path.parent)
        # A command that was attached before an upgrade still reads this file.
        Reserve(state_dir).write_file(path, pack_without_defaults(run))
        if run.is_finished:
            store.release(sent_pin_owner(run.id))
        else:
            store.pin(sent_pin_owner(run.id), entries_of(run.order.submission), is_durable=True)

    def _work_for(self, run: SentRun) -> Work:
        if run.phase is SentPhase.RUNNING:
            return partial(self._follow_output, run)
        return partial(self._fetch if run.phase is SentPhase.FETCHING else self._deliver, run)

    async def _follow_output(self, run: SentRun) -> None:
        attempt, download = run.order.attempt, ResultDownload(run, self._context)
        copied = None
        try:
            async with copying_files(run, self._context):
                while True:
                    known = {} if run.host is None else self.progress.get(run.host, {})
                    sizes = known.get(attempt, AttemptProgress(attempt)).output_bytes
                    if sizes == copied:
                        await asyncio.sleep(_POLL_S)
                    elif await download.copy_output(sizes):
                        copied = sizes
                        self._output_waits.discard(attempt)
                        self.work.errors.pop(_key_of(run), None)
                    else:
                        self._output_waits.add(attempt)
                        await asyncio.sleep(_OUTPUT_RETRY_S)
        finally:
            self._output_waits.discard(attempt)

    async def _fetch(self, run: SentRun) -> None:
        assert run.outcome is not None, "the attempt has ended"
        assert run.outcome.results is not None, "the attempt has results"
        attempt, context = run.order.attempt, self._context
        try:
            async with self._transfers:
                download = ResultDownload(run, context, partial(self._is_given_up, run))
                self._downloads[attempt] = download
                if not self._files(run).receipt.exists():
                    await download.copy_output(run.outcome.output_bytes, _FIRST_OUTPUT_BYTES)
                    await create_view(run, context)
                    await download.copy_results(run.outcome.results)
            # Endless output may be the reason for a stop.
            timeout_s = LATE_STOP_S if self.runs[run.id].order.goal is Goal.STOP else math.inf
            output = download.finish_output(run.outcome.output_bytes, timeout_s)
            await self._fetch_output(run, output)
        finally:
            self._downloads.pop(attempt, None)
        self._fetched.add(attempt)

    async def _fetch_output(self, run: SentRun, transfer: Awaitable[None]) -> None:
        """Wait for the rest of the output. If that takes long, deliver the results meanwhile."""
        output = asyncio.ensure_future(transfer)
        try:
            await asyncio.wait([output], timeout=_OUTPUT_FIRST_S)
            if not output.done():
                await self._deliver_early(run, output)
            await output
        finally:
            output.cancel()
        if self._files(run).receipt.exists():
            with suppress(DaemonError):  # this only completes the project's log
                await self._deliver(run)

    async def _deliver_early(self, run: SentRun, output: asyncio.Future[None]) -> None:
        """The regular delivery reports any error."""
        assert run.outcome is not None, "the attempt has ended"
        has_failed = run.outcome.ending is Ending.EXITED and not run.outcome.is_success
        # The check of a failed run reads its last output.
        if not (has_failed or may_be_delivered(run, self._files(run))):
            tasks = TaskSet()
            try:
                check = tasks.start(self._try_order_check(run), "checking the order of runs")
                await asyncio.wait([check, output], return_when=asyncio.FIRST_COMPLETED)
            finally:
                await tasks.close()
        if may_be_delivered(run, self._files(run)) and not output.done():
            with suppress(DaemonError):
                await self._deliver(run)

    async def _try_order_check(self, run: SentRun) -> None:
        with suppress(OSError, GreedwError):
            await self._check_order(run)

    async def _check_order(self, run: SentRun) -> None:
        """Wait for the earlier runs that an attempt depends on, and store its verdict."""
        state_dir = self._context.state_dir
        async with self._deliveries:
            inherited, path = await asyncio.to_thread(
                lambda: OrderCheck(state_dir, run).dependence()
            )
        try:
            for name in run.earlier:
                while wait := self._wait_for_earlier(run.id, name, inherited.get(name), path):
                    self._order_waits[run.order.attempt] = wait
                    await asyncio.sleep(_ORDER_POLL_S)
        finally:
            self._order_waits.pop(run.order.attempt, None)
        earlier = [self.runs[name] for name in run.earlier if name in self.runs]
        secrets = await known_secrets(run, self._context)
        async with self._deliveries:
            verdict = await asyncio.to_thread(
                lambda: OrderCheck(state_dir, run).verdict(earlier, secrets)
            )
        is_unchecked = (
            bool(path) and self.runs[run.id].is_canceled and any(map(self._may_deliver, earlier))
        )
        packed = pack(replace(verdict, is_unchecked=is_unchecked))
        await asyncio.to_thread(Reserve(state_dir).write_file, self._files(run).verdict, packed)

    def _wait_for_earlier(self, own: JobId, name: JobId, inherited: int | None, path: str) -> str:
        """Return the reason for which a run waits for an earlier one; may be empty."""
        other = self.runs.get(name)
        if other is None or other.phase is SentPhase.ENDED:
            return ""
        if other.order.attempt.number == inherited:
            return f"the results of {name}, with which it has started"
        if not path or self.runs[own].is_canceled or not self._may_deliver(other):
            return ""
        return (
            f"the earlier run {name}, which may change its input {path}. To take its results "
            f"unchecked: greedw stop {own}"
        )

    def _may_deliver(self, run: SentRun) -> bool:
        """Return whether a run's results are still to be expected."""
        is_abandoned = run.is_canceled and is_host_silent(run, self._context)
        return run.phase is not SentPhase.ENDED and not is_abandoned

    async def _deliver(self, run: SentRun) -> None:
        if not may_be_delivered(run, self._files(run)):
            await self._check_order(run)
        state_dir, submission = self._context.state_dir.absolute(), run.order.submission
        command = await asyncio.to_thread(read_command, state_dir, submission)
        if command.user != os.geteuid():
            raise DaemonError(
                "the daemon's user cannot write to the project",
                hint=f"to deliver the results: greedw run --attach {run.id}",
            )
        if not command.is_detached:
            await asyncio.sleep(_ATTACHED_DELIVERY_S)
        arguments = state_dir, run.id, str(run.order.attempt.number), pack(submission).hex()
        async with self._deliveries:
            process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-P", "-m", _DELIVERY_MODULE, *arguments),
                stdin=asyncio.subprocess.DEVNULL,
                stderr=asyncio.subprocess.PIPE,
            )
            try:
                _, error = await process.communicate()
            except asyncio.CancelledError:
                with suppress(TimeoutError):  # it may be between two renames
                    await asyncio.wait_for(process.wait(), _EXIT_S)
                raise
        if process.returncode:
            reason = error.decode(errors="replace").strip().rpartition("\n")[2]
            raise DaemonError(reason or "the delivery was killed")


def _key_of(run: SentRun) -> Hashable:
    return run.order.attempt, run.phase
