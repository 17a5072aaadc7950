"""Writing checkpoints in a thread: one at a time, and then the newest that is wanted.

A job that runs has its next one soon. The last state of one that has ended is nowhere else on this
machine, so while it cannot be written it is kept in memory, and tried again.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from greedw_daemon.checkpoints.store import CheckpointStore
from greedw_daemon.system.log_setup import get_logger
from greedw_p2p.errors import CheckpointError
from greedw_p2p.ids import EntryIndex
from greedw_p2p.jobs.spec import JobPhase
from greedw_p2p.log.checkpoint import Checkpoint
from greedw_p2p.node.events import CheckpointEnded

AGAIN_S: Final = 10.0
"""Until the last state of a job is tried again: somebody may have made room."""

log = get_logger()


@dataclass(frozen=True, slots=True)
class _Order:
    """``replaces`` are the checkpoints that it makes unnecessary: they share its outcome."""

    checkpoint: Checkpoint
    state: bytes | memoryview
    keep: int
    legend: str
    replaces: tuple[EntryIndex, ...]

    @property
    def is_last(self) -> bool:
        """Tell whether no other checkpoint of its job follows."""
        job = self.checkpoint.entry.job
        return job is not None and job.phase is not JobPhase.RUNNING


class CheckpointWriter:
    """Writes checkpoints of copies of states, and tells how each went."""

    def __init__(self, store: CheckpointStore, tell: Callable[[CheckpointEnded], None]) -> None:
        self._store = store
        self._tell = tell
        self._copying: deque[tuple[asyncio.Future[memoryview], Checkpoint, int, str]] = deque()
        self._waiting: deque[_Order] = deque()
        self._failed: _Order | None = None
        """The newest last state of a job that could not be written."""

        self._again: asyncio.TimerHandle | None = None
        self._is_writing = False
        self._idle = asyncio.Event()
        self._idle.set()

    def write(
        self, checkpoint: Checkpoint, state: bytes | memoryview, keep: int, legend: str = ""
    ) -> None:
        """Write it now, or after the one that is being written.

        It replaces a waiting checkpoint, unless that is the last one of its job.
        """
        replaces: tuple[EntryIndex, ...] = ()
        if self._waiting and not self._waiting[-1].is_last:
            replaced = self._waiting.pop()
            replaces = (*replaced.replaces, replaced.checkpoint.index)
        self._waiting.append(_Order(checkpoint, state, keep, legend, replaces))
        self._idle.clear()
        if not self._is_writing:
            self._write_next()

    def write_copy(
        self,
        checkpoint: Checkpoint,
        copying: "asyncio.Future[memoryview]",
        keep: int,
        legend: str = "",
    ) -> None:
        """Write it as soon as the copy of its state is made.

        ``legend`` is that of the job, where its data are known here (``greedw_p2p.jobs.legend``).
        """
        self._copying.append((copying, checkpoint, keep, legend))
        copying.add_done_callback(lambda _: self._write_copied())

    async def finish(self) -> None:
        """Wait until everything is written or has failed; a thread cannot be cancelled."""
        if self._copying:
            await asyncio.wait([copy for copy, *_ in self._copying])
        await self._idle.wait()
        self._try_again()
        await self._idle.wait()

    async def close(self) -> None:
        """Write what can be written, and then nothing more."""
        await self.finish()
        if self._again is not None:
            self._again.cancel()

    def _write_copied(self) -> None:
        """Keep the order of the requests: the checkpoint written last counts as the newest."""
        while self._copying and self._copying[0][0].done():
            copy, checkpoint, keep, legend = self._copying.popleft()
            if not copy.cancelled():
                self.write(checkpoint, copy.result(), keep, legend)

    def _write_next(self) -> None:
        order = self._waiting.popleft() if self._waiting else None
        self._is_writing = order is not None
        if order is None:
            self._idle.set()
            return
        writing = asyncio.get_running_loop().run_in_executor(
            None, self._store.write, order.checkpoint, order.state, order.keep, order.legend
        )
        writing.add_done_callback(lambda done: self._written(order, done.exception()))

    def _written(self, order: _Order, error: BaseException | None) -> None:
        reason = ""
        if isinstance(error, CheckpointError):
            reason = f"{error}. This does not stop training. To be safe again: {error.hint}"
        elif error is not None:
            log.error("checkpoint could not be written", exc_info=error)
            reason = f"internal error: {error!r}"
        for index in (*order.replaces, order.checkpoint.index):
            self._tell(CheckpointEnded(index, reason))
        if isinstance(error, CheckpointError) and order.is_last:
            self._failed = order
            if self._again is not None:
                self._again.cancel()
            self._again = asyncio.get_running_loop().call_later(AGAIN_S, self._try_again)
        self._write_next()

    def _try_again(self) -> None:
        """Write the last state that could not be written, unless another one comes first."""
        order, self._failed = self._failed, None
        if order is None:
            return
        if self._is_writing:
            self._failed = order
            self._again = asyncio.get_running_loop().call_later(AGAIN_S, self._try_again)
            return
        self.write(order.checkpoint, order.state, order.keep, order.legend)
