"""The relay network between daemons: forwarding, partitions, latency and bandwidth limits."""

import contextlib
import socket
import time
from collections.abc import Callable, Iterator
from typing import Final

import pytest

from greedw_p2p.config import Address, Member
from greedw_p2p.ids import ClusterId, Incarnation, NodeId
from greedw_p2p.wire.codec import encode
from greedw_p2p.wire.messages import PROTOCOL_VERSION, Channel, Hello
from tests.support.relay_network import RelayNetwork

PASS_S: Final = 30.0
SILENCE_S: Final = 0.2

Ends = tuple[socket.socket, socket.socket]


@pytest.fixture
def network() -> Iterator[RelayNetwork]:
    network = RelayNetwork("abc")
    yield network
    network.close()


@pytest.fixture
def daemon_b(network: RelayNetwork) -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as listening:
        listening.settimeout(PASS_S)
        network.after_start("b", Address("127.0.0.1", listening.getsockname()[1]))
        yield listening


@pytest.fixture
def dial(network: RelayNetwork, daemon_b: socket.socket) -> Iterator[Callable[[str], Ends]]:
    """Yield a function that connects to b's relay, consumes the Hello and returns both ends."""
    with contextlib.ExitStack() as stack:

        def connect(name: str) -> Ends:
            client = stack.enter_context(call(network, name))
            accepted = stack.enter_context(daemon_b.accept()[0])
            accepted.settimeout(PASS_S)
            size = len(hello_of(name))
            assert receive(accepted, size) == hello_of(name)
            return client, accepted

        yield connect


def call(network: RelayNetwork, name: str) -> socket.socket:
    address = network.address_of("b")
    client = socket.create_connection((address.host, address.port), PASS_S)
    client.sendall(hello_of(name))
    return client


def hello_of(name: str) -> bytes:
    member = Member(NodeId("a" * 32), Incarnation(1), name, Address("127.0.0.1", 1))
    return encode(
        Hello(PROTOCOL_VERSION, Channel.CONTROL, ClusterId("c" * 32), member, 0, b"-" * 8)
    )


def receive(end: socket.socket, size: int) -> bytes:
    data = b""
    while len(data) < size and (more := end.recv(size - len(data))):
        data += more
    return data


def is_silent(end: socket.socket) -> bool:
    end.settimeout(SILENCE_S)
    try:
        end.recv(1)
    except TimeoutError:
        return True
    finally:
        end.settimeout(PASS_S)
    return False


def test_bytes_pass_in_both_directions_and_each_direction_closes_separately(
    dial: Callable[[str], Ends],
) -> None:
    client, accepted = dial("a")
    payload = bytes(range(256)) * 2000
    client.sendall(payload)
    assert receive(accepted, len(payload)) == payload
    client.shutdown(socket.SHUT_WR)
    assert accepted.recv(1) == b""
    accepted.sendall(b"still open")
    assert receive(client, 10) == b"still open"
    accepted.close()
    assert client.recv(1) == b""


def test_partition_holds_data_and_delivers_it_after_healing(
    network: RelayNetwork, dial: Callable[[str], Ends]
) -> None:
    of_a, at_b = dial("a")
    of_c, at_b_too = dial("c")
    network.partition("ac", "b")
    network.partition("a", "c")
    network.heal()
    network.partition("a", "bc")
    of_a.sendall(b"a")
    at_b.sendall(b"b")
    of_c.sendall(b"c")
    assert receive(at_b_too, 1) == b"c"
    assert is_silent(at_b)
    assert is_silent(of_a)
    network.heal()
    assert (receive(at_b, 1), receive(of_a, 1)) == (b"a", b"b")


def test_end_of_file_and_reset_do_not_pass_a_partition(
    network: RelayNetwork, dial: Callable[[str], Ends]
) -> None:
    closed, at_b = dial("a")
    network.partition("a", "b")
    at_b.sendall(b"never read")
    closed.close()
    assert is_silent(at_b)
    network.heal()
    with contextlib.suppress(ConnectionResetError):
        assert at_b.recv(1) == b""


def test_holding_one_direction_leaves_the_other_open(
    network: RelayNetwork, dial: Callable[[str], Ends]
) -> None:
    client, accepted = dial("a")
    network.hold("b", "a")
    client.sendall(b"there")
    assert receive(accepted, 5) == b"there"
    accepted.sendall(b"back")
    assert is_silent(client)
    network.heal()
    assert receive(client, 4) == b"back"


def test_cut_resets_connections_and_refuses_new_ones_until_it_heals(
    network: RelayNetwork, dial: Callable[[str], Ends]
) -> None:
    client, accepted = dial("a")
    of_c, at_b = dial("c")
    network.cut("a", "b")
    for end in (client, accepted):
        with pytest.raises(ConnectionResetError):
            end.recv(1)
    with pytest.raises(ConnectionResetError), call(network, "a") as refused:
        assert refused.recv(1)
    of_c.sendall(b"c")
    assert receive(at_b, 1) == b"c"
    network.heal()
    client, accepted = dial("a")
    client.sendall(b"again")
    assert receive(accepted, 5) == b"again"


def test_connection_is_reset_while_the_daemon_is_not_listening(
    network: RelayNetwork, daemon_b: socket.socket
) -> None:
    daemon_b.close()
    with call(network, "a") as client, pytest.raises(ConnectionResetError):
        client.recv(1)


def test_delay_adds_latency_without_limiting_bandwidth(
    network: RelayNetwork, dial: Callable[[str], Ends]
) -> None:
    client, accepted = dial("a")
    network.delay("a", "b", 1.0)
    begin_s = time.monotonic()
    client.sendall(bytes(2_000_000))
    assert receive(accepted, 1)
    # The relay's event loop has a clock resolution of 1 ms.
    assert time.monotonic() - begin_s >= 0.99
    assert len(receive(accepted, 1_999_999)) == 1_999_999
    # If the delay accumulated over the 30 pieces of 64 KiB, they would take 30 s.
    assert time.monotonic() - begin_s < 25
    accepted.sendall(b"at once")
    assert receive(client, 7) == b"at once"


def test_limit_of_a_node_is_shared_by_its_connections(
    network: RelayNetwork, dial: Callable[[str], Ends]
) -> None:
    first, second = dial("a"), dial("a")
    network.limit("a", 8.0)
    begin_s = time.monotonic()
    for client, _ in (first, second):
        client.sendall(bytes(100_000))
    for _, accepted in (first, second):
        assert len(receive(accepted, 100_000)) == 100_000
    # 0.2 s at 1 MB/s, minus the burst allowed after a pause. With separate limits it would be 0.1
    # s.
    assert 0.15 <= time.monotonic() - begin_s < PASS_S
