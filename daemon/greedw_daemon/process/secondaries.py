"""Supervision of the secondary nodes, one for each visible GPU after the first.

Rules:

1. They run while the primary node is in a cluster, and are restarted if they exit. The primary node
   certifies them, so they need no invitation.
2. They leave before the primary node, whose vote may be needed to remove them.
3. In an upgrade they exit after the agreed entry, and the upgraded primary node starts them again.
"""

import asyncio
import os
import signal
import sys
import time
from collections.abc import AsyncGenerator, Iterator, Mapping
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from greedw_daemon.cluster.setup import enroll_secondary
from greedw_daemon.cluster.state_dir import StateDir
from greedw_daemon.configuration.secondary_role import SecondaryRole, may_start_secondaries
from greedw_daemon.configuration.settings import Settings, all_settings
from greedw_daemon.configuration.sources import RawSetting
from greedw_daemon.process.secondary_process import SecondaryProcess
from greedw_daemon.process.shutdown import LEAVE_TIMEOUT_MAX_S, LEAVE_TIMEOUT_S, Shutdown
from greedw_daemon.system.gpus import ALL_GPUS, visible_gpus
from greedw_daemon.system.tasks import TaskSet
from greedw_p2p.cluster.node.status import HealthWarning
from greedw_p2p.config import Address, secondary_name
from greedw_p2p.errors import DaemonError, StateDirError

if TYPE_CHECKING:
    from greedw_daemon.runtime import NodeRuntime

CONNECT_S: Final = 60.0
"""Time after which the status reports a running secondary node that has not connected."""

_PORT_MAX: Final = 65_535


class Secondaries:
    """The secondary nodes of this daemon; none on a machine with at most one GPU."""

    def __init__(
        self,
        directory: StateDir,
        settings: Settings,
        raw_settings: Mapping[str, RawSetting | None],
        shutdown: Shutdown,
    ) -> None:
        self._directory, self._settings, self._shutdown = directory, settings, shutdown
        self._command = [sys.executable, "-P", "-m", "greedw_daemon", *_options(raw_settings)]
        self._processes: list[SecondaryProcess] = []
        self._missing_since_s: dict[str, float] = {}
        self._address: Address | None = None
        self._is_suspended = False
        self._tasks = TaskSet()

    def __len__(self) -> int:
        return len(self._processes)

    @property
    def names(self) -> tuple[str, ...]:
        """The nodes' names, whether or not they are running."""
        return tuple(process.name for process in self._processes)

    async def find_gpus(self) -> None:
        """Query the driver in a thread. Starting a worker later uses the cached answer."""
        gpus = await asyncio.to_thread(visible_gpus, os.environ)
        if self._settings.device in ALL_GPUS and may_start_secondaries():
            name = self._directory.identity.name
            self._processes = [
                SecondaryProcess(number, secondary_name(name, number), gpu)
                for number, gpu in enumerate(gpus[1:], start=1)
            ]

    def supervise(self, runtime: "NodeRuntime", bound: Address) -> None:
        """Start the nodes that are not running. ``bound`` is the primary node's listen address."""
        if not self._processes or self._tasks or not self._should_run():
            return
        try:
            runtime.removals.check_not_evicted()
        except DaemonError:
            self._send(signal.SIGKILL)
            return
        if self._address != runtime.member.address:  # they know only the old address
            self._address = runtime.member.address
            self._send(signal.SIGKILL)
        connected = {member.name for member in runtime.contacts()}
        for process in self._processes:
            if process.name in connected:
                process.failure = ""
                self._missing_since_s.pop(process.name, None)
            else:
                self._missing_since_s.setdefault(process.name, time.monotonic())
            if process.should_start():
                self._tasks.start(self._start(process, runtime, bound), f"start {process.name}")

    def reload(self) -> None:
        """Make the nodes read the settings and the permissions again."""
        self._send(signal.SIGHUP)

    @asynccontextmanager
    async def stopped(self) -> AsyncGenerator[None]:
        """Stop the nodes for the duration of this context."""
        self._is_suspended = True
        try:
            await self.stop()
            yield
        finally:
            self._is_suspended = False

    async def stop(self) -> None:
        """Stop the nodes after the current round, or at once if the shutdown is forced."""
        await self._tasks.finish()
        await asyncio.gather(*map(self._stop, self._processes))
        self._missing_since_s.clear()

    def health_warnings(self) -> Iterator[HealthWarning]:
        """Yield a warning for each GPU whose node has failed or does not connect."""
        now_s = time.monotonic()
        for process in self._processes:
            since_s = self._missing_since_s.get(process.name)
            if since_s is not None and (process.failure or now_s - since_s > CONNECT_S):
                reason = process.failure or f"it is not connected to {self._address}"
                yield HealthWarning(
                    "gpu",
                    f"{process.name} (GPU {process.gpu}) does not train: {reason}",
                    "see greedw logs; to leave the GPU out, omit it from CUDA_VISIBLE_DEVICES",
                )

    def _should_run(self) -> bool:
        return not self._is_suspended and not self._shutdown.is_requested

    def _send(self, number: signal.Signals) -> None:
        for process in self._processes:
            process.send(number)

    async def _start(
        self, process: SecondaryProcess, runtime: "NodeRuntime", bound: Address
    ) -> None:
        record = replace(
            runtime.record, lineage=runtime.lineage, founder=False, contacts=runtime.contacts()
        )
        try:
            await asyncio.to_thread(enroll_secondary, self._directory, process.number, record)
            if self._should_run():
                process.start(self._command, self._role(process, bound, runtime.member.address))
        except (StateDirError, OSError) as error:
            process.back_off(str(error))

    def _role(self, process: SecondaryProcess, bound: Address, public: Address) -> SecondaryRole:
        def port_after(port: int) -> int:
            return port + process.number if 0 < port <= _PORT_MAX - process.number else 0

        forwarded_port = 0 if public.port == bound.port else port_after(public.port)
        return SecondaryRole(
            primary_pid=os.getpid(),
            number=process.number,
            nodes=1 + len(self),
            name=process.name,
            host=bound.host,
            port=port_after(self._settings.listen[1]),
            advertise=self._settings.advertise and str(Address(public.host, forwarded_port)),
        )

    async def _stop(self, process: SecondaryProcess) -> None:
        forced = self._shutdown.forced
        if self._shutdown.restarts:
            await process.wait(LEAVE_TIMEOUT_S, forced)
        process.send(signal.SIGTERM)
        await process.wait(LEAVE_TIMEOUT_MAX_S, forced)
        process.send(signal.SIGKILL)
        await process.wait(LEAVE_TIMEOUT_S)


def _options(raw_settings: Mapping[str, RawSetting | None]) -> Iterator[str]:
    """Yield this daemon's command-line options."""
    for name, raw in raw_settings.items():
        if raw is not None and raw.origin == f"--{name}":
            yield f"--{name}={raw.text}" if all_settings()[name].metavar else f"--{name}"
