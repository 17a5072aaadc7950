"""Facts about the previous run of the daemon: its ports, and whether it ended for an upgrade.

The facts come from the event log, which version 0.2.0 also writes, so they are available directly
after an upgrade from that version. They are only hints: the daemon also starts without them.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final

from greedw_daemon.cluster.state_dir import StateDir
from greedw_daemon.events.feed import EventFeed
from greedw_daemon.system.log_setup import get_logger
from greedw_p2p.config import Address
from greedw_p2p.errors import ConfigError, DaemonError

STARTED_EVENT: Final = "daemon started"
RESTART_EVENT: Final = "daemon restarts"

_PORT_MAX: Final = 65_535

log = get_logger()


@dataclass(frozen=True, slots=True)
class PreviousRun:
    """Facts about the previous daemon run in this state directory. An unknown port is 0."""

    port: int
    metrics_port: int
    ended_for_upgrade: bool


def previous_run(feed: EventFeed, directory: StateDir) -> PreviousRun:
    """Read the previous run from the feed, before this process records its own start.

    Raises:
        StateDirError: the directory cannot be read, or is damaged.
    """
    lifecycle_events = [
        event for event in feed.newest_first() if event.event in {STARTED_EVENT, RESTART_EVENT}
    ]
    with_ports = [event.fields for event in lifecycle_events if "listening" in event.fields]
    fields = with_ports[0] if with_ports else {}
    return PreviousRun(
        port=_port_in(fields.get("listening")) or _port_in_config(directory),
        metrics_port=_port_in(fields.get("metrics")),
        ended_for_upgrade=bool(lifecycle_events) and lifecycle_events[0].event == RESTART_EVENT,
    )


async def listen_on_previous_port(
    listen: Callable[[str, int], Awaitable[Address]], endpoint: tuple[str, int], previous_port: int
) -> Address:
    """Listen at a host and port. Port 0 means the previous port if free, else any port.

    Peers know only the previous port. If all members restarted on new ports, no member could dial
    another.

    Raises:
        ConfigError, DaemonError: the address cannot be listened on.
    """
    host, port = endpoint
    if port == 0 and previous_port:
        try:
            return await listen(host, previous_port)
        except (ConfigError, DaemonError) as error:
            log.warning("previous port not available", reason=str(error))
    return await listen(host, port)


def _port_in(address: object) -> int:
    text = str(address).rpartition(":")[2]
    return int(text) if text.isdecimal() and int(text) <= _PORT_MAX else 0


def _port_in_config(directory: StateDir) -> int:
    """Return this node's port in the config, in case the event log lacks the last start."""
    durable = directory.consensus_state()
    config = None if durable is None else durable.config
    member = None if config is None else config.find(directory.identity.node)
    return 0 if member is None else member.address.port
