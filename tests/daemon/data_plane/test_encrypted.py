"""TLS connections: backpressure, and sockets that close before the protocol is notified."""

import asyncio
import ssl
from pathlib import Path
from typing import Any

import pytest

from greedw_daemon.cluster.setup import found_cluster
from greedw_daemon.cluster.state_dir import StateDir
from greedw_daemon.security.contexts import TlsContexts
from greedw_daemon.system.clock import monotonic_us

from .conftest import PEER, RawPeer, run_raw, until


async def connect(raw: RawPeer, contexts: TlsContexts) -> tuple[asyncio.Transport, Any]:
    """Let the data plane adopt a TLS connection, and return both of its ends."""
    loop = asyncio.get_running_loop()
    accepted: asyncio.Future[Any] = loop.create_future()

    class Accepting(asyncio.Protocol):
        def connection_made(self, transport: Any) -> None:
            accepted.set_result(transport)

    server = await loop.create_server(Accepting, "127.0.0.1", 0, ssl=contexts.members)
    address = server.sockets[0].getsockname()
    transport, _ = await loop.create_connection(asyncio.Protocol, *address, ssl=contexts.dialling)
    transport.pause_reading()
    raw.plane.adopt(PEER, 0, transport)
    theirs = await accepted
    server.close()
    return transport, theirs


@pytest.fixture(scope="module")
def contexts(tmp_path_factory: pytest.TempPathFactory) -> TlsContexts:
    path: Path = tmp_path_factory.mktemp("node")
    with StateDir.open(path, name="a") as directory:
        found_cluster(directory, "lab")
    found = TlsContexts.of(path)
    assert found is not None
    assert isinstance(found.members, ssl.SSLContext)
    return found


@pytest.mark.parametrize("operation", ["tick", "loss of the peer", "sampling", "second connection"])
def test_tls_connection_without_a_socket_is_dropped_without_an_error_by_any_operation(
    contexts: TlsContexts, operation: str
):
    async def test(raw: RawPeer):
        loop_errors: list[dict[str, Any]] = []
        asyncio.get_running_loop().set_exception_handler(
            lambda _, context: loop_errors.append(context)
        )
        transport, theirs = await connect(raw, contexts)
        (link,) = raw.plane.flows()
        theirs.abort()
        await until(lambda: transport.get_extra_info("socket") is None)
        assert raw.plane._all_links == (link,), (
            "the link was already notified: is this race still possible?"
        )
        match operation:
            case "tick":
                raw.plane.tick(monotonic_us())
            case "loss of the peer":
                raw.plane.peer_lost(PEER.node, "it is silent")
            case "sampling":
                assert raw.plane.flows() == []
                assert link.tcp_info() is None
                assert not link.is_delivering(monotonic_us())
                link.set_send_buffer(65_536)
                await asyncio.sleep(0)
            case _:
                await raw.connect()
        assert link not in raw.plane._all_links
        assert loop_errors == []

    run_raw(test)


def test_connection_lost_during_its_handshake_is_not_adopted(contexts: TlsContexts):
    async def test(raw: RawPeer):
        transport, theirs = await connect(raw, contexts)
        theirs.abort()
        await until(lambda: transport.get_extra_info("socket") is None)
        await asyncio.sleep(0)
        assert raw.plane._all_links == ()
        raw.plane.adopt(PEER, 0, transport)
        assert raw.plane._all_links == ()

    run_raw(test)


@pytest.mark.slow_variants
@pytest.mark.parametrize("closes", [False, True])
def test_frames_are_passed_to_tls_with_backpressure_and_arrive_in_order(contexts, closes):
    size = 256 * 1024
    frames = [(b"head %d" % number, bytes([number]) * size) for number in range(100)]
    whole, received = b"".join(map(b"".join, frames)), bytearray()

    class Reading(asyncio.Protocol):
        def data_received(self, data):
            received.extend(data)

    async def test(raw: RawPeer):
        transport, theirs = await connect(raw, contexts)
        theirs.set_protocol(Reading())
        (link,) = raw.plane.flows()
        link.set_send_buffer(size)
        for head, body in frames:
            link.send(head, memoryview(body))
        assert transport.get_write_buffer_size() < 2 * size
        assert link.queued_bytes > len(whole) // 2
        if closes:
            await link.close(30)
        await until(lambda: len(received) == len(whole))
        assert received == whole
        assert link.queued_bytes == 0
        theirs.abort()

    run_raw(test)
