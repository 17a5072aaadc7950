"""Network namespaces with injected faults: partitions, bandwidth limits and address changes.

A partition moves the ends of the veth pairs to separate bridges, so packets are dropped silently,
as they are behind a dead switch.
"""

import os
import shutil
from collections.abc import Iterable

from greedw_daemon.harness.namespace_network import NamespaceNetwork, run_command
from greedw_p2p.errors import DaemonError


class FaultyNamespaces(NamespaceNetwork):
    """A namespace network with the fault methods of ``RelayNetwork``."""

    def __init__(self, names: Iterable[str], *, is_secured: bool = False) -> None:
        """Create the namespaces. The daemons use TLS if ``is_secured``, and plain TCP otherwise."""
        super().__init__(names)
        if is_secured:
            self._options.remove("--insecure")

    def readdress(self, name: str, number: int) -> None:
        """Change the named machine's address to 198.18.0.``number``, as DHCP might."""
        device = ["-n", self._namespace(name), "address"]
        run_command("ip", *device, "flush", "dev", "eth0")
        run_command("ip", *device, "add", f"198.18.0.{number}/24", "dev", "eth0")

    def partition(self, *groups: Iterable[str]) -> None:
        """Silently drop all traffic between the groups. Traffic within a group is unaffected."""
        for group in groups:
            bridge = self._add_bridge()
            for name in group:
                run_command("ip", "link", "set", self._veth(name), "master", bridge)

    def heal(self) -> None:
        """Remove all partitions. Bandwidth limits stay in place."""
        for name in self._numbers:
            run_command("ip", "link", "set", self._veth(name), "master", self._bridges[0])
        for bridge in self._bridges[1:]:
            run_command("ip", "link", "del", bridge)
        del self._bridges[1:]

    def limit(self, name: str, mbit_per_s: float) -> None:
        """Limit the named daemon's bandwidth in each direction; 0 removes the limit."""
        self.limit_bandwidth(name, mbit_per_s, mbit_per_s)


def namespaces_are_allowed() -> bool:
    """Return whether this user can create namespaces and shape traffic, by trying both."""
    if os.geteuid() != 0 or shutil.which("ip") is None or shutil.which("tc") is None:
        return False
    try:
        network = FaultyNamespaces(["probe"])
    except DaemonError:
        return False
    try:
        network.limit("probe", 10.0)
    except DaemonError:
        return False
    finally:
        network.close()
    return True
