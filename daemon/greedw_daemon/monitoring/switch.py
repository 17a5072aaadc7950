"""Whether there are metrics: without them nobody waits for their library, or holds its memory."""

import asyncio
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from greedw_daemon.events.feed import EventFeed
from greedw_p2p.config import Address

if TYPE_CHECKING:
    from greedw_daemon.monitoring.endpoint import MetricsEndpoint


class Metrics:
    """The metrics of one daemon, off until they are opened."""

    def __init__(self, feed: EventFeed) -> None:
        self._feed = feed
        self._endpoint: MetricsEndpoint | None = None

    async def open(self, host: str, port: int) -> Address:
        """Serve them at a host and a port, and return the address.

        Raises:
            DaemonError: the address cannot be listened on.
        """
        from greedw_daemon.monitoring.endpoint import MetricsEndpoint  # noqa: PLC0415

        endpoint = MetricsEndpoint(self._feed)
        address = await endpoint.open(host, port)
        self._endpoint = endpoint
        return address

    def show(self, status: Mapping[str, Any] | None) -> None:
        """Take the newest status, None while the daemon is in no cluster."""
        if self._endpoint is not None:
            self._endpoint.show(status, len(asyncio.all_tasks()))

    async def close(self) -> None:
        """Stop serving."""
        if self._endpoint is not None:
            await self._endpoint.close()
