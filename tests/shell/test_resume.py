"""Resuming from checkpoints on real daemons: identical bits in any cluster, or a clear error."""

import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

import pytest

from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.harness.process import DaemonProcess
from tests.support.forked_process import ForkedPopen

TRAIN_S: Final = 60.0
ENDED: Final = {"finished", "stopped", "failed"}
EPOCHS: Final = 6
"""Each epoch has 20 rounds: 600 samples in batches of 30."""

Form = Callable[..., LocalCluster]
Run = Callable[..., Any]


@pytest.fixture(scope="module")
def data_dir(write_digits: Callable[[Path, int], Path], tmp_path_factory: Any) -> Path:
    return write_digits(tmp_path_factory.mktemp("digits") / "data", 0)


@pytest.fixture(scope="module")
def single() -> Iterator[LocalCluster]:
    with LocalCluster(["alone"], popen=ForkedPopen) as cluster:
        cluster.start()
        cluster.form()
        yield cluster


def train(daemon: DaemonProcess, data_dir: Path, epochs: int = EPOCHS) -> str:
    request = {"batch": 30, "learning_rate": 0.1, "momentum": 0.9, "seed": 7, "epochs": epochs}
    request["together"] = True  # so that each epoch ends with a checkpoint
    answer = daemon.call(
        "train", timeout_s=TRAIN_S, kind="mnist-2nn", data_dir=str(data_dir), **request
    )
    return str(answer["job"])


def job_at(daemon: DaemonProcess, job_id: str) -> dict[str, Any]:
    unknown: dict[str, Any] = {}
    return next((job for job in daemon.call("jobs")["jobs"] if job["id"] == job_id), unknown)


def written_round(daemon: DaemonProcess) -> int | None:
    checkpoint: dict[str, Any] | None = daemon.status()["checkpoint"]
    return None if checkpoint is None else int(checkpoint["round"])


def ended(
    cluster: LocalCluster, daemon: DaemonProcess, job_id: str, replicas: int = 1
) -> dict[str, Any]:
    def poll() -> dict[str, Any] | None:
        job = job_at(daemon, job_id)
        return job if job.get("state") in ENDED and len(job["digests"]) == replicas else None

    return cluster.wait_for(poll, TRAIN_S, f"{job_id} to end")


def stopped_after(
    cluster: LocalCluster, daemon: DaemonProcess, data_dir: Path, rounds: int, epochs: int = 500
) -> str:
    job_id = train(daemon, data_dir, epochs)
    cluster.wait_for(
        lambda: job_at(daemon, job_id).get("round", 0) >= rounds, TRAIN_S, f"{rounds} rounds"
    )
    daemon.call("stop", timeout_s=TRAIN_S, job=job_id)
    done = job_at(daemon, job_id)["round"]
    cluster.wait_for(lambda: written_round(daemon) == done, TRAIN_S, "a checkpoint")
    return job_id


def uninterrupted_digest(cluster: LocalCluster, data_dir: Path, epochs: int = EPOCHS) -> str:
    """Return the final state digest of an uninterrupted job."""
    job = ended(cluster, cluster.first, train(cluster.first, data_dir, epochs))
    assert job["state"] == "finished", job
    (digest,) = set(job["digests"].values())
    return str(digest)


def checkpoints_of(daemon: DaemonProcess, job_id: str) -> list[Path]:
    return sorted((daemon.state_dir / "checkpoints" / job_id).glob("[0-9]*"))


@pytest.mark.boundary
@pytest.mark.slow
def test_stopped_job_resumes_to_identical_bits_and_is_audited_in_two_parts(
    single: LocalCluster, data_dir: Path, greedw: Run
) -> None:
    daemon = single.first
    job_id = stopped_after(single, daemon, data_dir, 45)
    done = job_at(daemon, job_id)["round"]
    epochs = done // 20 + 3
    whole = uninterrupted_digest(single, data_dir, epochs)
    answer = greedw(
        "resume", job_id[:-1], "--epochs", epochs, "--json", "--state-dir", daemon.state_dir
    )
    assert f"resumes {job_id} after round {done:,} of {epochs * 20:,}" in answer.err
    job = answer.json()["job"]
    assert (job["state"], job["round"]) == ("finished", epochs * 20)
    assert (job["first_round"], job["resumed_from"]) == (done, job_id)
    assert ended(single, daemon, job["id"])["digests"] == {"alone": whole}
    for part, samples in ((job_id, done * 30), (job["id"], epochs * 600 - done * 30)):
        audit = greedw("jobs", "audit", part, "--json", "--state-dir", daemon.state_dir).json()
        assert (audit["schema"], audit["complete"], audit["samples"]) == (1, True, samples)
        assert (audit["missing"], audit["doubled"], audit["not_witnessed"]) == ([], [], [])
    text = greedw("jobs", "audit", "--state-dir", daemon.state_dir).out
    assert "complete: each sample of each round was counted once" in text
    assert f"resumed after {done:,} rounds of {job_id}" in text


@pytest.mark.slow
def test_damaged_checkpoint_is_skipped_and_an_older_one_gives_identical_bits(
    single: LocalCluster, data_dir: Path, greedw: Run
) -> None:
    daemon = single.first
    job_id = stopped_after(single, daemon, data_dir, 45)
    newest = checkpoints_of(daemon, job_id)[-1]
    os.truncate(newest / "state.safetensors", 1000)
    done = job_at(daemon, job_id)["round"]
    epochs = done // 20 + 2
    answer = greedw(
        "resume", job_id, "--epochs", epochs, "--detach", "--state-dir", daemon.state_dir
    )
    assert answer.code == 0, answer
    job = ended(single, daemon, answer.out.strip())
    # The same round may also have been written at the end of its epoch.
    assert done - 40 <= job["first_round"] <= done
    assert job["first_round"] % 20 == 0
    assert set(job["digests"].values()) == {uninterrupted_digest(single, data_dir, epochs)}
    warnings = [line for line in daemon.log().splitlines() if "damaged checkpoint skipped" in line]
    assert warnings
    assert all(str(newest) in line for line in warnings)


@pytest.mark.slow
def test_resume_explains_each_refusal(
    single: LocalCluster, data_dir: Path, greedw: Run, tmp_path: Path
) -> None:
    daemon = single.first

    def refused(code: int, *arguments: object) -> str:
        answer = greedw("resume", *arguments, "--state-dir", daemon.state_dir)
        assert answer.code == code, answer
        assert answer.out == ""
        return " ".join(answer.err.split())

    moved = shutil.copytree(data_dir, tmp_path / "data")
    job_id = stopped_after(single, daemon, moved, 5)
    assert "no checkpoint of a job 'mnist-9'" in refused(1, "mnist-9")
    assert "contains no checkpoint" in refused(1, "--checkpoint", tmp_path)
    for name in ("train-images-idx3-ubyte", "train-labels-idx1-ubyte"):
        content = bytearray((moved / name).read_bytes())
        content[-1] ^= 1
        (moved / name).write_bytes(content)
    assert "is not the job's" in refused(6, job_id)
    shutil.rmtree(moved)
    assert str(moved) in refused(6, job_id)
    shutil.copytree(data_dir, moved)
    running = train(daemon, data_dir, 10_000)
    assert f"{running} is running already" in refused(5, job_id, "--no-queue")
    daemon.call("stop", timeout_s=TRAIN_S, job=running)
    finished = train(daemon, data_dir, 1)
    ended(single, daemon, finished)
    text = refused(2, finished)
    assert "nothing is left to do" in text
    assert f"greedw resume {finished} --epochs N" in text


@pytest.mark.slow
def test_job_resumes_in_a_new_cluster_after_its_machine_left_and_restarted(
    form: Form, data_dir: Path, greedw: Run
) -> None:
    cluster = form("a")
    daemon = cluster.first
    job_id = train(daemon, data_dir, 5000)
    cluster.wait_for(lambda: job_at(daemon, job_id)["round"] >= 25, TRAIN_S, "25 rounds")
    assert greedw("leave", "--state-dir", daemon.state_dir).code == 0
    job = job_at(daemon, job_id)
    assert job["state"] == "interrupted"
    assert job["round"] >= 25
    daemon.kill()
    daemon.start()
    table = greedw("jobs", "--state-dir", daemon.state_dir).out
    assert f"{job_id}  interrupted  {job['round']:,}/100,000" in table
    audit = greedw("jobs", "audit", job_id, "--json", "--state-dir", daemon.state_dir).json()
    assert (audit["complete"], audit["round"]) == (True, job["round"])
    assert greedw("resume", "--state-dir", daemon.state_dir).code == 6
    assert greedw("init", "--state-dir", daemon.state_dir).code == 0
    epochs = job["round"] // 20 + 2
    resumed = greedw(
        "resume", "--epochs", epochs, "--json", "--state-dir", daemon.state_dir
    ).json()["job"]
    assert (resumed["resumed_from"], resumed["first_round"]) == (job_id, job["round"])
    bits = ended(cluster, daemon, resumed["id"])["digests"]
    assert set(bits.values()) == {uninterrupted_digest(cluster, data_dir, epochs)}


@pytest.mark.slow
def test_job_that_one_member_resumes_runs_on_all_with_equal_bits(
    pair: LocalCluster, data_dir: Path
) -> None:
    first, second = pair.daemons.values()
    job_id = stopped_after(pair, first, data_dir, 30)
    done = job_at(first, job_id)["round"]
    # Both members have the checkpoint. Resume on the one that did not start the job.
    answer = second.call("resume", timeout_s=TRAIN_S, job=job_id, epochs=done // 20 + 2)
    assert (answer["round"], answer["resumed_from"]) == (done, job_id)
    jobs = [ended(pair, daemon, answer["job"], replicas=2) for daemon in (first, second)]
    assert [job["first_round"] for job in jobs] == [done, done]
    assert jobs[0]["digests"] == jobs[1]["digests"]
    assert len(set(jobs[0]["digests"].values())) == 1
    audits = [daemon.call("audit", job=answer["job"])["audit"] for daemon in (first, second)]
    assert audits[0] == audits[1]
    assert audits[0]["complete"]
    assert {node["name"] for node in audits[0]["nodes"]} == {"a", "b"}


@pytest.mark.slow
def test_checkpoint_write_failure_is_reported_and_training_continues(
    form: Form, data_dir: Path, greedw: Run
) -> None:
    cluster = form("a")
    daemon = cluster.first
    (daemon.state_dir / "checkpoints").write_text("in the way")
    job = ended(cluster, daemon, train(daemon, data_dir))
    assert job["state"] == "finished"
    status = cluster.wait_for(
        lambda: found if (found := daemon.status())["checkpoint"] else None,
        TRAIN_S,
        "a checkpoint status",
    )
    assert "cannot be written" in status["checkpoint"]["error"]
    assert daemon.log().count("checkpoint failed") == 1
    (daemon.state_dir / "checkpoints").unlink()
    again = ended(cluster, daemon, train(daemon, data_dir))
    assert again["digests"] == job["digests"]
    cluster.wait_for(
        lambda: not daemon.status()["checkpoint"]["error"], TRAIN_S, "the checkpoint error to clear"
    )
    assert "checkpoint written" in daemon.log()
    # An old checkpoint is deleted only after a newer one exists, so there may briefly be four.
    cluster.wait_for(
        lambda: len(checkpoints_of(daemon, again["id"])) == 3,
        TRAIN_S,
        "old checkpoints to be deleted",
    )
    # The first job's final state stayed in memory until it could be written.
    cluster.wait_for(
        lambda: checkpoints_of(daemon, job["id"]), TRAIN_S, "the first job's checkpoint"
    )
    result = greedw("resume", job["id"], "--state-dir", daemon.state_dir)
    assert "nothing is left to do" in result.err
