"""Mutual TLS on real sockets: who comes in, and who does not get as far as our parser.

Strangers here say a proper Hello. Would it be read, the host's mesh would be asked about it, and
the answer be Welcome or a reason; what they get instead is the end of the connection.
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
    HandshakeStream,
    RefusedError,
    TlsRejectedError,
    connect,
    greet,
)
from greedw_p2p.errors import PeerError
from greedw_p2p.ids import NodeId
from greedw_p2p.wire.messages import RefusalCode

from .conftest import WAIT_S, Host, Play, connected, hello_of, message
from .membership import Authority, dialling_context, guard_of, nowhere

EXPIRED = datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC)


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path)


def host(authority: Authority, number: int, evicted: NodeId | None = None) -> Host:
    directory, node = authority.member(f"node-{number}")
    guard = guard_of(directory, evicted=evicted)
    return Host(number, cluster=authority.cluster, guard=guard, node=node)


def test_members_talk_over_control_and_bulk_connections(authority: Authority, play: Play) -> None:
    async def scene() -> None:
        async with host(authority, 1) as a, host(authority, 2) as b:
            await connected(a, b)
            for number in range(100):
                a.say(b, number)
                b.say(a, number)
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

    play(scene)


def test_nodes_that_dial_each_other_at_once_over_tls_lose_nothing(
    authority: Authority, play: Play
) -> None:
    async def scene() -> None:
        async with host(authority, 1) as a, host(authority, 2) as b:
            a.dial(b)
            b.dial(a)
            await a.expect(("connected", b.id))
            a.say(b, 1)
            await b.expect(("connected", a.id), ("message", (a.id, message(1))))
            b.say(a, 2)
            await a.expect(("message", (b.id, message(2))))

    play(scene)


def test_member_cannot_speak_as_another_one(authority: Authority, play: Play) -> None:
    directory, _ = authority.member("liar")

    async def scene() -> None:
        async with host(authority, 1) as a, host(authority, 2) as b:
            with pytest.raises(PeerError):
                await greet(
                    a.member.address,
                    hello_of(b, cluster=authority.cluster),
                    dial=guard_of(directory).connect,
                )
            # Nor does one get in that answers at another's address.
            a.mesh.dial(authority.founder, b.member.address)
            kind, (_, reason) = await a.next()
            assert kind == "dial failed"
            assert "another node" in reason

    play(scene)


def test_evicted_node_is_told_so_and_not_heard(authority: Authority, play: Play) -> None:
    directory, node = authority.member("evicted")

    async def scene() -> None:
        async with host(authority, 1, evicted=node) as a:
            stream = await guard_of(directory).connect(a.member.address)
            stream.transport.write(b"no frame at all")
            with pytest.raises(RefusedError, match="evicted from its cluster") as caught:
                await greet(a.member.address, hello_of(a), dial=lambda _: answered(stream))
            assert caught.value.code is RefusalCode.EVICTED

    async def answered(stream: HandshakeStream) -> HandshakeStream:
        return stream

    play(scene)


def test_dial_to_a_stranger_ends_before_a_word_is_said(authority: Authority, play: Play) -> None:
    async def scene() -> None:
        other = Authority(authority.folder, "other")
        async with host(authority, 1) as a, host(other, 2) as b, Host(3) as plain:
            with pytest.raises(PeerError, match="certificate is not one of this cluster"):
                await a.guard.connect(b.member.address)
            with pytest.raises(PeerError, match="TLS"):
                await a.guard.connect(plain.member.address)
            with pytest.raises(PeerError):
                await greet(a.member.address, hello_of(plain))

    play(scene)


def test_node_that_joined_without_tls_says_what_to_do(play: Play) -> None:
    async def scene() -> None:
        async with Host(1) as a:
            with pytest.raises(PeerError, match="join again with a new invitation"):
                await TlsAuthenticator(is_safe=nowhere).connect(a.member.address)

    play(scene)


@pytest.mark.parametrize(
    ("insecure", "hosts", "is_plain"),
    [
        (False, ["127.0.0.1", "127.0.0.1"], True),
        (False, ["::1"], True),
        (False, ["192.0.2.1"], False),
        (False, ["0.0.0.0", "192.0.2.1"], False),  # noqa: S104 - said, not bound
        (False, ["127.0.0.1", "192.0.2.1"], False),
        (True, ["192.0.2.1"], True),
    ],
)
def test_plain_tcp_is_for_loopback_alone_unless_insecure(
    *, insecure: bool, hosts: list[str], is_plain: bool
) -> None:
    guard = TlsAuthenticator(insecure=insecure)
    assert guard.accepts_plain is False
    guard.set_listen_hosts(*hosts)
    assert guard.accepts_plain is is_plain


def test_silence_and_slow_handshakes_end_after_three_seconds(authority: Authority) -> None:
    directory, _ = authority.member("slow")

    async def scene() -> None:
        async with host(authority, 1) as a:
            address = a.member.address
            begin_s = time.monotonic()
            silent = await asyncio.open_connection(address.host, address.port)
            # The first bytes of a ClientHello, and never the rest.
            slow = await asyncio.open_connection(address.host, address.port)
            slow[1].write(b"\x16\x03\x01\x02\x00\x01\x00")
            mute = await asyncio.open_connection(
                address.host, address.port, ssl=dialling_context(directory)
            )
            for reader, writer in (silent, slow, mute):
                assert await reader.read() == b""
                assert 2.9 < time.monotonic() - begin_s < 6
                writer.transport.abort()

    uvloop.run(asyncio.wait_for(scene(), WAIT_S))


def expire(authority: Authority, directory: Path) -> ssl.SSLContext:
    authority.end_certificate(directory, EXPIRED)
    return dialling_context(directory)


def speak_tls_1_2(_: Authority, directory: Path) -> ssl.SSLContext:
    context = dialling_context(directory)
    context.minimum_version = context.maximum_version = ssl.TLSVersion.TLSv1_2
    return context


def come_from_another_cluster(authority: Authority, _: Path) -> ssl.SSLContext:
    other = Authority(authority.folder, "other")
    context = dialling_context(other.folder / "founder")
    context.verify_mode = ssl.CERT_NONE  # it would not talk to us either
    return context


def show_no_certificate(_: Authority, __: Path) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context


@pytest.mark.parametrize(
    ("disguise", "words"),
    [
        (expire, "certificate has expired"),
        (speak_tls_1_2, "it speaks no TLS 1.3"),
        (come_from_another_cluster, "its certificate is not one of this cluster"),
        (show_no_certificate, "it has no certificate, and no invitation is open here"),
    ],
)
def test_stranger_is_refused_before_our_parser(
    authority: Authority,
    play: Play,
    disguise: Callable[[Authority, Path], ssl.SSLContext],
    words: str,
    capsys: pytest.CaptureFixture[str],
) -> None:
    directory, node = authority.member("stranger")

    async def scene() -> None:
        tls = disguise(authority, directory)
        async with host(authority, 1) as a:
            stranger = Host(2, cluster=authority.cluster, node=node)
            stranger.member = a.member
            with pytest.raises(TlsRejectedError):
                await greet(
                    a.member.address, hello_of(stranger), dial=lambda address: connect(address, tls)
                )

    play(scene)
    assert words in capsys.readouterr().out
