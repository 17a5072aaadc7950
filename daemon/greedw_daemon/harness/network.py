"""What a network between the daemons of a harness can do, whatever it is made of."""

from typing import Protocol

from greedw_daemon.harness.process import DaemonProcess
from greedw_p2p.config import Address


class DaemonNetwork(Protocol):
    """Connects daemons by name."""

    def before_start(self, daemon: DaemonProcess) -> None:
        """Tell a daemon where to listen and what to advertise."""
        ...

    def after_start(self, name: str, listening: Address) -> None:
        """Take note of where the named daemon listens in this life."""
        ...

    def close(self) -> None:
        """End it, and leave nothing behind."""
        ...
