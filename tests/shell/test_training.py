"""Data-parallel training on real daemons keeps all replicas identical."""

import json
import re
import signal
import subprocess
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

import pytest

from greedw_daemon.emulation.conditions import NodeConditions
from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.harness.lab import set_conditions
from greedw_daemon.harness.process import DaemonProcess
from tests.support.forked_process import ForkedPopen

TRAIN_S: Final = 60.0
ENDED: Final = {"finished", "stopped", "failed"}

SLOWDOWN: Final = 200.0
"""Worker slowdown at which a round takes 1 to 2 s."""

SHORT: Final[dict[str, Any]] = {"epochs": 2, "batch": 1000}

Prepare = Callable[..., LocalCluster]
Run = Callable[..., Any]
Start = Callable[..., subprocess.Popen[str]]
Watched = tuple[dict[int, dict[str, str]], dict[int, float], dict[str, Any]]
"""Digests by round and replica, losses by round, and the job's final status."""


@pytest.fixture(scope="module")
def single() -> Iterator[LocalCluster]:
    """Yield a shared cluster of one daemon. The last test kills it."""
    with LocalCluster(["alone"], popen=ForkedPopen) as cluster:
        cluster.start()
        cluster.form()
        yield cluster


def train(daemon: DaemonProcess, **changes: Any) -> str:
    usual: dict[str, Any] = {
        "kind": "mnist-2nn",
        "data_dir": "",
        "epochs": 1,
        "batch": 500,
        "learning_rate": 0.1,
        "momentum": 0.9,
        "seed": 7,
        "together": True,
    }
    return str(daemon.call("train", timeout_s=TRAIN_S, **(usual | changes))["job"])


def job_at(daemon: DaemonProcess, job_id: str) -> dict[str, Any] | None:
    jobs: list[dict[str, Any]] = daemon.call("jobs")["jobs"]
    return next((job for job in jobs if job["id"] == job_id), None)


def watch(cluster: LocalCluster, job_id: str, daemons: Iterable[DaemonProcess]) -> Watched:
    """Poll the daemons until the job has ended on all; collect digests and losses by round."""
    digests: dict[int, dict[str, str]] = {}
    losses: dict[int, float] = {}
    ended: dict[str, dict[str, Any]] = {}
    daemons = list(daemons)

    def poll() -> bool:
        for daemon in daemons:
            job = job_at(daemon, job_id)
            if job is None:
                continue
            if daemon.name in job["digests"] and job["round"] > 0:
                digests.setdefault(job["round"], {})[daemon.name] = job["digests"][daemon.name]
            if job["loss"] is not None:
                losses[job["round"]] = job["loss"]
            if job["state"] in ENDED:
                ended[daemon.name] = job
        return len(ended) == len(daemons)

    cluster.wait_for(poll, TRAIN_S, "the job to end everywhere")
    return digests, losses, ended[daemons[0].name]


@pytest.fixture(scope="module")
def watched(four: LocalCluster) -> Watched:
    """Train for 16 rounds on four daemons and return the observations."""
    return watch(four, train(four.first, **SHORT), four.daemons.values())


def test_digests_of_four_replicas_are_equal_after_every_round(watched: Watched) -> None:
    digests, _, job = watched
    assert job["state"] == "finished"
    assert (job["round"], job["rounds"]) == (16, 16)
    assert len(digests) >= 4
    for number, replicas in digests.items():
        assert len(set(replicas.values())) == 1, (number, replicas)
    assert set(digests[16]) == {"a", "b", "c", "d"}
    assert len({frozenset(replicas.values()) for replicas in digests.values()}) == len(digests)


def test_one_node_and_four_nodes_give_the_same_losses(
    watched: Watched, single: LocalCluster
) -> None:
    _, losses_of_one, job_of_one = watch(single, train(single.first, **SHORT), [single.first])
    _, losses_of_four, job_of_four = watched
    both = sorted(losses_of_one.keys() & losses_of_four.keys() - {0})
    assert both
    assert both[-1] == 16
    for number in both:
        assert losses_of_four[number] == pytest.approx(losses_of_one[number], rel=2e-3), number
    assert job_of_four["accuracy"] == pytest.approx(job_of_one["accuracy"], abs=0.01)
    assert job_of_four["loss"] < 1.0


@pytest.mark.slow
def test_batch_smaller_than_the_number_of_nodes_trains_until_it_is_stopped(
    four: LocalCluster, greedw: Run
) -> None:
    job_id = train(four.first, batch=3)
    four.wait_for(
        lambda: (job_at(four.first, job_id) or {}).get("round", 0) >= 20, TRAIN_S, "20 rounds"
    )
    stopped = greedw("stop", "--state-dir", four.daemons["c"].state_dir)
    assert (stopped.code, stopped.out) == (0, f"The job {job_id} is stopped.\n"), stopped
    digests, _, job = watch(four, job_id, four.daemons.values())
    assert job["state"] == "stopped"
    last = digests[job["round"]]
    assert set(last) == {"a", "b", "c", "d"}
    assert len(set(last.values())) == 1


def test_train_follows_the_job_to_its_end_and_prints_one_json_object(
    four: LocalCluster, greedw: Run
) -> None:
    answer = greedw(
        "--state-dir", four.daemons["b"].state_dir, "train", "mnist-2nn", "--epochs", 1, "--json"
    )
    job = answer.json()["job"]
    assert job["state"] == "finished"
    assert job["accuracy"] > 0.8
    assert "round 32 of 32" in answer.err

    def has_final_digests() -> bool:
        found = job_at(four.first, job["id"])
        return found is not None and found["state"] == "finished" and len(found["digests"]) == 4

    four.wait_for(has_final_digests, TRAIN_S, "all members to report their final digests")
    listed = greedw("jobs", "--json", "--state-dir", four.first.state_dir).json()
    assert listed["schema"] == 1
    assert listed["jobs"][-1]["id"] == job["id"]
    needed = {"id", "kind", "state", "round", "loss", "accuracy", "digests"}
    assert needed <= listed["jobs"][-1].keys()
    assert set(listed["jobs"][-1]["digests"]) == {"a", "b", "c", "d"}


def test_train_prints_a_human_readable_result(single: LocalCluster, greedw: Run) -> None:
    answer = greedw(
        "train", "mnist-2nn", "--epochs", 1, "--batch", 1000, "--state-dir", single.first.state_dir
    )
    assert answer.code == 0, answer
    assert "2,000 held-out digits (not the official test set), 8 rounds" in answer.out
    table = greedw("jobs", "--state-dir", single.first.state_dir).out
    assert " 8/8 " in table
    assert "finished" in table


def test_ctrl_c_stops_following_and_the_job_continues(
    single: LocalCluster, greedw: Run, start_greedw: Start
) -> None:
    following = start_greedw(
        "train", "mnist-2nn", "--epochs", 5000, "--state-dir", single.first.state_dir
    )
    job = single.wait_for(lambda: running_job(single.first), TRAIN_S, "the job to run")
    assert following.stdout is not None
    assert following.stdout.readline().startswith("round ")
    following.send_signal(signal.SIGINT)
    _, err = following.communicate(timeout=30)
    assert following.returncode == 130
    assert f"greedw stop {job['id']}" in err
    assert "Traceback" not in err
    later = single.wait_for(
        lambda: past_round(running_job(single.first), job["round"]), 10, "another round"
    )
    assert later["id"] == job["id"]
    assert greedw("stop", job["id"], "--state-dir", single.first.state_dir).code == 0


def running_job(daemon: DaemonProcess) -> dict[str, Any] | None:
    job = daemon.newest_job()
    return job if job is not None and job["state"] == "running" else None


def past_round(job: dict[str, Any] | None, round_number: int) -> dict[str, Any] | None:
    return job if job is not None and job["round"] > round_number else None


def test_status_and_topology_show_the_running_cluster(four: LocalCluster, greedw: Run) -> None:
    options = "--epochs", 5000, "--together", "--detach"  # the tree omits standby members
    detached = greedw("train", "mnist-2nn", *options, "--state-dir", four.first.state_dir)
    assert detached.code == 0, detached
    job_id = detached.out.strip()
    four.wait_for(lambda: past_round(running_job(four.first), 10), TRAIN_S, "ten rounds")
    status = greedw("status", "--json", "--state-dir", four.daemons["d"].state_dir).json()
    assert status["schema"] == 1
    assert status["name"] == "d"
    assert {member["name"] for member in status["members"]} == {"a", "b", "c", "d"}
    assert all({"id", "address", "state"} <= member.keys() for member in status["members"])
    assert status["jobs"][-1]["id"] == job_id
    text = greedw("status", "--check", "--state-dir", four.first.state_dir)
    assert text.code == 0
    assert re.match(r"healthy     4 of 4 members, quorum 2 including [a-d], round ", text.out)
    assert "(leader)" in text.out
    tree = greedw("topology", "--json", "--state-dir", four.first.state_dir).json()
    assert tree["schema"] == 1
    assert tree["root"] in {"a", "b", "c", "d"}
    assert sum(tree["shares"].values()) == 256
    below = {edge["node"] for edge in tree["edges"]} - {tree["root"]}
    assert len(below) == 3
    drawn = greedw("topology", "--state-dir", four.first.state_dir).out
    assert "─" in drawn
    assert "links measured" in drawn
    assert greedw("stop", job_id, "--state-dir", four.first.state_dir).code == 0


@pytest.mark.slow
def test_founder_leaves_during_a_job_and_the_others_finish_and_train_again(
    prepare: Prepare, greedw: Run, start_greedw: Start
) -> None:
    cluster = prepare("a", "b", "c")
    # Keep the workers slow until the founder has left, so that the job does not end first.
    slow = dict.fromkeys(cluster.daemons, NodeConditions(slowdown=SLOWDOWN))
    conditions = set_conditions(cluster, slow)
    cluster.start()
    cluster.form()
    job_id = train(cluster.first, **SHORT)
    cluster.wait_for(lambda: past_round(running_job(cluster.first), 1), TRAIN_S, "two rounds")
    here = ("--state-dir", cluster.first.state_dir)
    following = start_greedw("jobs", "--follow", job_id[:-2], *here)
    assert following.stdout is not None
    assert following.stdout.readline().startswith("round ")
    left = greedw("leave", *here)
    assert left.code == 0, left
    _, err = following.communicate(timeout=30)
    assert following.returncode == 1
    assert "this machine has left the cluster; the job continues without it" in err
    assert cluster.first.status()["state"] == "unprepared"
    for name in slow:
        conditions.set(name, NodeConditions())
    cluster.wait_for_members(["b", "c"])
    rest = [cluster.daemons["b"], cluster.daemons["c"]]
    digests, _, job = watch(cluster, job_id, rest)
    assert job["state"] == "finished"
    assert len(set(digests[job["round"]].values())) == 1
    digests, losses, again = watch(cluster, train(cluster.daemons["c"]), rest)
    assert (again["state"], again["id"] != job["id"]) == ("finished", True)
    assert again["accuracy"] > 0.7
    assert losses[16] < 1.5
    assert len(digests[16]) == 2
    assert len(set(digests[16].values())) == 1


def test_jobs_json_is_one_object_and_nothing_else(four: LocalCluster, greedw: Run) -> None:
    answer = greedw("jobs", "--json", "--state-dir", four.first.state_dir)
    assert answer.err == ""
    decoder = json.JSONDecoder()
    _, end = decoder.raw_decode(answer.out)
    assert answer.out[end:] == "\n"


def test_following_fails_when_the_daemon_dies(single: LocalCluster, start_greedw: Start) -> None:
    following = start_greedw(
        "train", "mnist-2nn", "--epochs", 1000, "--state-dir", single.first.state_dir
    )
    single.wait_for(lambda: running_job(single.first), TRAIN_S, "the job to run")
    single.first.signal(signal.SIGKILL)
    _, err = following.communicate(timeout=30)
    assert following.returncode == 3, err
    assert "error: " in err
