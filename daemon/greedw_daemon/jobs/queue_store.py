"""The files of queued jobs on this machine, which ``greedw_p2p.node.jobs.queue_storage`` manages.

A queued job has no worker. Its program and data are in their usual stores, which do not delete them
while the job is kept, and its initial state is ``queue/<job>/state.safetensors``. All three are
served to peers. Only a built-in job's data needs a worker briefly, to verify the data's digest.
"""

import asyncio
import contextlib
import hashlib
import os
import shutil
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from greedw_daemon.checkpoints.files import make_parents, publish_directory
from greedw_daemon.checkpoints.store import STATE
from greedw_daemon.jobs.active_job import ActiveJob, refusal_reason
from greedw_daemon.jobs.context import JobContext
from greedw_daemon.jobs.snapshots import fetch_snapshot
from greedw_daemon.system.tasks import TaskSet
from greedw_daemon.worker.snapshot_files import DISK_RESERVE_BYTES, open_snapshot
from greedw_p2p.errors import CheckpointError, DataSetError, PeerError, WorkerError
from greedw_p2p.ids import JobId, NodeId, StateDigest
from greedw_p2p.jobs.data_files import has_transferable_data
from greedw_p2p.jobs.spec import JobSpec
from greedw_p2p.log.job_queue import QueuedJob
from greedw_p2p.node.effects import StoreJob
from greedw_p2p.node.events import JobStored
from greedw_p2p.record import DIGEST_BYTES
from greedw_p2p.sizes import format_size
from greedw_p2p.snapshot import Snapshot

DIRECTORY: Final = "queue"


class QueueStore:
    """Stores, serves and deletes the files of queued jobs."""

    def __init__(self, context: JobContext, create_job: Callable[[JobId], ActiveJob]) -> None:
        self._context = context
        self._create_job = create_job
        self._kept: tuple[JobId, ...] = ()
        self._stored: dict[JobId, Snapshot] = {}
        """The initial state of each job whose files are complete."""

        self._attempts: dict[JobId, asyncio.Task[None]] = {}
        self._disk_lock = asyncio.Lock()
        self._tasks = TaskSet()

    def keep(self, jobs: Collection[QueuedJob]) -> None:
        """Protect the files of these jobs, and release those of all other jobs."""
        context, specs = self._context, [job.spec for job in jobs]
        self._kept = tuple(spec.id for spec in specs)
        context.programs.kept = tuple(spec.program.digest for spec in specs if spec.program)
        context.data_sets.kept = (*context.programs.kept, *(spec.data_digest for spec in specs))
        for job in (self._stored.keys() | self._attempts.keys()) - set(self._kept):
            self._stored.pop(job, None)
            context.data_sets.withdraw(_offer_id(job))
            if (attempt := self._attempts.pop(job, None)) is not None:
                attempt.cancel()
        self._tasks.start(self._remove_released(), "remove the states of jobs that left the queue")

    def store(self, request: StoreJob, loaded: ActiveJob | None) -> None:
        """Store a job in the background. ``loaded`` is its worker on the submitting machine."""
        job = request.job.spec.id
        self._attempts[job] = self._tasks.start(self._attempt(request, loaded), f"store {job}")

    async def finish_storing(self, job: JobId) -> None:
        """Wait for an attempt to store a job, so that its data is not fetched twice at a time."""
        if job in self._attempts:
            await asyncio.wait((self._attempts[job],))

    def initial_state(self, digest: StateDigest) -> Snapshot | None:
        """Return the initial state of the first stored job that has this digest, or None."""
        states = (self._stored[job] for job in self._kept if job in self._stored)
        return next((state for state in states if state.state == digest), None)

    def content(self, name: bytes) -> Snapshot | None:
        """Return the initial state that a peer requests by its content name, or None."""
        found = (state for job, state in self._stored.items() if _state_name(job) == name)
        return next(found, None)

    async def close(self) -> None:
        """Cancel the attempts in progress. The files stay on disk."""
        await self._tasks.close()

    async def _attempt(self, request: StoreJob, loaded: ActiveJob | None) -> None:
        job = request.job.spec.id
        try:
            self._stored[job] = await self._gather(request.job, request.source, loaded)
            outcome = JobStored(job)
        except (PeerError, WorkerError) as error:
            outcome = JobStored(job, refusal_reason(error))
        except DataSetError as error:
            outcome = JobStored(job, refusal_reason(error), is_refusal=True)
        except CheckpointError as error:
            outcome = JobStored(job, str(error), is_refusal=True)
        del self._attempts[job]
        self._context.post(outcome)

    async def _gather(self, job: QueuedJob, source: NodeId, loaded: ActiveJob | None) -> Snapshot:
        """Put a job's files on disk. The state is written last, so it marks a complete job."""
        context, spec = self._context, job.spec
        path = context.state_dir / DIRECTORY / spec.id
        if loaded is not None and loaded.state != job.initial_state:
            raise WorkerError("its worker does not have the initial state")
        state = await asyncio.to_thread(_read_state, path, job.initial_state)
        if state is None and loaded is None and source == context.me.node:
            raise PeerError("it is not on this machine")
        if spec.program is not None:
            await self._store_program(spec, source, is_open=loaded is not None)
        if has_transferable_data(spec):
            await self._offer_data(spec, source, is_open=loaded is not None)
        if state is None:
            obtained = await self._obtain_state(job, source, loaded)
            async with self._disk_lock:
                state = await asyncio.to_thread(_write_state, path, obtained)
        return state

    async def _store_program(self, spec: JobSpec, source: NodeId, *, is_open: bool) -> None:
        """Fetch a job's program and its data, which their stores serve without a worker."""
        programs, data_sets = self._context.programs, self._context.data_sets
        try:
            if not is_open:
                await programs.ensure_stored(spec, source)
                await programs.prepare_directory(spec, source)
            await data_sets.sync_program_data(spec.id)
        finally:
            if not is_open:
                data_sets.withdraw(spec.id)

    async def _offer_data(self, spec: JobSpec, source: NodeId, *, is_open: bool) -> None:
        """Find or fetch a job's data, and serve it after its worker has exited."""
        data_sets = self._context.data_sets
        verifier = None if is_open else self._create_job(spec.id)
        try:
            if verifier is not None:
                await verifier.open_data(spec, source)
            data_sets.offer(replace(data_sets.localize_spec(spec), id=_offer_id(spec.id)))
        finally:
            if verifier is not None:
                await verifier.stop()

    async def _obtain_state(
        self, job: QueuedJob, source: NodeId, loaded: ActiveJob | None
    ) -> Snapshot:
        context = self._context
        if loaded is None:
            name, state = _state_name(job.spec.id), job.initial_state
            return await fetch_snapshot(context, source, name, context.state_dir, state=state)
        saved = await asyncio.shield(loaded.snapshot_state())
        if isinstance(saved, str):
            raise CheckpointError(f"its initial state cannot be saved: {saved}")
        return saved

    async def _remove_released(self) -> None:
        async with self._disk_lock:
            directory = self._context.state_dir / DIRECTORY
            await asyncio.to_thread(_remove_all_except, directory, self._kept)


def _offer_id(job: JobId) -> JobId:
    """Return the id under which a job's data is served. A worker's exit withdraws the job's own."""
    return JobId(f"{job} (queued)")


def _state_name(job: JobId) -> bytes:
    """Return the content name of a queued job's initial state.

    A PyTorch state's digest covers only the parameters, so two different jobs may share it.
    """
    return hashlib.blake2b(
        f"greedw queued state 1\0{job}".encode(), digest_size=DIGEST_BYTES
    ).digest()


def _read_state(directory: Path, digest: StateDigest) -> Snapshot | None:
    """Return the verified state in a job's directory, or None if it is missing or damaged."""
    try:
        state = _open_state(directory)
        state.verify(digest)
    except (OSError, CheckpointError):
        return None
    return state


def _open_state(directory: Path) -> Snapshot:
    return open_snapshot(os.open(directory / STATE, os.O_RDONLY | os.O_CLOEXEC))


def _write_state(directory: Path, state: Snapshot) -> Snapshot:
    """Write a state durably into a job's directory, and return the file.

    Raises:
        CheckpointError: the disk is too full, or the write failed.
    """
    temporary, problem = (
        directory.with_suffix(".new"),
        f"its state cannot be written to {directory}",
    )
    try:
        make_parents(directory.parent)
        if shutil.disk_usage(directory.parent).free < state.nbytes + DISK_RESERVE_BYTES:
            raise CheckpointError(
                f"{problem}: the disk has no room for {format_size(state.nbytes)}"
            )
        for leftover in (directory, temporary):
            shutil.rmtree(leftover, ignore_errors=True)
        publish_directory(directory, {STATE: state}, temporary=temporary)
        return _open_state(directory)
    except OSError as error:
        raise CheckpointError(f"{problem}: {error.strerror}") from error


def _remove_all_except(directory: Path, kept: Collection[str]) -> None:
    with contextlib.suppress(OSError):  # no job was ever queued
        for path in directory.iterdir():
            if path.name not in kept:
                shutil.rmtree(path, ignore_errors=True)
