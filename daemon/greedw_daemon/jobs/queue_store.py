"""The files of queued jobs on this machine, which ``node.scheduling.queue_storage`` manages.

A queued job has no worker. It pins its program, its data and its initial state in the file store,
which serves them to peers. Only a built-in job's data needs a worker briefly, to verify its digest.
"""

import asyncio
import contextlib
import os
from collections.abc import Callable, Collection
from functools import partial
from pathlib import Path

from greedw_daemon.checkpoints.store import STATE
from greedw_daemon.jobs.active_job import ActiveJob, refusal_reason
from greedw_daemon.jobs.context import JobContext
from greedw_daemon.jobs.job_loader import ActiveJobLoader
from greedw_daemon.store.entries import (
    Kind,
    data_entry,
    job_entries,
    queue_entry,
    working_copy_entry,
)
from greedw_daemon.system import proc_files
from greedw_daemon.system.tasks import TaskSet
from greedw_daemon.worker.snapshot_files import open_snapshot
from greedw_p2p.cluster.log.job_queue import QueuedJob
from greedw_p2p.cluster.node.effects import StoreJob
from greedw_p2p.cluster.node.events import JobStored
from greedw_p2p.compute.jobs.data_files import has_transferable_data
from greedw_p2p.compute.snapshot import Snapshot
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.diagnosis import Diagnosis
from greedw_p2p.errors import CheckpointError, DataSetError, PeerError, WorkerError
from greedw_p2p.ids import JobId, NodeId, StateDigest


class QueueStore:
    """Stores and pins the files of queued jobs."""

    def __init__(self, context: JobContext, create_job: Callable[[JobId], ActiveJobLoader]) -> None:
        self._context = context
        self._create_job = create_job
        self._kept: tuple[JobId, ...] = ()
        self._stored: dict[JobId, Snapshot] = {}
        """The initial state of each job whose files are complete."""

        self._attempts: dict[JobId, asyncio.Task[None]] = {}
        self._tasks = TaskSet()

    def keep(self, jobs: Collection[QueuedJob]) -> None:
        """Protect the files of these jobs, and release those of all other jobs."""
        store, before = self._context.store, self._kept
        self._kept = tuple(job.spec.id for job in jobs)
        for spec in (job.spec for job in jobs):
            store.pin(f"queue {spec.id}", (queue_entry(spec.id), *job_entries(spec)))
        for job in set(before) - set(self._kept):
            store.release(f"queue {job}")
            self._stored.pop(job, None)
            if (attempt := self._attempts.pop(job, None)) is not None:
                attempt.cancel()
        self._tasks.start(asyncio.to_thread(store.evict, [Kind.QUEUE]), "evict queued states")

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

    async def close(self) -> None:
        """Cancel the attempts in progress. The files stay on disk."""
        await self._tasks.close()

    async def _attempt(self, request: StoreJob, loaded: ActiveJob | None) -> None:
        job = request.job.spec.id
        try:
            self._stored[job] = await self._gather(request.job, request.source, loaded)
            outcome = JobStored(job)
        except (PeerError, WorkerError) as error:
            outcome = JobStored(job, refusal_reason(error), diagnosis=Diagnosis.of(error))
        except DataSetError as error:
            outcome = JobStored(
                job, refusal_reason(error), is_refusal=True, diagnosis=Diagnosis.of(error)
            )
        except CheckpointError as error:
            outcome = JobStored(job, str(error), is_refusal=True, diagnosis=Diagnosis.of(error))
        del self._attempts[job]
        self._context.post(outcome)

    async def _gather(self, job: QueuedJob, source: NodeId, loaded: ActiveJob | None) -> Snapshot:
        """Put a job's files on disk. The state is written last, so it marks a complete job."""
        context, spec = self._context, job.spec
        path = context.store.path(queue_entry(spec.id), STATE)
        if loaded is not None and loaded.state != job.initial_state:
            raise WorkerError("its worker does not have the initial state")
        state = None
        with contextlib.suppress(CheckpointError):
            state = await asyncio.to_thread(_open_state, path, job.initial_state)
        if state is None and loaded is None and source == context.me.node:
            raise PeerError("it is not on this machine")
        if loaded is None:
            await self._fetch_inputs(spec, source)
        if spec.program is not None:
            await asyncio.to_thread(context.store.sync, [data_entry(spec.program.digest)])
        if state is None:
            await self._store_state(job, source, loaded)
            state = await asyncio.to_thread(_open_state, path, job.initial_state)
        return state

    async def _fetch_inputs(self, spec: JobSpec, source: NodeId) -> None:
        """Find or fetch a job's program and data."""
        context = self._context
        if spec.program is not None:
            try:
                with context.store.pinning(working_copy_entry(spec.program.digest)):
                    await context.programs.ensure_stored(spec, source)
                    await context.programs.prepare_directory(spec, source)
                    await context.programs.credentials.obtain(spec.program.digest)
            finally:
                context.data_sets.withdraw(spec.id)
        elif has_transferable_data(spec):
            verifier = self._create_job(spec.id)
            try:
                await verifier.open_data(spec, source)
            finally:
                await verifier.stop()

    async def _store_state(self, job: QueuedJob, source: NodeId, loaded: ActiveJob | None) -> None:
        store, entry = self._context.store, queue_entry(job.spec.id)
        if loaded is None:
            verify = partial(_open_state, digest=job.initial_state)
            await store.fetch(entry, STATE, verify=verify, holder=source)
            return
        saved = await asyncio.shield(loaded.snapshot_state())
        if isinstance(saved, str):
            raise CheckpointError(f"its initial state cannot be saved: {saved}")
        path = proc_files.descriptor_path(saved.descriptor)
        await asyncio.to_thread(store.put, entry, STATE, path)


def _open_state(path: Path, digest: StateDigest) -> Snapshot:
    """Return a verified state; raises CheckpointError if it is missing or damaged."""
    try:
        state = open_snapshot(os.open(path, os.O_RDONLY | os.O_CLOEXEC))
    except OSError as error:
        raise CheckpointError(f"{path} cannot be read: {error.strerror}") from error
    state.verify(digest)
    return state
