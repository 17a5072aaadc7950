"""Time the data plane with one process per node, a static plan and precomputed gradients.

    python benchmarks/data_plane.py --nodes 4 --plan ring --megabytes 100 --chunk-kib 256

Prints the median and minimum time of an all-reduce, from the first start to the last finish; the
total CPU time; and the peak memory of a node beyond its gradients. Digests are compared in every
round, and every node checks the sum in the first. Bandwidth is unlimited, so this measures the CPU.
Nodes use loopback or existing network namespaces: with ``--namespaces gw- --network 10.77.0``, node
N runs in gw-N at 10.77.0.(N + 1).
"""

import argparse
import asyncio
import ctypes
import gc
import multiprocessing
import resource
import statistics
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from typing import Any, cast

import numpy as np
import uvloop

from greedw_daemon.data_plane.attempt_spec import StripeSpec
from greedw_daemon.data_plane.plane import AttemptMemory, AttemptSpec, DataPlane
from greedw_daemon.system.log_setup import configure
from greedw_p2p.ids import Ballot, EntryIndex, Incarnation, LineageId, MemberId, NodeId
from greedw_p2p.kernels import summation
from greedw_p2p.node.events import AttemptAborted, AttemptFinished
from greedw_p2p.reduction.layout import BucketLayout
from greedw_p2p.reduction.parts import Contribution, MetricSums
from greedw_p2p.view import RoundReport

ID_BYTES = 32


@dataclass(frozen=True)
class Setting:
    """Parameters of one measurement."""

    nodes: int
    plan: str
    elements: int
    chunk_bytes: int
    send_buffer_bytes: int
    window_chunks: int
    rounds: int
    namespaces: str
    network: str

    def address(self, number: int) -> str:
        """Return a node's listening address."""
        return f"{self.network}.{number + 1}" if self.namespaces else "127.0.0.1"


def member(number: int) -> MemberId:
    """Return the id of a node by its number."""
    return MemberId(NodeId(f"{number:032x}"), Incarnation(1))


Parents = dict[int, int]
"""Parent of each node except the root."""


def trees_of(plan: str, nodes: int) -> list[tuple[Parents, Parents]]:
    """Return the reduce and broadcast trees of each stripe. All stripes have equal weight."""
    numbers = range(nodes)
    match plan:
        case "chain":
            chain = {number: number - 1 for number in numbers[1:]}
            return [(chain, chain)]
        case "star":
            star = dict.fromkeys(numbers[1:], 0)
            return [(star, star)]
        case "sharded-star":
            stars = [{n: root for n in numbers if n != root} for root in numbers]
            return [(star, star) for star in stars]
        case "ring":
            return [
                (
                    {n: (n + 1) % nodes for n in numbers if n != root},
                    {n: (n - 1) % nodes for n in numbers if n != root},
                )
                for root in numbers
            ]
        case _:
            raise ValueError(plan)


def stripes_of(setting: "Setting", me: int, layout: BucketLayout) -> tuple[StripeSpec, ...]:
    """Return a node's position in each stripe."""

    def parent(tree: Parents) -> NodeId | None:
        return member(tree[me]).node if me in tree else None

    def children(tree: Parents) -> tuple[NodeId, ...]:
        return tuple(member(child).node for child in sorted(tree) if tree[child] == me)

    trees = trees_of(setting.plan, setting.nodes)
    parts = layout.split_into_stripes([1] * len(trees))
    return tuple(
        StripeSpec(
            number=number,
            part=part,
            up_parent=parent(up),
            up_children=children(up),
            down_parent=parent(down),
            down_children=children(down),
        )
        for number, ((up, down), part) in enumerate(zip(trees, parts, strict=True))
        if part.runs or number == 0
    )


class Greeting(asyncio.BufferedProtocol):
    """Reads a greeting of known size, pauses reading, and passes the transport on."""

    def __init__(self, nbytes: int, greeted: Callable[[asyncio.Transport, bytes], None]) -> None:
        self._view, self._filled, self._greeted = memoryview(bytearray(nbytes)), 0, greeted

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the transport."""
        self._transport = cast("asyncio.Transport", transport)

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the unfilled part of the buffer."""
        del sizehint
        return self._view[self._filled :]

    def buffer_updated(self, nbytes: int) -> None:
        """Pass the transport on once the greeting is complete."""
        self._filled += nbytes
        if self._filled == len(self._view):
            self._transport.pause_reading()
            self._greeted(self._transport, bytes(self._view))


class BenchNode:
    """A node in its own process, controlled by the parent process through a pipe."""

    def __init__(self, number: int, setting: Setting, pipe: "Connection[Any, Any]") -> None:
        self.number, self.setting, self.pipe = number, setting, pipe
        self.ports: list[int] = []
        self.ended: asyncio.Future[AttemptFinished | AttemptAborted]
        # Sums of small integers are exact in any order. Touch the memory before measuring.
        own = np.full(setting.elements, number + 1, np.float32)
        own[:: setting.nodes] = -number
        self.regions = AttemptMemory(own, np.ones(setting.elements, np.float32))
        self.plane = DataPlane(
            me=member(number),
            dial=self._dial,
            name_of=lambda node: str(int(node, 16)),
            on_finished=self._end,
            on_aborted=self._end,
        )

    async def run(self) -> None:
        """Run all rounds."""
        loop = asyncio.get_running_loop()
        address = self.setting.address(self.number)
        server = await loop.create_server(lambda: Greeting(ID_BYTES + 3, self._accept), address, 0)
        self.pipe.send(server.sockets[0].getsockname()[1])
        self.ports = await self._next()
        layout = BucketLayout((self.setting.elements,))
        resident = _resident_bytes()
        for index in range(1, self.setting.rounds + 1):
            await self._next()
            busy_s, started_s = _cpu_s(), time.monotonic()
            self.ended = loop.create_future()
            self._begin(index, layout)
            event = await self.ended
            ended_s = time.monotonic()
            assert isinstance(event, AttemptFinished), event
            if index == 1:
                self._check()
            busy_s = _cpu_s() - busy_s
            grown = _resident_bytes() - resident
            self.pipe.send((started_s, ended_s, event.digest, busy_s, grown))
        await self._next()
        await self.plane.close()
        server.close()
        await server.wait_closed()

    def _begin(self, index: int, layout: BucketLayout) -> None:
        setting, number = self.setting, self.number
        ballot = Ballot(0, member(0).node)
        order = AttemptSpec(
            lineage=LineageId("0" * 32),
            index=EntryIndex(index),
            ballot=ballot,
            view_digest=b"",
            plan_digest=b"",
            me=member(number),
            layout=layout,
            stripes=stripes_of(setting, number, layout),
            chunk_bytes=setting.chunk_bytes,
            window_chunks=setting.window_chunks,
            send_buffer_bytes=setting.send_buffer_bytes,
            divisor=setting.nodes,
            total_units=setting.nodes,
            participants=tuple(member(n) for n in range(setting.nodes)),
        )
        self.plane.begin(order, self.regions)
        self.plane.own_bucket_ready(order.index, ballot, 0)
        self.plane.own_finished(
            order.index,
            ballot,
            (Contribution(member(number), number, 1),),
            MetricSums(1, 0.0, 0),
            RoundReport(member(number).node, 1, 0, 0, 0, 0, 0),
            (),
        )

    def _check(self) -> None:
        nodes, result = self.setting.nodes, self.regions.result
        expected = np.full(nodes, sum(range(1, nodes + 1)), np.float32)
        expected[0] = -sum(range(nodes))
        expected /= np.float32(nodes)
        whole = len(result) // nodes * nodes
        assert (result[:whole].reshape(-1, nodes) == expected).all(), "the sum is wrong"

    def _end(self, event: AttemptFinished | AttemptAborted) -> None:
        self.ended.set_result(event)

    async def _next(self) -> Any:  # noqa: ANN401 - ports or a command
        """Wait for the next message from the parent process."""
        loop = asyncio.get_running_loop()
        readable = asyncio.Event()
        loop.add_reader(self.pipe.fileno(), readable.set)
        await readable.wait()
        loop.remove_reader(self.pipe.fileno())
        return self.pipe.recv()

    async def _dial(self, node: NodeId, tree: int) -> asyncio.Transport:
        loop = asyncio.get_running_loop()
        taken: asyncio.Future[asyncio.Transport] = loop.create_future()
        transport, _ = await loop.create_connection(
            lambda: Greeting(1, lambda transport, _: taken.set_result(transport)),
            self.setting.address(int(node, 16)),
            self.ports[int(node, 16)],
        )
        transport.write(member(self.number).node.encode() + b"%03d" % tree)
        return await taken

    def _accept(self, transport: asyncio.Transport, greeting: bytes) -> None:
        transport.write(b"+")
        sender = MemberId(NodeId(greeting[:ID_BYTES].decode()), Incarnation(1))
        self.plane.adopt(sender, int(greeting[ID_BYTES:]), transport)


def _cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_SELF)
    return usage.ru_utime + usage.ru_stime


def _resident_bytes() -> int:
    with open("/proc/self/statm", encoding="ascii") as file:
        return int(file.read().split()[1]) * resource.getpagesize()


def _enter(namespace: str) -> None:
    """Move this process into a network namespace."""
    with open(f"/var/run/netns/{namespace}", encoding="ascii") as file:
        if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), 0):
            raise OSError(ctypes.get_errno(), f"cannot enter namespace {namespace}")


def serve(number: int, setting: Setting, pipe: "Connection[Any, Any]") -> None:
    """Run one node. This is the entry point of a child process."""
    configure(node=f"node-{number}", log_format="text", level="warning")
    if setting.namespaces:
        _enter(f"{setting.namespaces}{number}")
    summation.warm()
    gc.freeze()  # as the daemon does
    uvloop.run(BenchNode(number, setting, pipe).run())


@dataclass(frozen=True)
class Measured:
    """Measurements of all rounds except the first."""

    times_ms: list[float]
    busy_ms: list[float]
    grown_bytes: int


def measure(setting: Setting) -> Measured:
    """Run the nodes and measure all rounds except the first."""
    context = multiprocessing.get_context("spawn")
    pipes: list[Connection[Any, Any]] = []
    processes: list[BaseProcess] = []
    for number in range(setting.nodes):
        ours, theirs = context.Pipe()
        process = context.Process(target=serve, args=(number, setting, theirs), daemon=True)
        process.start()
        pipes.append(ours)
        processes.append(process)
    ports = [pipe.recv() for pipe in pipes]
    for pipe in pipes:
        pipe.send(ports)
    times_ms: list[float] = []
    busy_ms: list[float] = []
    grown_bytes = 0
    for _ in range(setting.rounds):
        for pipe in pipes:
            pipe.send("go")
        answers = [pipe.recv() for pipe in pipes]
        assert len({answer[2] for answer in answers}) == 1, "results differ"
        begin, end = min(a[0] for a in answers), max(a[1] for a in answers)
        times_ms.append(1000 * (end - begin))
        busy_ms.append(1000 * sum(answer[3] for answer in answers))
        grown_bytes = max(grown_bytes, *(answer[4] for answer in answers))
    for pipe, served in zip(pipes, processes, strict=True):
        pipe.send("stop")
        served.join()
    return Measured(times_ms[1:], busy_ms[1:], grown_bytes)


def main() -> None:
    """Run the benchmark and print one line per setting."""
    plans = ("chain", "star", "ring", "sharded-star")
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=4)
    parser.add_argument("--plan", choices=plans, nargs="+", default=["chain", "ring"])
    parser.add_argument("--megabytes", type=float, nargs="+", default=[0.8])
    parser.add_argument("--chunk-kib", type=int, default=32)
    parser.add_argument("--send-buffer-kib", type=int, default=128)
    parser.add_argument("--window-mib", type=int, default=8, help="window of each stripe")
    parser.add_argument("--rounds", type=int, default=30)
    parser.add_argument("--namespaces", default="", help="prefix of the namespace names")
    parser.add_argument("--network", default="10.77.0", help="prefix of the addresses")
    options = parser.parse_args()
    for plan in options.plan:
        for megabytes in options.megabytes:
            setting = Setting(
                nodes=options.nodes,
                plan=plan,
                elements=round(megabytes * 1e6 / 64) * 16,
                chunk_bytes=options.chunk_kib * 1024,
                send_buffer_bytes=options.send_buffer_kib * 1024,
                window_chunks=options.window_mib * 1024 // options.chunk_kib,
                rounds=options.rounds + 1,
                namespaces=options.namespaces,
                network=options.network,
            )
            found = measure(setting)
            sys.stdout.write(
                f"{setting.nodes} nodes, {plan}, {megabytes} MB, {options.chunk_kib} KiB chunks:"
                f" median {statistics.median(found.times_ms):.2f} ms,"
                f" least {min(found.times_ms):.2f} ms,"
                f" processors {statistics.median(found.busy_ms):.1f} ms,"
                f" {found.grown_bytes / 2**20:.1f} MiB\n"
            )


if __name__ == "__main__":
    main()
