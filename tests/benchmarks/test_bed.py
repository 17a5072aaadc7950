"""The network testbed, and its errors on hosts that cannot run it."""

import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Final

import pytest

from greedw_p2p.errors import DaemonError
from network.bed import PREFIX, Bed
from network.topology import Node, load
from tests.support.faulty_namespaces import namespaces_are_allowed

BENCHMARKS: Final = Path(__file__).parent.parent.parent / "benchmarks"
BYTES: Final = 1_000_000
OTHER_SLOT: Final = 99
"""A slot that no running benchmark uses."""

SERVE: Final = """
import socket, sys, time
with socket.create_server((sys.argv[1], 7700)) as listening:
    print("ready", flush=True)
    with listening.accept()[0] as accepted:
        got = 0
        while data := accepted.recv(65536):
            got += len(data)
        print(got, time.monotonic())
"""
CALL: Final = """
import socket, sys, time
print(time.monotonic())
with socket.create_connection((sys.argv[1], 7700), float(sys.argv[3])) as called:
    called.sendall(bytes(int(sys.argv[2])))
"""

needs_namespaces = pytest.mark.skipif(
    not namespaces_are_allowed(), reason="needs root, ip and tc, and a kernel with namespaces"
)


@pytest.fixture(scope="module")
def bed() -> Iterator[Bed]:
    """Two nodes at one site and one at another: 40 Mbit/s each, 8 Mbit/s between the sites."""
    two_sites = replace(
        load("two_sites8"),
        nodes=(Node(40, 40, site="a"), Node(40, 40, site="a"), Node(40, 40, 0.5, site="b")),
        cuts={("a", "b"): 8.0, ("b", "a"): 8.0},
    )
    try:
        bed = Bed(two_sites)
    except DaemonError as error:
        if "another run" in str(error):
            pytest.skip(f"one network at a time: {error}")
        raise
    yield bed
    bed.close()


def mbit_between(bed: Bed, source: int, target: int, nbytes: int = BYTES) -> float | None:
    """Return the bandwidth, which load can only lower, or None if the target is unreachable."""
    python = [sys.executable, "-c"]
    serve = [*bed.command_prefix(target), *python, SERVE, bed.address(target)]
    with subprocess.Popen(serve, stdout=subprocess.PIPE, text=True) as server:
        assert server.stdout is not None
        assert server.stdout.readline() == "ready\n"
        call = [*bed.command_prefix(source), *python, CALL, bed.address(target), str(nbytes), "10"]
        sent = subprocess.run(call, capture_output=True, check=False, timeout=30)
        if sent.returncode:
            server.kill()
            return None
        received, end_s = map(float, server.stdout.readline().split())
        return received * 8 / 1e6 / (end_s - float(sent.stdout))


def assert_bandwidth(bed: Bed, source: int, target: int, low: float, high: float) -> None:
    """Assert that no transfer reaches ``high`` Mbit/s, and that one exceeds ``low``."""
    mbit: float | None = 0.0
    deadline_s = time.monotonic() + 60
    while mbit <= low:
        assert time.monotonic() < deadline_s, mbit
        mbit = mbit_between(bed, source, target)
        assert mbit is not None
        assert mbit < high


@pytest.mark.slow
@needs_namespaces
def test_node_and_cut_bandwidths_are_enforced(bed: Bed) -> None:
    assert_bandwidth(bed, 0, 1, 20, 45)
    assert_bandwidth(bed, 2, 0, 5, 9)


@pytest.mark.slow
@needs_namespaces
def test_bandwidth_changes_apply_immediately(bed: Bed) -> None:
    bed.set_node(0, up_mbit=4)
    bed.set_cut("a", "b", 20)
    try:
        assert_bandwidth(bed, 0, 1, 0, 5)
        assert_bandwidth(bed, 2, 1, 10, 23)
        assert bed.topology.nodes[0].up_mbit == 4
        assert bed.topology.cuts["b", "a"] == 20
    finally:
        bed.set_node(0, up_mbit=40)
        bed.set_cut("a", "b", 8)


@needs_namespaces
def test_second_network_is_refused_while_one_is_up(bed: Bed) -> None:
    with pytest.raises(DaemonError, match="another run"), Bed(bed.topology):
        pass
    assert mbit_between(bed, 0, 1, 1000) is not None


@pytest.mark.slow
@needs_namespaces
def test_network_in_another_slot_leaves_first_one_intact(bed: Bed) -> None:
    with Bed(bed.topology, slot=OTHER_SLOT) as other:
        assert mbit_between(other, 0, 1, 1000) is not None
    assert mbit_between(bed, 0, 1, 1000) is not None


@needs_namespaces
def test_close_removes_network_and_kills_its_processes(bed: Bed) -> None:
    with subprocess.Popen([*bed.command_prefix(2), "sleep", "60"]) as sleeper:
        assert subprocess.run([*bed.command_prefix(2), "true"], check=False).returncode == 0
        bed.close()
        assert sleeper.wait(30) != 0
    for command in (["ip", "netns"], ["ip", "-brief", "link"]):
        output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
        assert f"{PREFIX}-" not in output


@pytest.mark.slow
@pytest.mark.parametrize("script", ["allreduce.py", "changes.py", "delays.py"])
def test_script_reports_missing_requirements(script: str) -> None:
    done = subprocess.run(
        [sys.executable, BENCHMARKS / script],
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
        env={"PATH": "/nowhere"},
    )
    assert done.returncode == 1
    assert "the command ip (package iproute2)" in done.stderr
    assert "Traceback" not in done.stderr
