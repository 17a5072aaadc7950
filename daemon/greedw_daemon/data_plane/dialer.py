"""Dial the bulk connections that an attempt needs, retrying each until a deadline."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, TypeAlias

from greedw_daemon.data_plane.links import LinkKey
from greedw_daemon.system.failures import report_failure
from greedw_daemon.system.tasks import TaskSet
from greedw_p2p.errors import PeerError
from greedw_p2p.ids import NodeId

DEADLINE_S: Final = 4.0
"""Dial timeout, after which the attempt fails. It keeps failure detection within 5 s."""

BACKOFF_S: Final = 0.05
"""Delay before the first retry; doubles with each retry, up to ``BACKOFF_S_MAX``."""

BACKOFF_S_MAX: Final = 0.8

Dial: TypeAlias = Callable[[NodeId, int], Awaitable[asyncio.Transport]]
"""Opens a bulk connection to a node for a stripe, performs the handshake and returns the transport
with reading paused."""


class BulkDialer:
    """Runs one dial task for each missing bulk connection."""

    def __init__(self, dial: Dial) -> None:
        self._dial = dial
        self._dials: dict[LinkKey, asyncio.Task[None]] = {}
        self._tasks = TaskSet()

    def start(
        self,
        key: LinkKey,
        on_connected: Callable[[asyncio.Transport], None],
        on_failed: Callable[[str], None],
    ) -> None:
        """Dial unless already dialing, then call ``on_connected`` or ``on_failed``."""
        if key not in self._dials:
            dial = self._dial_with_deadline(key, on_connected, on_failed)
            self._dials[key] = self._tasks.start(dial, "dial parent")

    def stop(self, key: LinkKey) -> None:
        """Cancel the dial for one connection."""
        dial = self._dials.pop(key, None)
        if dial is not None:
            dial.cancel()

    def stop_all(self) -> None:
        """Cancel all dials."""
        for key in tuple(self._dials):
            self.stop(key)

    async def close(self) -> None:
        """Cancel all dials and wait for their tasks to end."""
        await self._tasks.close()

    async def _dial_with_deadline(
        self,
        key: LinkKey,
        on_connected: Callable[[asyncio.Transport], None],
        on_failed: Callable[[str], None],
    ) -> None:
        failures: list[str] = []
        try:
            async with asyncio.timeout(DEADLINE_S):
                transport = await self._dial_with_backoff(key, failures)
        except TimeoutError:
            del self._dials[key]
            failure = failures[-1] if failures else "no answer"
            on_failed(f"no bulk connection within {DEADLINE_S:g} s: {failure}")
            return
        del self._dials[key]
        on_connected(transport)

    async def _dial_with_backoff(self, key: LinkKey, failures: list[str]) -> asyncio.Transport:
        """Dial with exponential backoff until it succeeds; append errors to ``failures``."""
        backoff_s = BACKOFF_S
        while True:
            try:
                return await self._dial(*key)
            except (OSError, PeerError) as error:
                failures.append(str(error) or type(error).__name__)
            except Exception as error:  # noqa: BLE001 - any error must be reported as a failed dial
                report_failure("connecting to a peer", error)
                failures.append(repr(error))
            await asyncio.sleep(backoff_s)
            backoff_s = min(2 * backoff_s, BACKOFF_S_MAX)
