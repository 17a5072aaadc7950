"""Data planes on real sockets: a cluster of them, and a single one with a scripted peer."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from dataclasses import replace
from typing import Any, Self

import numpy as np
import uvloop
from numpy.typing import NDArray

from greedw_daemon.data_plane.attempt_spec import StripeSpec
from greedw_daemon.data_plane.plane import AttemptMemory, AttemptSpec, DataPlane
from greedw_p2p.cluster.node.events import AttemptAborted, AttemptFinished
from greedw_p2p.ids import (
    Ballot,
    ContentDigest,
    EntryIndex,
    Incarnation,
    LineageId,
    MemberId,
    NodeId,
)
from greedw_p2p.links.cell import LinkCell
from greedw_p2p.plan.view import RoundReport
from greedw_p2p.reduction.content import content_digest
from greedw_p2p.reduction.layout import BucketLayout
from greedw_p2p.reduction.parts import Contribution, MetricSums
from greedw_p2p.wire.codec import BULK_LIMITS, BULK_TYPES, decode, encode
from greedw_p2p.wire.framing import PREFIX_BYTES, parse_prefix
from greedw_p2p.wire.messages import PartChunk, PartSummary, ResultChunk, StreamOpen

Vector = NDArray[np.float32]
LINEAGE = LineageId("ab" * 16)
LAYOUT = BucketLayout((4096, 1600, 16, 12_000))
WAIT_S = 20.0
ID_BYTES = 32


def node_id(number: int) -> NodeId:
    return NodeId(f"{number:032x}")


def member(number: int) -> MemberId:
    return MemberId(node_id(number), Incarnation(1))


class Greeting(asyncio.BufferedProtocol):
    """Protocol that reads exactly ``nbytes``, pauses, and passes the transport on."""

    def __init__(self, nbytes: int, greeted: Callable[[asyncio.Transport, bytes], None]) -> None:
        self._view = memoryview(bytearray(nbytes))
        self._filled = 0
        self._greeted = greeted
        self._transport: Any = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._view[self._filled :]

    def buffer_updated(self, nbytes: int) -> None:
        self._filled += nbytes
        if self._filled == len(self._view):
            self._transport.pause_reading()
            self._greeted(self._transport, bytes(self._view))


Trees = tuple[int, dict[int, int], dict[int, int]]
"""A stripe: its weight, and each node's parent in the reduce and in the broadcast tree."""


def parent_in(tree: dict[int, int], number: int) -> NodeId | None:
    parent = tree.get(number)
    return None if parent is None else node_id(parent)


def children_in(tree: dict[int, int], number: int) -> tuple[NodeId, ...]:
    return tuple(sorted(node_id(child) for child in tree if tree[child] == number))


class Host:
    """A node: a data plane, its listening socket, and its memory."""

    def __init__(self, number: int, cluster: "Cluster") -> None:
        self.number, self.cluster = number, cluster
        self.events: asyncio.Queue[AttemptFinished | AttemptAborted] = asyncio.Queue()
        self.own: Vector = np.zeros(LAYOUT.elements, np.float32)
        self.result: Vector = np.zeros(LAYOUT.elements, np.float32)
        self.dials = 0
        self.blocked: set[NodeId] = set()
        """Nodes that this host cannot connect to."""

        self.accepted: list[asyncio.Transport] = []
        self.dialled: list[asyncio.Transport] = []
        self.plane = DataPlane(
            me=member(number),
            dial=self._dial,
            name_of=lambda node: f"lab-{int(node, 16)}",
            on_finished=self.events.put_nowait,
            on_aborted=self.events.put_nowait,
        )

    async def listen(self) -> None:
        self.server = await asyncio.get_running_loop().create_server(
            lambda: Greeting(ID_BYTES + 3, self._accept), "127.0.0.1", 0
        )
        self.port: int = self.server.sockets[0].getsockname()[1]

    def begin(self, spec: AttemptSpec) -> None:
        self.spec = spec
        self.plane.begin(spec, AttemptMemory(self.own, self.result))

    def compute(self, *, buckets: int | None = None) -> None:
        """Mark the first ``buckets`` buckets as ready, or else all of them and the metrics."""
        spec = self.spec
        for bucket in spec.layout.send_order[:buckets]:
            self.plane.own_bucket_ready(spec.index, spec.ballot, bucket)
        if buckets is not None:
            return
        self.plane.own_finished(
            spec.index,
            spec.ballot,
            (Contribution(member(self.number), self.number, 1),),
            MetricSums(self.number + 1, 0.1 * self.number, self.number),
            RoundReport(node_id(self.number), 1, 2, 3, 4, 5, 6),
            (LinkCell(node_id(self.number), node_id(99), Incarnation(1), 1, 2, 3),),
        )

    async def ended(self) -> AttemptFinished | AttemptAborted:
        return await self.events.get()

    async def finished(self) -> AttemptFinished:
        event = await self.ended()
        assert isinstance(event, AttemptFinished), event
        return event

    async def aborted(self) -> AttemptAborted:
        event = await self.ended()
        assert isinstance(event, AttemptAborted), event
        return event

    async def close(self) -> None:
        self.server.close()
        await self.plane.close()
        await self.server.wait_closed()

    async def _dial(self, node: NodeId, tree: int) -> asyncio.Transport:
        if node in self.blocked:
            raise ConnectionRefusedError("blocked")
        self.dials += 1
        loop = asyncio.get_running_loop()
        taken: asyncio.Future[asyncio.Transport] = loop.create_future()
        transport, _ = await loop.create_connection(
            lambda: Greeting(1, lambda transport, _: taken.set_result(transport)),
            "127.0.0.1",
            self.cluster.hosts[int(node, 16)].port,
        )
        transport.write(node_id(self.number).encode() + b"%03d" % tree)
        found = await taken
        self.dialled.append(found)
        return found

    def _accept(self, transport: asyncio.Transport, greeting: bytes) -> None:
        transport.write(b"+")
        self.accepted.append(transport)
        peer = MemberId(NodeId(greeting[:ID_BYTES].decode()), Incarnation(1))
        self.plane.adopt(peer, int(greeting[ID_BYTES:]), transport)


class Cluster:
    """Hosts 0..n-1 and their attempt specs. Host 0 is the root unless it is given a parent."""

    def __init__(self, count: int) -> None:
        self.hosts = [Host(number, self) for number in range(count)]
        rng = np.random.default_rng(count)
        for host in self.hosts:
            host.own[:] = rng.standard_normal(LAYOUT.elements) * np.exp2(
                rng.integers(-20, 20, LAYOUT.elements)
            )

    async def __aenter__(self) -> Self:
        for host in self.hosts:
            await host.listen()
        return self

    async def __aexit__(self, *failure: object) -> None:
        for host in self.hosts:
            await host.close()

    def specs(
        self, parents: dict[int, int], *, index: int = 1, ballot: int = 0, **changes: Any
    ) -> dict[int, AttemptSpec]:
        """Return each node's spec for one tree, given as a map from node to parent."""
        return self.striped([(1, parents, parents)], index=index, ballot=ballot, **changes)

    def striped(
        self,
        stripes: Sequence[Trees],
        *,
        index: int = 1,
        ballot: int = 0,
        layout: BucketLayout = LAYOUT,
        **changes: Any,
    ) -> dict[int, AttemptSpec]:
        """Return each node's spec for stripes that have their own reduce and broadcast trees."""
        _, first, _ = stripes[0]
        numbers = sorted(set(first) | set(first.values()) or {0})
        common: dict[str, Any] = {
            "lineage": LINEAGE,
            "index": EntryIndex(index),
            "ballot": Ballot(ballot, node_id(0)),
            "view_digest": b"v" * 16,
            "plan_digest": b"p" * 16,
            "layout": layout,
            "chunk_bytes": 4096,
            "window_chunks": 4,
            "send_buffer_bytes": 16_384,
            "divisor": 7,
            "total_units": len(numbers),
            "participants": tuple(member(number) for number in numbers),
        }
        common |= changes
        parts = layout.split_into_stripes([weight for weight, _, _ in stripes])
        return {
            number: AttemptSpec(
                me=member(number),
                stripes=tuple(
                    StripeSpec(
                        number=index,
                        part=part,
                        up_parent=parent_in(up, number),
                        up_children=children_in(up, number),
                        down_parent=parent_in(down, number),
                        down_children=children_in(down, number),
                    )
                    for index, ((_, up, down), part) in enumerate(zip(stripes, parts, strict=True))
                    if part.runs or index == 0
                ),
                **common,
            )
            for number in numbers
        }

    def begin(self, specs: dict[int, AttemptSpec]) -> None:
        for number, spec in specs.items():
            self.hosts[number].begin(spec)

    def compute(self, numbers: Iterable[int]) -> None:
        for number in numbers:
            self.hosts[number].compute()

    def expected(self, specs: dict[int, AttemptSpec]) -> Vector:
        """Return the expected mean, summed by numpy in the order of each stripe's tree."""
        layout = next(iter(specs.values())).layout
        result = np.zeros(layout.elements, np.float32)
        for index, stripe in enumerate(next(iter(specs.values())).stripes):
            total = self._subtree(specs, index, self._root(specs, index))
            for run in stripe.part.runs:
                result[run.start : run.stop] = total[run.start : run.stop]
        return result / np.float32(next(iter(specs.values())).divisor)

    def _subtree(self, specs: dict[int, AttemptSpec], index: int, number: int) -> Vector:
        spec = specs[number]
        total = self.hosts[number].own[: spec.layout.elements].copy()
        for child in spec.stripes[index].up_children:
            total += self._subtree(specs, index, int(child, 16))
        return total

    def _root(self, specs: dict[int, AttemptSpec], index: int) -> int:
        return next(n for n, spec in specs.items() if spec.stripes[index].is_root)

    async def check_result(self, specs: dict[int, AttemptSpec]) -> None:
        """Wait until every node has finished, and compare bytes and digests."""
        expected = self.expected(specs).tobytes()
        digest = content_digest(memoryview(expected))
        for number, spec in specs.items():
            event = await self.hosts[number].finished()
            assert (event.index, event.ballot) == (spec.index, spec.ballot)
            assert event.digest == digest
            assert self.hosts[number].result.tobytes()[: len(expected)] == expected
            assert self.hosts[number].plane.phase() == "idle"


async def until(condition: Callable[[], bool]) -> None:
    """Yield to the event loop until ``condition`` holds. ``run`` bounds the wait."""
    while True:
        if condition():
            return
        await asyncio.sleep(0)


def run(test: Coroutine[Any, Any, None], timeout_s: float = WAIT_S) -> None:
    """Run a test in its own event loop, with an overall timeout."""
    uvloop.run(asyncio.wait_for(test, timeout_s))


def star(count: int) -> dict[int, int]:
    return dict.fromkeys(range(1, count), 0)


def chain(count: int) -> dict[int, int]:
    return {number: number - 1 for number in range(1, count)}


def random_tree(count: int) -> dict[int, int]:
    rng = np.random.default_rng(count)
    return {number: int(rng.integers(number)) for number in range(1, count)}


async def stalled(host: Host) -> None:
    """Wait until a node can make no more progress without the other nodes."""
    phase, rounds = host.plane.phase(), 0
    while rounds < 20:
        await asyncio.sleep(0)
        rounds = rounds + 1 if host.plane.phase() == phase else 0
        phase = host.plane.phase()


# -- one data plane with a scripted peer -----------------------------------------------------------

ME = MemberId(NodeId("0" * 32), Incarnation(1))
PEER = MemberId(NodeId("f" * 32), Incarnation(1))
FIRST = Ballot(0, ME.node)
RAW_LAYOUT = BucketLayout((1024, 512))
CHUNK_BYTES = 1024
CHUNKS = [(0, 0), (0, 1), (0, 2), (0, 3), (1, 0), (1, 1)]
WRONG = ContentDigest(b"x" * 16)
KEY = (LINEAGE, EntryIndex(5), FIRST, 0)

OPEN = encode(StreamOpen(*KEY, b"v" * 16, b"p" * 16))


def chunk(
    index: int,
    *,
    nbytes: int = CHUNK_BYTES,
    key: tuple[LineageId, EntryIndex, Ballot, int] = KEY,
    value: float = 1.0,
    kind: type[PartChunk | ResultChunk] = PartChunk,
) -> bytes:
    """Return the complete frame of a chunk."""
    bucket, number = CHUNKS[index]
    body = np.full(nbytes // 4 + 1, value, np.float32).tobytes()[:nbytes]
    return encode(kind(*key, bucket, number), body) + body


def result_chunk(
    index: int,
    *,
    key: tuple[LineageId, EntryIndex, Ballot, int] = KEY,
    value: float = 1.0,
) -> bytes:
    """Return the complete frame of a result chunk."""
    return chunk(index, key=key, value=value, kind=ResultChunk)


def part_summary(member: MemberId = PEER, start: int = 1, units: int = 1) -> bytes:
    outcome = MetricSums(1, 0.5, 1)
    return encode(PartSummary(*KEY, (Contribution(member, start, units),), outcome, (), ()))


def raw_spec(*, is_root: bool, layout: BucketLayout = RAW_LAYOUT, **changes: Any) -> AttemptSpec:
    """Return the attempt spec of a node with one neighbor and one stripe."""
    parent, children = (None, (PEER.node,)) if is_root else (PEER.node, ())
    whole = StripeSpec(
        number=0,
        part=layout.split_into_stripes((1,))[0],
        up_parent=parent,
        up_children=children,
        down_parent=parent,
        down_children=children,
    )
    base = AttemptSpec(
        lineage=LINEAGE,
        index=EntryIndex(5),
        ballot=FIRST,
        view_digest=b"v" * 16,
        plan_digest=b"p" * 16,
        me=ME,
        layout=layout,
        stripes=(whole,),
        chunk_bytes=CHUNK_BYTES,
        window_chunks=64,
        send_buffer_bytes=65_536,
        divisor=2,
        total_units=2,
        participants=(ME, PEER),
    )
    return replace(base, **changes)


class RawPeer:
    """A scripted peer that exchanges raw bytes with a real data plane."""

    def __init__(self) -> None:
        self.events: asyncio.Queue[AttemptFinished | AttemptAborted] = asyncio.Queue()
        self.plane = DataPlane(
            me=ME,
            dial=self._dial,
            name_of=lambda node: "me" if node == ME.node else "evil",
            on_finished=self.events.put_nowait,
            on_aborted=self.events.put_nowait,
        )
        self.stripe = 0
        self.result = np.zeros(RAW_LAYOUT.elements, np.float32)
        self.writers: list[asyncio.StreamWriter] = []

    async def connect(self) -> None:
        """Open a connection and let the data plane adopt it."""
        loop = asyncio.get_running_loop()
        accepted: asyncio.Future[asyncio.Transport] = loop.create_future()

        class Accepting(asyncio.Protocol):
            def connection_made(self, transport: Any) -> None:
                transport.pause_reading()
                accepted.set_result(transport)

        server = await loop.create_server(Accepting, "127.0.0.1", 0)
        port = server.sockets[0].getsockname()[1]
        self.reader, self.writer = await asyncio.open_connection("127.0.0.1", port)
        self.writers.append(self.writer)
        self.adopted = await accepted
        server.close()
        await server.wait_closed()
        self.plane.adopt(PEER, self.stripe, self.adopted)

    def begin(self, spec: AttemptSpec) -> None:
        if spec.layout.elements > self.result.size:
            self.result = np.zeros(spec.layout.elements, np.float32)
        own = np.full(self.result.size, 3.0, np.float32)
        self.plane.begin(spec, AttemptMemory(own, self.result))
        for bucket in range(len(spec.layout.buckets)):
            self.plane.own_bucket_ready(spec.index, spec.ballot, bucket)
        self.plane.own_finished(
            spec.index,
            spec.ballot,
            (Contribution(ME, 0, 1),),
            MetricSums(1, 0.5, 1),
            RoundReport(ME.node, 1, 2, 3, 4, 5, 6),
            (),
        )

    async def read_frame(self) -> tuple[Any, bytes]:
        prefix = parse_prefix(await self.reader.readexactly(PREFIX_BYTES), BULK_LIMITS)
        header = await self.reader.readexactly(prefix.header_bytes)
        body = await self.reader.readexactly(prefix.body_bytes)
        return decode(prefix.kind, header, BULK_TYPES), body

    async def end_of_file(self) -> None:
        """Wait until the data plane has dropped the connection."""
        await self.read_until_closed()

    async def read_until_closed(self) -> bytes:
        """Return all bytes received until the data plane drops the connection."""
        received = bytearray()
        with contextlib.suppress(ConnectionError):
            while piece := await self.reader.read(65_536):
                received += piece
        return bytes(received)

    async def aborted(self) -> AttemptAborted:
        event = await self.events.get()
        assert isinstance(event, AttemptAborted), event
        return event

    async def close(self) -> None:
        await self.plane.close()
        for writer in self.writers:
            writer.close()
            with contextlib.suppress(ConnectionError):
                await writer.wait_closed()

    async def _dial(self, node: NodeId, tree: int) -> asyncio.Transport:
        if node != PEER.node:
            await asyncio.Event().wait()  # other nodes never answer
        await self.connect()
        raise ConnectionRefusedError("the data plane has just adopted a connection")


def run_raw(test: Callable[[RawPeer], Awaitable[None]]) -> None:
    async def scenario() -> None:
        raw = RawPeer()
        try:
            await test(raw)
        finally:
            await raw.close()

    uvloop.run(asyncio.wait_for(scenario(), WAIT_S))


VALID_REDUCE_STREAM = OPEN + b"".join(chunk(index) for index in range(6)) + part_summary()
OLDER = (LINEAGE, EntryIndex(4), FIRST, 0)
