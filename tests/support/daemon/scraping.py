"""Publishes statuses on the metrics endpoint, and scrapes them."""

import asyncio
import urllib.request
from collections.abc import Mapping
from typing import Any

import msgspec
from prometheus_client.metrics_core import Metric as Family
from prometheus_client.parser import text_string_to_metric_families

from greedw_daemon.events.feed import EventFeed
from greedw_daemon.history.totals import RoundTotals
from greedw_daemon.monitoring.endpoint import MetricsEndpoint
from tests.support.statuses import status_with

Values = dict[str, dict[str, float]]
STATUS: Mapping[str, Any] = {
    "state": "frozen",
    "quorum": 2,
    "members": [
        {"state": "alive", "is_self": True, "is_leader": True},
        {"state": "failed", "is_self": False, "is_leader": False},
        {"state": "failed", "is_self": False, "is_leader": False},
    ],
    "jobs": [
        {
            "state": "waiting",
            "round": 7,
            "rounds": 320,
            "loss": 0.25,
            "accuracy": None,
            "metrics": {},
        }
    ],
    "checkpoint": {"job": "mnist-2nn-3f09ac", "round": 5, "age_ms": 1500, "error": "disk full"},
    "totals": msgspec.to_builtins(RoundTotals(7, 1792, 3_000_000, 5_000_000, 1_000_000, 4096)),
}


class Clock:
    now_s = 100.0

    def __call__(self) -> float:
        return self.now_s


def scrape(*statuses: Mapping[str, Any] | None, feed: EventFeed | None = None) -> list[Family]:
    """Publish the statuses in order, and then scrape the endpoint over HTTP."""

    async def main() -> str:
        clock = Clock()
        endpoint = MetricsEndpoint(feed or EventFeed(), clock_s=clock)
        address = await endpoint.open("127.0.0.1", 0)
        try:
            for status in statuses:
                endpoint.update(None if status is None else status_with(**status), 12)
            clock.now_s += 4.0
            return await asyncio.to_thread(_read, f"http://{address}/metrics")
        finally:
            await endpoint.close()

    return list(text_string_to_metric_families(asyncio.run(main())))


def _read(url: str) -> str:
    with urllib.request.urlopen(url, timeout=30) as answer:  # noqa: S310 - the test's own endpoint
        text: str = answer.read().decode()
        return text


def values_of(families: list[Family]) -> Values:
    """Return the sample values by metric name and then by label value."""
    found: Values = {}
    for family in families:
        for sample in family.samples:
            found.setdefault(sample.name, {})["".join(sample.labels.values())] = sample.value
    return found
