"""Checkpoint writing on a simulated host, step by step in virtual time.

The steps are the daemon's: write and sync both files in a temporary directory, rename it, sync the
parent directory, and only then remove older checkpoints. A crash or power loss can occur between
any two steps.
"""

from collections.abc import Callable, Iterator

from greedw_p2p.cluster.log.checkpoint import Checkpoint
from greedw_p2p.cluster.node import effects, events
from greedw_p2p.limits import CHECKPOINTS_KEPT
from greedw_p2p.testing.disk import MANIFEST_FILE, STATE_FILE, Disk, DiskFullError

STEP_US = 400
"""Duration of one step: a write, a sync or a rename."""

DISK_FULL_ERROR = "No space left on device"


def directory_name(checkpoint: Checkpoint) -> str:
    """Return a checkpoint's directory name, which includes its index, lineage and state.

    Two checkpoints with the same index can differ in lineage and state.
    """
    return f"{checkpoint.index:08d}-{checkpoint.lineage[:8]}-{checkpoint.state.hex()[:8]}"


def write_steps(disk: Disk, checkpoint: Checkpoint, keep: int) -> Iterator[str]:
    """Write a checkpoint, yielding the name of each step before performing it.

    Raises:
        DiskFullError: the disk is full.
    """
    temporary = f"{directory_name(checkpoint)}.new"
    yield "state"
    disk.write(temporary, STATE_FILE, checkpoint.state)
    yield "sync state"
    disk.sync(temporary, STATE_FILE)
    yield "manifest"
    disk.write(temporary, MANIFEST_FILE, checkpoint)
    yield "sync manifest"
    disk.sync(temporary, MANIFEST_FILE)
    yield "rename"
    disk.rename(temporary, directory_name(checkpoint))
    yield "sync names"
    disk.sync_directory()
    yield "remove old"
    remove_old(disk, checkpoint, keep)


def remove_old(disk: Disk, checkpoint: Checkpoint, keep: int) -> None:
    """Remove temporary entries, and all but the job's ``keep`` newest checkpoints.

    Checkpoints of all lineages count toward ``keep``.
    """
    job = None if checkpoint.entry.job is None else checkpoint.entry.job.spec.id
    job_checkpoints = [
        name
        for name, other in disk.checkpoints()
        if (None if other.entry.job is None else other.entry.job.spec.id) == job
    ]
    for name in job_checkpoints[max(1, keep) :]:
        disk.remove(name)
    for name in disk.temporary_names():
        disk.remove(name)


class SimCheckpointWriter:
    """Writes one checkpoint at a time, and queues only the newest further request."""

    def __init__(
        self,
        disk: Disk,
        *,
        call_later: Callable[[int, Callable[[], None]], None],
        on_finished: Callable[[events.CheckpointEnded], None],
        at_step: Callable[[], bool],
    ) -> None:
        self._disk = disk
        self._call_later = call_later
        self._on_finished = on_finished
        self._at_step = at_step
        self._steps: Iterator[str] | None = None
        self._request: effects.WriteCheckpoint | None = None
        self._next_request: effects.WriteCheckpoint | None = None

    def write(self, request: effects.WriteCheckpoint) -> None:
        """Start writing a checkpoint, or queue it in place of an earlier waiting request."""
        if self._request is not None:
            if self._next_request is not None:
                self._on_finished(
                    events.CheckpointEnded(
                        self._next_request.checkpoint.index, "superseded by a newer checkpoint"
                    )
                )
            self._next_request = request
            return
        self._request = request
        self._steps = write_steps(self._disk, request.checkpoint, CHECKPOINTS_KEPT)
        self._call_later(STEP_US, self._step)

    def reset(self) -> None:
        """Abort after the process has exited, leaving partial writes on the disk."""
        self._steps = self._request = self._next_request = None

    def _step(self) -> None:
        if self._steps is None:
            return
        try:
            step = next(self._steps, None)
        except DiskFullError:
            self._finish(DISK_FULL_ERROR)
            return
        if step is None:
            self._finish("")
        elif self._at_step():
            self._call_later(STEP_US, self._step)

    def _finish(self, error: str) -> None:
        assert self._request is not None, "a checkpoint is being written"
        if error:
            self._disk.remove(f"{directory_name(self._request.checkpoint)}.new")
        self._on_finished(events.CheckpointEnded(self._request.checkpoint.index, error))
        waiting, self._next_request = self._next_request, None
        self._steps = self._request = None
        if waiting is not None:
            self.write(waiting)
