"""The interface of a network between the daemons of a harness."""

from typing import Protocol

from greedw_daemon.harness.process import DaemonProcess
from greedw_p2p.config import Address


class DaemonNetwork(Protocol):
    """A network that connects daemons, identified by name."""

    def before_start(self, daemon: DaemonProcess) -> None:
        """Configure a daemon's listen and advertised addresses."""
        ...

    def after_start(self, name: str, listening: Address) -> None:
        """Record the address on which the named daemon listens since its latest start."""
        ...

    def close(self) -> None:
        """Shut down the network and release all of its resources."""
        ...
