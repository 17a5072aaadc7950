"""One Linux network namespace per daemon, connected by a bridge, with traffic shaping.

Requires root and the ``ip`` and ``tc`` commands. The network is isolated from the host's network.
All of its objects are named with one tag, so that they can be removed completely. The kernel lab,
the tests and the benchmarks all build their networks with this module.

The uplink is limited at the node's end of its veth pair, where a full queue blocks the sender as a
real network card does. The downlink is limited at the bridge's end, where a full queue drops
packets as a switch does.
"""

import contextlib
import subprocess
import uuid
from collections.abc import Iterable
from typing import Final

from greedw_daemon.harness.process import DaemonProcess
from greedw_p2p.config import Address
from greedw_p2p.errors import DaemonError

PORT: Final = 7946
COMMAND_TIMEOUT_S: Final = 10.0
DEVICE: Final = "eth0"
"""Name of the network interface in every namespace."""

BURST_S: Final = 0.002
BURST_BYTES_MIN: Final = 16_000
"""Bursts are small relative to a gradient, but so large that a late timer loses no bandwidth."""

QUEUE_MS: Final = 50
"""Capacity of each queue, as time. An empty queue adds no delay."""


class NamespaceNetwork:
    """A namespace for each named daemon. The N-th has the address ``198.18.0.N``."""

    def __init__(self, names: Iterable[str], *, tag: str = "") -> None:
        """Create the namespaces and veth pairs. ``close`` removes them.

        The daemons use plain TCP. The default tag is random.

        Raises:
            DaemonError: the machine lacks support or the user lacks permission.
        """
        self.tag = tag or f"gw{uuid.uuid4().hex[:6]}"
        """Name prefix of every namespace and device that this network creates."""
        self._numbers = {name: number for number, name in enumerate(names, 1)}
        self._options = ["--insecure"]
        self._bridges: list[str] = []
        try:
            self._add_bridge()
            for name in self._numbers:
                self._add_node(name)
        except DaemonError:
            self.close()
            raise

    def prefix_of(self, name: str) -> list[str]:
        """Return the command prefix that runs a command in the named machine's namespace."""
        return ["ip", "netns", "exec", self._namespace(name)]

    def before_start(self, daemon: DaemonProcess) -> None:
        """Configure a daemon to start in its namespace and listen on all addresses there."""
        daemon.prefix = self.prefix_of(daemon.name)
        daemon.listen = f"0.0.0.0:{PORT}"
        daemon.options = list(self._options)

    def after_start(self, name: str, listening: Address) -> None:
        """Do nothing, because a daemon keeps its address across restarts."""

    def host(self, name: str) -> str:
        """Return the named machine's initial address."""
        return f"198.18.0.{self._numbers[name]}"

    def limit_bandwidth(self, name: str, up_mbit: float, down_mbit: float) -> None:
        """Limit the named daemon's upload and download bandwidth; 0 removes a limit."""
        shape(DEVICE, up_mbit, "-n", self._namespace(name))
        shape(self._veth(name), down_mbit)

    def close(self) -> None:
        """Remove all namespaces and devices. A running daemon continues without a network."""
        for name in self._numbers:
            with contextlib.suppress(DaemonError):
                run_command("ip", "netns", "del", self._namespace(name))
            # Deleting a namespace also deletes its veth pair, but only asynchronously.
            with contextlib.suppress(DaemonError):
                run_command("ip", "link", "del", self._veth(name))
        for bridge in self._bridges:
            with contextlib.suppress(DaemonError):
                run_command("ip", "link", "del", bridge)
        self._bridges.clear()

    def _add_bridge(self) -> str:
        bridge = f"{self.tag}-b{len(self._bridges)}"
        run_command("ip", "link", "add", bridge, "type", "bridge")
        self._bridges.append(bridge)
        run_command("ip", "link", "set", bridge, "up")
        return bridge

    def _add_node(self, name: str) -> None:
        namespace, veth = self._namespace(name), self._veth(name)
        run_command("ip", "netns", "add", namespace)
        peer = ["peer", "name", DEVICE, "netns", namespace]
        run_command("ip", "link", "add", veth, "type", "veth", *peer)
        run_command("ip", "link", "set", veth, "master", self._bridges[0], "up")
        run_command("ip", "-n", namespace, "address", "add", f"{self.host(name)}/24", "dev", DEVICE)
        for device in ("lo", DEVICE):
            run_command("ip", "-n", namespace, "link", "set", device, "up")

    def _namespace(self, name: str) -> str:
        return f"{self.tag}-{self._numbers[name]}"

    def _veth(self, name: str) -> str:
        return f"{self.tag}-c{self._numbers[name]}"


def shape(device: str, mbit_per_s: float, *namespace_args: str) -> None:
    """Limit the bandwidth at which a device sends; 0 removes the limit."""
    if not mbit_per_s:
        with contextlib.suppress(DaemonError):  # the device may have no qdisc
            run_command("tc", *namespace_args, "qdisc", "del", "dev", device, "root")
        return
    burst_bytes = max(BURST_BYTES_MIN, int(mbit_per_s * 1e6 / 8 * BURST_S))
    rate = ["rate", f"{mbit_per_s}mbit", "burst", str(burst_bytes)]
    queue = ["latency", f"{QUEUE_MS}ms"]
    run_command(
        "tc", *namespace_args, "qdisc", "replace", "dev", device, "root", "tbf", *rate, *queue
    )


def run_command(*command: str) -> str:
    """Return a command's output, or raise DaemonError with its error output if it fails."""
    try:
        result = subprocess.run(  # noqa: S603 - fixed commands, no shell
            command, capture_output=True, text=True, timeout=COMMAND_TIMEOUT_S, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise DaemonError(f"{' '.join(command)}: {error}") from error
    if result.returncode != 0:
        raise DaemonError(f"{' '.join(command)}: {result.stderr.strip()}")
    return result.stdout
