"""A network testbed: one isolated namespace per node, connected by a bridge.

- The uplink is limited at the node's end of its veth pair, where a full queue blocks the sender as
  a real network card does. The downlink is limited at the bridge's end, where a full queue drops
  packets as a switch does.
- Traffic between two sites passes through a separate device with the bandwidth of the cut.
- With limits, a namespace sends packets of at most 15,000 bytes. Otherwise the queues would segment
  each 64 KiB packet into 45 frames, which costs more CPU than all the computation.
- Limits count whole Ethernet frames, so TCP's payload gets 0.956 of the bandwidth.

A network occupies a slot, and networks in different slots are independent. All created objects are
named ``gbed-...`` in slot 0, ``gbed1-...`` in slot 1, and so on.
"""

import contextlib
import fcntl
import json
import os
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Generator
from dataclasses import replace
from pathlib import Path
from typing import IO, Any, Final, Self

from greedw_daemon.system.cpu_group import V1_ROOT, V2_ROOT, CpuGroup
from network.commands import BedError, check_requirements, run
from network.delay import DelayLine
from network.topology import Node, Topology

PREFIX: Final = "gbed"
RUN_DIRECTORY: Final = Path("/run")
NET: Final = "198.18"
PACKET_BYTES_MAX: Final = 15_000
BURST_S: Final = 0.002
BURST_BYTES_MIN: Final = 16_000
"""Bursts are small relative to a gradient, but large enough that a late timer loses no bandwidth.
"""

DEVICE: Final = "eth0"
"""Name of the network interface in every node."""

_SET_HOSTNAME: Final = (
    'echo "$0" > /proc/sys/kernel/hostname && mount --bind "$1" /etc/hosts && shift && exec "$@"'
)


class Bed:
    """Namespaces, links and limits. The context manager removes them on any exit."""

    def __init__(self, topology: Topology, *, delay_s: float = 0.0, slot: int = 0) -> None:
        """Store the topology. ``delay_s`` adds a one-way delay between two sites."""
        self.topology = topology
        """The current topology, including changed limits."""
        self._slot = slot
        self._prefix = f"{PREFIX}{slot or ''}"
        self._sites = sorted({node.site for node in topology.nodes})
        self._delay_s = delay_s
        self._delay_line: DelayLine | None = None
        self._queues: dict[tuple[str, str], str] = {}
        self._groups = [CpuGroup(self._name(number)) for number in range(len(topology.nodes))]
        self._lock: IO[str] | None = None
        self._scratch: Path | None = None

    def __enter__(self) -> Self:
        """Create the network, after removing the leftovers of a killed run.

        Raises:
            BedError: privileges or tools are missing, or another network is up in this slot.
        """
        check_requirements()
        self._take_lock()
        try:
            _remove_all(self._prefix)
            self._make()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Kill the nodes' processes and remove the network, ignoring further signals."""
        with uninterrupted():
            if self._delay_line is not None:
                self._delay_line.close()
                self._delay_line = None
            _remove_all(self._prefix)
            if self._lock is not None:
                self._lock.close()
                self._lock = None

    @property
    def scratch(self) -> Path:
        """Temporary directory, removed with the network or at the start of the next run."""
        if self._scratch is None:
            self._scratch = Path(tempfile.mkdtemp(prefix=f"{self._prefix}-"))
        return self._scratch

    @property
    def node_count(self) -> int:
        """Number of nodes."""
        return len(self.topology.nodes)

    def host(self, number: int) -> str:
        """Return the address of a node."""
        return f"{NET}.{self._slot + 1}.{number + 1}"

    def command_prefix(self, number: int) -> list[str]:
        """Return the command prefix that executes a command inside a node."""
        name = self._name(number)
        # `ip netns exec` hides the cgroups, so a node could not start a process in another node.
        enter = ["nsenter", f"--net=/run/netns/{name}", "unshare", "--uts", "--mount"]
        return [
            *self._groups[number].command_prefix(),
            *enter,
            "sh",
            "-c",
            _SET_HOSTNAME,
            name,
            str(_hosts_file(self._prefix)),
        ]

    def pids(self) -> list[int]:
        """Return the ids of the processes in all nodes."""
        return [pid for group in self._groups for pid in group.pids()]

    def set_node(
        self,
        number: int,
        *,
        up_mbit: float | None = None,
        down_mbit: float | None = None,
        cores: float | None = None,
    ) -> None:
        """Change a node's limits at run time; 0 removes a limit."""
        nodes = list(self.topology.nodes)
        node = nodes[number]
        nodes[number] = node = Node(
            up_mbit=node.up_mbit if up_mbit is None else up_mbit,
            down_mbit=node.down_mbit if down_mbit is None else down_mbit,
            cores=node.cores if cores is None else cores,
            site=node.site,
        )
        self.topology = replace(self.topology, nodes=tuple(nodes))
        self._limit(number, node)

    def set_cut(self, one: str, other: str, mbit: float) -> None:
        """Change the bandwidth between two sites, in both directions."""
        assert self._delay_line is None, "the limit of a delay line is fixed"
        for direction in ((one, other), (other, one)):
            self._shape(self._queues[direction], mbit)
        cuts = {**self.topology.cuts, (one, other): mbit, (other, one): mbit}
        self.topology = replace(self.topology, cuts=cuts)

    def pull_cable(self, number: int) -> None:
        """Silently drop all packets from and to a node."""
        run("ip", "link", "set", self._cable(number), "down")

    def plug_cable(self, number: int) -> None:
        """Undo ``pull_cable``."""
        run("ip", "link", "set", self._cable(number), "up")

    # -- setup -----------------------------------------------------------------------------------

    def _name(self, number: int) -> str:
        return f"{self._prefix}-{number}"

    def _cable(self, number: int) -> str:
        return f"{self._prefix}-c{number}"

    def _take_lock(self) -> None:
        self._lock = (RUN_DIRECTORY / f"{self._prefix}.lock").open("w", encoding="ascii")
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            self._lock.close()
            raise BedError("another run has a network up; wait until it has finished") from error

    def _make(self) -> None:
        hosts = [f"{self.host(number)} {self._name(number)}\n" for number in range(self.node_count)]
        text = "127.0.0.1 localhost\n" + "".join(hosts)
        _hosts_file(self._prefix).write_text(text, encoding="ascii")
        for bridge in sorted({self._bridge_of(node) for node in self.topology.nodes}):
            run("ip", "link", "add", bridge, "type", "bridge")
            run("ip", "link", "set", bridge, "up")
        for number, node in enumerate(self.topology.nodes):
            self._make_node(number, node)
        if self._delay_s:
            self._make_delay_line()
        else:
            self._make_cuts()

    def _bridge_of(self, node: Node) -> str:
        """Return a node's bridge: a shared one, or one per site if there is a delay."""
        return f"{self._prefix}-b{self._sites.index(node.site) if self._delay_s else 0}"

    def _make_node(self, number: int, node: Node) -> None:
        name, cable = self._name(number), self._cable(number)
        run("ip", "netns", "add", name)
        peer = ["peer", "name", DEVICE, "netns", name]
        run("ip", "link", "add", cable, "type", "veth", *peer)
        run("ip", "link", "set", cable, "master", self._bridge_of(node), "up")
        run("ip", "-n", name, "address", "add", f"{self.host(number)}/24", "dev", DEVICE)
        for device in ("lo", DEVICE):
            run("ip", "-n", name, "link", "set", device, "up")
        if self.topology.is_shaped:
            most = ["gso_max_size", str(PACKET_BYTES_MAX)]
            run("ip", "-n", name, "link", "set", DEVICE, *most)
        control = self.topology.congestion_control
        write = f"echo {control} > /proc/sys/net/ipv4/tcp_congestion_control"
        run("nsenter", f"--net=/run/netns/{name}", "sh", "-c", write)
        self._groups[number].create()
        self._limit(number, node)

    def _limit(self, number: int, node: Node) -> None:
        self._shape(DEVICE, node.up_mbit, self._name(number))
        self._shape(self._cable(number), node.down_mbit)
        self._groups[number].limit(node.cores)

    def _shape(self, device: str, mbit: float, namespace: str = "") -> None:
        tc = ["tc", "-n", namespace] if namespace else ["tc"]
        if not mbit:
            if "tbf" in run(*tc, "qdisc", "show", "dev", device):
                run(*tc, "qdisc", "del", "dev", device, "root")
            return
        burst = max(BURST_BYTES_MIN, int(mbit * 1e6 / 8 * BURST_S))
        rate = ["rate", f"{mbit}mbit", "burst", str(burst)]
        queue = ["latency", f"{self.topology.queue_ms}ms"]
        run(*tc, "qdisc", "replace", "dev", device, "root", "handle", "1:", "tbf", *rate, *queue)

    def _make_cuts(self) -> None:
        for index, (direction, mbit) in enumerate(self.topology.cuts.items()):
            self._queues[direction] = device = f"{self._prefix}-i{index}"
            run("ip", "link", "add", device, "type", "ifb")
            run("ip", "link", "set", device, "up")
            self._shape(device, mbit)
            source, target = direction
            for number, node in enumerate(self.topology.nodes):
                if node.site == source:
                    self._redirect(device, number, target)

    def _redirect(self, device: str, number: int, target: str) -> None:
        """Redirect a node's traffic to another site through the device of the cut."""
        at = ["dev", self._cable(number)]
        if "ingress" not in run("tc", "qdisc", "show", *at):
            run("tc", "qdisc", "add", *at, "handle", "ffff:", "ingress")
        for other, node in enumerate(self.topology.nodes):
            if node.site == target:
                match = ["u32", "match", "ip", "dst", f"{self.host(other)}/32"]
                action = ["action", "mirred", "egress", "redirect", "dev", device]
                where = ["parent", "ffff:", "protocol", "ip"]
                run("tc", "filter", "add", *at, *where, *match, *action)

    def _make_delay_line(self) -> None:
        if len(self._sites) != 2:
            raise BedError(
                f"a delay needs a topology with exactly two sites, unlike {self.topology.name}"
            )
        one, other = self._sites
        ends = (f"{self._prefix}-t0", f"{self._prefix}-t1")
        mbit = self.topology.cuts.get((one, other), 0.0)
        # As in a router, a queue of one round trip lets a single Reno flow fill the link.
        queue_s = max(self.topology.queue_ms / 1000, 2 * self._delay_s)
        self._delay_line = DelayLine(ends, self._delay_s, mbit, queue_s)
        for index, end in enumerate(ends):
            run("ip", "link", "set", end, "master", f"{self._prefix}-b{index}", "up")


@contextlib.contextmanager
def uninterrupted() -> Generator[None]:
    """Ignore SIGINT and SIGTERM inside the block. Use only for work of bounded duration."""
    before = {
        number: signal.signal(number, signal.SIG_IGN) for number in (signal.SIGINT, signal.SIGTERM)
    }
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def prepare_process() -> None:
    """Make SIGTERM and SIGHUP exit through the cleanup handlers, as Ctrl-C does.

    Also remove host-specific OpenBLAS settings, so that they do not affect the measurements.
    """
    for name in ("OPENBLAS_CORETYPE", "OPENBLAS_L2_SIZE"):
        os.environ.pop(name, None)

    def end(number: int, _: object) -> None:
        sys.exit(128 + number)

    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, end)


def _hosts_file(prefix: str) -> Path:
    return RUN_DIRECTORY / f"{prefix}-hosts"


def _remove_all(prefix: str) -> None:
    """Remove all objects with a slot's prefix, including those of a killed run."""
    namespaces = [line.split()[0] for line in run("ip", "netns", "list").splitlines() if line]
    namespaces = [name for name in namespaces if name.startswith(f"{prefix}-")]
    groups = [path.name for parent in (V1_ROOT, V2_ROOT) for path in parent.glob(f"{prefix}-*")]
    for name in namespaces:
        for pid in run("ip", "netns", "pids", name).split():
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(pid), signal.SIGKILL)
    for name in sorted(set(groups)):
        CpuGroup(name).remove()
    links: list[dict[str, Any]] = json.loads(run("ip", "-json", "link"))
    for link in links:
        if str(link["ifname"]).startswith(f"{prefix}-"):
            with contextlib.suppress(BedError):  # already removed with its peer
                run("ip", "link", "del", str(link["ifname"]))
    for name in namespaces:
        _remove_namespace(name)
    _hosts_file(prefix).unlink(missing_ok=True)
    for path in Path(tempfile.gettempdir()).glob(f"{prefix}-*"):
        if path.lstat().st_uid == os.geteuid() and path.is_dir() and not path.is_symlink():
            shutil.rmtree(path, ignore_errors=True)


def _remove_namespace(name: str) -> None:
    deadline_s = time.monotonic() + 5.0
    while True:
        try:
            run("ip", "netns", "del", name)
        except BedError:
            if time.monotonic() > deadline_s:
                raise
            time.sleep(0.05)
        else:
            return
