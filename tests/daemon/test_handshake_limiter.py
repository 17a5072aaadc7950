"""Per-source limits on the pending and failed handshakes of unauthenticated clients."""

import asyncio

import pytest

from greedw_daemon.network import handshake_limiter
from greedw_daemon.network.handshake import connect, greet
from greedw_daemon.network.handshake_limiter import (
    FAILURES_MAX,
    FAILURES_WINDOW_S,
    HANDSHAKES_MAX,
    HANDSHAKES_PER_SOURCE_MAX,
    SOURCES_MAX,
    HandshakeLimiter,
    source_of,
)
from greedw_p2p.config import Address
from greedw_p2p.errors import PeerError
from greedw_p2p.wire.messages import Hello

from .conftest import WAIT_S, Host, hello_of
from .membership import never_safe

HONEST, FLOOD = "192.0.2.1", "198.51.100.7"


def add_handshake(limiter: HandshakeLimiter[int], handshake: int, source: str) -> int | None:
    """Add a handshake as the listener does, and return the evicted one, if any."""
    evicted = limiter.make_room(source, 0.0)
    limiter.add(handshake, source)
    return evicted


def test_source_at_its_handshake_limit_loses_its_oldest_handshake() -> None:
    limiter: HandshakeLimiter[int] = HandshakeLimiter()
    add_handshake(limiter, -1, HONEST)
    evicted = [
        add_handshake(limiter, handshake, FLOOD)
        for handshake in range(HANDSHAKES_PER_SOURCE_MAX + 2)
    ]
    assert evicted == [None] * HANDSHAKES_PER_SOURCE_MAX + [0, 1]


def test_global_limit_evicts_from_the_source_with_the_most_handshakes() -> None:
    limiter: HandshakeLimiter[int] = HandshakeLimiter()
    add_handshake(limiter, -1, HONEST)
    for handshake in range(HANDSHAKES_MAX - 1):
        assert add_handshake(limiter, handshake, f"203.0.113.{handshake % 2}") is None
    assert [add_handshake(limiter, 1000 + more, HONEST) for more in range(3)] == [0, 2, 1]


def test_source_with_too_many_failures_is_blocked_temporarily() -> None:
    limiter: HandshakeLimiter[int] = HandshakeLimiter()
    for number in range(FAILURES_MAX):
        assert not limiter.is_blocked(FLOOD, 1.0)
        is_last = number == FAILURES_MAX - 1
        assert limiter.record_failure(FLOOD, number / FAILURES_MAX) is is_last
    assert not limiter.record_failure(FLOOD, 1.0)
    assert limiter.is_blocked(FLOOD, 1.0)
    assert not limiter.is_blocked(HONEST, 1.0)
    assert not limiter.is_blocked(FLOOD, 1.0 + FAILURES_WINDOW_S)


def test_flood_of_unfinished_handshakes_blocks_the_source_until_one_succeeds() -> None:
    limiter: HandshakeLimiter[int] = HandshakeLimiter()
    for handshake in range(HANDSHAKES_PER_SOURCE_MAX + FAILURES_MAX):
        assert not limiter.is_blocked(FLOOD, 0.0)
        add_handshake(limiter, handshake, FLOOD)
    assert limiter.is_blocked(FLOOD, 0.0)
    limiter.record_success(FLOOD)
    assert not limiter.is_blocked(FLOOD, 0.0)


def test_loopback_source_is_never_blocked() -> None:
    limiter: HandshakeLimiter[int] = HandshakeLimiter()
    for _ in range(2 * FAILURES_MAX):
        limiter.record_failure("127.0.0.1", 0.0)
    assert not limiter.is_blocked("127.0.0.1", 0.0)


def test_failures_are_tracked_for_a_bounded_number_of_sources() -> None:
    limiter: HandshakeLimiter[int] = HandshakeLimiter()
    for _ in range(FAILURES_MAX):
        limiter.record_failure(FLOOD, 0.0)
    for number in range(SOURCES_MAX):
        limiter.record_failure(f"10.0.{number // 256}.{number % 256}", 0.0)
    assert not limiter.is_blocked(FLOOD, 0.0)


@pytest.mark.parametrize(
    ("host", "source"),
    [
        ("192.0.2.7", "192.0.2.7"),
        ("::ffff:192.0.2.7", "192.0.2.7"),
        ("2001:db8:0:7::1", "2001:db8:0:7::"),
        ("2001:db8:0:7:ffff::2", "2001:db8:0:7::"),
        ("fe80::1%eth0", "fe80::"),
    ],
)
def test_all_addresses_of_one_ipv6_network_are_one_source(host: str, source: str) -> None:
    assert source_of(host) == source


def test_blocked_source_gets_no_response_until_the_block_expires(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(handshake_limiter, "FAILURES_WINDOW_S", 600.0)
    monkeypatch.setattr(handshake_limiter, "is_loopback", never_safe)

    async def scenario() -> None:
        async with Host(1) as host, Host(2) as other:
            address = host.member.address
            for _ in range(FAILURES_MAX):
                client = await connect(address)
                client.transport.write(b"GET / HTTP/1.1\r\n")
                with pytest.raises(PeerError):
                    await client.read()
                client.close()
            with pytest.raises(PeerError):
                await greet(address, hello_of(other))
            monkeypatch.setattr(handshake_limiter, "FAILURES_WINDOW_S", 0.5)
            async with asyncio.timeout(WAIT_S):
                while not await is_admitted(address, hello_of(other)):  # noqa: ASYNC110
                    await asyncio.sleep(0.05)

    asyncio.run(scenario())


async def is_admitted(address: Address, hello: Hello) -> bool:
    try:
        stream, _ = await greet(address, hello)
    except PeerError:
        return False
    stream.close()
    return True
