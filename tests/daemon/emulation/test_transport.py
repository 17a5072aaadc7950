"""A transport that emulates a slow link over a real connection."""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Final

import pytest

from greedw_daemon.emulation.conditions import Conditions, LabNodeContext, NodeConditions
from greedw_daemon.emulation.transport import SlowTransport
from greedw_daemon.system.tcp_info import tcp_info_of
from tests.support.idle_clock import IdleClockLoop, loop_time_ns, run_on_idle_clock

WAIT_S: Final = 20.0
MBIT: Final = 16.0
NBYTES: Final = 400_000
"""Payload size that takes 0.2 s at ``MBIT``."""


Scenario = Callable[[SlowTransport, asyncio.StreamReader, Conditions], Awaitable[None]]


@asynccontextmanager
async def connection(path: Path) -> AsyncGenerator[tuple[SlowTransport, asyncio.StreamReader]]:
    accepted: asyncio.Future[tuple[asyncio.StreamReader, asyncio.StreamWriter]]
    accepted = asyncio.get_running_loop().create_future()
    server = await asyncio.start_server(
        lambda reader, writer: accepted.set_result((reader, writer)), "127.0.0.1", 0
    )
    host, port = server.sockets[0].getsockname()
    transport, _ = await asyncio.get_running_loop().create_connection(asyncio.Protocol, host, port)
    reader, writer = await accepted
    slow = SlowTransport(transport, LabNodeContext("a", Conditions(path)), "b")
    try:
        yield slow, reader
    finally:
        slow.abort()
        writer.close()
        server.close()


@pytest.fixture
def play(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[Scenario], None]:
    clock = SimpleNamespace(monotonic_ns=loop_time_ns)
    monkeypatch.setattr("greedw_daemon.emulation.transport.time", clock)
    path = tmp_path / "conditions"
    conditions = Conditions.create(path, {"a": NodeConditions(MBIT, 0), "b": NodeConditions()})

    def run(scenario: Scenario) -> None:
        async def bounded() -> None:
            async with asyncio.timeout(WAIT_S), connection(path) as (slow, reader):
                await scenario(slow, reader, conditions)

        run_on_idle_clock(bounded())

    return run


def test_bytes_arrive_complete_in_order_and_at_the_configured_bandwidth(
    play: Callable[[Scenario], None],
) -> None:
    async def scenario(slow: SlowTransport, reader: asyncio.StreamReader, _: Conditions) -> None:
        data = bytes(range(250)) * (NBYTES // 250)
        begin_s = loop_time_ns() / 1e9
        slow.writelines((data[:1000], memoryview(data)[1000:]))
        assert slow.get_write_buffer_size() > NBYTES // 2
        slow.close()
        assert await reader.read(-1) == data
        elapsed_s = loop_time_ns() / 1e9 - begin_s
        assert elapsed_s > 0.9 * (NBYTES * 8 / MBIT / 1e6)

    play(scenario)


def test_link_keeps_its_bandwidth_while_the_process_is_stalled(
    play: Callable[[Scenario], None],
) -> None:
    async def scenario(slow: SlowTransport, reader: asyncio.StreamReader, _: Conditions) -> None:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, IdleClockLoop)
        begin_s = loop_time_ns() / 1e9
        slow.write(bytes(5 * NBYTES))  # 1 s
        for _part in range(4):
            await reader.readexactly(NBYTES)
            loop.stall(0.15)
        await reader.readexactly(NBYTES)
        info = tcp_info_of(slow)
        assert info is not None
        assert info.delivery_rate * 8 / 1e6 == pytest.approx(MBIT, rel=0.1)
        assert loop_time_ns() / 1e9 - begin_s < 1.35, (
            "expected 1 s; 1.6 s if the link idled during stalls"
        )

    play(scenario)


def test_tcp_info_reflects_the_emulated_link(play: Callable[[Scenario], None]) -> None:
    async def scenario(slow: SlowTransport, reader: asyncio.StreamReader, _: Conditions) -> None:
        begin_s = loop_time_ns() / 1e9
        slow.write(bytes(NBYTES))
        await reader.readexactly(NBYTES)
        elapsed_s = loop_time_ns() / 1e9 - begin_s
        info = tcp_info_of(slow)
        assert info is not None
        assert info.acked_bytes >= NBYTES
        assert info.busy_us - info.window_limited_us > 0.9 * elapsed_s * 1e6
        assert info.delivery_rate * 8 / 1e6 < 1.1 * MBIT

    play(scenario)


def test_no_delivery_rate_is_reported_before_queued_data_has_passed(
    play: Callable[[Scenario], None],
) -> None:
    async def scenario(slow: SlowTransport, reader: asyncio.StreamReader, _: Conditions) -> None:
        for _time in range(2):
            slow.write(bytes(NBYTES // 4))
            info = tcp_info_of(slow)
            assert info is not None
            assert info.delivery_rate == 0
            await reader.readexactly(NBYTES // 4)
            await asyncio.sleep(0.05)  # let the transport notice that its queue is empty

    play(scenario)


def test_small_message_on_another_connection_waits_for_only_one_piece(
    play: Callable[[Scenario], None], tmp_path: Path
) -> None:
    async def scenario(slow: SlowTransport, reader: asyncio.StreamReader, _: Conditions) -> None:
        async with connection(tmp_path / "conditions") as (other, other_reader):
            slow.write(bytes(NBYTES))
            other.write(b"alive")
            assert await other_reader.readexactly(5) == b"alive"
            assert slow.get_write_buffer_size() > NBYTES // 2
        await reader.readexactly(NBYTES)

    play(scenario)


def test_bandwidth_change_applies_to_queued_data(play: Callable[[Scenario], None]) -> None:
    async def scenario(
        slow: SlowTransport, reader: asyncio.StreamReader, conditions: Conditions
    ) -> None:
        conditions.set("a", NodeConditions(0.5, 0))
        slow.write(bytes(8 * NBYTES))  # 51 s
        await reader.readexactly(1000)
        conditions.set("a", NodeConditions())
        await reader.readexactly(8 * NBYTES - 1000)

    play(scenario)


def test_abort_drops_queued_data_and_ignores_later_writes(
    play: Callable[[Scenario], None],
) -> None:
    async def scenario(slow: SlowTransport, reader: asyncio.StreamReader, _: Conditions) -> None:
        slow.write(bytes(NBYTES))
        slow.abort()
        slow.write(b"more")
        assert slow.is_closing()
        assert slow.get_write_buffer_size() == 0
        try:
            arrived = await reader.read(-1)
        except ConnectionError:
            return
        assert len(arrived) < NBYTES

    play(scenario)
