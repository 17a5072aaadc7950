"""A daemon on a slow link is on standby until the other two need it."""

from collections.abc import Callable

import pytest

from greedw_daemon.emulation.conditions import NodeConditions
from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.harness.lab import set_conditions
from tests.support.training import Training

from .conftest import CommandResult
from .fault_scenario import PROGRESS_S

SLOWDOWN = 40.0
"""Worker slowdown that makes compute outlast communication between the fast nodes on any host."""

FAST_MBIT = 400.0
SLOW_MBIT = 5.0


@pytest.mark.slow
def test_machine_on_a_slow_link_is_on_standby_until_the_others_need_it(
    prepare: Callable[..., LocalCluster], greedw: Callable[..., CommandResult]
) -> None:
    cluster = prepare("a", "b", "c")
    bandwidths = {"a": FAST_MBIT, "b": FAST_MBIT, "c": SLOW_MBIT}
    set_conditions(cluster, {n: NodeConditions(r, r, SLOWDOWN) for n, r in bandwidths.items()})
    cluster.start()
    cluster.form()

    def are_measured() -> (
        bool
    ):  # Without measured links one node starts solo, and switching modes may take a minute.
        topology = cluster.first.call("topology")
        return bool(topology["links_known"] >= topology["links_wanted"])

    cluster.wait_for(are_measured, PROGRESS_S, "the links to be measured")
    request = {"batch": 800, "learning_rate": 0.1, "epochs": 100_000, "together": False}
    job = Training.start(cluster, cluster.first, **request)

    def standby_shares() -> dict[str, int] | None:
        """Return the shares of the standby members once the mode estimates list them too."""
        node = cluster.first.status()
        standby = {m["name"]: m["share"] for m in node["members"] if m["rests"]}
        return standby if standby and list(standby) == node["jobs"][-1]["ways"]["resting"] else None

    assert cluster.wait_for(standby_shares, PROGRESS_S, "a standby member") == {"c": 0}
    job.wait_for_rounds(cluster.daemons.values(), 4, PROGRESS_S)

    cluster.daemons["b"].kill()
    alive = [cluster.daemons[name] for name in "ac"]
    job.wait_for_rounds(alive, 2, PROGRESS_S)

    cluster.first.call("stop", job=job.id)
    ended = job.wait_for_end(alive, PROGRESS_S)
    assert len({report["digests"][name] for name, report in ended.items()}) == 1
    audit = greedw("jobs", "audit", job.id, "--json", "--state-dir", cluster.first.state_dir)
    assert audit.json()["complete"]
