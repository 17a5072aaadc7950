"""Asks hosts for current readings of their GPUs, because an idle host makes none."""

import asyncio
import time
from collections.abc import Callable, Iterable
from typing import Final

from greedw_p2p.cluster.whole_runs.placement import KnownHosts, allowed_hosts
from greedw_p2p.cluster.whole_runs.records import GpuRequest
from greedw_p2p.cluster.whole_runs.sent_run import HostChoice, SentPhase, SentRun
from greedw_p2p.ids import NodeId

_REPEAT_S: Final = 1.0
_POLL_S: Final = 0.02

_ANSWER_S: Final = 2.0
"""Time for which a command waits for a reading. A slower driver's previous one applies."""

_PAUSE_S: Final = 5.0
"""A request after such a pause begins a new series. Only the start of a series waits."""


class GpuRequests:
    """The requests of one node. ``hosts`` returns the newest reports."""

    def __init__(
        self, hosts: Callable[[], KnownHosts], send: Callable[[NodeId, GpuRequest], None]
    ) -> None:
        self._hosts = hosts
        self._send = send
        self._sent_s: dict[NodeId, float] = {}
        self._deadlines_s: dict[NodeId, float] = {}

    def ask_for_waiting(self, runs: Iterable[SentRun]) -> None:
        """Ask the hosts that a waiting run may get. The caller repeats this."""
        for choice in {run.choice for run in runs if run.phase <= SentPhase.QUEUED}:
            self._ask(allowed_hosts(choice, self._hosts()))

    async def refresh(self, choice: HostChoice | None = None) -> None:
        """Ask the hosts of a choice, or else all hosts, and wait briefly for their readings."""
        hosts = self._hosts()
        asked = self._ask(hosts if choice is None else allowed_hosts(choice, hosts))
        while self._awaits(asked):  # noqa: ASYNC110 - any step of the service may bring a report
            await asyncio.sleep(_POLL_S)

    def _ask(self, nodes: Iterable[NodeId]) -> list[NodeId]:
        hosts, now_s = self._hosts(), time.monotonic()
        asked = [node for node in nodes if hosts[node].report.device.has_gpu]
        for node in asked:
            age_s = now_s - self._sent_s.get(node, now_s - 2 * _PAUSE_S)
            if age_s >= _PAUSE_S:
                self._deadlines_s[node] = now_s + _ANSWER_S
            if age_s >= _REPEAT_S:
                self._sent_s[node] = now_s
                self._send(node, GpuRequest())
        return asked

    def _awaits(self, nodes: Iterable[NodeId]) -> bool:
        hosts, now_s = self._hosts(), time.monotonic()
        timely = (node for node in nodes if node in hosts and now_s < self._deadlines_s[node])
        return any(hosts[node].report.device.is_outdated for node in timely)
