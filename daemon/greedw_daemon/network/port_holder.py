"""Identify the process that holds a TCP port, as far as this user's permissions allow."""

import ipaddress
from typing import Final

import psutil

from greedw_p2p.errors import DaemonError

_DAEMON_MODULE: Final = "greedw_daemon"


def port_in_use(operation: str, host: str, port: int, *, option: str) -> DaemonError:
    """Return an error that reports a port in use and the process that holds it.

    Args:
        operation: the operation that failed, including the address.
        host: the host to listen on.
        port: the port to listen on.
        option: the option that selects a different port.
    """
    holder = _holder_of(host, port)
    find_hint = "" if holder else f"find the process as root: ss -ltnp 'sport = :{port}'; "
    return DaemonError(
        f"{operation}: the port is in use by {holder or 'a process of another user'}",
        hint=f"{find_hint}stop it, or choose another port: {option}",
    )


def _holder_of(host: str, port: int) -> str | None:
    """Return the name and pid of the listening process, or None if it is not visible."""
    try:
        for connection in psutil.net_connections("tcp"):
            bound = connection.laddr
            if connection.status != psutil.CONN_LISTEN or not connection.pid or not bound:
                continue
            if bound.port == port and _overlap(bound.ip, host):
                return f"{_name_of(psutil.Process(connection.pid))} (process {connection.pid})"
    except (psutil.Error, OSError):
        pass  # the process has just exited, or this user cannot read /proc
    return None


def _overlap(one: str, other: str) -> bool:
    """Return whether binding the same port on both hosts would conflict."""
    both = ipaddress.ip_address(one), ipaddress.ip_address(other)
    return both[0] == both[1] or any(host.is_unspecified for host in both)


def _name_of(process: psutil.Process) -> str:
    """Return a process's name; "greedwd" for a daemon, whose process name may be "python"."""
    is_daemon = any(_DAEMON_MODULE in argument for argument in process.cmdline()[:4])
    return "greedwd" if is_daemon else process.name()
