"""The HTTP endpoint that Prometheus scrapes.

Every two seconds, the daemon passes in the node status that it also builds for the service manager.
A scrape reads the newest status in a separate thread and does not involve the event loop, so it
never delays a round. The age of the status is also a metric, which reveals a stalled event loop.
"""

import asyncio
import errno
import socket
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable
from importlib.metadata import version
from socketserver import TCPServer, ThreadingMixIn
from typing import Final
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer
from wsgiref.types import StartResponse, WSGIEnvironment

from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.exposition import CONTENT_TYPE_LATEST
from prometheus_client.metrics_core import Metric as Family
from prometheus_client.registry import Collector

from greedw_daemon.control.status import DaemonStatus
from greedw_daemon.events.feed import EVENTS_KEPT, EventFeed
from greedw_daemon.monitoring.metrics import METRICS, WORKER_LOST, MetricKind, MetricsSnapshot
from greedw_daemon.network.port_holder import port_in_use
from greedw_daemon.system.log_setup import get_logger
from greedw_p2p.config import Address
from greedw_p2p.errors import DaemonError

IDLE_S: Final = 5.0
"""A connection that sends no request is closed after this time."""

log = get_logger()


class _Server(ThreadingMixIn, WSGIServer):
    daemon_threads = True

    def server_bind(self) -> None:
        """Bind without a DNS lookup, because the name server may be unreachable."""
        TCPServer.server_bind(self)
        host, port = self.server_address[:2]
        self.server_name, self.server_port = str(host), int(port)
        self.setup_environ()

    def handle_error(self, request: object, client_address: object) -> None:
        """Log at debug level only: the client disconnected or sent no request."""
        del request
        log.debug("scrape failed", client=str(client_address), reason=str(sys.exception()))


class _Ipv6Server(_Server):
    address_family = socket.AF_INET6


class _Handler(WSGIRequestHandler):
    timeout = IDLE_S

    def log_message(self, format: str, *args: object) -> None:  # noqa: A002 - inherited name
        """Suppress the access log, which would get a line for every scrape."""


class MetricsEndpoint(Collector):
    """Serves the metrics of the most recent status."""

    def __init__(self, feed: EventFeed, *, clock_s: Callable[[], float] = time.monotonic) -> None:
        self.registry = CollectorRegistry()
        self.registry.register(self)
        ProcessCollector(namespace="greedw", registry=self.registry)
        self._feed = feed
        self._clock_s = clock_s
        self._snapshot = MetricsSnapshot(at_s=clock_s())
        self._counted_sequence = feed.start_sequence
        self._events: Counter[str] = Counter()
        self._worker_losses = 0
        self._server: WSGIServer | None = None

    def update(self, status: DaemonStatus | None, tasks: int) -> None:
        """Publish the newest status, or None if there is none; it must not be mutated later.

        ``tasks`` is the number of tasks in the event loop.
        """
        for event in self._feed.after(self._counted_sequence, EVENTS_KEPT).events:
            self._counted_sequence = event.sequence
            self._events[event.severity] += 1
            self._worker_losses += event.event == WORKER_LOST
        self._snapshot = MetricsSnapshot(
            status, dict(self._events), self._worker_losses, tasks, self._clock_s()
        )

    async def open(self, host: str, port: int) -> Address:
        """Start serving and return the listening address.

        Raises:
            DaemonError: the address cannot be listened on.
        """
        # Use a thread: binding resolves the host name, which may be slow.
        server = await asyncio.to_thread(self._make_server, host, port)
        self._server = server
        # Poll for shutdown every 50 ms.
        serving = threading.Thread(
            target=server.serve_forever, args=(0.05,), name="metrics", daemon=True
        )
        serving.start()
        address = Address(host, server.server_port)
        log.info("metrics are served", url=f"http://{address}/metrics")
        return address

    async def close(self) -> None:
        """Stop serving."""
        server, self._server = self._server, None
        if server is not None:
            await asyncio.to_thread(server.shutdown)
            server.server_close()

    def collect(self) -> Iterable[Family]:
        """Yield all metrics; runs in the scrape's thread."""
        snapshot = self._snapshot
        yield GaugeMetricFamily(
            "greedw_status_age_seconds",
            "Age of the status behind the other metrics; over a few seconds means a stalled "
            "daemon.",
            value=self._clock_s() - snapshot.at_s,
        )
        info = GaugeMetricFamily("greedw_build_info", "Always 1.", labels=["version"])
        info.add_metric([version("greedw-p2p")], 1)
        yield info
        for metric in METRICS:
            make = CounterMetricFamily if metric.kind is MetricKind.COUNTER else GaugeMetricFamily
            family = make(metric.name, metric.help, labels=[metric.label] if metric.label else [])
            for label, value in metric.read(snapshot).items():
                family.add_metric([label] if metric.label else [], float(value))
            yield family

    def _make_server(self, host: str, port: int) -> WSGIServer:
        try:
            server = (_Ipv6Server if ":" in host else _Server)((host, port), _Handler)
        except OSError as error:
            failed = f"cannot serve metrics on {Address(host, port)}"
            if error.errno == errno.EADDRINUSE:
                raise port_in_use(failed, host, port, option="--metrics-listen") from error
            reason = (error.strerror or str(error)).lower()
            raise DaemonError(
                f"{failed}: {reason}",
                hint="choose another address: --metrics-listen HOST:PORT",
            ) from error
        server.set_app(self._respond)
        return server

    def _respond(self, _: WSGIEnvironment, start: StartResponse) -> Iterable[bytes]:
        """Respond to any request with the metrics, regardless of its path."""
        text = generate_latest(self.registry)
        start("200 OK", [("Content-Type", CONTENT_TYPE_LATEST)])
        return [text]
