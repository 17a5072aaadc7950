"""Reading TCP_INFO from real connections, and the traffic sampler that uses it."""

import asyncio
import socket
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass

import pytest
import uvloop

from greedw_daemon.data_plane.sampler import DRAIN_SAMPLES_MAX, SAMPLE_INTERVAL_S, TrafficSampler
from greedw_daemon.system.tcp_info import (
    TcpInfo,
    parse_tcp_info,
    read_tcp_info,
    tcp_info_of,
)
from greedw_p2p.cluster.node.events import TrafficSeen
from greedw_p2p.ids import NodeId
from greedw_p2p.links.flows import WINDOW_US
from tests.support.idle_clock import loop_time_ns, run_on_idle_clock

PEER = NodeId("0" * 32)

on_linux = pytest.mark.skipif(sys.platform != "linux", reason="TCP_INFO needs Linux")


@pytest.fixture
def connected() -> Iterator[tuple[socket.socket, socket.socket]]:
    with socket.create_server(("127.0.0.1", 0)) as server:
        dialled = socket.create_connection(server.getsockname())
        accepted, _ = server.accept()
        with dialled, accepted:
            yield dialled, accepted


def _info(sock: socket.socket) -> TcpInfo:
    info = read_tcp_info(sock)
    assert info is not None
    return info


@on_linux
def test_byte_counts_and_rtt_of_a_real_connection_are_parsed_at_the_right_offsets(
    connected: tuple[socket.socket, socket.socket],
) -> None:
    sender, receiver = connected
    before = _info(sender), _info(receiver)
    sender.sendall(bytes(30_000))
    received = 0
    while received < 30_000:
        received += len(receiver.recv(65_536))
    deadline = time.monotonic() + 30
    while _info(sender).acked_bytes - before[0].acked_bytes < 30_000:
        assert time.monotonic() < deadline, "the bytes are not acknowledged"
    assert _info(sender).acked_bytes - before[0].acked_bytes == 30_000
    assert _info(receiver).received_bytes - before[1].received_bytes == 30_000
    assert 0 < _info(sender).min_rtt_us < 1_000_000
    assert _info(sender).window_limited_us <= _info(sender).busy_us


@on_linux
def test_a_sender_whose_receiver_does_not_read_is_limited_by_its_window(
    connected: tuple[socket.socket, socket.socket],
) -> None:
    sender, _ = connected
    sender.setblocking(False)
    deadline = time.monotonic() + 30
    # The socket buffers at both ends hold several megabytes before the transfer stalls.
    while _info(sender).window_limited_us < 20_000:
        assert time.monotonic() < deadline, "the window never closes"
        try:
            sender.send(bytes(1 << 20))
        except BlockingIOError:
            time.sleep(0.005)
    info = _info(sender)
    assert info.unsent_bytes > 0
    assert info.busy_us >= info.window_limited_us


def test_short_struct_of_an_old_kernel_is_parsed_as_none() -> None:
    assert parse_tcp_info(bytes(104)) is None
    assert parse_tcp_info(bytes(183)) is None
    assert parse_tcp_info(bytes(184)) == TcpInfo(0, 0, 0, 0, 0, 0, 0)


def test_a_round_trip_that_was_never_measured_is_zero() -> None:
    found = parse_tcp_info(b"\xff" * 240)
    assert found is not None
    assert found.min_rtt_us == 0


def test_closed_or_non_tcp_socket_has_no_tcp_info() -> None:
    closed = socket.socket()
    closed.close()
    assert read_tcp_info(closed) is None
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as other:
        assert read_tcp_info(other) is None


@on_linux
def test_uvloop_transport_has_tcp_info_until_it_is_closed() -> None:
    async def run() -> None:
        accepted: asyncio.Queue[asyncio.StreamWriter] = asyncio.Queue()
        server = await asyncio.start_server(
            lambda _, writer: accepted.put_nowait(writer), "127.0.0.1", 0
        )
        address = server.sockets[0].getsockname()
        transport, _ = await asyncio.get_running_loop().create_connection(
            asyncio.Protocol, *address[:2]
        )
        assert tcp_info_of(transport) is not None
        transport.close()
        assert tcp_info_of(transport) is None
        server.close()
        writer = await accepted.get()
        writer.close()
        await writer.wait_closed()

    uvloop.run(run())


# -- the sampler -----------------------------------------------------------------------------------


@dataclass(eq=False)
class _Flow:
    """A fake connection whose counters the test sets."""

    peer: NodeId = PEER
    stripe: int = 0
    queued_bytes: int = 0
    sent_bytes: int = 0
    received_bytes: int = 0
    info: TcpInfo | None = None
    reads: int = 0

    def tcp_info(self) -> TcpInfo | None:
        self.reads += 1
        return self.info


@pytest.fixture(autouse=True)
def _sampler_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "greedw_daemon.data_plane.sampler.monotonic_us", lambda: loop_time_ns() // 1000
    )


def _sampled(flow: _Flow, seconds: float, *, after_s: float = 0.0) -> list[TrafficSeen]:
    """Send for ``seconds`` in an attempt, wait ``after_s``, and return the traffic reports."""
    reports: list[TrafficSeen] = []

    async def run() -> None:
        sampler = TrafficSampler(lambda: [flow], reports.append)
        sampler.start()
        loop = asyncio.get_running_loop()
        started = loop.time()
        while loop.time() - started < seconds:
            await asyncio.sleep(0.005)
            flow.sent_bytes += 5_000
            if flow.info is not None:
                flow.info = flow.info._replace(acked_bytes=flow.sent_bytes)
        sampler.finish()
        await asyncio.sleep(after_s)
        sampler.close()

    run_on_idle_clock(run())
    return reports


def test_stalled_connection_with_queued_bytes_keeps_being_sampled() -> None:
    stuck = _Flow(queued_bytes=900, sent_bytes=900)  # without TCP_INFO, so no busy time

    async def run() -> tuple[int, int]:
        sampler = TrafficSampler(lambda: [stuck], lambda _: None)
        sampler.start()
        await asyncio.sleep(5 * SAMPLE_INTERVAL_S)
        before = stuck.reads
        await asyncio.sleep(5 * SAMPLE_INTERVAL_S)
        sampler.close()
        return before, stuck.reads

    before, reads = run_on_idle_clock(run())
    assert reads > before


def test_idle_connection_is_not_sampled_again_until_it_has_traffic() -> None:
    idle = _Flow(info=TcpInfo(5_000, 0, 0, 0, 0, 0, 0), sent_bytes=5_000)

    async def run() -> tuple[int, int]:
        sampler = TrafficSampler(lambda: [idle], lambda _: None)
        sampler.start()
        await asyncio.sleep(20 * SAMPLE_INTERVAL_S)
        reads_when_idle = idle.reads
        idle.sent_bytes += 1
        await asyncio.sleep(5 * SAMPLE_INTERVAL_S)
        sampler.close()
        return reads_when_idle, idle.reads

    reads_when_idle, reads = run_on_idle_clock(run())
    assert reads_when_idle == 3, "two identical samples, and one for the series"
    assert reads > reads_when_idle


def test_traffic_is_reported_at_the_end_of_an_attempt_with_the_kernel_counters() -> None:
    flow = _Flow(info=TcpInfo(0, 0, 0, 0, 0, 0, 0))
    (seen,) = _sampled(flow, 0.3, after_s=3 * SAMPLE_INTERVAL_S)
    assert sum(window.sent_bytes for window in seen.windows) > flow.sent_bytes // 2
    assert sum(window.elapsed_us for window in seen.windows) >= 2 * WINDOW_US


def test_without_tcp_info_bytes_are_counted_and_limited_time_is_zero() -> None:
    flow = _Flow(queued_bytes=900)
    (seen,) = _sampled(flow, 0.3, after_s=3 * SAMPLE_INTERVAL_S)
    assert sum(window.sent_bytes for window in seen.windows) > flow.sent_bytes // 2
    assert all(window.limited_us == 0 for window in seen.windows)


def test_sampling_stops_when_no_attempt_runs_and_no_bytes_are_queued() -> None:
    flow = _Flow()
    _sampled(flow, 0.1, after_s=0.3)
    assert flow.reads <= 0.1 / SAMPLE_INTERVAL_S + 4


def test_sampling_is_deferred_after_a_short_attempt() -> None:
    flow = _Flow()

    async def run() -> list[int]:
        reads: list[int] = []
        sampler = TrafficSampler(lambda: [flow], lambda _: None)
        for duration_s in (0.0, 0.0, 3 * SAMPLE_INTERVAL_S, 0.0):
            sampler.start()
            reads.append(flow.reads)
            await asyncio.sleep(duration_s)
            sampler.finish()
        sampler.close()
        return reads

    first, second, third, fourth = run_on_idle_clock(run())
    assert first == second == third == 2, "one sample for the attempt, and one for the series"
    assert fourth > third + 1, "the previous attempt was long"


def test_attempts_too_short_to_measure_are_reported_as_a_series() -> None:
    flow, reports = _Flow(), list[TrafficSeen]()

    async def run() -> None:
        sampler = TrafficSampler(lambda: [flow], reports.append)
        async with asyncio.timeout(30):
            while not reports:
                sampler.start()
                sampler.finish()
                await asyncio.sleep(0.005)
                flow.received_bytes += 5_000
        sampler.close()

    run_on_idle_clock(run())
    assert not any(window.limited_us for window in reports[0].windows)
    assert 0 < sum(window.received_bytes for window in reports[0].windows) <= flow.received_bytes


def test_sampling_continues_for_a_bounded_time_while_queued_bytes_drain() -> None:
    flow = _Flow(queued_bytes=900)
    _sampled(flow, 0.04, after_s=0.2)
    assert flow.reads > 0.15 / SAMPLE_INTERVAL_S / 2
    assert flow.reads <= DRAIN_SAMPLES_MAX


def test_attempt_without_traffic_is_not_reported() -> None:
    reports: list[TrafficSeen] = []

    async def run() -> None:
        sampler = TrafficSampler(lambda: [_Flow()], reports.append)
        sampler.start()
        await asyncio.sleep(0.15)
        sampler.close()

    run_on_idle_clock(run())
    assert reports == []
