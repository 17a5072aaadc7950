"""The node's state machine at work: events go in, effects come out and are carried out in order.

One callback of the event loop owns the machine, so nothing of it needs a lock. Events wait in an
inbox and are handled when the loop gets to it, never inside the callback that noticed them. The
effects of one event are carried out in order, each before the next; where one must be on the disk
first (Persist), the rest waits, and the loop goes on serving sockets.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final, Protocol

from greedw_daemon.cluster.state_dir import StateDir
from greedw_daemon.system.clock import monotonic_us
from greedw_daemon.system.log_setup import get_logger
from greedw_daemon.system.tasks import TaskSet
from greedw_p2p.errors import StateDirError
from greedw_p2p.log.durable import Durable
from greedw_p2p.node import effects as fx
from greedw_p2p.node import events
from greedw_p2p.node.core import Node

EVENTS_PER_TURN: Final = 64
"""Events handled before sockets and timers get their turn again."""

INBOX_EVENTS_MAX: Final = 4096
"""Events that may wait, for instance for a slow disk; beyond it peers are not read."""

log = get_logger()


class EventSource(Protocol):
    """Where most events come from."""

    def pause_reading(self) -> None:
        """Take in nothing more for now."""
        ...

    def resume_reading(self) -> None:
        """Go on after ``pause_reading``."""
        ...


class NodeDriver:
    """Feeds a node, and has its effects carried out by ``perform``, all but Persist."""

    def __init__(
        self,
        node: Node,
        directory: StateDir,
        peers: EventSource,
        perform: Callable[[fx.Effect], None],
        end: Callable[[fx.Stopped], None],
        *,
        durable: Durable | None,
    ) -> None:
        """``end`` is called if the node cannot go on; ``durable`` is on the disk already."""
        self._loop = asyncio.get_running_loop()
        self._node = node
        self._directory = directory
        self._peers = peers
        self._perform = perform
        self._end = end
        self._durable = durable
        self._inbox: deque[events.Event] = deque()
        self._effects: deque[fx.Effect] = deque()
        self._is_scheduled = False
        self._is_persisting = False
        self._is_reading_paused = False
        self._is_halted = False
        self._writing: asyncio.Future[None] | None = None
        self._tasks = TaskSet()

    @property
    def backlog(self) -> int:
        """Events that wait."""
        return len(self._inbox)

    def post(self, event: events.Event) -> None:
        """Give the node an event; it is handled soon, not now."""
        if self._is_halted:
            return
        self._inbox.append(event)
        if len(self._inbox) > INBOX_EVENTS_MAX and not self._is_reading_paused:
            self._is_reading_paused = True
            self._peers.pause_reading()
        self._schedule()

    def halt(self) -> None:
        """Handle and carry out nothing more."""
        self._is_halted = True

    def write_again(self) -> bool:
        """Write once more what must be on the disk, whose file is gone; also after the end.

        Returns False if there is nothing to be written.

        Raises:
            StateDirError: it cannot be written.
        """
        if self._durable is None or self._is_persisting:  # then it is there in a moment
            return False
        self._directory.write_agreement(self._durable)
        return True

    async def close(self) -> None:
        """Halt, and wait until nothing is written any more."""
        self.halt()
        self._inbox.clear()
        self._effects.clear()
        await self._tasks.close()
        if self._writing is not None:
            await asyncio.wait((self._writing,))

    def _schedule(self) -> None:
        if not self._is_scheduled and not self._is_persisting and not self._is_halted:
            self._is_scheduled = True
            self._loop.call_soon(self._turn)

    def _turn(self) -> None:
        """Handle what waits, for a while."""
        self._is_scheduled = False
        try:
            self._handle_some()
        except Exception as error:
            # Whatever it is, the machine is not sound any more, and must not vote again.
            log.exception("node failed")
            self.halt()
            self._end(fx.Stopped(f"internal error: {error!r}", failed=True))

    def _handle_some(self) -> None:
        has_sent = False
        for _ in range(EVENTS_PER_TURN):
            while self._effects:
                if self._is_halted:
                    return
                if has_sent and isinstance(self._effects[0], fx.BeginAttempt):
                    # Messages leave between turns: the others' start must not wait for ours.
                    self._schedule()
                    return
                effect = self._effects.popleft()
                if isinstance(effect, fx.Persist):
                    self._is_persisting = True
                    self._tasks.start(self._persist(effect), "persist")
                    return
                has_sent = has_sent or isinstance(effect, fx.Send)
                self._perform(effect)
            if self._is_halted or not self._inbox:
                break
            self._effects.extend(self._node.handle(self._inbox.popleft(), monotonic_us()))
        if self._is_reading_paused and len(self._inbox) < INBOX_EVENTS_MAX // 2:
            self._is_reading_paused = False
            self._peers.resume_reading()
        if self._inbox or self._effects:
            self._schedule()

    async def _persist(self, effect: fx.Persist) -> None:
        """Write in a thread, because a slow disk must not stop heartbeats."""
        self._durable = effect.durable
        writing = self._loop.run_in_executor(None, self._directory.write_agreement, effect.durable)
        self._writing = writing
        # Not cancelled with this task: the thread would go on, and write after we are gone.
        await asyncio.wait((writing,))
        error = writing.exception()
        if error is not None:
            # A vote that is not on the disk must not be cast.
            if not isinstance(error, StateDirError):
                log.error("agreement could not be persisted", exc_info=error)
            self._end(fx.Stopped(f"the agreement cannot be persisted: {error}", failed=True))
            return
        self._is_persisting = False
        self._schedule()
