"""Checkpoint writing on a simulated host, step by step in virtual time.

The steps are the daemon's: write and sync both files in a temporary directory, rename it, sync the
parent directory, and only then remove older checkpoints. A crash or power loss can occur between
any two steps.
"""

from collections.abc import Callable, Iterator

from greedw_p2p.limits import CHECKPOINTS_KEPT
from greedw_p2p.log.checkpoint import Checkpoint
from greedw_p2p.node import effects, events
from greedw_p2p.testing.disk import MANIFEST_FILE, STATE_FILE, Disk, DiskFullError

STEP_US = 400
"""Duration of one step: a write, a sync or a rename."""

FULL = "No space left on device"


def name_of(checkpoint: Checkpoint) -> str:
    """Return a checkpoint's directory name, which includes its index, lineage and state.

    Two checkpoints with the same index can differ in lineage and state.
    """
    return f"{checkpoint.index:08d}-{checkpoint.lineage[:8]}-{checkpoint.state.hex()[:8]}"


def steps_of(disk: Disk, checkpoint: Checkpoint, keep: int) -> Iterator[str]:
    """Write a checkpoint, yielding the name of each step before performing it.

    Raises:
        DiskFullError: the disk is full.
    """
    beside = f"{name_of(checkpoint)}.new"
    yield "state"
    disk.write(beside, STATE_FILE, checkpoint.state)
    yield "sync state"
    disk.sync(beside, STATE_FILE)
    yield "manifest"
    disk.write(beside, MANIFEST_FILE, checkpoint)
    yield "sync manifest"
    disk.sync(beside, MANIFEST_FILE)
    yield "rename"
    disk.rename(beside, name_of(checkpoint))
    yield "sync names"
    disk.sync_names()
    yield "remove old"
    remove_old(disk, checkpoint, keep)


def remove_old(disk: Disk, checkpoint: Checkpoint, keep: int) -> None:
    """Remove temporary entries, and all but the job's ``keep`` newest checkpoints.

    Checkpoints of all lineages count toward ``keep``.
    """
    job = None if checkpoint.entry.job is None else checkpoint.entry.job.spec.id
    same = [
        name
        for name, other in disk.checkpoints()
        if (None if other.entry.job is None else other.entry.job.spec.id) == job
    ]
    for name in same[max(1, keep) :]:
        disk.remove(name)
    for name in disk.leftovers():
        disk.remove(name)


class Saver:
    """Writes one checkpoint at a time. Of the requests that arrive meanwhile, the last waits."""

    def __init__(
        self,
        disk: Disk,
        *,
        when_running: Callable[[int, Callable[[], None]], None],
        answer: Callable[[events.CheckpointEnded], None],
        at_step: Callable[[], bool],
    ) -> None:
        self._disk = disk
        self._when_running = when_running
        self._answer = answer
        self._at_step = at_step
        self._steps: Iterator[str] | None = None
        self._order: effects.WriteCheckpoint | None = None
        self._next: effects.WriteCheckpoint | None = None

    def write(self, order: effects.WriteCheckpoint) -> None:
        """Start writing a checkpoint, or queue it in place of an earlier waiting request."""
        if self._order is not None:
            if self._next is not None:
                self._answer(
                    events.CheckpointEnded(
                        self._next.checkpoint.index, "superseded by a newer checkpoint"
                    )
                )
            self._next = order
            return
        self._order = order
        self._steps = steps_of(self._disk, order.checkpoint, CHECKPOINTS_KEPT)
        self._when_running(STEP_US, self._step)

    def forget(self) -> None:
        """Abort after the process has exited, leaving partial writes on the disk."""
        self._steps = self._order = self._next = None

    def _step(self) -> None:
        if self._steps is None:
            return
        try:
            step = next(self._steps, None)
        except DiskFullError:
            self._end(FULL)
            return
        if step is None:
            self._end("")
        elif self._at_step():
            self._when_running(STEP_US, self._step)

    def _end(self, error: str) -> None:
        assert self._order is not None, "a checkpoint is being written"
        if error:
            self._disk.remove(f"{name_of(self._order.checkpoint)}.new")
        self._answer(events.CheckpointEnded(self._order.checkpoint.index, error))
        waiting, self._next = self._next, None
        self._steps = self._order = None
        if waiting is not None:
            self.write(waiting)
