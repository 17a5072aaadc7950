"""Provisional results: a solo trainer finishes a job before the others have its result."""

import json

import pytest

from greedw_daemon.checkpoints.store import CheckpointStore
from greedw_daemon.emulation.conditions import NodeConditions
from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.harness.lab import set_conditions
from tests.support.forked_process import ForkedPopen
from tests.support.relay_network import RelayNetwork
from tests.support.training import Training

from .conftest import closing

pytestmark = pytest.mark.slow

WAIT_S = 90.0
SLOW_MBIT = 4.0
"""Bandwidth at which the state of Mnist-CNN takes 27 s to transfer."""

ROUNDS = 6
LOCAL_ONLY = "only this machine has the result: "
STILL_RECEIVING = "others are still receiving it"


def slow_down(cluster, times):
    slowdowns = {"a": 1, "b": times, "c": times}
    set_conditions(cluster, {n: NodeConditions(slowdown=s) for n, s in slowdowns.items()})


def limit(cluster, mbit):
    for name in cluster.daemons:
        cluster.network.limit(name, mbit)


@pytest.fixture
def three():
    """Yield a cluster whose links are slow from the start; probes sized for fast ones clog them."""
    with closing(LocalCluster("abc", network=RelayNetwork("abc"), popen=ForkedPopen)) as cluster:
        limit(cluster, SLOW_MBIT)
        slow_down(cluster, 6)
        cluster.start()
        cluster.form()

        def are_measured():
            topology = cluster.first.call("topology")
            return topology["links_known"] >= topology["links_wanted"]

        cluster.wait_for(are_measured, WAIT_S, "the links to be measured")
        yield cluster


@pytest.fixture
def arguments(write_digits, tmp_path):
    return "mnist-cnn", "--epochs", 1, "--batch", 100, "--data", write_digits(tmp_path / "data", 0)


def train_provisionally(cluster, greedw, *arguments):
    """Train on a. The other members receive the result only after the limit is lifted."""
    answer = greedw("train", *arguments, "--json", "--state-dir", cluster.first.state_dir)
    job = answer.json()["job"]
    assert (job["state"], job["round"], job["handing_over"]) == ("finished", ROUNDS, True), job
    assert STILL_RECEIVING in answer.err
    return Training(cluster, job["id"]), job


def exported(greedw, daemon, path):
    result = greedw("export", "-o", path, "--json", "--state-dir", daemon.state_dir).json()
    assert result["round"] == ROUNDS
    return path.read_bytes()


def wait_for_last_checkpoint(cluster, daemon, job):
    def is_there():
        found = CheckpointStore(daemon.state_dir).newest(job=job.id)
        return (
            found and not found.is_provisional and found.checkpoint.entry.job.next_round == ROUNDS
        )

    cluster.wait_for(is_there, WAIT_S, "the last checkpoint", log_source=daemon)


def metrics_of(daemon, job):
    path = daemon.state_dir / "metrics" / f"{job.id}.jsonl"
    lines = map(json.loads, path.read_text().splitlines() if path.exists() else ())
    return [line["round"] for line in lines if line["event"] == "round"]


def test_provisional_result_is_usable_immediately_and_equals_the_final_result(
    three, arguments, greedw, start_greedw, tmp_path
):
    first, here = three.first, ("--state-dir", three.first.state_dir)
    job, provisional = train_provisionally(three, greedw, *arguments)
    assert len(metrics_of(first, job)) == ROUNDS
    early = exported(greedw, first, tmp_path / "early.safetensors")
    assert "do not have it yet" in greedw("jobs", *here).out
    assert (job.at(three.daemons["b"]) or {}).get("state") != "finished"
    audit = start_greedw("jobs", "audit", "--json", *here)
    assert "still receiving the result" in audit.stderr.readline()
    limit(three, 0)
    assert json.loads(audit.communicate(timeout=WAIT_S)[0])["complete"]
    for name, ended in job.wait_for_end(three.daemons.values(), WAIT_S).items():
        assert ended["digests"][name] == provisional["digests"]["a"]
        assert (ended["accuracy"], ended["loss"]) == (provisional["accuracy"], provisional["loss"])
        wait_for_last_checkpoint(three, three.daemons[name], job)
        assert exported(greedw, three.daemons[name], tmp_path / f"{name}.safetensors") == early
    three.wait_for(
        lambda: metrics_of(three.daemons["b"], job), WAIT_S, "b to write the job's metrics"
    )
    assert metrics_of(first, job) == list(range(1, ROUNDS + 1))


def test_export_on_a_follower_takes_an_older_job_only_by_name(three, arguments, greedw, tmp_path):
    other = three.daemons["b"]
    older, _ = train_provisionally(three, greedw, *arguments)
    limit(three, 0)
    older.wait_for_end(three.daemons.values(), WAIT_S)
    wait_for_last_checkpoint(three, other, older)
    limit(three, SLOW_MBIT)
    job = Training.start(three, three.first, epochs=1000)
    three.wait_for(lambda: job.at(other), WAIT_S, "b to list the job")
    export = "export", "-o", tmp_path / "model.npz", "--state-dir", other.state_dir
    answer = greedw(*export)
    assert (answer.code, (tmp_path / "model.npz").exists()) == (1, False)
    assert f"the newer job {job.id} is " in answer.err
    assert f"greedw export {older.id}" in " ".join(answer.err.split())
    assert greedw(*export, older.id).err == ""


def test_next_job_waits_until_the_others_have_the_result(three, arguments, greedw, start_greedw):
    before, _ = train_provisionally(three, greedw, *arguments)
    command = start_greedw("resume", "--epochs", 2, "--json", "--state-dir", three.first.state_dir)
    assert "still receiving the result" in command.stderr.readline()
    limit(three, 0)
    job = json.loads(command.communicate(timeout=WAIT_S)[0])["job"]
    assert (job["resumed_from"], job["first_round"]) == (before.id, ROUNDS)
    Training(three, job["id"]).wait_for_end(three.daemons.values(), WAIT_S)


def test_others_recompute_the_same_result_if_the_trainer_dies_before_the_transfer(
    three, arguments, greedw, tmp_path
):
    job, provisional = train_provisionally(
        three, greedw, *arguments, "--reduction", "exact"
    )  # The result must not depend on how the survivors split the batches.
    others = [three.daemons[name] for name in "bc"]

    def runs():
        return all((job.at(daemon) or {}).get("state") == "running" for daemon in others)

    three.wait_for(runs, WAIT_S, "the job to be in the log")
    three.first.kill()
    limit(three, 0)
    early = exported(greedw, three.first, tmp_path / "early.safetensors")
    for name, ended in job.wait_for_end(others, WAIT_S).items():
        assert (ended["state"], ended["digests"][name]) == ("finished", provisional["digests"]["a"])
    three.start("a")
    wait_for_last_checkpoint(three, three.first, job)
    assert exported(greedw, three.first, tmp_path / "late.safetensors") == early


def test_provisional_result_survives_a_restart_after_the_others_stopped_the_job(
    three, arguments, greedw, tmp_path
):
    job, provisional = train_provisionally(three, greedw, *arguments)
    other = three.daemons["b"]
    three.wait_for(
        lambda: (job.at(other) or {}).get("state") == "running", WAIT_S, "the job to run"
    )
    slow_down(three, 100)  # otherwise they might finish before the stop
    three.first.kill()
    limit(three, 0)
    other.call("stop", timeout_s=WAIT_S, job=job.id)
    three.start("a")

    def local_only_job():
        found = job.at(three.first)
        assert (found["state"], found["round"]) == ("finished", ROUNDS)
        return found if "on the other machines the job is stopped" in found["reason"] else None

    found = three.wait_for(local_only_job, WAIT_S, "a to learn that the job was stopped")
    assert found["reason"].startswith(LOCAL_ONLY)
    assert found["digests"] == provisional["digests"]
    exported(greedw, three.first, tmp_path / "early.safetensors")
