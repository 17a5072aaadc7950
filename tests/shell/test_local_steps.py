"""Real daemons whose nodes take many steps each before anything is sent."""

import re
from collections.abc import Callable
from typing import Any

import pytest

from greedw_daemon.emulation.conditions import NodeConditions
from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.harness.lab import set_conditions
from tests.support.training import Training

from .ordeal import Ordeal

SLOW = {"a": 20.0, "b": 20.0, "c": 40.0, "d": 20.0}
"""Of the workers: a round takes seconds, and one of them is half as fast."""

ORDER = {"optimizer": "adamw", "learning_rate": 0.001, "momentum": None, "batch": 16}
ROUNDS_S = 60.0


@pytest.mark.slow
def test_replicas_stay_equal_and_each_sample_counts_once_though_one_dies_and_another_joins(
    prepare: Callable[..., LocalCluster], greedw: Callable[..., Any]
) -> None:
    cluster = prepare(*"abcd")
    set_conditions(cluster, {n: NodeConditions(slowdown=slow) for n, slow in SLOW.items()})
    cluster.start()
    cluster.form(names="abc")
    a, b, c, d = cluster.daemons.values()
    told = ORDER | {"local_steps": 30, "epochs": 3, "evaluate_every": 3}
    job = Training.start(cluster, a, **told)
    job.wait_for_rounds((a, b, c), 2, ROUNDS_S)
    b.kill()  # in the middle of its walk: the others do its samples
    job.wait_for_rounds((a, c), 1, ROUNDS_S)
    cluster.join("d", by="a")

    def computes() -> bool:
        rounds = a.call("measurements", job=job.id)["rounds"]
        return any("d" in one["nodes"] for one in rounds)

    cluster.wait_for(computes, ROUNDS_S, "d to compute", log_source=d)
    ended = job.wait_for_end((a, c, d), 3 * ROUNDS_S)
    assert {told["state"] for told in ended.values()} == {"finished"}
    assert len({told["digests"][name] for name, told in ended.items()}) == 1
    assert ended["a"]["accuracy"] > 0.9
    audit = greedw("jobs", "audit", job.id, "--json", "--state-dir", a.state_dir).json()
    assert (audit["complete"], audit["missing"], audit["doubled"]) == (True, [], [])


@pytest.mark.slow
def test_steps_in_eight_bits_get_through_a_join_a_freeze_and_a_restart_of_all(
    networked: Callable[..., LocalCluster], greedw: Callable[..., Any]
) -> None:
    cluster = networked(*"abc", members="ab", slowdown=10)
    a, b, c = cluster.daemons.values()
    told = ORDER | {"local_steps": 50, "reduction": "int8", "epochs": 100_000}
    ordeal = Ordeal(cluster, Training.start(cluster, a, **told))
    ordeal.trains("ab")
    cluster.join("c", by="a")
    ordeal.trains("abc")
    b.freeze()
    ordeal.job.wait_for_rounds((a, c), 3, ROUNDS_S)
    b.thaw()
    ordeal.trains("abc")
    for daemon in (a, b, c):
        daemon.kill()
    cluster.start()
    ordeal.trains("abc")
    ordeal.ends_whole(greedw)


def test_the_soonest_way_is_chosen_and_steps_may_be_others_later(
    prepare: Callable[..., LocalCluster], greedw: Callable[..., Any]
) -> None:
    cluster = prepare(*"ab")
    # Local steps win where sending takes from a quarter of a step to six steps: aim at the middle.
    slow = NodeConditions(200.0, 200.0, slowdown=40.0)
    conditions = set_conditions(cluster, dict.fromkeys("ab", slow))
    cluster.start()
    cluster.form()
    here = "--json", "--state-dir", cluster.first.state_dir
    trained = greedw("train", "mnist-2nn", "--epochs", 2, "--local-steps", "auto", *here)
    job = trained.json()["job"]
    assert "all with local steps: " in trained.err
    why = re.search(r"Sending takes (.+) ms, a step .+: \d+ steps? a round\.", trained.err)
    assert why, trained.err
    assert float(why[1]) > 25  # 0.8 MB need 32 ms here; by the first probe, of a burst, some 6
    assert job["rounds"] >= 30
    resumed = greedw("resume", "--epochs", 3, "--local-steps", 50, *here).json()["job"]
    assert (resumed["batch"], resumed["rounds"]) == (50 * 32 * 2, 9)
    assert (resumed["first_round"], resumed["state"]) == (6, "finished")
    # Who computes how much depends on the moment, and with it the loss; three rounds from the
    # beginning would not get as far.
    assert min(job["accuracy"], resumed["accuracy"]) > 0.9

    for name in "ab":  # with fast machines the same links are slow
        conditions.set(name, NodeConditions(200.0, 200.0))
    trained = greedw("train", "mnist-2nn", "--epochs", 1, "--local-steps", "auto", *here)
    job = trained.json()["job"]
    assert re.search(r"^[ab] alone: .+ a step, all with local steps: ", trained.err, re.MULTILINE)
    assert (job["batch"], job["state"]) == (32, "finished")
    assert job["accuracy"] > 0.85
