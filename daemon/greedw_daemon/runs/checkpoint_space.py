"""Admits the checkpoints of all jobs to the disk, within the owner's ``free-disk`` limit.

A final checkpoint and a kept state use their reservations. Any other checkpoint needs free space,
or replaces the job's previous one, or is skipped. All methods block and are thread-safe.
"""

import contextlib
import threading
from collections.abc import Container, Generator
from typing import Final

from greedw_daemon.checkpoints.store import STATE, CheckpointStore
from greedw_daemon.history.job_history import JobHistoryStore
from greedw_daemon.runs.recovery_states import delete_recovery_states
from greedw_daemon.runs.reservations import MANIFEST_BYTES, Reservations
from greedw_daemon.store.local import LocalStore, link_file
from greedw_daemon.store.reserved_space import ReservedSpace
from greedw_daemon.system import proc_files
from greedw_p2p.cluster.log.checkpoint import Checkpoint
from greedw_p2p.cluster.node.events import StorageReported
from greedw_p2p.compute.snapshot import Snapshot
from greedw_p2p.description.progress import JobPhase, JobState
from greedw_p2p.errors import NO_ROOM_HINT, CheckpointError, DataSetError
from greedw_p2p.ids import JobId
from greedw_p2p.plan.costs.snapshots import is_large


class CheckpointSpace:
    """The reservations of the running job, and of an ended one until its state is saved."""

    def __init__(
        self, store: LocalStore, checkpoints: CheckpointStore, history: JobHistoryStore
    ) -> None:
        self._store, self._checkpoints, self._history = store, checkpoints, history
        self.jobs: Final[dict[JobId, Reservations]] = {}
        self._lock = threading.Lock()

    def reserve(self, job: JobState, stored: int | None, *, is_writing: bool) -> StorageReported:
        """Reserve space for the running job; ``stored`` is as for ``Reservations.extend``."""
        spec, has_snapshot_files = job.spec, is_large(job.spec.state_bytes)
        with self._lock:
            if (reservations := self.jobs.get(spec.id)) is None:
                space = ReservedSpace(self._store, is_shared=has_snapshot_files)
                reservations = self.jobs[spec.id] = Reservations(spec, space)
            if not is_writing:
                reservations.skip_to(job.next_round)
            if missing := reservations.extend(job.next_round, stored):
                self._remove_older(spec.id)
            elif has_snapshot_files:  # the worker cannot evict
                self._make_room(spec.id, reservations.file_bytes)
            return StorageReported(spec.id, reservations.rounds_max, missing)

    def retain(self, jobs: Container[JobId]) -> None:
        """Free the reservations of all other jobs."""
        with self._lock:
            for job in [job for job in self.jobs if job not in jobs]:
                self.jobs.pop(job).space.close()

    def is_reserved(self, job: JobState) -> bool:
        """Return whether the job's current state has a reservation."""
        reservations = self.jobs.get(job.spec.id)
        has_ended = job.phase is not JobPhase.RUNNING
        return reservations is not None and (has_ended or reservations.covers(job.next_round))

    @contextlib.contextmanager
    def admitting(self, job: JobState, snapshot: Snapshot) -> Generator[bool]:
        """Hold the space for a checkpoint, and yield whether it must replace the older ones.

        Raises:
            CheckpointError: it has no room.
        """
        with self._copied_bytes(snapshot) as nbytes, contextlib.ExitStack() as claim:
            with self._lock:
                reservations, is_reserved = self.jobs.get(job.spec.id), self.is_reserved(job)
                reserved = 0
                if reservations is not None:
                    size = snapshot.nbytes + MANIFEST_BYTES
                    reservations.file_bytes = max(reservations.file_bytes, size)
                    reserved = min(reservations.space.nbytes, reservations.file_bytes)
                needed = nbytes - reserved * is_reserved
                if job.spec.run and job.phase is JobPhase.RUNNING and not is_reserved:
                    needed = self._unreserved_bytes(job, nbytes)
                replaces = not self._make_room(job.spec.id, needed)
                if replaces and (reserved < nbytes or not self._can_replace(job, snapshot)):
                    raise self._no_room()
                claim.enter_context(self._store.claiming(nbytes))
                if reservations is not None and (is_reserved or replaces):
                    reservations.begin_write()
            try:
                yield replaces
            finally:
                with self._lock:
                    if reservations is not None and job.phase is not JobPhase.RUNNING:
                        reservations.space.close()
                    elif reservations is not None:
                        reservations.end_write(job.next_round, reserved * replaces)

    def write_provisional(self, checkpoint: Checkpoint, snapshot: Snapshot) -> None:
        """Write a provisional result if it fits besides the final one; raises CheckpointError."""
        assert checkpoint.entry.job is not None, "a result belongs to a job"
        with self._copied_bytes(snapshot) as nbytes:
            if not self._make_room(checkpoint.entry.job.spec.id, nbytes):
                raise self._no_room()
            with self._store.claiming(nbytes):
                self._checkpoints.write_provisional(checkpoint, snapshot)

    @contextlib.contextmanager
    def _copied_bytes(self, snapshot: Snapshot) -> Generator[int]:
        """Yield the space that a checkpoint adds, which is none if it can be a hard link."""
        # The trial link stays, because a file that has lost its last name cannot get another.
        with self._store.temporary_file(self._store.state_dir) as path:
            source = proc_files.descriptor_path(snapshot.descriptor)
            is_linked = is_large(snapshot.nbytes) and link_file(source, path)
            yield 0 if is_linked else snapshot.nbytes + MANIFEST_BYTES

    def _unreserved_bytes(self, job: JobState, nbytes: int) -> int:
        """Return the room that a run's checkpoint needs to add ``nbytes`` without a reservation.

        It must not take the space of the next kept state. Kept states accumulate, because the other
        members' reservations let the job continue, so they also leave a reservation's headroom.
        A hard link is always admitted, because its snapshot may have taken the reservation.
        """
        reservations = self.jobs.get(job.spec.id)
        if reservations is None or not nbytes or not job.spec.keeps_state_after(job.next_round):
            return 2 * nbytes
        return nbytes + max(nbytes, reservations.headroom)

    def _make_room(self, job: JobId, nbytes: int) -> bool:
        with contextlib.suppress(DataSetError):  # the write reports a failing disk
            if self._store.evict_for(nbytes):
                self._remove_older(job)
                return self._store.room() >= nbytes
        return True

    def _remove_older(self, job: JobId) -> None:
        """Keep only the newest checkpoint of a job, and of each run's jobs."""
        delete_recovery_states(self._store.state_dir)
        for one in (job, *(s.spec.id for s in self._history.states() if s.spec.run is not None)):
            with contextlib.suppress(CheckpointError):
                self._checkpoints.remove_older(one)

    def _can_replace(self, job: JobState, snapshot: Snapshot) -> bool:
        """Return whether removing the job's previous checkpoint frees the space of a new one."""
        for stored in self._checkpoints.list_checkpoints(job.spec.id, lambda _path, _error: None):
            with contextlib.suppress(OSError):
                file = (stored.path / STATE).stat()
                is_enough = file.st_size + MANIFEST_BYTES >= snapshot.nbytes
                if is_enough and file.st_nlink == 1 and not stored.is_provisional:
                    return True
        return False

    def _no_room(self) -> CheckpointError:
        # The message omits the sizes, so that repeated failures are reported only once.
        return CheckpointError(
            f"a checkpoint would leave less than free-disk free on {self._store.name}",
            hint=NO_ROOM_HINT,
        )
