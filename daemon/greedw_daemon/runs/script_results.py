"""Keeps the losses and states of runs in the file store until their scripts have read them.

Each member keeps them, so a node that was down can fetch them from any other. One thread does all
writing. A write that fails is retried, and the job gets no further disk space until it succeeds.
"""

import asyncio
import contextlib
import math
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Final

from greedw_daemon.checkpoints.store import STATE, CheckpointStore
from greedw_daemon.history.job_history import JobHistoryStore
from greedw_daemon.history.metrics_log import RoundMetrics
from greedw_daemon.runs.checkpoint_space import CheckpointSpace
from greedw_daemon.runs.directory import RunDirectory
from greedw_daemon.runs.recovery_states import RecoveryStates
from greedw_daemon.runs.reservations import checkpoint_bytes
from greedw_daemon.runs.script_files import (
    OWN_STATE_PREFIX,
    ScriptFiles,
    open_state,
    read_losses,
    read_rows,
)
from greedw_daemon.runs.step_losses import stored_losses, stored_means, stored_rows
from greedw_daemon.store.entries import (
    ALL_STEPS,
    RELEASED,
    Kind,
    job_entries,
    list_entries,
    model_entry,
)
from greedw_daemon.store.file_store import FileStore
from greedw_daemon.system import proc_files
from greedw_daemon.system.failures import report_failure
from greedw_daemon.system.log_setup import get_logger
from greedw_p2p.cluster.log.checkpoint import Checkpoint
from greedw_p2p.cluster.log.entry import Entry, EntryKind, unpack_floats
from greedw_p2p.cluster.log.history import RunState, RunSummary
from greedw_p2p.cluster.node.events import StorageReported
from greedw_p2p.compute.snapshot import Snapshot
from greedw_p2p.description.kinds import is_benchmark
from greedw_p2p.description.progress import JobPhase, JobState
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.disk_limit import growth_bytes
from greedw_p2p.errors import DaemonError, DataSetError, Exit, PeerError, with_hint
from greedw_p2p.ids import JobId
from greedw_p2p.wire.messages import StatesReleased

_FETCHED_LOSSES: Final = "fetched-losses"
_FETCHED_VALUES: Final = "fetched-values"

log = get_logger()


class ScriptResults:
    """Records, releases and fetches the results of runs."""

    def __init__(
        self,
        store: FileStore,
        checkpoints: CheckpointStore,
        history: JobHistoryStore,
        report: Callable[[StorageReported], None],
    ) -> None:
        """``report`` tells the node how far the running job may train."""
        self._store, self._checkpoints, self._history = store, checkpoints, history
        self._loop, self._report = asyncio.get_running_loop(), report
        self._thread = ThreadPoolExecutor(1, "script-results")
        self.space: Final = CheckpointSpace(store, checkpoints, history)
        self._failed_writes: list[Callable[[], None]] = []
        self._update = self._submit(self._recover)

    def pin(self, spec: JobSpec) -> None:
        """Keep a job's program and data until its run is closed."""
        if spec.run is not None:
            self._submit(partial(self._pin, spec, spec.run))

    async def require_room(self, spec: JobSpec) -> None:
        """Raise DaemonError unless a new job's final checkpoint fits on this machine."""
        try:
            await asyncio.to_thread(self._store.make_room, checkpoint_bytes(spec))
        except DataSetError as error:
            raise DaemonError(with_hint(error, error.hint), exit_code=Exit.INCOMPATIBLE) from error

    def update(self, job: JobState | None, *, saving: Collection[JobId] = ()) -> None:
        """Retry failed writes, and reserve space for the running job.

        ``saving`` has the jobs of which a checkpoint of an earlier round may still be written.
        """
        if self._update.done():
            self._update = self._submit(partial(self._reserve, job, saving))

    def record_rounds(self, spec: JobSpec, rounds: Sequence[RoundMetrics]) -> None:
        """Store the losses of committed rounds as the script's framework would compute them."""
        if spec.script is not None and spec.run is not None:
            losses = stored_losses(spec, spec.script, rounds)
            self._submit(partial(self._write_losses, self._files_of(spec), list(losses)))

    def on_commit(self, entry: Entry) -> None:
        """Store a round's values. Call it before ``record_rounds``, which lets a script go on."""
        job, outcome = entry.job, entry.outcome
        if entry.kind is EntryKind.ROUND and job and outcome and outcome.step_values:
            self.record_values(job.spec, job.next_round, [outcome.step_values])

    def record_values(self, spec: JobSpec, rounds_done: int, rows: Sequence[bytes]) -> None:
        """Store the values of the rounds that end with round ``rounds_done``."""
        if rows and spec.run is not None:
            stored = stored_rows(spec, rounds_done, rows)
            self._submit(partial(self._write_values, self._files_of(spec), stored))

    def record_uncommitted(self, job: JobState, rounds_done: int, losses: bytes) -> None:
        """Store a solo trainer's newest losses, which end with round ``rounds_done``.

        A segment can take minutes, and the script should not wait for its commit. If the trainer
        fails, the losses of the repeated rounds replace them.
        """
        spec, means = job.spec, unpack_floats(losses)
        if spec.script is not None and spec.run is not None:
            rounds = (
                (number, mean)
                for number, mean in enumerate(means, rounds_done - len(means) + 1)
                if job.next_round < number < spec.rounds and math.isfinite(mean)
            )
            stored = stored_means(spec, spec.script, rounds)
            self._submit(partial(self._write_losses, self._files_of(spec), list(stored)))

    async def keep_uncommitted(
        self, job: JobState, rounds_done: int, losses: bytes, snapshot: Snapshot
    ) -> bool:
        """Store a solo trainer's kept state and the losses up to it; False if there is no room.

        The state has no reservation, so it must leave room for one that the script has to fetch.
        """
        files, step = self._files_of(job.spec), job.spec.steps_before(rounds_done)

        def put() -> bool:
            if self._failed_writes or files.offset + step < self.released_step(files.run):
                return False
            try:
                self._store.make_room(2 * snapshot.nbytes)
                files.sync()
                source = proc_files.descriptor_path(snapshot.descriptor)
                self._store.put(files.entry, files.state_path(step).name, source)
            except (OSError, DataSetError):
                return False
            return True

        self.record_uncommitted(job, rounds_done, losses)
        return await asyncio.wrap_future(self._thread.submit(put))

    def write_checkpoint(
        self, checkpoint: Checkpoint, snapshot: Snapshot | None, keep: int
    ) -> None:
        """Write a checkpoint, and keep its state if a script needs it. Blocks.

        Raises:
            CheckpointError: the write has failed, or the checkpoint has no room.
        """
        job = checkpoint.entry.job
        if job is None or snapshot is None:
            self._checkpoints.write(checkpoint, snapshot, keep)
            return
        if job.spec.run is not None:
            # A job that continues from here after a power failure repeats no earlier loss.
            self._submit(self._files_of(job.spec).sync).result()
        path, is_kept = None, job.phase is JobPhase.RUNNING and self.space.is_reserved(job)
        with contextlib.ExitStack() as admission:
            try:
                replaces = admission.enter_context(self.space.admitting(job, snapshot))
                is_kept = True
                path = (
                    self._checkpoints.write(checkpoint, snapshot, 1 if replaces else keep) / STATE
                )
            finally:
                if is_kept and job.spec.run is not None:
                    self._submit(partial(self._keep, job, path, snapshot)).result()
        assert path is not None, "a failed write raises an exception"
        if job.spec.run is not None and not job.spec.keeps_state_after(job.next_round):
            self._submit(partial(self._keep_for_recovery, job, path)).result()

    def release(self, run: JobId, step: int) -> None:
        """Delete a run's states before a result number, now and when they are added."""
        self._submit(partial(self._release, run, step))

    def on_run_changed(self, run: RunSummary) -> None:
        """Delete the states that a run has given up."""
        jobs = [state.spec.id for state in self._history.states() if state.spec.run == run.id]
        if run.state is not RunState.RUNNING:
            self._submit(partial(RecoveryStates(self._files(run.id)).delete_before, ALL_STEPS))
        if run.is_closed:
            self.release(run.id, ALL_STEPS)
        elif (
            run.state is RunState.STOPPED
            and run.lost_after is not None
            and run.job not in jobs[:-1]
        ):
            self._submit(partial(self._delete_states, run.id, range(run.lost_after + 1, ALL_STEPS)))

    def repeat_releases(self, send: Callable[[StatesReleased], None]) -> None:
        """Send this node's releases to a peer that has connected, as it may have missed them."""

        def read() -> None:
            for run in self._stored_runs():
                if step := self._files(run).released_step():
                    self._loop.call_soon_threadsafe(send, StatesReleased(run, step))

        self._submit(read)

    async def fetch_loss(self, run: JobId, step: int, offset: int = 0) -> None:
        """Fetch the losses from a step on; raises as ``FileStore.fetch`` does."""
        files, losses = self._files(run, offset), dict[int, bytes]()

        def verify(path: Path) -> None:
            losses.update(read_losses(path, step))
            if step not in losses:
                raise PeerError(f"a machine has not seen step {step:,}")

        await self.flush()
        if files.loss_of(step) is None:
            await asyncio.to_thread(self._store.make_room, files.loss_growth_bytes(step))
            await self._store.fetch(
                files.entry,
                files.losses_name,
                verify=verify,
                save_as=_FETCHED_LOSSES,
                is_record=True,
            )
            self._submit(partial(self._store.delete, files.entry, _FETCHED_LOSSES))
            self._submit(partial(self._write_losses, files, list(losses.items())))
            await self.flush()

    async def fetch_values(self, run: JobId, step: int, offset: int = 0) -> None:
        """Fetch a block's values from a step on; raises as ``FileStore.fetch`` does."""
        files, rows = self._files(run, offset), dict[int, bytes]()

        def verify(path: Path) -> None:
            if step not in (found := read_rows(path, step)):
                raise PeerError(f"a machine has not seen the values of step {step:,}")
            rows.update(found)

        await self.flush()
        if files.values_of(step) is None:
            name = files.values_path(step).name
            await self._store.fetch(
                files.entry, name, verify=verify, save_as=_FETCHED_VALUES, is_record=True
            )
            self._submit(partial(self._store.delete, files.entry, _FETCHED_VALUES))
            self._submit(partial(self._write_values, files, list(rows.items())))
            await self.flush()

    async def fetch_state(self, run: JobId, step: int, offset: int = 0) -> Path:
        """Fetch the state after a step, unless it is stored; raises as ``FileStore.fetch`` does."""
        files = self._files(run, offset)
        if not (path := files.state_path(step)).exists():
            await self._store.fetch(files.entry, path.name, verify=open_state)
        return path

    async def fetch_model_file(self, specs: Sequence[JobSpec]) -> None:
        """Fetch the model file of any of the jobs; raises PeerError and DataSetError."""
        for entry in (model_entry(s.program.digest, s.id) for s in specs if s.program is not None):
            with contextlib.suppress(PeerError):
                await self._store.fetch(entry, verify=lambda _: None)  # the script verifies it
                return
        raise PeerError("no connected machine has the model file")

    @property
    def has_failed_writes(self) -> bool:
        """Whether some results are only in memory."""
        return bool(self._failed_writes)

    def released_step(self, run: JobId) -> int:
        """Return the result number before which a run needs no state."""
        summary = self._history.runs.get(run)
        return ALL_STEPS if summary and summary.is_closed else self._files(run).released_step()

    async def flush(self) -> None:
        """Wait for the pending writes."""
        await asyncio.wrap_future(self._submit(lambda: None))

    def _files(self, run: JobId, offset: int = 0) -> ScriptFiles:
        return ScriptFiles(self._store.state_dir, run, offset)

    def _files_of(self, spec: JobSpec) -> ScriptFiles:
        assert spec.run is not None, "only a run has results"
        return self._files(spec.run, spec.result_offset)

    def _submit(self, write: Callable[[], None]) -> Future[None]:
        return self._thread.submit(self._try, write)

    # -- the writing thread -----------------------------------------------------------------------

    def _try(self, write: Callable[[], None]) -> None:
        try:
            write()
        except (OSError, DataSetError) as error:
            if not self._failed_writes:
                log.warning("script results not written", reason=str(error))
            self._failed_writes.append(write)
        except Exception as error:  # noqa: BLE001 - the executor would hide it
            self._loop.call_soon_threadsafe(report_failure, "storing a script's results", error)

    def _stored_runs(self) -> list[JobId]:
        return [JobId(Path(e).name) for e in list_entries(self._store.state_dir, Kind.SCRIPT)]

    def _recover(self) -> None:
        """Complete the releases and links that the end of the previous process has interrupted."""
        for run in self._stored_runs():
            self._release(run, self.released_step(run))
        checkpoints = self._checkpoints.list_checkpoints(on_damaged=lambda _path, _error: None)
        for stored in islice(checkpoints, 1) if self._stored_runs() else ():
            if (
                (job := stored.checkpoint.entry.job)
                and stored.checkpoint.state
                and not stored.is_provisional
            ):
                self._keep(job, stored.path / STATE, None)

    def _pin(self, spec: JobSpec, run: JobId) -> None:
        if self.released_step(run) < ALL_STEPS:
            self._store.pin(_owner(run), job_entries(spec), is_durable=True)

    def _write_losses(self, files: ScriptFiles, losses: Sequence[tuple[int, bytes]]) -> None:
        self._store.make_room(files.loss_growth_bytes(max((s for s, _ in losses), default=0)))
        files.write_losses(losses)

    def _write_values(self, files: ScriptFiles, rows: Sequence[tuple[int, bytes]]) -> None:
        if rows:
            path = files.values_path(rows[0][0])
            size = path.stat().st_size if path.exists() else 0
            self._store.make_room(growth_bytes(size, size + sum(len(row) for _, row in rows)))
            files.write_values(rows)

    def _reserve(self, job: JobState | None, saving: Collection[JobId]) -> None:
        self._store.publish_limit()
        self.space.retain(saving if job is None else {*saving, job.spec.id})
        with contextlib.suppress(OSError, DataSetError):
            while self._failed_writes:
                self._failed_writes[0]()
                del self._failed_writes[0]
        if job is None or is_benchmark(job.spec.kind):
            return
        spec, stored = job.spec, None
        is_closed = spec.run is not None and self.released_step(spec.run) >= ALL_STEPS
        if spec.run is not None and spec.script is not None and not is_closed:
            if spec.id not in self.space.jobs:
                self._pin(spec, spec.run)
            if not self._failed_writes:
                stored = sum(map(spec.script.keeps, self._files_of(spec).steps()))
        report = self.space.reserve(job, stored, is_writing=spec.id in saving)
        if is_closed and not report.missing_bytes:
            report = StorageReported(spec.id, None)
        self._loop.call_soon_threadsafe(self._report, report)

    def _keep(self, job: JobState, path: Path | None, snapshot: Snapshot | None) -> None:
        spec, step = job.spec, job.spec.steps_before(job.next_round)
        released = ALL_STEPS if spec.run is None else self.released_step(spec.run)
        if job.phase is JobPhase.STOPPED:
            is_needed = _may_continue(spec, released)
        else:
            is_unread = spec.result_number(job.next_round) >= released
            is_needed = spec.keeps_state_after(job.next_round) and is_unread
        if path is None or not path.exists():
            path = None if snapshot is None else proc_files.descriptor_path(snapshot.descriptor)
        if path and spec.run and is_needed:
            files = self._files_of(spec)
            self._store.put(files.entry, files.state_path(step).name, path)

    def _keep_for_recovery(self, job: JobState, path: Path) -> None:
        files = self._files_of(job.spec)
        step = job.spec.steps_before(job.next_round)
        if files.offset + step < self.released_step(files.run):
            return
        with contextlib.suppress(OSError, DataSetError):  # a retry would hold the job back
            runs = RunDirectory.all(self._store.state_dir)
            if any(record.id == files.run and run.is_running() for run, record in runs):
                RecoveryStates(files).add(step, path, self._store.room())

    def _release(self, run: JobId, step: int) -> None:
        files, first_needed = self._files(run), step
        jobs = [job for job in self._history.states() if job.spec.run == run]
        if jobs and jobs[-1].phase is JobPhase.STOPPED and _may_continue(jobs[-1].spec, step):
            # The run resumes from this state, even if its script has passed uncommitted steps.
            first_needed = min(step, jobs[-1].spec.result_number(jobs[-1].next_round))
        self._delete_states(run, range(first_needed))
        RecoveryStates(files).delete_before(step)
        for path, last in files.value_blocks().items():
            if last < first_needed:
                self._store.delete(files.entry, path.name)
        if step >= ALL_STEPS:
            self._store.release(_owner(run))
            for path in files.directory.glob(f"{OWN_STATE_PREFIX}*"):  # left by a crash
                self._store.delete(files.entry, path.name)
        hosted = self._idle_hosted_script(run) if step >= ALL_STEPS else None
        if step > files.released_step() and (files.directory.is_dir() or hosted):
            self._store.put(files.entry, RELEASED, str(step).encode(), is_record=True)
        if hosted is not None:
            hosted.remove_restart_files()

    def _idle_hosted_script(self, run: JobId) -> RunDirectory | None:
        """Return a hosted run whose script has saved states here. Its user cleans up elsewhere."""
        runs = RunDirectory.all(self._store.state_dir)
        found = (one for one, known in runs if known.id == run and known.hosting and known.job)
        return next((one for one in found if not one.is_running()), None)

    def _delete_states(self, run: JobId, steps: range) -> None:
        files = self._files(run)
        for step in filter(steps.__contains__, files.steps()):
            self._store.delete(files.entry, files.state_path(step).name)


def _may_continue(spec: JobSpec, released: int) -> bool:
    """Return whether the script has neither ended nor moved on to a job with a later offset."""
    return released <= spec.result_number(spec.rounds)


def _owner(run: JobId) -> str:
    return f"run {run}"
