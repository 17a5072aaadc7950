"""The listener's handling of unauthenticated clients, and failures of dials."""

import asyncio
import os
import socket
from collections.abc import Awaitable, Callable

import pytest
import uvloop

from greedw_daemon.network.handshake import (
    HandshakeStream,
    VersionRefusedError,
    connect,
    greet,
)
from greedw_daemon.network.listener import Listener
from greedw_p2p.config import Address, Member
from greedw_p2p.errors import DaemonError, PeerError
from greedw_p2p.ids import ClusterId, Incarnation, NodeId
from greedw_p2p.wire.codec import encode
from greedw_p2p.wire.framing import pack_prefix
from greedw_p2p.wire.messages import (
    PROTOCOL_VERSION,
    Channel,
    Hello,
    RefusalCode,
    Refused,
    Welcome,
)
from tests.support.idle_clock import run_on_idle_clock

MEMBER = Member(NodeId("a" * 32), Incarnation(1), "lab-a", Address("127.0.0.1", 1))
HELLO = Hello(PROTOCOL_VERSION, Channel.CONTROL, ClusterId("c" * 32), MEMBER, 0, b"process1")
SHORT_HANDSHAKE_S = 0.5
WAIT_S = 30.0


class FakeAdmission:
    """An admission handler that welcomes each peer and then closes the connection."""

    def __init__(self) -> None:
        self.admitted = 0
        self.refusal: Refused | None = None
        self.refused_versions: list[int] = []

    def refuse(self, hello: Hello) -> Refused | None:
        assert hello.cluster == HELLO.cluster
        return self.refusal

    def version_refused(self, hello: Hello) -> None:
        self.refused_versions.append(hello.version)

    async def admit(self, hello: Hello, stream: HandshakeStream) -> None:
        self.admitted += 1
        await stream.finish(Welcome(hello.member, b"process2"))


Scenario = Callable[[FakeAdmission, Address], Awaitable[None]]


async def listening(scenario: Scenario, handshake_s: float) -> None:
    admission = FakeAdmission()
    listener = Listener(admission, handshake_s=handshake_s)
    address = await listener.open("127.0.0.1", 0)
    try:
        async with asyncio.timeout(WAIT_S):
            await scenario(admission, address)
    finally:
        await listener.close()


def run_scenario(scenario: Scenario) -> None:
    """Run a scenario in which no handshake times out."""
    uvloop.run(listening(scenario, 4 * WAIT_S))


async def complete_handshake(address: Address) -> None:
    stream, welcome = await greet(address, HELLO)
    assert welcome == Welcome(MEMBER, b"process2")
    stream.close()


async def has_ended(reading: Awaitable[bytes]) -> bool:
    try:
        return await reading == b""
    except ConnectionError:
        return True


def test_hello_sent_byte_by_byte_is_accepted() -> None:
    async def scenario(admission: FakeAdmission, address: Address) -> None:
        stream = await connect(address)
        for byte in encode(HELLO):
            stream.transport.write(bytes((byte,)))
            await asyncio.sleep(0)
        await stream.read()
        assert admission.admitted == 1
        stream.close()

    run_scenario(scenario)


@pytest.mark.parametrize(
    "first",
    [
        b"",
        b"\x16\x03\x01" * 100,
        b"GET / HTTP/1.1\r\n\r\n",
        encode(HELLO)[:40],
        pack_prefix(1, 2**32 - 1, 0),
        pack_prefix(1, 100, 2**32 - 1),
        pack_prefix(200, 1, 0) + b"\xc0",
        pack_prefix(1, 4, 0) + b"\xdd\xff\xff\xff",
        encode(Welcome(MEMBER, b"process2")),
    ],
)
def test_silent_or_malformed_client_is_dropped_in_time(first: bytes) -> None:
    async def scenario(admission: FakeAdmission, address: Address) -> None:
        reader, writer = await asyncio.open_connection(address.host, address.port)
        writer.write(first)
        await complete_handshake(address)
        async with asyncio.timeout(SHORT_HANDSHAKE_S * 4):
            assert await has_ended(reader.read())
        writer.close()
        assert admission.admitted == 1

    run_on_idle_clock(listening(scenario, SHORT_HANDSHAKE_S))


def test_flood_of_silent_clients_does_not_block_a_legitimate_peer(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("greedw_daemon.network.handshake_limiter.HANDSHAKES_MAX", 8)

    async def scenario(_: FakeAdmission, address: Address) -> None:
        opened = [await asyncio.open_connection(address.host, address.port) for _ in range(20)]
        await complete_handshake(address)
        # The oldest connections were evicted before their handshake timeout.
        assert await has_ended(opened[0][0].read())
        for pair in opened:
            pair[1].close()

    run_scenario(scenario)


@pytest.mark.parametrize("after_hello", [b"", b"more that nobody reads" * 1000])
def test_refused_peer_receives_the_reason_even_if_it_sent_more_data(after_hello: bytes) -> None:
    async def scenario(admission: FakeAdmission, address: Address) -> None:
        admission.refusal = Refused(RefusalCode.BUSY, "come back later")
        stream = await connect(address)
        stream.transport.write(encode(HELLO) + after_hello)
        frame = await stream.read()
        assert b"come back later" in frame.header
        stream.close()

    run_scenario(scenario)


@pytest.mark.parametrize("version", [PROTOCOL_VERSION - 1, PROTOCOL_VERSION + 1])
def test_peer_of_another_version_is_refused_before_anything_else(version: int) -> None:
    async def scenario(admission: FakeAdmission, address: Address) -> None:
        other = Hello(version, Channel.CONTROL, ClusterId("e" * 32), MEMBER, 0, b"process1")
        expected = f"version {PROTOCOL_VERSION} of the protocol, you speak {version}"
        with pytest.raises(VersionRefusedError, match=expected) as caught:
            await greet(address, other)
        assert caught.value.code is RefusalCode.VERSION
        assert caught.value.version == PROTOCOL_VERSION
        assert (admission.admitted, admission.refused_versions) == (0, [version])

    run_scenario(scenario)


def test_dial_to_a_peer_that_never_responds_times_out() -> None:
    async def scenario(_: FakeAdmission, __: Address) -> None:
        # The kernel completes the connection, but the server never reads from it.
        with socket.create_server(("127.0.0.1", 0)) as silent:
            address = Address("127.0.0.1", silent.getsockname()[1])
            with pytest.raises(PeerError, match=r"no answer within 0\.2 s"):
                await greet(address, HELLO, timeout_s=0.2)

    run_scenario(scenario)


def test_dial_to_a_non_greedw_service_reports_the_protocol_mismatch() -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1)
        writer.write(b"220 mail.example.org ESMTP\r\n")
        writer.close()

    async def scenario(_: FakeAdmission, __: Address) -> None:
        server = await asyncio.start_server(serve, "127.0.0.1", 0)
        address = Address("127.0.0.1", server.sockets[0].getsockname()[1])
        with pytest.raises(PeerError, match="not a greedw frame"):
            await greet(address, HELLO)
        server.close()

    run_scenario(scenario)


def test_failure_to_listen_reports_the_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    def no_connections(_kind: str) -> list[object]:
        return []

    async def main() -> None:
        with socket.create_server(("127.0.0.1", 0)) as busy:
            port = busy.getsockname()[1]
            with pytest.raises(DaemonError, match=f"127.0.0.1:{port}: the port is in use") as used:
                await Listener(FakeAdmission()).open("127.0.0.1", port)
            assert f"(process {os.getpid()})" in str(used.value)
            monkeypatch.setattr("psutil.net_connections", no_connections)
            with pytest.raises(DaemonError, match="a process of another user") as used:
                await Listener(FakeAdmission()).open("127.0.0.1", port)
            assert f"sport = :{port}" in used.value.hint
        with pytest.raises(DaemonError, match="no interface of this machine has that address"):
            await Listener(FakeAdmission()).open("192.0.2.1", 0)

    asyncio.run(main())
