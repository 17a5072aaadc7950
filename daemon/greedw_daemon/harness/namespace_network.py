"""A network of Linux network namespaces, one per daemon, on a bridge: real TCP over real links.

It needs root and the commands ``ip`` and ``tc``. Nothing of it reaches the machine's own network,
and all of it is named after one random tag, so that it is removed whole.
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
COMMAND_S: Final = 10.0
BURST_BYTES: Final = 16_000
QUEUE_MS: Final = 50


class NamespaceNetwork:
    """Namespaces for daemons by name; ``198.18.0.N`` is the address of the N-th."""

    def __init__(self, names: Iterable[str]) -> None:
        """Make namespaces and cables; ``close`` removes them.

        The daemons use plain TCP.

        Raises:
            DaemonError: this machine or user does not allow it.
        """
        self.tag = f"gw{uuid.uuid4().hex[:6]}"
        """How the name of everything that it makes begins."""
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
        """Return what a command begins with to run on the named machine."""
        return ["ip", "netns", "exec", self._namespace(name)]

    def before_start(self, daemon: DaemonProcess) -> None:
        """Let a daemon start in its namespace and listen there, whatever its address."""
        daemon.prefix = self.prefix_of(daemon.name)
        daemon.listen = f"0.0.0.0:{PORT}"
        daemon.options = list(self._options)

    def after_start(self, name: str, listening: Address) -> None:
        """Nothing to do: the address is the same in each life."""

    def host(self, name: str) -> str:
        """Return the first address of the named machine."""
        return f"198.18.0.{self._numbers[name]}"

    def limit_each(self, name: str, up_mbit: float, down_mbit: float) -> None:
        """Limit what the named daemon sends and what it receives; 0 lifts a limit."""
        _shape("eth0", up_mbit, "-n", self._namespace(name))
        _shape(self._cable(name), down_mbit)

    def close(self) -> None:
        """Remove everything; a daemon that still runs there goes on without a network."""
        for name in self._numbers:
            with contextlib.suppress(DaemonError):
                run_command("ip", "netns", "del", self._namespace(name))
            with contextlib.suppress(DaemonError):  # a namespace takes its cable along, but later
                run_command("ip", "link", "del", self._cable(name))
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
        namespace, cable = self._namespace(name), self._cable(name)
        run_command("ip", "netns", "add", namespace)
        peer = ["peer", "name", "eth0", "netns", namespace]
        run_command("ip", "link", "add", cable, "type", "veth", *peer)
        run_command("ip", "link", "set", cable, "master", self._bridges[0], "up")
        run_command("ip", "-n", namespace, "address", "add", f"{self.host(name)}/24", "dev", "eth0")
        for device in ("lo", "eth0"):
            run_command("ip", "-n", namespace, "link", "set", device, "up")

    def _namespace(self, name: str) -> str:
        return f"{self.tag}-{self._numbers[name]}"

    def _cable(self, name: str) -> str:
        return f"{self.tag}-c{self._numbers[name]}"


def _shape(device: str, mbit_per_s: float, *where: str) -> None:
    if not mbit_per_s:
        with contextlib.suppress(DaemonError):  # it has none
            run_command("tc", *where, "qdisc", "del", "dev", device, "root")
        return
    rate = ["rate", f"{mbit_per_s}mbit", "burst", str(BURST_BYTES)]
    queue = ["latency", f"{QUEUE_MS}ms"]
    run_command("tc", *where, "qdisc", "replace", "dev", device, "root", "tbf", *rate, *queue)


def run_command(*command: str) -> None:
    """Run ``ip`` or ``tc``; raise a DaemonError with its message if it fails."""
    try:
        done = subprocess.run(  # noqa: S603 - fixed commands, no shell
            command, capture_output=True, text=True, timeout=COMMAND_S, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise DaemonError(f"{' '.join(command)}: {error}") from error
    if done.returncode != 0:
        raise DaemonError(f"{' '.join(command)}: {done.stderr.strip()}")
