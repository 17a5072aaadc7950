"""Three daemons, one on a slow link: it rests until the others need it."""

from collections.abc import Callable

import pytest

from greedw_daemon.emulation.conditions import NodeConditions
from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.harness.lab import set_conditions
from tests.support.training import Training

from .conftest import Answer
from .ordeal import GO_ON_S

SLOWDOWN = 40.0
"""So that a round takes longer to compute than to send among the fast ones, on any machine."""

FAST_MBIT = 400.0
SLOW_MBIT = 5.0


@pytest.mark.slow
def test_a_machine_on_a_slow_link_rests_until_the_others_need_it(
    prepare: Callable[..., LocalCluster], greedw: Callable[..., Answer]
) -> None:
    cluster = prepare("a", "b", "c")
    rates = {"a": FAST_MBIT, "b": FAST_MBIT, "c": SLOW_MBIT}
    set_conditions(cluster, {n: NodeConditions(r, r, SLOWDOWN) for n, r in rates.items()})
    cluster.start()
    cluster.form()

    def are_measured() -> bool:  # else one begins alone, and it may take a minute until work moves
        told = cluster.first.call("topology")
        return bool(told["links_known"] >= told["links_wanted"])

    cluster.wait_for(are_measured, GO_ON_S, "the links to be measured")
    order = {"batch": 800, "learning_rate": 0.1, "epochs": 100_000, "together": False}
    job = Training.start(cluster, cluster.first, **order)

    def who_rests() -> dict[str, int] | None:
        """Return the shares of those that rest, once they are told in the same words."""
        node = cluster.first.status()
        resting = {m["name"]: m["share"] for m in node["members"] if m["rests"]}
        return resting if resting and list(resting) == node["jobs"][-1]["ways"]["resting"] else None

    assert cluster.wait_for(who_rests, GO_ON_S, "one to rest") == {"c": 0}
    job.wait_for_rounds(cluster.daemons.values(), 4, GO_ON_S)

    cluster.daemons["b"].kill()
    alive = [cluster.daemons[name] for name in "ac"]
    job.wait_for_rounds(alive, 2, GO_ON_S)

    cluster.first.call("stop", job=job.id)
    ended = job.wait_for_end(alive, GO_ON_S)
    assert len({told["digests"][name] for name, told in ended.items()}) == 1
    audit = greedw("jobs", "audit", job.id, "--json", "--state-dir", cluster.first.state_dir)
    assert audit.json()["complete"]
