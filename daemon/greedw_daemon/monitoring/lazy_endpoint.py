"""Optional metrics: the Prometheus client is imported only if enabled, to save time and memory."""

import asyncio
from typing import TYPE_CHECKING

from greedw_daemon.control.status import DaemonStatus
from greedw_daemon.events.feed import EventFeed
from greedw_p2p.config import Address

if TYPE_CHECKING:
    from greedw_daemon.monitoring.endpoint import MetricsEndpoint


class Metrics:
    """The metrics endpoint of one daemon; disabled until ``open`` is called."""

    def __init__(self, feed: EventFeed) -> None:
        self._feed = feed
        self._endpoint: MetricsEndpoint | None = None

    async def open(self, host: str, port: int) -> Address:
        """Start serving metrics at ``host`` and ``port``, and return the listening address.

        Raises:
            DaemonError: the address cannot be listened on.
        """
        from greedw_daemon.monitoring.endpoint import MetricsEndpoint  # noqa: PLC0415

        endpoint = MetricsEndpoint(self._feed)
        address = await endpoint.open(host, port)
        self._endpoint = endpoint
        return address

    def update(self, status: DaemonStatus | None) -> None:
        """Publish the newest status, or None while the daemon is in no cluster."""
        if self._endpoint is not None:
            self._endpoint.update(status, len(asyncio.all_tasks()))

    async def close(self) -> None:
        """Stop serving."""
        if self._endpoint is not None:
            await self._endpoint.close()
