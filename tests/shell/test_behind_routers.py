"""Two outbound-only machines behind home-router firewalls, and one reachable machine."""

import os
import shutil
import subprocess
from collections.abc import Iterator

import pytest

from greedw_cli.diagnosis.findings import Verdict
from greedw_cli.diagnosis.links import daemon_findings, dials_only_line
from greedw_daemon.control.client import ControlClient
from greedw_daemon.harness.cluster import LocalCluster, alive_members
from greedw_p2p.errors import DaemonError
from tests.support.faulty_namespaces import FaultyNamespaces, namespaces_are_allowed
from tests.support.training import Training

from .conftest import closing

OPEN, *CLOSED = NAMES = ("office", "den", "loft")
SETTLED_S = 60
TRAIN_S = 120

pytestmark = pytest.mark.slow

ROUTER = """
table inet router {
  chain incoming {
    type filter hook input priority 0; policy accept;
    iifname "lo" accept
    ct state established,related accept
    tcp flags & (syn | ack) == syn drop
  }
}
"""


def _firewall_is_available() -> bool:
    if shutil.which("nft") is None or not namespaces_are_allowed():
        return False
    network = FaultyNamespaces(["probe"])
    try:
        return _block_incoming(network, "probe").returncode == 0
    finally:
        network.close()


def _block_incoming(network: FaultyNamespaces, name: str) -> subprocess.CompletedProcess[str]:
    """Block incoming connections to a machine. Its outbound connections work normally."""
    command = [*network.prefix_of(name), "nft", "-f", "-"]
    return subprocess.run(command, input=ROUTER, text=True, capture_output=True, check=False)


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    if not _firewall_is_available():
        abort = pytest.fail if "TESTS_NEED_SYSTEM" in os.environ else pytest.skip
        abort("needs root, ip, tc and nft, and a kernel with namespaces and nftables")
    network = FaultyNamespaces(NAMES)
    for name in CLOSED:
        closed = _block_incoming(network, name)
        assert closed.returncode == 0, closed.stderr
    with closing(LocalCluster(NAMES, network=network)) as made:
        made.start()
        made.call(made.first, "init", "the cluster to be created", name="home")
        for name in CLOSED:
            made.request_join(name, by=OPEN)
        yield made


def test_outbound_only_machines_train_through_a_reachable_one_and_are_reported(
    cluster: LocalCluster,
) -> None:
    office, den, loft = cluster.daemons.values()
    cluster.wait_for(
        lambda: alive_members(office.status()) == sorted(NAMES), SETTLED_S, "three members"
    )
    # Of the six directed links, the two between the outbound-only machines do not exist.
    cluster.wait_for(
        lambda: {d.call("topology")["links_wanted"] for d in (office, den, loft)} == {4},
        SETTLED_S,
        "all nodes to learn of the unreachable pair",
    )
    with pytest.raises(DaemonError, match="no tree connects"):
        den.call("foresee", changes=["drop=office"])

    job = Training.start(cluster, office, batch=1000)
    ended = job.wait_for_end((office, den, loft), TRAIN_S)
    assert {each["state"] for each in ended.values()} == {"finished"}
    assert len({each["digests"][name] for name, each in ended.items()}) == 1
    assert all(OPEN in (e["node"], e["parent"]) for e in loft.call("topology")["edges"])

    for daemon in (den, loft):
        assert "only connect outbound" in dials_only_line(ControlClient(daemon.state_dir, 20))
    assert dials_only_line(ControlClient(office.state_dir, 20)) == ""
    found = {finding.subject: finding for finding in daemon_findings(den.state_dir)}
    assert found["port"].verdict is Verdict.OK
    assert found["port"].text.startswith("outbound only: 198.18.0.2:7946 is not reachable from off")
    assert "port 7946" in found["port"].advice

    # A peer that stops responding gets a warning, even if its link was measured before.
    office.freeze()
    found = {finding.subject: finding for finding in daemon_findings(den.state_dir)}
    office.thaw()
    assert found["to office"].verdict is Verdict.WARN
    assert found["clock"].verdict is Verdict.WARN


def test_partitioned_machine_freezes_and_rejoins_when_the_partition_heals(
    cluster: LocalCluster,
) -> None:
    cluster.wait_for_members(NAMES, SETTLED_S)
    *others, lost = cluster.daemons.values()
    cluster.network.partition([lost.name], [daemon.name for daemon in others])
    try:
        cluster.wait_for(
            lambda: lost.status()["state"] == "frozen",
            SETTLED_S,
            "the partitioned node to freeze",
            log_source=lost,
        )
        for daemon in others:
            assert daemon.status()["state"] == "member"
    finally:
        cluster.network.heal()
    cluster.wait_for_members(NAMES, SETTLED_S)
