"""sd_notify(3) messages to the service manager; disabled without NOTIFY_SOCKET."""

import contextlib
import os
import socket
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from greedw_p2p.cluster.node.status import NodeStatus

_STATUS_CHARS_MAX: Final = 200


class Notifier:
    """Reports the daemon's state to the service manager. Never fails or blocks."""

    def __init__(self, environment: Mapping[str, str] = os.environ) -> None:
        self._socket: socket.socket | None = None
        self._status = ""
        self.watchdog_s = _watchdog_s(environment)
        """The service manager's watchdog interval, or None if the watchdog is disabled."""
        target = environment.get("NOTIFY_SOCKET", "")
        if target.startswith(("/", "@")):
            with contextlib.suppress(OSError):
                self._socket = _connect(target)

    def ready(self) -> None:
        """Report that the daemon is ready."""
        self._send("READY=1")

    def stopping(self) -> None:
        """Report that the daemon is shutting down."""
        self._send("STOPPING=1")

    def extend_timeout(self, seconds: int) -> None:
        """Extend the start or stop timeout to ``seconds`` from now."""
        self._send(f"EXTEND_TIMEOUT_USEC={seconds * 1_000_000}")

    def feed_watchdog(self) -> None:
        """Feed the watchdog."""
        if self.watchdog_s is not None:
            self._send("WATCHDOG=1")

    def status(self, text: str) -> None:
        """Set the line that ``systemctl status`` shows; it is sent only when it changes."""
        line = " ".join(text.split())[:_STATUS_CHARS_MAX]
        if line != self._status:
            self._status = line
            self._send(f"STATUS={line}")

    def close(self) -> None:
        """Close the socket."""
        if self._socket is not None:
            self._socket.close()
            self._socket = None

    def _send(self, message: str) -> None:
        if self._socket is not None:
            # The socket is nonblocking, so a manager that does not read cannot stall the daemon.
            with contextlib.suppress(OSError):
                self._socket.send(message.encode())


def _connect(target: str) -> socket.socket:
    notify = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    try:
        notify.settimeout(0)
        # "@" stands for the zero byte of an abstract address.
        notify.connect("\0" + target[1:] if target.startswith("@") else target)
    except OSError:
        notify.close()
        raise
    return notify


def _watchdog_s(environment: Mapping[str, str]) -> float | None:
    """Return the watchdog interval if it is set and applies to this process."""
    interval_us = environment.get("WATCHDOG_USEC", "")
    process = environment.get("WATCHDOG_PID", "")
    if not interval_us.isdigit() or int(interval_us) == 0:
        return None
    if process and process != str(os.getpid()):
        return None
    return int(interval_us) / 1e6


def status_line(status: "NodeStatus") -> str:
    """Return a node's status as the line that the service manager shows."""
    alive = sum(1 for member in status.members if member.state == "alive")
    line = f"{status.state}, {alive} of {len(status.members)} members"
    if status.jobs:
        job = status.jobs[-1]
        line += f", {job.id} {job.state}, round {job.round} of {job.rounds}"
    return line
