"""Wait at startup until the machine has the daemon's address, and report what is missing.

A machine starts its services before DHCP, Wi-Fi or a VPN is up. Exiting with a configuration error
would stop the service permanently, and restarting it every few seconds would leave ``greedw``
commands without a daemon to answer them.
"""

import asyncio
import os
from collections.abc import Callable, Mapping
from importlib.metadata import version
from ipaddress import ip_address
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from greedw_daemon.cluster.state_dir import StateDir
from greedw_daemon.configuration.settings import Settings
from greedw_daemon.configuration.sources import RawSetting, describe_settings
from greedw_daemon.control import calls
from greedw_daemon.control.call import EmptyReply, reply_json
from greedw_daemon.control.diagnostic_calls import BottleneckReply, FindBottleneck
from greedw_daemon.control.server import ControlServer
from greedw_daemon.control.status import DaemonStatus
from greedw_daemon.history.job_history import JobHistoryStore
from greedw_daemon.network.addresses import is_local_address, missing_address
from greedw_daemon.network.link_state import link_warnings
from greedw_daemon.network.listener import check_port
from greedw_daemon.process.reloading import reload
from greedw_daemon.process.shutdown import Shutdown
from greedw_daemon.process.unprepared import unprepared_status
from greedw_daemon.system.log_setup import get_logger
from greedw_daemon.system.notify import Notifier
from greedw_daemon.upgrading.installation import installation_of_process
from greedw_p2p.cluster.node.status import HealthWarning, NodeState, NodeStatus
from greedw_p2p.config import Address
from greedw_p2p.errors import DaemonError, Exit

POLL_INTERVAL_S: Final = 0.5
_REPLY_DELAY_S: Final = 0.1


log = get_logger()


def address_warning(settings: Settings) -> HealthWarning | None:
    """Return a health warning if this machine lacks an address that the settings need."""
    endpoints = [("listen", settings.listen, settings.advertise)]
    if settings.metrics_listen is not None:
        endpoints.append(("metrics-listen", settings.metrics_listen, ""))
    for name, endpoint, advertise in endpoints:
        if missing := missing_address(endpoint, advertise):
            other = (
                "set advertise to the address that peers should dial, and restart greedwd"
                if ip_address(endpoint[0]).is_unspecified
                else (
                    f"change {name} (greedw config show --origin shows where it is set) and "
                    "restart greedwd. The address of a router that forwards to this machine "
                    "belongs in advertise"
                )
            )
            return HealthWarning(
                "address", missing, f"connect this machine to the network; or {other}"
            )
    return None


def connection_warnings(status: NodeStatus, settings: Settings) -> tuple[HealthWarning, ...]:
    """Return health warnings about this machine's link state or a missing address.

    ``status`` is this node's status; its member list shows whether any member is unreachable.
    """
    host = status.address.rpartition(":")[0].strip("[]")
    # An advertised address may belong to a port-forwarding router and not to any local interface.
    may_be_lost = settings.advertise is None or is_local_address(host)
    found = tuple(link_warnings(host, status.members)) if may_be_lost else ()
    missing = None if found else address_warning(settings)
    return found if missing is None else (missing,)


class AddressWaiter:
    """Answers control calls in place of the daemon until its address is available."""

    def __init__(
        self,
        settings: Settings,
        origins: Mapping[str, RawSetting | None],
        directory: StateDir,
        notifier: Notifier,
        read_settings: Callable[[], Settings],
    ) -> None:
        """Take the same arguments that the daemon will receive."""
        self.settings = settings
        """The current settings, which may be reloaded during the wait."""

        self._origins = origins
        self._directory = directory
        self._notifier = notifier
        self._read_settings = read_settings
        self._shutdown = Shutdown()

    async def wait(self) -> bool:
        """Wait until the address is available; return False if a shutdown is requested first.

        Raises:
            ConfigError, DaemonError: the daemon could not listen even with the address.
        """
        warning = address_warning(self.settings)
        if warning is None:
            return True
        if is_local_address(self.settings.listen[0]):  # 0.0.0.0 can always be bound
            check_port(*self.settings.listen)
        # The daemon installs its own signal handlers after the wait.
        self._shutdown.watch_signals(self._reload, runs_rounds=False)
        control = ControlServer(self._directory.path, self._call)
        await control.open()
        # Report readiness before waiting, because the machine's boot waits for this service.
        self._notifier.ready()
        log.warning("waiting for an address", reason=warning.text, hint=warning.advice)
        try:
            while warning is not None and not self._shutdown.requested.is_set():
                self._notifier.feed_watchdog()
                self._notifier.status(f"waiting for an address: {warning.text}")
                await self._pause()
                warning = address_warning(self.settings)
        finally:
            await control.close()
        if not self._shutdown.requested.is_set():
            log.info("the address is there")
            return True
        self._notifier.stopping()
        log.info("daemon stopped", reason="as asked")
        return False

    async def _pause(self) -> None:
        try:
            async with asyncio.timeout(POLL_INTERVAL_S):
                await self._shutdown.requested.wait()
        except TimeoutError:
            pass

    def _reload(self) -> None:
        name = self._directory.identity.name
        self.settings = reload(self.settings, self._read_settings, name)

    async def _call(self, name: str, _arguments: dict[str, Any]) -> dict[str, Any]:
        reply: msgspec.Struct
        match name:
            case calls.GetStatus.NAME:
                reply = self._status()
            case calls.GetJobs.NAME:
                reply = calls.JobsReply(self._status().jobs)
            case FindBottleneck.NAME:
                reply = BottleneckReply(None)
            case calls.GetSettings.NAME:
                reply = calls.SettingsReply(describe_settings(self._origins))
            case calls.ShutDown.NAME:
                # Delay the shutdown, because it closes the connection that carries the reply.
                asyncio.get_running_loop().call_later(_REPLY_DELAY_S, self._shutdown.requested.set)
                reply = EmptyReply()
            case _:
                warning = address_warning(self.settings)
                missing = "it has just become available" if warning is None else warning.text
                raise DaemonError(
                    f"the daemon is still waiting for an address: {missing}",
                    hint="try again in a moment" if warning is None else warning.advice,
                    exit_code=Exit.UNREACHABLE,
                )
        return reply_json(reply)

    def _status(self) -> DaemonStatus:
        """Return the status of a node that is currently not a member or is in no cluster."""
        record = self._directory.cluster()
        address = str(Address(*self.settings.listen))
        status = unprepared_status(
            self._directory.identity, address, JobHistoryStore(self._directory)
        )
        if record is not None:
            pause = "this machine is waiting for its address"
            status = replace(status, state=NodeState.JOINING, cluster=record.name, pause=pause)
        return replace(
            status,
            health_warnings=connection_warnings(status, self.settings),
            pid=os.getpid(),
            version=version("greedw-p2p"),
            build=installation_of_process().running,
            listening=address,
            insecure=self.settings.insecure,
            has_cluster=record is not None,
        )
