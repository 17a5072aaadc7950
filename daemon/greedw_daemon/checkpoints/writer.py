"""Background checkpoint writer: one write at a time, and newer requests supersede waiting ones.

A running job soon produces another checkpoint, so a failed write is not retried. The final state of
an ended job exists nowhere else on this machine, so its snapshot is held and its write is retried
until it succeeds.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from greedw_daemon.system.log_setup import get_logger
from greedw_p2p.cluster.log.checkpoint import Checkpoint
from greedw_p2p.cluster.node.events import CheckpointEnded
from greedw_p2p.compute.snapshot import Snapshot
from greedw_p2p.description.progress import JobPhase
from greedw_p2p.errors import CheckpointError
from greedw_p2p.ids import EntryIndex, JobId

RETRY_S: Final = 10.0
"""Delay before retrying a job's final checkpoint; disk space may have been freed by then."""

log = get_logger()


@dataclass(frozen=True, slots=True)
class _WriteRequest:
    """A queued write. ``replaces`` lists the superseded checkpoints, which share its outcome."""

    checkpoint: Checkpoint
    snapshot: Snapshot | None
    keep: int
    replaces: tuple[EntryIndex, ...]

    @property
    def is_final(self) -> bool:
        """Whether this is the final checkpoint of its job."""
        job = self.checkpoint.entry.job
        return job is not None and job.phase is not JobPhase.RUNNING

    @property
    def is_required(self) -> bool:
        """Whether this checkpoint is final, or has a state that a script needs."""
        job = self.checkpoint.entry.job
        return self.is_final or (job is not None and job.spec.keeps_state_after(job.next_round))


class CheckpointWriter:
    """Writes checkpoints from snapshots and reports the outcome of each."""

    def __init__(
        self,
        write: Callable[[Checkpoint, Snapshot | None, int], object],
        notify: Callable[[CheckpointEnded], None],
    ) -> None:
        """``write`` is called in a thread, like ``CheckpointStore.write``."""
        self._write = write
        self._notify = notify
        self._awaiting_snapshot: deque[tuple[asyncio.Future[Snapshot | str], Checkpoint, int]] = (
            deque()
        )
        self._queue: deque[_WriteRequest] = deque()
        self._failed: dict[JobId, _WriteRequest] = {}
        """The final checkpoints whose writes have failed."""

        self._retry_timer: asyncio.TimerHandle | None = None
        self._writing: _WriteRequest | None = None
        self._idle = asyncio.Event()
        self._idle.set()

    @property
    def pending(self) -> list[Checkpoint]:
        """The checkpoints that are being written, or wait for their turn or their snapshots."""
        queued = [request.checkpoint for request in (self._writing, *self._queue) if request]
        return queued + [checkpoint for _, checkpoint, _ in self._awaiting_snapshot]

    def write(self, checkpoint: Checkpoint, snapshot: Snapshot | None, keep: int) -> None:
        """Start writing a checkpoint, or queue it behind the write in progress.

        The checkpoint supersedes the last queued one, unless the queued one ``is_required``.
        ``snapshot`` is None if there is no state.
        """
        replaces: tuple[EntryIndex, ...] = ()
        if self._queue and not self._queue[-1].is_required:
            replaced = self._queue.pop()
            replaces = (*replaced.replaces, replaced.checkpoint.index)
        self._queue.append(_WriteRequest(checkpoint, snapshot, keep, replaces))
        self._idle.clear()
        if self._writing is None:
            self._write_next()

    def write_when_saved(
        self, checkpoint: Checkpoint, saving: "asyncio.Future[Snapshot | str]", keep: int
    ) -> None:
        """Write a checkpoint once ``saving`` yields its snapshot, or report the error instead."""
        self._awaiting_snapshot.append((saving, checkpoint, keep))
        saving.add_done_callback(lambda _: self._queue_ready_snapshots())

    async def finish(self) -> None:
        """Wait until every write has succeeded or failed; the thread cannot be canceled."""
        if self._awaiting_snapshot:
            await asyncio.wait([saving for saving, *_ in self._awaiting_snapshot])
        await self._idle.wait()
        self._retry()
        await self._idle.wait()

    async def close(self) -> None:
        """Finish the pending writes and stop retrying."""
        await self.finish()
        if self._retry_timer is not None:
            self._retry_timer.cancel()

    def _queue_ready_snapshots(self) -> None:
        """Queue snapshots in request order: the checkpoint written last counts as newest."""
        while self._awaiting_snapshot and self._awaiting_snapshot[0][0].done():
            saving, checkpoint, keep = self._awaiting_snapshot.popleft()
            outcome = saving.result()
            if isinstance(outcome, str):
                self._notify(CheckpointEnded(checkpoint.index, outcome))
            else:
                self.write(checkpoint, outcome, keep)

    def _write_next(self) -> None:
        request = self._queue.popleft() if self._queue else None
        self._writing = request
        if request is None:
            self._idle.set()
            return
        writing = asyncio.get_running_loop().run_in_executor(
            None, self._write, request.checkpoint, request.snapshot, request.keep
        )
        writing.add_done_callback(lambda done: self._on_written(request, done.exception()))

    def _on_written(self, request: _WriteRequest, error: BaseException | None) -> None:
        reason = ""
        if isinstance(error, CheckpointError):
            reason = f"{error}. Training continues. To restore checkpointing: {error.hint}"
        elif error is not None:
            log.error("checkpoint could not be written", exc_info=error)
            reason = f"internal error: {error!r}"
        for index in (*request.replaces, request.checkpoint.index):
            self._notify(CheckpointEnded(index, reason))
        job = request.checkpoint.entry.job
        if isinstance(error, CheckpointError) and job is not None and request.is_final:
            self._failed[job.spec.id] = request
            if self._retry_timer is not None:
                self._retry_timer.cancel()
            self._retry_timer = asyncio.get_running_loop().call_later(RETRY_S, self._retry)
        self._write_next()

    def _retry(self) -> None:
        """Retry the failed final checkpoints, or postpone that if a write is in progress."""
        if self._failed and self._writing is not None:
            self._retry_timer = asyncio.get_running_loop().call_later(RETRY_S, self._retry)
            return
        failed, self._failed = self._failed, {}
        for request in failed.values():
            self.write(request.checkpoint, request.snapshot, request.keep)
