"""The namespace network, if the host allows it: partitions, bandwidth limits and cleanup."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from greedw_daemon.harness.process import DaemonProcess
from tests.support.faulty_namespaces import FaultyNamespaces, namespaces_are_allowed

SERVE: Final = """
import socket, sys
listening = socket.create_server((sys.argv[1], int(sys.argv[2])))
print("ready", flush=True)
while True:
    with listening.accept()[0] as accepted:
        while data := accepted.recv(65536):
            accepted.sendall(data)
"""
CALL: Final = """
import socket, sys, time
begin = time.monotonic()
with socket.create_connection((sys.argv[1], int(sys.argv[2])), float(sys.argv[3])) as called:
    called.sendall(bytes(int(sys.argv[4])))
    called.shutdown(socket.SHUT_WR)
    while called.recv(65536):
        pass
print(time.monotonic() - begin)
"""

pytestmark = pytest.mark.skipif(
    not namespaces_are_allowed(), reason="needs root, ip and tc, and a kernel with namespaces"
)


@pytest.fixture
def network() -> Iterator[FaultyNamespaces]:
    network = FaultyNamespaces("abc")
    yield network
    network.close()


def placed(network: FaultyNamespaces, name: str) -> tuple[list[str], str, str]:
    """Return the command prefix that runs Python on a node, and the node's host and port."""
    daemon = DaemonProcess(name, Path("nowhere"), tag="")
    network.before_start(daemon)
    port = daemon.listen.rpartition(":")[2]
    return [*daemon.prefix, sys.executable, "-c"], network.host(name), port


@pytest.fixture
def at_b(network: FaultyNamespaces) -> Iterator[tuple[str, str]]:
    """Run an echo server on b."""
    prefix, host, port = placed(network, "b")
    with subprocess.Popen(
        [*prefix, SERVE, host, port], stdout=subprocess.PIPE, text=True
    ) as server:
        assert server.stdout is not None
        assert server.stdout.readline() == "ready\n"
        yield host, port
        server.kill()


def call(
    network: FaultyNamespaces, name: str, target: tuple[str, str], *, wait_s: float, size: int = 1
) -> float | None:
    """Return the round-trip time of an echo from b in seconds, or None if it failed."""
    prefix, _, _ = placed(network, name)
    done = subprocess.run(
        [*prefix, CALL, *target, str(wait_s), str(size)],
        capture_output=True,
        text=True,
        check=False,
        timeout=30,
    )
    return float(done.stdout) if done.returncode == 0 else None


@pytest.mark.slow
def test_partition_drops_traffic_only_between_its_groups_and_heals(
    network: FaultyNamespaces, at_b: tuple[str, str]
) -> None:
    assert call(network, "a", at_b, wait_s=20) is not None
    network.partition("a", "bc")
    assert call(network, "a", at_b, wait_s=0.3) is None
    assert call(network, "c", at_b, wait_s=20) is not None
    network.heal()
    assert call(network, "a", at_b, wait_s=20) is not None


def test_bandwidth_limit_is_enforced_and_can_be_lifted(
    network: FaultyNamespaces, at_b: tuple[str, str]
) -> None:
    network.limit("a", 8.0)
    limited_s = call(network, "a", at_b, wait_s=20, size=500_000)
    assert limited_s is not None
    assert limited_s > 0.45
    network.limit("a", 0.05)  # the echo would take 80 s, which exceeds the call's timeout
    network.limit("a", 0)
    assert call(network, "a", at_b, wait_s=20, size=500_000) is not None


def test_network_leaves_nothing_behind(network: FaultyNamespaces) -> None:
    network.partition("a", "b")
    network.close()
    for command in (["ip", "netns"], ["ip", "-brief", "link"]):
        listing = subprocess.run(command, capture_output=True, text=True, check=True).stdout
        assert network.tag not in listing
