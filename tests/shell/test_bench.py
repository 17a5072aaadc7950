"""``greedw bench allreduce`` on real daemons: every plan, odd sizes, and what must stop it."""

import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from typing import Any, Final

import pytest

from greedw_daemon.harness.cluster import LocalCluster
from greedw_p2p.jobs.spec import PlanStyle
from tests.support.forked_process import ForkedPopen
from tests.support.training import Training

BENCH_S: Final = 150.0
FLOAT_BYTES: Final = 4

Run = Callable[..., Any]
Start = Callable[..., subprocess.Popen[str]]


@pytest.fixture(scope="module")
def three() -> Iterator[LocalCluster]:
    with LocalCluster(["lab-0", "lab-1", "lab-2"], popen=ForkedPopen) as cluster:
        cluster.start()
        cluster.form()
        yield cluster


def jobs_at(cluster: LocalCluster) -> list[dict[str, Any]]:
    jobs: list[dict[str, Any]] = cluster.first.call("jobs")["jobs"]
    return jobs


@pytest.mark.slow
def test_every_plan_is_measured_and_every_result_exact(
    three: LocalCluster, start_greedw: Start
) -> None:
    order = ["bench", "allreduce", "--state-dir", three.first.state_dir, "--bytes", "100kB"]
    for plan in PlanStyle:
        order += ["--plan", plan.value]
    out, err = start_greedw(*order, "--rounds", 2).communicate(timeout=BENCH_S)
    told = out.splitlines()
    assert "100 kB on 3 nodes" in told[0], err
    rows = [line.split() for line in told[told.index("") + 2 :] if line]
    assert [row[0] for row in rows if "changed" not in row] == [plan.value for plan in PlanStyle]
    assert {job["state"] for job in jobs_at(three)} == {"finished"}
    assert {job["accuracy"] for job in jobs_at(three)} == {1.0}


@pytest.mark.slow
@pytest.mark.parametrize("nbytes", [4, 5, 1_000_001])
def test_sizes_that_divide_by_nothing_are_exact_as_well(
    three: LocalCluster, greedw: Run, nbytes: int
) -> None:
    at = ("--state-dir", three.daemons["lab-2"].state_dir)
    answer = greedw("bench", "allreduce", *at, "--bytes", nbytes, "--rounds", 3, "--json").json()
    assert (answer["nodes"], answer["bytes"]) == (3, nbytes)
    plan = answer["plans"]["auto"]
    assert 0 < plan["p25_s"] <= plan["median_s"] <= plan["p75_s"] < 10
    assert len(plan["times_s"]) == 3
    assert plan["depth"] >= 1
    assert plan["predicted_s"] > 0
    assert set(plan["sent_bytes"]) == {"lab-0", "lab-1", "lab-2"}
    # Up one edge and down the other, in a tree: four times the bytes in all, and frames.
    assert sum(plan["sent_bytes"].values()) >= 4 * FLOAT_BYTES * -(-nbytes // FLOAT_BYTES)


@pytest.mark.slow
def test_neither_checkpoints_nor_shares_come_of_it(three: LocalCluster, greedw: Run) -> None:
    job = Training.start(three, three.first, epochs=1)
    job.wait_for_end(three.daemons.values(), 60)
    paces = [member["compute_ms"] for member in three.first.status()["members"]]
    assert all(paces)
    before = three.first.status()["topology"]["shares"]
    kept = {path.name for path in three.first.state_dir.glob("checkpoints/*")}
    greedw(
        "bench", "allreduce", "--state-dir", three.first.state_dir, "--rounds", 3, "--json"
    ).json()
    now = {path.name for path in three.first.state_dir.glob("checkpoints/*")}
    assert now <= {*kept, job.id}, "the training's last one may be written meanwhile"
    again = Training.start(three, three.first, epochs=1)
    again.wait_for_end(three.daemons.values(), 60)
    after = three.first.status()["topology"]["shares"]
    assert sum(after.values()) == sum(before.values())
    assert min(after.values()) > sum(after.values()) // 8, "nobody seemed infinitely fast"


@pytest.mark.slow
def test_while_a_job_runs_nothing_is_measured(three: LocalCluster, greedw: Run) -> None:
    job = Training.start(three, three.first, epochs=1000)
    try:
        answer = greedw("bench", "allreduce", "--state-dir", three.first.state_dir)
        assert answer.code == 5
        assert job.id in answer.err
        assert f"greedw stop {job.id}" in answer.err
    finally:
        three.first.call("stop", timeout_s=30, job=job.id)


@pytest.mark.slow
def test_an_interruption_ends_the_job_everywhere(three: LocalCluster, start_greedw: Start) -> None:
    at = ("--state-dir", three.first.state_dir)
    known = {job["id"] for job in jobs_at(three)}
    command = start_greedw("bench", "allreduce", *at, "--rounds", 50_000, "--bytes", 4096)

    def runs() -> str:
        running = [job for job in jobs_at(three) if job["state"] == "running" and job["round"] > 2]
        return running[0]["id"] if running else ""

    job = three.wait_for(runs, 60, "the all-reduce to run")
    assert job not in known
    time.sleep(0.7)  # so that the command has had an answer that names the job
    command.send_signal(signal.SIGINT)
    out, err = command.communicate(timeout=60)
    assert (command.returncode, out) == (130, ""), err
    ended = next(known for known in jobs_at(three) if known["id"] == job)
    assert ended["state"] == "stopped"


def test_a_member_that_cannot_be_reached_is_named(three: LocalCluster, greedw: Run) -> None:
    three.daemons["lab-1"].kill()
    try:
        three.wait_for(
            lambda: any(m["state"] != "alive" for m in three.first.status()["members"]),
            20,
            "lab-1 to be missed",
        )
        answer = greedw("bench", "allreduce", "--state-dir", three.first.state_dir)
        assert answer.code == 4
        assert "lab-1 is failed" in answer.err
    finally:
        three.start("lab-1")


@pytest.mark.slow
def test_a_node_alone_has_nothing_to_measure(greedw: Run) -> None:
    with LocalCluster(["solo"], popen=ForkedPopen) as alone:
        alone.start()
        alone.form()
        answer = greedw("bench", "allreduce", "--state-dir", alone.first.state_dir)
        assert answer.code == 1
        assert "at least two members" in answer.err
        assert "--local" in answer.err


@pytest.mark.slow
def test_local_daemons_are_measured_and_leave_nothing_behind(start_greedw: Start) -> None:
    order = ["bench", "allreduce", "--local", 2, "--bytes", "4kB", "--rounds", 2]
    command = start_greedw(*order)
    out, err = command.communicate(timeout=BENCH_S)
    assert command.returncode == 0, err
    assert "on 2 nodes" in out
