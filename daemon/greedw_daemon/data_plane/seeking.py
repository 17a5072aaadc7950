"""Dial the bulk connections that an attempt needs, retrying each until a deadline."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, TypeAlias

from greedw_daemon.data_plane.links import LinkKey
from greedw_daemon.system.failures import tell_failure
from greedw_daemon.system.tasks import TaskSet
from greedw_p2p.errors import PeerError
from greedw_p2p.ids import NodeId

DEADLINE_S: Final = 4.0
"""Time after which the attempt breaks. A failed peer must be detected within 5 s."""

PAUSE_S: Final = 0.05
"""Delay before the first retry; doubles with each retry, up to ``PAUSE_S_MAX``."""

PAUSE_S_MAX: Final = 0.8

Dial: TypeAlias = Callable[[NodeId, int], Awaitable[asyncio.Transport]]
"""Opens a bulk connection to a node for a stripe, performs the handshake and returns the transport
with reading paused."""


class Seekers:
    """Runs one dial task for each missing bulk connection."""

    def __init__(self, dial: Dial) -> None:
        self._dial = dial
        self._seeking: dict[LinkKey, asyncio.Task[None]] = {}
        self._tasks = TaskSet()

    def start(
        self,
        key: LinkKey,
        found: Callable[[asyncio.Transport], None],
        failed: Callable[[str], None],
    ) -> None:
        """Dial unless already dialing, then call ``found``, or ``failed`` with the reason."""
        if key not in self._seeking:
            seeking = self._seek(key, found, failed)
            self._seeking[key] = self._tasks.start(seeking, "dial parent")

    def stop(self, key: LinkKey) -> None:
        """Cancel the dial for one connection."""
        seeking = self._seeking.pop(key, None)
        if seeking is not None:
            seeking.cancel()

    def stop_all(self) -> None:
        """Cancel all dials."""
        for key in tuple(self._seeking):
            self.stop(key)

    async def close(self) -> None:
        """Cancel all dials and wait for their tasks to end."""
        await self._tasks.close()

    async def _seek(
        self,
        key: LinkKey,
        found: Callable[[asyncio.Transport], None],
        failed: Callable[[str], None],
    ) -> None:
        failures: list[str] = []
        try:
            async with asyncio.timeout(DEADLINE_S):
                transport = await self._dial_until_answered(key, failures)
        except TimeoutError:
            del self._seeking[key]
            failure = failures[-1] if failures else "no answer"
            failed(f"no bulk connection within {DEADLINE_S:g} s: {failure}")
            return
        del self._seeking[key]
        found(transport)

    async def _dial_until_answered(self, key: LinkKey, failures: list[str]) -> asyncio.Transport:
        """Dial with exponential backoff until it succeeds; append errors to ``failures``."""
        pause_s = PAUSE_S
        while True:
            try:
                return await self._dial(*key)
            except (OSError, PeerError) as error:
                failures.append(str(error) or type(error).__name__)
            except Exception as error:  # noqa: BLE001 - the attempt must still be notified
                tell_failure("connecting to a peer", error)
                failures.append(repr(error))
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, PAUSE_S_MAX)
