"""Mutual TLS on real sockets: which clients are admitted or rejected before parsing.

The unauthenticated clients in these tests send a valid Hello. If the host parsed it, the mesh would
respond with Welcome or a refusal reason. Instead, the host closes the connection.
"""

import asyncio
import datetime
import ssl
import time
from collections.abc import Callable
from pathlib import Path

import pytest
import uvloop

from greedw_daemon.network.authenticator import TlsAuthenticator
from greedw_daemon.network.handshake import (
    HANDSHAKE_TIMEOUT_S,
    HandshakeStream,
    RefusedError,
    TlsClosedError,
    connect,
    greet,
)
from greedw_p2p.errors import PeerError
from greedw_p2p.ids import NodeId
from greedw_p2p.wire.messages import RefusalCode

from .conftest import WAIT_S, Host, RunScenario, connected, hello_of, message
from .membership import Authority, authenticator_of, dialling_context, never_safe

EXPIRED = datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC)


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path)


def host(authority: Authority, number: int, evicted: NodeId | None = None) -> Host:
    directory, node = authority.member(f"node-{number}")
    authenticator = authenticator_of(directory, evicted=evicted)
    return Host(number, cluster=authority.cluster, authenticator=authenticator, node=node)


def test_members_communicate_over_control_and_bulk_connections(
    authority: Authority, run_scenario: RunScenario
) -> None:
    async def scenario() -> None:
        async with host(authority, 1) as a, host(authority, 2) as b:
            await connected(a, b)
            for number in range(100):
                a.send(b, number)
                b.send(a, number)
            await b.expect(*(("message", (a.id, message(n))) for n in range(100)))
            await a.expect(*(("message", (b.id, message(n))) for n in range(100)))
            dialled = await a.mesh.dial_bulk(b.member.node, 3)
            async with asyncio.timeout(WAIT_S):
                member, tree, accepted = await b.bulk.get()
            assert (member, tree) == (a.id, 3)
            for transport in (dialled, accepted):
                secured = transport.get_extra_info("ssl_object")
                assert secured.version() == "TLSv1.3"
                transport.abort()

    run_scenario(scenario)


def test_simultaneous_dials_over_tls_lose_no_messages(
    authority: Authority, run_scenario: RunScenario
) -> None:
    async def scenario() -> None:
        async with host(authority, 1) as a, host(authority, 2) as b:
            a.dial(b)
            b.dial(a)
            await a.expect(("connected", b.id))
            a.send(b, 1)
            await b.expect(("connected", a.id), ("message", (a.id, message(1))))
            b.send(a, 2)
            await a.expect(("message", (b.id, message(2))))

    run_scenario(scenario)


def test_member_cannot_impersonate_another_member(
    authority: Authority, run_scenario: RunScenario
) -> None:
    directory, _ = authority.member("liar")

    async def scenario() -> None:
        async with host(authority, 1) as a, host(authority, 2) as b:
            with pytest.raises(PeerError):
                await greet(
                    a.member.address,
                    hello_of(b, cluster=authority.cluster),
                    dial=authenticator_of(directory).connect,
                )
            # A member that answers at another member's address is also rejected.
            a.mesh.dial(authority.founder, b.member.address)
            kind, (_, reason) = await a.next()
            assert kind == "dial failed"
            assert "another node" in reason

    run_scenario(scenario)


def test_evicted_node_is_refused_with_the_reason_before_its_data_is_parsed(
    authority: Authority, run_scenario: RunScenario
) -> None:
    directory, node = authority.member("evicted")

    async def scenario() -> None:
        async with host(authority, 1, evicted=node) as a:
            stream = await authenticator_of(directory).connect(a.member.address)
            stream.transport.write(b"no frame at all")
            with pytest.raises(RefusedError, match="evicted from its cluster") as caught:
                await greet(a.member.address, hello_of(a), dial=lambda _: answered(stream))
            assert caught.value.code is RefusalCode.EVICTED

    async def answered(stream: HandshakeStream) -> HandshakeStream:
        return stream

    run_scenario(scenario)


def test_dial_to_a_non_member_fails_before_any_message_is_sent(
    authority: Authority, run_scenario: RunScenario
) -> None:
    async def scenario() -> None:
        other = Authority(authority.root, "other")
        async with host(authority, 1) as a, host(other, 2) as b, Host(3) as plain:
            with pytest.raises(PeerError, match="certificate does not belong to this cluster"):
                await a.authenticator.connect(b.member.address)
            with pytest.raises(PeerError, match="TLS"):
                await a.authenticator.connect(plain.member.address)
            with pytest.raises(PeerError):
                await greet(a.member.address, hello_of(plain))

    run_scenario(scenario)


def test_node_that_joined_without_tls_advises_joining_again(run_scenario: RunScenario) -> None:
    async def scenario() -> None:
        async with Host(1) as a:
            with pytest.raises(PeerError, match="join again with a new invitation"):
                await TlsAuthenticator(is_safe=never_safe).connect(a.member.address)

    run_scenario(scenario)


@pytest.mark.parametrize(
    ("insecure", "hosts", "is_plain"),
    [
        (False, ["127.0.0.1", "127.0.0.1"], True),
        (False, ["::1"], True),
        (False, ["192.0.2.1"], False),
        (False, ["0.0.0.0", "192.0.2.1"], False),  # noqa: S104 - configured, not bound
        (False, ["127.0.0.1", "192.0.2.1"], False),
        (True, ["192.0.2.1"], True),
    ],
)
def test_plain_tcp_is_accepted_only_on_loopback_unless_insecure(
    *, insecure: bool, hosts: list[str], is_plain: bool
) -> None:
    authenticator = TlsAuthenticator(insecure=insecure)
    assert authenticator.accepts_plain is False
    authenticator.set_listen_hosts(*hosts)
    assert authenticator.accepts_plain is is_plain


def test_silent_and_slow_handshakes_time_out_after_three_seconds(authority: Authority) -> None:
    assert HANDSHAKE_TIMEOUT_S == 3
    directory, _ = authority.member("slow")

    async def scenario() -> None:
        async with host(authority, 1) as a:
            address = a.member.address
            begin_s = time.monotonic()
            silent = await asyncio.open_connection(address.host, address.port)
            # Send only the first bytes of a ClientHello.
            slow = await asyncio.open_connection(address.host, address.port)
            slow[1].write(b"\x16\x03\x01\x02\x00\x01\x00")
            mute = await asyncio.open_connection(
                address.host, address.port, ssl=dialling_context(directory)
            )
            for reader, writer in (silent, slow, mute):
                assert await reader.read() == b""
                assert time.monotonic() - begin_s > 2.9
                writer.transport.abort()

    uvloop.run(asyncio.wait_for(scenario(), WAIT_S))


def use_expired_certificate(authority: Authority, directory: Path) -> ssl.SSLContext:
    authority.set_certificate_expiry(directory, EXPIRED)
    return dialling_context(directory)


def use_tls_1_2(_: Authority, directory: Path) -> ssl.SSLContext:
    context = dialling_context(directory)
    context.minimum_version = context.maximum_version = ssl.TLSVersion.TLSv1_2
    return context


def use_foreign_certificate(authority: Authority, _: Path) -> ssl.SSLContext:
    other = Authority(authority.root, "other")
    context = dialling_context(other.root / "founder")
    context.verify_mode = ssl.CERT_NONE  # otherwise the client would reject the host first
    return context


def use_no_certificate(_: Authority, __: Path) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("make_context", "expected"),
    [
        (use_expired_certificate, "certificate has expired"),
        (use_tls_1_2, "it does not support TLS 1.3"),
        (use_foreign_certificate, "its certificate does not belong to this cluster"),
        (use_no_certificate, "it has no certificate, and no invitation is open here"),
    ],
)
def test_unauthenticated_client_is_refused_before_the_frame_parser(
    authority: Authority,
    run_scenario: RunScenario,
    make_context: Callable[[Authority, Path], ssl.SSLContext],
    expected: str,
    capsys: pytest.CaptureFixture[str],
) -> None:
    directory, node = authority.member("stranger")

    async def scenario() -> None:
        tls = make_context(authority, directory)
        async with host(authority, 1) as a:
            client = Host(2, cluster=authority.cluster, node=node)
            client.member = a.member
            with pytest.raises(TlsClosedError):
                await greet(
                    a.member.address, hello_of(client), dial=lambda address: connect(address, tls)
                )

    run_scenario(scenario)
    assert expected in capsys.readouterr().out


def test_member_whose_handshake_is_closed_reports_no_rejected_certificate(
    authority: Authority, run_scenario: RunScenario
) -> None:
    directory, _ = authority.member("slow")

    async def scenario() -> None:
        async with host(authority, 1) as a:
            stream = await connect(a.member.address, dialling_context(directory))
        with pytest.raises(TlsClosedError, match="closed the connection") as raised:
            await stream.read()
        stream.close()
        assert "certificate" not in str(raised.value)

    run_scenario(scenario)
