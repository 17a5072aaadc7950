"""Local SGD on real daemons: each node takes many steps between all-reduces."""

import re
from collections.abc import Callable
from typing import Any

import pytest

from greedw_daemon.emulation.conditions import NodeConditions
from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.harness.lab import set_conditions
from greedw_p2p.plan.split_steps import ROUND_STEPS_MAX
from tests.support.training import Training

from .fault_scenario import FaultScenario

SLOW = {"a": 20.0, "b": 20.0, "c": 40.0, "d": 20.0}
"""Worker slowdowns: a round takes seconds, and one worker has half the throughput."""

REQUEST = {"optimizer": "adamw", "learning_rate": 0.001, "momentum": None, "batch": 16}
ROUNDS_S = 60.0


@pytest.mark.slow
def test_replicas_match_and_samples_count_once_when_one_node_dies_and_another_joins(
    prepare: Callable[..., LocalCluster], greedw: Callable[..., Any]
) -> None:
    cluster = prepare(*"abcd")
    set_conditions(cluster, {n: NodeConditions(slowdown=slow) for n, slow in SLOW.items()})
    cluster.start()
    cluster.form(names="abc")
    a, b, c, d = cluster.daemons.values()
    request = REQUEST | {"local_steps": 30, "epochs": 3, "evaluate_every": 3}
    job = Training.start(cluster, a, **request)
    job.wait_for_rounds((a, b, c), 2, ROUNDS_S)
    b.kill()  # during its local steps, so the others compute its samples
    job.wait_for_rounds((a, c), 1, ROUNDS_S)
    cluster.join("d", by="a")

    def computes() -> bool:
        rounds = a.call("measurements", job=job.id)["rounds"]
        return any("d" in one["nodes"] for one in rounds)

    cluster.wait_for(computes, ROUNDS_S, "d to compute", log_source=d)
    ended = job.wait_for_end((a, c, d), 3 * ROUNDS_S)
    assert {report["state"] for report in ended.values()} == {"finished"}
    assert len({report["digests"][name] for name, report in ended.items()}) == 1
    assert ended["a"]["accuracy"] > 0.9
    audit = greedw("jobs", "audit", job.id, "--json", "--state-dir", a.state_dir).json()
    assert (audit["complete"], audit["missing"], audit["doubled"]) == (True, [], [])


@pytest.mark.slow
def test_int8_local_sgd_survives_a_join_a_stall_and_a_restart_of_all_nodes(
    networked: Callable[..., LocalCluster], greedw: Callable[..., Any]
) -> None:
    cluster = networked(*"abc", members="ab", slowdown=10)
    a, b, c = cluster.daemons.values()
    request = REQUEST | {"local_steps": 50, "reduction": "int8", "epochs": 100_000}
    scenario = FaultScenario(cluster, Training.start(cluster, a, **request))
    scenario.wait_until_training("ab")
    cluster.join("c", by="a")
    scenario.wait_until_training("abc")
    b.freeze()
    scenario.job.wait_for_rounds((a, c), 3, ROUNDS_S)
    b.thaw()
    scenario.wait_until_training("abc")
    for daemon in (a, b, c):
        daemon.kill()
    cluster.start()
    scenario.wait_until_training("abc")
    scenario.stop_and_verify(greedw)


@pytest.mark.slow
def test_auto_chooses_the_fastest_mode_and_resume_can_change_the_local_steps(
    prepare: Callable[..., LocalCluster], greedw: Callable[..., Any]
) -> None:
    cluster = prepare(*"ab")
    # An all-reduce takes about as long as a step, so local SGD beats data-parallel rounds.
    slow = NodeConditions(200.0, 200.0, slowdown=80.0)
    conditions = set_conditions(cluster, dict.fromkeys("ab", slow))
    cluster.start()
    cluster.form()
    here = "--json", "--state-dir", cluster.first.state_dir
    words = "train", "mnist-2nn", "--epochs", 2, "--local-steps", "auto", "--together"
    trained = greedw(*words, *here, limit_s=180)  # a slow host is slowed 80 times too
    job = trained.json()["job"]
    assert "The final loss may be higher" in trained.err
    why = re.search(
        r"An all-reduce takes (.+) ms and a step .+: using \d+ steps? per round\.", trained.err
    )
    assert why, trained.err
    assert (
        float(why[1]) > 25
    )  # 0.8 MB take 32 ms at this bandwidth; the first probe, a burst, suggests about 6 ms.
    assert job["batch"] <= 32 * ROUND_STEPS_MAX
    assert "int8" not in trained.err
    resumed = greedw("resume", "--epochs", 3, "--local-steps", 50, *here, limit_s=90).json()["job"]
    assert (resumed["batch"], resumed["rounds"]) == (50 * 32 * 2, 9)
    assert (resumed["first_round"], resumed["state"]) == (6, "finished")
    # The shares depend on timing, and so does the loss. Three rounds from scratch would not reach
    # this accuracy.
    assert min(job["accuracy"], resumed["accuracy"]) > 0.9

    for name in "ab":  # relative to fast machines, the same links are slow
        conditions.set(name, NodeConditions(200.0, 200.0))
    trained = greedw("train", "mnist-2nn", "--epochs", 1, "--local-steps", "auto", *here)
    job = trained.json()["job"]
    assert re.search(r"^Estimated time per step: [^,]+ on [ab] alone, ", trained.err, re.MULTILINE)
    assert (job["batch"], job["state"]) == (32, "finished")
    assert job["accuracy"] > 0.85


@pytest.mark.slow
def test_fastest_times_the_first_job_on_every_member_and_is_recommended_afterwards(
    prepare: Callable[..., LocalCluster], greedw: Callable[..., Any]
) -> None:
    cluster = prepare(*"abc")
    slowdowns = {"a": 300.0, "b": 150.0, "c": 150.0}
    # At this bandwidth, int8 is worth a recommendation for steps of about 0.2 to 1.4 s.
    set_conditions(
        cluster, {n: NodeConditions(50.0, 50.0, slowdown=s) for n, s in slowdowns.items()}
    )
    cluster.start()
    cluster.form()
    here = "--json", "--state-dir", cluster.first.state_dir
    train = "train", "mnist-2nn", "--batch", 512, "--detach", *here
    reply = greedw(*train, "--fastest").json()
    choice = reply["local_steps"]
    # Only a trial can show that the submitting machine is not the fastest: 3 / (1 + 1 + 1/2).
    assert choice["fastest"] != "a"
    assert choice["step_ms"] / choice["takes_ms"]["alone"] == pytest.approx(1.2, rel=0.1)
    assert choice["reduction"] == "int8"
    (job,) = greedw("jobs", *here).json()["jobs"]
    assert (job["id"], job["reduction"]) == (reply["job"], "int8")

    queued = greedw(*train)
    assert "With --fastest, this job would take its steps about" in queued.err
    # The members are busy, so their speeds in the running job replace the trial.
    assert greedw(*train, "--fastest").json()["local_steps"]["fastest"] != "a"
