"""The driver of the node's state machine: feeds it events and executes its effects in order.

A single event loop callback owns the state machine, so it needs no locks. Events are queued in an
inbox and handled in a later loop iteration, never inside the callback that produced them. The
effects of an event are executed sequentially. A ``Persist`` effect blocks the following effects
until the write is durable, while the loop keeps serving sockets.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final, Protocol

from greedw_daemon.cluster.state_dir import StateDir
from greedw_daemon.system.clock import monotonic_us
from greedw_daemon.system.log_setup import get_logger
from greedw_p2p.cluster.log.durable import DurableState
from greedw_p2p.cluster.node import effects as fx
from greedw_p2p.cluster.node import events
from greedw_p2p.cluster.node.core import Node
from greedw_p2p.errors import StateDirError

EVENTS_PER_TURN: Final = 64
"""Maximum number of events handled before yielding to sockets and timers."""

INBOX_EVENTS_MAX: Final = 4096
"""Backlog above which reading from peers pauses (backpressure). A slow disk can cause this."""

log = get_logger()


class EventSource(Protocol):
    """The main source of events, which supports backpressure."""

    def pause_reading(self) -> None:
        """Stop reading input until ``resume_reading`` is called."""
        ...

    def resume_reading(self) -> None:
        """Resume reading after ``pause_reading``."""
        ...


class NodeDriver:
    """Feeds events to a node, and passes all effects except ``Persist`` to ``perform``."""

    def __init__(
        self,
        node: Node,
        directory: StateDir,
        peers: EventSource,
        perform: Callable[[fx.Effect], None],
        end: Callable[[fx.Stopped], None],
        *,
        durable: DurableState | None,
    ) -> None:
        """``end`` is called if the node cannot continue; ``durable`` is already on disk."""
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
        self._is_reading_paused = False
        self._is_halted = False
        self._pending_write: asyncio.Future[None] | None = None
        # Not the loop's shared threads: a vote must not wait behind checkpoints and data files.
        self._writer = ThreadPoolExecutor(1, "consensus-state")

    @property
    def backlog(self) -> int:
        """Number of queued events."""
        return len(self._inbox)

    def post(self, event: events.Event) -> None:
        """Queue an event for the node; it is handled in a later loop iteration."""
        if self._is_halted:
            return
        self._inbox.append(event)
        if len(self._inbox) > INBOX_EVENTS_MAX and not self._is_reading_paused:
            self._is_reading_paused = True
            self._peers.pause_reading()
        self._schedule()

    def halt(self) -> None:
        """Stop handling events and executing effects."""
        self._is_halted = True

    def rewrite_durable_state(self) -> bool:
        """Rewrite the durable state after its file was deleted; also works after ``halt``.

        Return False if there is nothing to write.

        Raises:
            StateDirError: the write failed.
        """
        if self._durable is None or self._is_persisting:  # the write in progress restores the file
            return False
        self._directory.write_consensus_state(self._durable)
        return True

    async def close(self) -> None:
        """Halt, and wait for the write in progress to finish."""
        self.halt()
        self._inbox.clear()
        self._effects.clear()
        self._writer.shutdown(wait=False)
        if self._pending_write is not None:
            await asyncio.wait((self._pending_write,))

    @property
    def _is_persisting(self) -> bool:
        return self._pending_write is not None

    def _schedule(self) -> None:
        if not self._is_scheduled and not self._is_persisting and not self._is_halted:
            self._is_scheduled = True
            self._loop.call_soon(self._run_batch)

    def _run_batch(self) -> None:
        """Handle one batch of queued events."""
        self._is_scheduled = False
        if self._is_persisting:
            # An effect before the ``Persist`` posted an event. The end of the write reschedules.
            return
        try:
            self._handle_batch()
        except Exception as error:
            # After any exception the state machine may be inconsistent and must not vote again.
            log.exception("node failed")
            self._fail(f"internal error: {error!r}")

    def _fail(self, reason: str) -> None:
        self.halt()
        self._end(fx.Stopped(reason, failed=True))

    def _handle_batch(self) -> None:
        has_sent = False
        for _ in range(EVENTS_PER_TURN):
            while self._effects:
                if self._is_halted:
                    return
                if has_sent and isinstance(self._effects[0], fx.BeginAttempt):
                    # Yield so that queued messages are sent: peers must not wait for this node to
                    # start its attempt.
                    self._schedule()
                    return
                effect = self._effects.popleft()
                if isinstance(effect, fx.Persist):
                    self._start_write(effect.durable)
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

    def _start_write(self, durable: DurableState) -> None:
        """Write in a thread, because a slow disk must not block transfers and control calls."""
        self._durable = durable
        write = self._directory.write_consensus_state
        self._pending_write = self._loop.run_in_executor(self._writer, write, durable)
        self._pending_write.add_done_callback(self._on_written)

    def _on_written(self, write: asyncio.Future[None]) -> None:
        self._pending_write = None
        if (error := write.exception()) is None:
            self._schedule()
            return
        if not isinstance(error, StateDirError):
            log.error("agreement could not be persisted", exc_info=error)
        # A vote must not be sent unless it is durable.
        self._fail(f"the consensus state cannot be persisted: {error}")
