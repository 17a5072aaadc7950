"""Runs the sums of one launch on data planes of their own, one per lane.

The ranks' inputs and the results are shared memory, which a data plane uses without a copy.
"""

import asyncio
import mmap
import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

import numpy as np

from greedw_daemon.cluster.state_dir import machine_nodes
from greedw_daemon.data_plane.attempt_spec import AttemptMemory, AttemptSpec, Vector
from greedw_daemon.data_plane.links import BulkLink
from greedw_daemon.data_plane.plane import DataPlane
from greedw_daemon.data_plane.sampler import TrafficSampler
from greedw_daemon.jobs.attempts import stripe_specs
from greedw_daemon.ranks.hosting.context import RankContext
from greedw_daemon.ranks.hosting.local_links import accept_local, dial_local
from greedw_daemon.ranks.hosting.socket_server import Client
from greedw_daemon.ranks.protocol import RESULT_REGIONS, OpenLink
from greedw_daemon.system import system_calls
from greedw_daemon.system.clock import monotonic_us
from greedw_daemon.system.tcp_info import TcpInfo
from greedw_p2p.cluster.node.events import AttemptAborted, AttemptFinished, TrafficSeen
from greedw_p2p.cluster.ranks.effects import BeginSum
from greedw_p2p.cluster.ranks.records import LaunchId, Orders, Repair
from greedw_p2p.cluster.ranks.sums import LANES, SUM_BYTES_MAX, SumKind
from greedw_p2p.cluster.ranks.trees import trees_for
from greedw_p2p.ids import Ballot, EntryIndex, Incarnation, LineageId, MemberId, NodeId, short
from greedw_p2p.kernels import quantization, summation
from greedw_p2p.limits import STRIPES_MAX
from greedw_p2p.plan.view import RoundReport
from greedw_p2p.record import digest
from greedw_p2p.reduction.layout import ALIGNMENT, ELEMENT_BYTES, BucketLayout, ElementKind
from greedw_p2p.reduction.parts import Contribution, MetricSums

_ELEMENT_KINDS: Final = {
    SumKind.FLOAT32: ElementKind.FLOAT32,
    SumKind.BITS: ElementKind.INT64,
    SumKind.INT8: ElementKind.INT8_BLOCKS,
}


def load_kernels(*, with_int8: bool) -> None:
    """Load the kernels of the sums, which blocks while they compile."""
    summation.warm_floats()
    summation.warm_integers()
    if with_int8:
        quantization.warm()
        quantization.warm_sums()


def input_region(index: int) -> int:
    """Return the first input region of one of a node's ranks. They follow the result regions."""
    return RESULT_REGIONS + LANES * index


class _Flow(NamedTuple):
    """A connection for the sampler, with a stripe number that is unique among the lanes."""

    link: BulkLink
    peer: NodeId
    stripe: int

    @property
    def queued_bytes(self) -> int:
        return self.link.queued_bytes

    @property
    def sent_bytes(self) -> int:
        return self.link.sent_bytes

    @property
    def received_bytes(self) -> int:
        return self.link.received_bytes

    def tcp_info(self) -> TcpInfo | None:
        return self.link.tcp_info()


class Summation:
    """One sum per lane. ``on_end`` gets a sum's number, and None or the reason for its failure."""

    def __init__(
        self,
        launch: LaunchId,
        context: Callable[[], RankContext],
        on_end: Callable[[int, str | None], None],
    ) -> None:
        self._context, self._on_end, self._launch = context, on_end, launch
        self._me, self._launch_digest = context().me.node, digest(launch)
        self._names: dict[NodeId, str] = {}
        self._local_nodes: dict[NodeId, Path] = {}
        self.planes: Final = [
            DataPlane(
                me=_member(self._me),
                dial=partial(self._dial, lane),
                name_of=self._name_of,
                on_finished=partial(self._finished, lane),
                on_aborted=partial(self._aborted, lane),
            )
            for lane in range(LANES)
        ]
        self._sampler = TrafficSampler(self._flows, self._post_traffic)
        self.descriptor: Final = system_calls.memfd_create("greedw-ranks", system_calls.MFD_CLOEXEC)
        self._regions = np.empty((0, 0), np.float32)
        self.sent_bytes = 0
        """The traffic to other machines."""

        self._counted_bytes = WeakKeyDictionary[BulkLink, int]()
        self._own = np.empty((LANES, SUM_BYTES_MAX // ELEMENT_BYTES), np.float32)
        """The sums of this node's ranks, if it has several. A repeated sum needs their inputs."""

        self._running: dict[int, int] = {}
        self._newest: dict[int, tuple[BeginSum, Vector]] = {}
        """By lane: the number of the running sum; the newest request and its result."""

    def open(self, orders: Orders) -> None:
        """Create the shared memory. Only its used parts take space."""
        self._names = dict(zip(orders.placement, orders.machines, strict=True))
        self._local_nodes = machine_nodes(self._context().state_dir)
        count = input_region(len(orders.ranks_on(self._me)))
        os.ftruncate(self.descriptor, count * SUM_BYTES_MAX)
        self._regions = np.frombuffer(mmap.mmap(self.descriptor, 0), np.float32).reshape(count, -1)

    def begin(self, request: BeginSum) -> None:
        """Begin a sum or a repair."""
        kind, memory = self._memory_of(request)
        spec = self._spec_of(request, BucketLayout((len(memory.own),), _ELEMENT_KINDS[kind]))
        if not self._running:
            self._sampler.start()
        plane = self.planes[lane := request.number % LANES]
        self._running[lane], self._newest[lane] = request.number, (request, memory.result)
        plane.begin(spec, memory)
        plane.own_bucket_ready(*spec.key, 0)
        contribution = Contribution(spec.me, spec.participants.index(spec.me), 1)
        report = RoundReport(self._me, 0, 0, 0, 0, 0, 0)
        plane.own_finished(*spec.key, (contribution,), MetricSums(1, 0.0, 0), report, ())

    async def accept_link(self, client: Client, request: OpenLink) -> None:
        """Open a connection that another node of this machine has asked for."""
        transport = await accept_local(client, self._context().mesh.me)
        self.planes[request.lane].adopt(_member(NodeId(request.source)), request.stripe, transport)

    def publish(self, number: int) -> int:
        """Put the result of a lane's newest sum into the shared memory, and return its region."""
        (request, result), region = self._newest[number % LANES], number % RESULT_REGIONS
        assert request.number == number, "a result is delivered before its lane is used again"
        if isinstance(request.subject, Repair):
            self._regions[region, : len(result)] = result
        elif request.subject.kind is SumKind.INT8:
            quantization.dequantize(result, self._region(region, request.subject.nbytes))
        return region

    def abort(self) -> None:
        """End the running sums without a callback."""
        self._running.clear()
        self._sampler.finish()
        for plane in self.planes:
            plane.abort_running()

    def tick(self) -> None:
        """Maintain the connections, and notice a sum that a suspension has ended."""
        for lane, plane in enumerate(self.planes):
            plane.tick(monotonic_us())
            if not plane.is_busy():
                self._end(lane, "this machine was suspended")

    async def close(self) -> None:
        """Close the connections and the memory."""
        self._running.clear()
        self._sampler.close()
        os.close(self.descriptor)
        await asyncio.gather(*(plane.close() for plane in self.planes))
        self._regions = self._own = np.empty((0, 0), np.float32)
        self._newest.clear()

    def _region(self, region: int, nbytes: int) -> Vector:
        return self._regions[region, : nbytes // ELEMENT_BYTES]

    def _memory_of(self, request: BeginSum) -> tuple[SumKind, AttemptMemory]:
        subject = request.subject
        if isinstance(subject, Repair):
            last = self._region(subject.done.count % RESULT_REGIONS, subject.done.nbytes)
            own = last if subject.holder == self._me else np.zeros_like(last)
            return SumKind.BITS, AttemptMemory(own, np.empty_like(last))
        lane = request.number % LANES
        first, *others = range(input_region(0) + lane, len(self._regions), LANES)
        own = self._region(first, subject.nbytes)
        dtype = np.int64 if subject.kind is SumKind.BITS else np.float32
        for region in others:
            with np.errstate(all="ignore"):  # a gradient scaler expects overflows
                other, total = self._region(region, subject.nbytes), self._own[lane, : len(own)]
                np.add(own.view(dtype), other.view(dtype), out=total.view(dtype))
                own = total
        if subject.kind is not SumKind.INT8:
            result = self._region(request.number % RESULT_REGIONS, subject.nbytes)
            return subject.kind, AttemptMemory(own, result)
        blocks = np.empty(ALIGNMENT * quantization.block_count(len(own)), np.float32)
        quantization.quantize(own, blocks)
        return subject.kind, AttemptMemory(blocks, np.empty_like(blocks))

    def _spec_of(self, request: BeginSum, layout: BucketLayout) -> AttemptSpec:
        trees = trees_for(request.orders, layout.elements * ELEMENT_BYTES)
        return AttemptSpec(
            lineage=LineageId(self._launch_digest.hex()),
            index=EntryIndex(request.orders.generation),
            ballot=Ballot(request.number, trees.nodes[0]),
            view_digest=self._launch_digest,
            plan_digest=digest(request.subject),  # different collectives are never added
            me=_member(self._me),
            layout=layout,
            stripes=stripe_specs(trees.nodes, trees.stripes, self._me, layout),
            chunk_bytes=trees.chunk_bytes,
            window_chunks=trees.window_chunks,
            send_buffer_bytes=trees.send_buffers[trees.nodes.index(self._me)],
            divisor=1,
            total_units=len(trees.nodes),
            participants=tuple(map(_member, trees.nodes)),
            is_sparse=True,
        )

    async def _dial(self, lane: int, node: NodeId, stripe: int) -> asyncio.Transport:
        if node in self._local_nodes:
            request = OpenLink(self._launch.run, self._launch.restarts, self._me, lane, stripe)
            return await dial_local(self._local_nodes[node], request)
        return await self._context().mesh.dial_bulk(node, (1 + lane) * STRIPES_MAX + stripe)

    def _flows(self) -> list[_Flow]:
        return [
            _Flow(link, link.peer, lane * STRIPES_MAX + link.stripe)
            for lane, plane in enumerate(self.planes)
            for link in plane.flows()
            if not link.is_local
        ]

    def _post_traffic(self, event: TrafficSeen) -> None:
        self._context().post(event)

    def _name_of(self, node: NodeId) -> str:
        return self._names.get(node, short(node))

    def _finished(self, lane: int, _event: AttemptFinished) -> None:
        for link, _, _ in self._flows():
            self.sent_bytes += link.sent_bytes - self._counted_bytes.get(link, 0)
            self._counted_bytes[link] = link.sent_bytes
        self._end(lane, None)

    def _aborted(self, lane: int, event: AttemptAborted) -> None:
        self._end(lane, f"connection to {self._name_of(event.peer)}: {event.reason}")

    def _end(self, lane: int, reason: str | None) -> None:
        if (number := self._running.pop(lane, None)) is not None:
            if not self._running:
                self._sampler.finish()
            self._on_end(number, reason)


def _member(node: NodeId) -> MemberId:
    """Return a node's id for the data plane. A launch continues across incarnations."""
    return MemberId(node, Incarnation(1))
