"""The README's commands on two machines, emulated with network namespaces."""

import subprocess
import sys
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from greedw_daemon.harness.cluster import LocalCluster
from tests.support.faulty_namespaces import FaultyNamespaces, namespaces_are_allowed
from tests.support.training import Training

SLOW_MBIT = 50.0
"""Bandwidth that allows a few rounds per second, so the job progresses with little CPU load."""

WAIT_S = 60.0

Run = Callable[..., Any]

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def hosts(greedw: Run) -> Iterator[LocalCluster]:
    """Yield two machines, the second of which joined with a token."""
    if not namespaces_are_allowed():
        pytest.skip("network namespaces need root")
    names = ("attic", "desk")
    network = FaultyNamespaces(names, is_secured=True)
    with LocalCluster(names, network=network) as cluster:
        cluster.start()
        attic, desk = (("--state-dir", daemon.state_dir) for daemon in cluster.daemons.values())
        assert greedw("init", *attic).code == 0
        invited = greedw("invite", *attic)
        assert "warning" not in invited.err
        joined = greedw("join", "--token-file", "-", *desk, given=invited.out.split()[-1])
        assert joined.code == 0, joined
        cluster.wait_for_members(names)
        yield cluster


@pytest.fixture(scope="module")
def job(hosts: LocalCluster, greedw: Run) -> Training:
    """Start a job on both machines that runs until a test stops it."""
    hosts.network.limit("desk", SLOW_MBIT)
    arguments = ("train", "mnist-2nn", "--epochs", 100_000, "--together", "--detach")
    started = greedw(*arguments, "--state-dir", hosts.daemons["desk"].state_dir)
    assert started.code == 0, started
    return Training(hosts, started.out.strip())


@pytest.mark.boundary
def test_machines_that_joined_by_token_train_over_tls(
    hosts: LocalCluster, job: Training, greedw: Run
) -> None:
    attic, desk = (("--state-dir", daemon.state_dir) for daemon in hosts.daemons.values())
    job.wait_for_rounds(hosts.daemons.values(), 5, WAIT_S)
    assert isinstance(hosts.network, FaultyNamespaces)
    # Run doctor inside the namespace, because the peer is unreachable from outside.
    doctor = [*hosts.network.prefix_of("desk"), sys.executable, "-P", "-m", "greedw_cli", "doctor"]
    examined = subprocess.run(
        [*doctor, "attic", *desk], capture_output=True, text=True, check=False
    )
    assert examined.returncode == 0, examined
    assert "with TLS" in examined.stdout
    assert "INSECURE" not in greedw("status", *attic).out


def test_long_partition_ends_the_connection_instead_of_awaiting_retransmissions(
    hosts: LocalCluster, job: Training
) -> None:
    def is_disconnected() -> bool:
        lists = (daemon.status()["members"] for daemon in hosts.daemons.values())
        return all(any(member["state"] == "failed" for member in members) for members in lists)

    job.wait_for_rounds(hosts.daemons.values(), 1, WAIT_S)
    hosts.network.partition(["desk"])
    try:
        # By default, the kernel gives up after about 15 minutes.
        hosts.wait_for(is_disconnected, 2 * WAIT_S, "both machines to close their connection")
    finally:
        hosts.network.heal()
    hosts.wait_for_members(["attic", "desk"], WAIT_S)
    job.wait_for_rounds(hosts.daemons.values(), 3, WAIT_S)


def test_machine_rejoins_and_trains_after_its_address_changes(
    hosts: LocalCluster, job: Training, greedw: Run
) -> None:
    assert isinstance(hosts.network, FaultyNamespaces)
    hosts.network.readdress("desk", 77)

    def is_back() -> bool:
        members = hosts.daemons["attic"].status()["members"]
        return [m["address"] for m in members if m["name"] == "desk"] == ["198.18.0.77:7946"]

    hosts.wait_for(is_back, WAIT_S, "desk to be a member at its new address")
    assert "address changed" in hosts.daemons["desk"].log()
    hosts.wait_for_members(["attic", "desk"])
    job.wait_for_rounds(hosts.daemons.values(), 3, WAIT_S)
    stopped = greedw("stop", "--state-dir", hosts.daemons["desk"].state_dir)
    assert stopped.code == 0, stopped


def test_machine_without_tls_is_refused_with_the_likely_cause(
    hosts: LocalCluster, greedw: Run
) -> None:
    hosts.daemons["desk"].environment["GREEDW_INSECURE"] = "1"
    hosts.daemons["desk"].kill()
    hosts.start("desk")
    assert "INSECURE" in greedw("status", "--state-dir", hosts.daemons["desk"].state_dir).out
    hosts.wait_for(
        lambda: "it does not use TLS" in hosts.daemons["attic"].log(),
        20,
        "the refusal of plain TCP",
    )
