"""Control and bulk connections between meshes."""

import asyncio
import sys
from typing import Any

import msgspec
import pytest

from greedw_daemon.network import control_connection as connection_module
from greedw_daemon.network.handshake import RefusedError, connect, greet
from greedw_daemon.network.mesh import Mesh
from greedw_p2p.cluster.log.ledger import genesis
from greedw_p2p.config import Config
from greedw_p2p.errors import HandshakeError
from greedw_p2p.ids import Ballot, ClusterId, Incarnation, MemberId
from greedw_p2p.wire.codec import encode, encode_control
from greedw_p2p.wire.messages import (
    PROTOCOL_VERSION,
    Accept,
    Bytes,
    Channel,
    Commit,
    GetBytes,
    ProbeChunk,
    RefusalCode,
)

from .conftest import (
    CLUSTER,
    LINEAGE,
    WAIT_S,
    Host,
    RunScenario,
    connected,
    hello_of,
    message,
    until,
)


def test_messages_are_delivered_in_order_in_both_directions(run_scenario: RunScenario) -> None:
    async def scenario() -> None:
        async with Host(1) as a, Host(2) as b:
            await connected(a, b)
            for number in range(100):
                a.send(b, number)
                b.send(a, number)
            await b.expect(*(("message", (a.id, message(n))) for n in range(100)))
            await a.expect(*(("message", (b.id, message(n))) for n in range(100)))
            assert a.mesh.members() == (b.member,)

    run_scenario(scenario)


@pytest.mark.skipif(sys.platform != "linux", reason="TCP_INFO is available only on Linux")
def test_tcp_info_is_available_for_connected_peers(run_scenario: RunScenario) -> None:
    async def scenario() -> None:
        async with Host(1) as a, Host(2) as b, Host(3) as c:
            await connected(a, b)
            await connected(a, c)
            info = a.mesh.tcp_info(b.member.node)
            assert info is not None
            assert 0 < info.min_rtt_us < 1_000_000
            assert b.mesh.tcp_info(c.member.node) is None

    run_scenario(scenario)


def test_connection_that_opens_while_reading_is_paused_is_not_read(
    run_scenario: RunScenario,
) -> None:
    async def scenario() -> None:
        async with Host(1) as a, Host(2) as b:
            b.mesh.pause_reading()
            await connected(a, b)
            a.send(b, 1)
            b.send(a, 2)
            await a.expect(("message", (b.id, message(2))))
            assert b.events.empty()
            b.mesh.resume_reading()
            await b.expect(("message", (a.id, message(1))))

    run_scenario(scenario)


def test_probe_and_content_carry_their_bodies(run_scenario: RunScenario) -> None:
    async def scenario() -> None:
        async with Host(1) as a, Host(2) as b:
            await connected(a, b)
            probe = ProbeChunk(7, 0, 2, 65_536)
            a.mesh.send(b.id, LINEAGE, probe)
            await b.expect(("message", (a.id, probe)))
            request, piece = GetBytes(b"d" * 16, 0, 5), Bytes(b"d" * 16, 0, 5)
            b.mesh.send(a.id, LINEAGE, request)
            await a.expect(("content", (b.id, request, b"")))
            a.mesh.send(b.id, LINEAGE, piece, b"bytes")
            await b.expect(("content", (a.id, piece, b"bytes")))

    run_scenario(scenario)


def test_broadcast_reaches_each_peer_when_interleaved_with_other_messages(
    run_scenario: RunScenario,
) -> None:
    async def scenario() -> None:
        async with Host(1) as a, Host(2) as b, Host(3) as c:
            await connected(a, b)
            await connected(a, c)
            msg, other = message(1), message(2)
            for to, sent in ((b, msg), (c, msg), (b, other), (c, msg), (c, other)):
                a.mesh.send(to.id, LINEAGE, sent)
            await b.expect(("message", (a.id, msg)), ("message", (a.id, other)))
            await c.expect(*(("message", (a.id, sent)) for sent in (msg, msg, other)))

    run_scenario(scenario)


def test_commit_is_delivered_intact_whether_or_not_its_entry_was_just_proposed(
    run_scenario: RunScenario,
) -> None:
    async def scenario() -> None:
        async with Host(1) as a, Host(2) as b:
            await connected(a, b)
            proposed = genesis(LINEAGE, Config((a.member, b.member)))
            other = genesis(LINEAGE, Config((b.member,)))
            accept = Accept(Ballot(0, a.member.node), proposed, a.member.node)
            sent = (Commit(proposed), accept, Commit(other), Commit(proposed))
            for msg in sent:
                a.mesh.send(b.id, LINEAGE, msg)
            await b.expect(*(("message", (a.id, msg)) for msg in sent))

    run_scenario(scenario)


@pytest.mark.slow
def test_simultaneous_dials_keep_one_connection_and_lose_no_messages(
    run_scenario: RunScenario,
) -> None:
    async def scenario() -> None:
        for _ in range(20):
            async with Host(1) as a, Host(2) as b:
                a.dial(b)
                b.dial(a)
                await a.expect(("connected", b.id))
                for number in range(5):
                    a.send(b, number)
                await b.expect(("connected", a.id))
                for number in range(5):
                    b.send(a, number)
                for host, peer in ((b, a), (a, b)):
                    received = {repr(await host.next()) for _ in range(5)}
                    assert received == {repr(("message", (peer.id, message(n)))) for n in range(5)}
                # After both dials finish, one connection carries all messages in order.
                await until(lambda: not (a.mesh.is_dialling or b.mesh.is_dialling))
                for number in range(10, 20):
                    a.send(b, number)
                await b.expect(*(("message", (a.id, message(n))) for n in range(10, 20)))
                assert a.events.empty()
                assert b.events.empty()

    run_scenario(scenario)


def test_reconnecting_node_is_reported_as_reconnected(run_scenario: RunScenario) -> None:
    async def scenario() -> None:
        async with Host(1) as a, Host(2) as b:
            await connected(b, a)
            stream, _ = await greet(a.member.address, hello_of(b))
            await a.expect(("disconnected", (b.id, "it reconnected")), ("connected", b.id))
            stream.close()
            kind, (peer, _) = await a.next()
            assert (kind, peer) == ("disconnected", b.id)

    run_scenario(scenario)


@pytest.mark.parametrize(
    ("changes", "code", "expected"),
    [
        (
            {"version": PROTOCOL_VERSION + 1},
            RefusalCode.VERSION,
            f"version {PROTOCOL_VERSION} of the protocol",
        ),
        ({"cluster": ClusterId("e" * 32)}, RefusalCode.CLUSTER, "another cluster"),
        (
            {"channel": Channel.BULK},
            RefusalCode.IDENTITY,
            "no control connection to this incarnation",
        ),
    ],
)
def test_invalid_hello_is_refused_with_the_reason(
    run_scenario: RunScenario, changes: dict[str, Any], code: RefusalCode, expected: str
) -> None:
    async def scenario() -> None:
        async with Host(1) as a, Host(2) as b:
            with pytest.raises(RefusedError, match=expected) as caught:
                await greet(a.member.address, hello_of(b, **changes))
            assert caught.value.code is code
            events = [a.events.get_nowait() for _ in range(a.events.qsize())]
            refused = [("refused for its version", version) for version in changes.values()]
            assert events == (refused if "version" in changes else [])

    run_scenario(scenario)


def test_dial_to_self_fails_with_the_reason(run_scenario: RunScenario) -> None:
    async def scenario() -> None:
        async with Host(1) as a:
            a.dial(a)
            kind, (_, reason) = await a.next()
            assert kind == "dial failed"
            assert "same node id" in reason

    run_scenario(scenario)


def test_address_taken_over_by_another_node_is_reported(run_scenario: RunScenario) -> None:
    async def scenario() -> None:
        async with Host(1) as a, Host(2) as b, Host(3) as c:
            a.mesh.dial(c.member.node, b.member.address)
            kind, (node, reason) = await a.next()
            assert (kind, node) == ("dial failed", c.member.node)
            assert f"{b.member.address} now belongs to another node: lab-2" in reason
            # The other node sees a completed handshake and then a disconnect.
            await b.expect(("connected", a.id))
            assert (await b.next())[0] == "disconnected"

    run_scenario(scenario)


def test_dial_to_a_closed_port_fails_with_the_reason(run_scenario: RunScenario) -> None:
    async def scenario() -> None:
        async with Host(1) as a, Host(2) as b:
            await b.listener.close()
            a.dial(b)
            await a.expect(
                ("dial failed", (b.member.node, f"{b.member.address}: connection refused"))
            )

    run_scenario(scenario)


def test_invalid_frame_after_the_handshake_closes_the_connection_with_the_reason(
    run_scenario: RunScenario,
) -> None:
    async def scenario() -> None:
        async with Host(1) as a, Host(2) as b:
            stream, _ = await greet(a.member.address, hello_of(b))
            await a.expect(("connected", b.id))
            stream.transport.write(b"GET / HTTP/1.1\r\n\r\n")
            kind, (peer, reason) = await a.next()
            assert (kind, peer) == ("disconnected", b.id)
            assert "not a greedw frame" in reason
            stream.close()

    run_scenario(scenario)


def test_message_of_another_channel_closes_the_connection_with_the_reason(
    run_scenario: RunScenario,
) -> None:
    async def scenario() -> None:
        async with Host(1) as a, Host(2) as b:
            stream, _ = await greet(a.member.address, hello_of(b))
            await a.expect(("connected", b.id))
            stream.write(hello_of(b))
            _, (_, reason) = await a.next()
            assert "a Hello is not allowed here" in reason
            stream.close()

    run_scenario(scenario)


def test_bytes_sent_immediately_after_the_handshake_are_not_lost(run_scenario: RunScenario) -> None:
    async def scenario() -> None:
        async with Host(1) as a, Host(2) as b:
            stream = await connect(a.member.address)
            frames = [encode(hello_of(b))]
            frames += [encode_control(LINEAGE, message(number)) for number in range(3)]
            stream.transport.write(b"".join(frames))
            await a.expect(
                ("connected", b.id), *(("message", (b.id, message(n))) for n in range(3))
            )
            stream.close()

    run_scenario(scenario)


def test_peer_that_does_not_read_is_disconnected_with_the_reason(
    run_scenario: RunScenario, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection_module, "QUEUE_BYTES_MAX", 1 << 20)

    async def scenario() -> None:
        async with Host(1) as a, Host(2) as b:
            stream, _ = await greet(a.member.address, hello_of(b))
            await a.expect(("connected", b.id))
            piece = Bytes(b"d" * 16, 0, 65_536)
            for _ in range(400):
                a.mesh.send(b.id, LINEAGE, piece, bytes(65_536))
            kind, (peer, reason) = await a.next()
            assert (kind, peer) == ("disconnected", b.id)
            assert "is not reading" in reason
            stream.close()

    run_scenario(scenario)


def test_message_to_a_different_incarnation_is_not_delivered(run_scenario: RunScenario) -> None:
    async def scenario() -> None:
        async with Host(1) as a, Host(2) as b:
            await connected(a, b)
            other_incarnation = MemberId(b.id.node, Incarnation(b.id.incarnation + 1))
            a.mesh.send(other_incarnation, LINEAGE, message(1))
            a.send(b, 2)
            await b.expect(("message", (a.id, message(2))))

    run_scenario(scenario)


def test_closing_a_mesh_disconnects_its_peers_without_local_callbacks(
    run_scenario: RunScenario,
) -> None:
    async def scenario() -> None:
        async with Host(1) as a, Host(2) as b:
            await connected(a, b)
            a.send(b, 1)
            await a.mesh.close()
            await b.expect(
                ("message", (a.id, message(1))),
                ("disconnected", (a.id, "it closed the connection")),
            )
            assert a.events.empty()
            with pytest.raises(RefusedError, match="shutting down"):
                await greet(a.member.address, hello_of(b))

    run_scenario(scenario)


def test_bulk_connection_is_handed_over_paused_with_no_data_lost(run_scenario: RunScenario) -> None:
    class Reader(asyncio.Protocol):
        def __init__(self) -> None:
            self.data = b""
            self.whole = asyncio.Event()

        def data_received(self, data: bytes) -> None:
            self.data += data
            if len(self.data) == 200_000:
                self.whole.set()

    async def scenario() -> None:
        async with Host(1) as a, Host(2) as b:
            await connected(a, b)
            for dialler, acceptor in ((a, b), (b, a)):
                dialled = await dialler.mesh.dial_bulk(acceptor.member.node, 5)
                dialled.write(b"x" * 200_000)
                member, tree, accepted = await acceptor.bulk.get()
                assert tree == 5
                assert member == dialler.id
                assert not dialled.is_reading()
                assert not accepted.is_reading()
                reader = Reader()
                accepted.set_protocol(reader)
                accepted.resume_reading()
                async with asyncio.timeout(WAIT_S):
                    await reader.whole.wait()
                assert reader.data == b"x" * 200_000
                dialled.close()
                accepted.close()

    run_scenario(scenario)


def test_bulk_dial_without_a_control_connection_fails(run_scenario: RunScenario) -> None:
    async def scenario() -> None:
        async with Host(1) as a, Host(2) as b:
            with pytest.raises(HandshakeError, match="no control connection"):
                await a.mesh.dial_bulk(b.member.node, 0)

    run_scenario(scenario)


def test_bulk_hello_may_arrive_before_its_control_connection(run_scenario: RunScenario) -> None:
    async def scenario() -> None:
        async with Host(1) as a, Host(2) as b:
            early = asyncio.ensure_future(greet(a.member.address, hello_of(b, Channel.BULK)))
            await asyncio.sleep(0.05)
            await connected(b, a)
            stream, _ = await early
            member, _, accepted = await a.bulk.get()
            assert member == b.id
            stream.close()
            accepted.close()

    run_scenario(scenario)


def test_bulk_dial_fails_when_the_peers_address_refers_to_this_node(
    run_scenario: RunScenario,
) -> None:
    async def scenario() -> None:
        async with Host(1) as a, Host(2) as b:
            # Simulate two machines that listen on the same loopback port.
            a.member = msgspec.structs.replace(a.member, address=b.member.address)
            a.mesh = Mesh(a.member, CLUSTER, a, process=a.process, greet=a.authenticator.greet)
            await connected(a, b)
            with pytest.raises(HandshakeError, match="you dialled yourself"):
                await b.mesh.dial_bulk(a.node, 0, may_reverse=False)

    run_scenario(scenario)
