"""Describes a node's device, and queries the driver of its GPU in a thread."""

import asyncio
import os
from collections.abc import Callable, Iterator
from typing import Final

import psutil
from msgspec.structs import replace

from greedw_daemon.system.cgroup_limits import processors
from greedw_daemon.system.clock import monotonic_us
from greedw_daemon.system.gpu_reading import read_gpu
from greedw_daemon.system.gpus import installed_gpus, uses_gpu
from greedw_daemon.system.nvidia import has_nvidia_smi
from greedw_daemon.system.suspend import ADVICE, REFUSAL
from greedw_daemon.system.tasks import TaskSet
from greedw_daemon.whole_runs.host.suspend_check import SuspendCheck
from greedw_p2p.cluster.whole_runs.gpu_watch import GpuReading, GpuWatch
from greedw_p2p.cluster.whole_runs.records import GIB, HostDevice, as_device_name

_START_WAIT_S: Final = 0.15
"""Time for which a start waits for a new reading. A slower driver's previous one applies."""

_POLL_TIMEOUT_S: Final = 10.0
"""The daemon's exit waits for the query's thread."""


class HostDeviceMonitor:
    """The device of one node. At most one query runs at a time, even if the driver hangs."""

    def __init__(self, wake: Callable[[], None]) -> None:
        self._wake = wake
        self._hardware = HostDevice()
        self._watch = GpuWatch()
        self._polled_device: str | None = None
        self._queries = TaskSet()
        self._suspend = SuspendCheck(wake)

    @property
    def device(self) -> HostDevice:
        """The hardware, with the newest usage of its GPU."""
        is_polled = self._polled_device is not None
        return replace(
            self._hardware,
            usage=self._watch.usage,
            is_outdated=is_polled and self._watch.is_outdated(monotonic_us()),
            suspend_remedy=self._suspend.remedy,
        )

    @property
    def delays_starts(self) -> bool:
        """Whether the GPU has just been found full."""
        return self._watch.delays_starts(monotonic_us())

    def warnings(self) -> Iterator[str]:
        """Yield the warnings for a run, worded to follow the machine's name."""
        if occupation := self.device.occupation:
            yield f"{occupation}, so the run may lack memory"
        if self._suspend.remedy:
            yield f"{REFUSAL}. {ADVICE}: {self._suspend.remedy}"

    def request_reading(self) -> None:
        """Let the next ``refresh`` replace an old reading."""
        self._watch.note_request(monotonic_us())

    async def detect(self, device: str, *, is_used: bool) -> None:
        """Find the hardware for the setting ``device``."""
        self._hardware = await asyncio.to_thread(_hardware, device)
        if self._hardware.has_gpu and has_nvidia_smi():
            self._polled_device = device
            now_us = monotonic_us()
            if is_used:
                self._watch.note_own_use(now_us)
            self._record(await asyncio.to_thread(read_gpu, device, os.environ), now_us)

    async def refresh(self, *, is_used: bool, has_ready_run: bool) -> None:
        """Start a query if one is due. ``is_used`` says whether greedw may have memory there."""
        await self._suspend.refresh(is_working=is_used or has_ready_run)
        now_us = monotonic_us()
        if is_used:
            self._watch.note_own_use(now_us)
        if has_ready_run:  # its origin may be asleep
            self._watch.note_request(now_us)
        if self._polled_device is None or self._queries:
            return
        is_starting = has_ready_run and not is_used
        if self._watch.is_query_due(now_us, has_ready_run=is_starting):
            query = self._queries.start(self._query(self._polled_device, now_us), "query the GPU")
            if is_starting:
                await asyncio.wait([query], timeout=_START_WAIT_S)

    async def close(self) -> None:
        """Abandon the current query."""
        await self._queries.close()
        await self._suspend.close()

    async def _query(self, device: str, queried_us: int) -> None:
        reading = await asyncio.to_thread(read_gpu, device, os.environ, _POLL_TIMEOUT_S)
        self._record(reading, queried_us)
        self._wake()

    def _record(self, reading: GpuReading | None, queried_us: int) -> None:
        self._watch.record(reading, queried_us=queried_us, now_us=monotonic_us())
        if reading is not None:
            name = as_device_name(reading.name)
            memory = _rounded(reading.total_bytes)
            self._hardware = replace(self._hardware, name=name, memory_bytes=memory)


def _hardware(device: str) -> HostDevice:
    has_gpu = uses_gpu(device, os.environ)
    memory = 0 if has_gpu else _rounded(psutil.virtual_memory().total)
    return HostDevice(has_gpu, memory, processors(), installed_gpus() > 1)


def _rounded(memory_bytes: int) -> int:
    """Equal machines differ by a few pages, which must not decide between them."""
    return round(memory_bytes / GIB) * GIB
