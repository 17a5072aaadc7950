"""A network testbed: a ``NamespaceNetwork`` with sites, host names and CPU limits.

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
from typing import Any, Final, Self

from greedw_daemon.harness.namespace_network import (
    DEVICE,
    QUEUE_MS,
    NamespaceNetwork,
    run_command,
    shape,
)
from greedw_daemon.system.cpu_group import V1_ROOT, V2_ROOT, CpuGroup
from greedw_p2p.errors import DaemonError
from network.delay import DelayLine
from network.topology import Node, Topology

PREFIX: Final = "gbed"
RUN_DIRECTORY: Final = Path("/run")
PACKET_BYTES_MAX: Final = 15_000
KILL_S: Final = 30.0
NEEDED: Final = {
    "ip": "iproute2",
    "tc": "iproute2",
    "nsenter": "util-linux",
    "unshare": "util-linux",
    "mount": "mount",
}
"""Required commands and their Debian packages."""

_USE_RENO: Final = "echo reno > /proc/sys/net/ipv4/tcp_congestion_control"
_SET_HOSTNAME: Final = (
    'echo "$0" > /proc/sys/kernel/hostname && mount --bind "$1" /etc/hosts && shift && exec "$@"'
)


class Bed(NamespaceNetwork):
    """A topology's network, with nodes numbered from 0. The context manager removes it."""

    def __init__(self, topology: Topology, *, delay_s: float = 0.0, slot: int = 0) -> None:
        """Create the network, after removing the leftovers of a killed run.

        ``delay_s`` adds a one-way delay between two sites.

        Raises:
            DaemonError: privileges or tools are missing, or another network is up in this slot.
        """
        check_requirements()
        self.topology = topology
        """The current topology, including changed limits."""
        self.tag = f"{PREFIX}{slot or ''}"
        self._names = [f"{self.tag}-{number}" for number in range(self.node_count)]
        self._groups = [CpuGroup(name) for name in self._names]
        self._delay_line: DelayLine | None = None
        self._queues: dict[tuple[str, str], str] = {}
        self._scratch: Path | None = None
        self._take_lock()
        try:
            _remove_all(self.tag)
            super().__init__(self._names, tag=self.tag)
            self._configure_nodes()
            if delay_s:
                self._make_delay_line(delay_s)
            else:
                self._make_cuts()
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Kill the nodes' processes and remove the network, ignoring further signals."""
        with uninterrupted():
            if self._delay_line is not None:
                self._delay_line.close()
                self._delay_line = None
            if not self._lock.closed:  # otherwise, the slot may belong to another run
                _remove_all(self.tag)
                self._lock.close()

    @property
    def scratch(self) -> Path:
        """Temporary directory, removed with the network or at the start of the next run."""
        if self._scratch is None:
            self._scratch = Path(tempfile.mkdtemp(prefix=f"{self.tag}-"))
        return self._scratch

    @property
    def node_count(self) -> int:
        """Number of nodes."""
        return len(self.topology.nodes)

    def address(self, number: int) -> str:
        """Return the address of a node."""
        return self.host(self._names[number])

    def command_prefix(self, number: int) -> list[str]:
        """Return the command prefix that executes a command inside a node."""
        name = self._names[number]
        enter = [*self._enter(name), "unshare", "--uts", "--mount"]
        return [
            *self._groups[number].command_prefix(),
            *enter,
            "sh",
            "-c",
            _SET_HOSTNAME,
            name,
            str(_hosts_file(self.tag)),
        ]

    def pids(self) -> list[int]:
        """Return the ids of the processes in all nodes."""
        return [pid for group in self._groups for pid in group.pids()]

    def kill(self, number: int) -> None:
        """Kill all processes of a node. Its link stays up, so their connections are reset.

        Raises:
            DaemonError: a process has not exited.
        """
        deadline_s = time.monotonic() + KILL_S
        while pids := self._groups[number].pids():
            if time.monotonic() > deadline_s:
                raise DaemonError(f"the processes {pids} of node {number} have survived SIGKILL")
            # All stop first, so that none can react to the death of another.
            for each in (signal.SIGSTOP, signal.SIGKILL):
                for pid in pids:
                    with contextlib.suppress(ProcessLookupError):
                        os.kill(pid, each)
            time.sleep(0.05)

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
            shape(self._queues[direction], mbit)
        cuts = {**self.topology.cuts, (one, other): mbit, (other, one): mbit}
        self.topology = replace(self.topology, cuts=cuts)

    # -- setup -----------------------------------------------------------------------------------

    def _take_lock(self) -> None:
        self._lock = (RUN_DIRECTORY / f"{self.tag}.lock").open("w", encoding="ascii")
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            self._lock.close()
            raise DaemonError("another run has a network up; wait until it has finished") from error

    def _enter(self, name: str) -> list[str]:
        # `ip netns exec` hides the cgroups, so a node could not start a process in another node.
        return ["nsenter", f"--net=/run/netns/{self._namespace(name)}"]

    def _configure_nodes(self) -> None:
        hosts = "".join(f"{self.host(name)} {name}\n" for name in self._names)
        _hosts_file(self.tag).write_text(f"127.0.0.1 localhost\n{hosts}", encoding="ascii")
        for number, node in enumerate(self.topology.nodes):
            enter = self._enter(self._names[number])
            if self.topology.is_shaped:
                run_command(
                    *enter, "ip", "link", "set", DEVICE, "gso_max_size", str(PACKET_BYTES_MAX)
                )
            run_command(*enter, "sh", "-c", _USE_RENO)
            self._groups[number].create()
            self._limit(number, node)

    def _limit(self, number: int, node: Node) -> None:
        self.limit_bandwidth(self._names[number], node.up_mbit, node.down_mbit)
        self._groups[number].limit(node.cores)

    def _make_cuts(self) -> None:
        for index, (direction, mbit) in enumerate(self.topology.cuts.items()):
            self._queues[direction] = device = f"{self.tag}-i{index}"
            run_command("ip", "link", "add", device, "type", "ifb")
            run_command("ip", "link", "set", device, "up")
            shape(device, mbit)
            source, target = direction
            for number, node in enumerate(self.topology.nodes):
                if node.site == source:
                    self._redirect(device, number, target)

    def _redirect(self, device: str, number: int, target: str) -> None:
        """Redirect a node's traffic to another site through the device of the cut."""
        at = ["dev", self._veth(self._names[number])]
        if "ingress" not in run_command("tc", "qdisc", "show", *at):
            run_command("tc", "qdisc", "add", *at, "handle", "ffff:", "ingress")
        for other, node in enumerate(self.topology.nodes):
            if node.site == target:
                match = ["u32", "match", "ip", "dst", f"{self.address(other)}/32"]
                action = ["action", "mirred", "egress", "redirect", "dev", device]
                where = ["parent", "ffff:", "protocol", "ip"]
                run_command("tc", "filter", "add", *at, *where, *match, *action)

    def _make_delay_line(self, delay_s: float) -> None:
        """Give the second site its own bridge, and connect the bridges through the relay."""
        sites = sorted({node.site for node in self.topology.nodes})
        if len(sites) != 2:
            raise DaemonError(
                f"a delay needs a topology with exactly two sites, unlike {self.topology.name}"
            )
        one, other = sites
        ends = (f"{self.tag}-t0", f"{self.tag}-t1")
        mbit = self.topology.cuts.get((one, other), 0.0)
        # As in a router, a queue of one round trip lets a single Reno flow fill the link.
        queue_s = max(QUEUE_MS / 1000, 2 * delay_s)
        self._delay_line = DelayLine(ends, delay_s, mbit, queue_s)
        second = self._add_bridge()
        for name, node in zip(self._names, self.topology.nodes, strict=True):
            if node.site == other:
                run_command("ip", "link", "set", self._veth(name), "master", second)
        for end, bridge in zip(ends, self._bridges, strict=True):
            run_command("ip", "link", "set", end, "master", bridge, "up")


def check_requirements() -> None:
    """Check the privileges and commands that the testbed needs.

    Raises:
        DaemonError: something is missing. The message lists everything.
    """
    missing: list[str] = []
    if os.geteuid() != 0:
        missing.append("root (namespaces, links and limits need it; try sudo)")
    missing += [
        f"the command {name} (package {package})"
        for name, package in NEEDED.items()
        if shutil.which(name) is None
    ]
    if missing:
        raise DaemonError("emulated networks need: " + "; ".join(missing))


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
    namespaces = [
        line.split()[0] for line in run_command("ip", "netns", "list").splitlines() if line
    ]
    namespaces = [name for name in namespaces if name.startswith(f"{prefix}-")]
    groups = [path.name for parent in (V1_ROOT, V2_ROOT) for path in parent.glob(f"{prefix}-*")]
    for name in namespaces:
        for pid in run_command("ip", "netns", "pids", name).split():
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(pid), signal.SIGKILL)
    for name in sorted(set(groups)):
        CpuGroup(name).remove()
    links: list[dict[str, Any]] = json.loads(run_command("ip", "-json", "link"))
    for link in links:
        if str(link["ifname"]).startswith(f"{prefix}-"):
            with contextlib.suppress(DaemonError):  # already removed with its peer
                run_command("ip", "link", "del", str(link["ifname"]))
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
            run_command("ip", "netns", "del", name)
        except DaemonError:
            if time.monotonic() > deadline_s:
                raise
            time.sleep(0.05)
        else:
            return
