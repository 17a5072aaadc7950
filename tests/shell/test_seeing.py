"""What people see of a real cluster: doctor, bug report, top and metrics."""

import json
import os
import pty
import select
import signal
import sys
import termios
import urllib.request
import zipfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from greedw_daemon.harness.cluster import LocalCluster
from tests.support.forked_process import ForkedPopen

Run = Callable[..., Any]


@pytest.mark.slow
def test_doctor_of_a_node_in_no_cluster_says_what_to_do(
    prepare: Callable[..., LocalCluster], greedw: Run
) -> None:
    cluster = prepare("lone")
    cluster.start()
    answer = greedw("doctor", "--json", "--state-dir", cluster.first.state_dir).json()
    found = {finding["subject"]: finding["verdict"] for finding in answer["findings"]}
    assert (answer["fit"], found["cluster"]) == (True, "warn")
    of_one = greedw("doctor", "lab-1", "--state-dir", cluster.first.state_dir)
    assert (of_one.code, "in no cluster yet" in of_one.err) == (6, True)


@pytest.mark.slow
def test_bug_report_of_a_cluster_has_what_doctor_finds_its_log_and_none_of_its_secrets(
    pair: LocalCluster, greedw: Run, tmp_path: Path
) -> None:
    state_dir = pair.first.state_dir
    token = greedw("invite", "--state-dir", state_dir).out.splitlines()[-1]
    # As a careless operator's wrapper might do.
    with pair.first.log_path.open("a", encoding="utf-8") as log:
        log.write(f"+ greedw join {token}\n")
    written = greedw("bugreport", "-o", tmp_path / "report.zip", "--state-dir", state_dir)
    assert written.code == 0, written
    with zipfile.ZipFile(tmp_path / "report.zip") as archive:
        parts = {name: archive.read(name).decode() for name in archive.namelist()}
    examined = json.loads(parts["doctor.json"])
    assert examined["fit"] is True
    found = {finding["subject"]: finding for finding in examined["findings"]}
    assert found["port"]["text"] == f"{pair.first.status()['address']} is dialled by b"
    assert {found[subject]["verdict"] for subject in ("packets", "clock", "to b")} == {"ok"}
    assert "+ greedw join (removed)" in parts["daemon.log"]
    assert "daemon started" in parts["daemon.log"]
    assert "--state-dir" in parts["daemon.json"]
    assert json.loads(parts["status.json"])["name"] == "a"
    settings = json.loads(parts["settings.json"])["settings"]
    assert settings["listen"] == {"value": pair.first.listen, "origin": "--listen"}
    record = json.loads((state_dir / "cluster.json").read_bytes())
    (invite, *_) = json.loads((state_dir / "invites.json").read_bytes())["invites"]
    secrets = [token, record["cluster"], invite["token_id"], invite["secret_hash"]]
    assert [(name, s) for name, text in parts.items() for s in secrets if s in text] == []


@pytest.mark.slow
def test_doctor_of_a_peer_says_how_fast_it_answers(pair: LocalCluster, greedw: Run) -> None:
    of_one = greedw("doctor", "b", "--state-dir", pair.first.state_dir)
    assert of_one.code == 0, of_one
    assert "answers in" in of_one.out


def test_top_runs_on_a_terminal_until_q_and_leaves_it_as_it_was(pair: LocalCluster) -> None:
    ours, theirs = pty.openpty()
    before = termios.tcgetattr(theirs)
    command = [sys.executable, "-P", "-m", "greedw_cli", "top", "--state-dir"]
    with ForkedPopen(
        [*command, str(pair.first.state_dir)], stdin=theirs, stdout=theirs, stderr=theirs
    ) as top:
        shown = b""
        while b"q quits" not in shown:
            assert select.select([ours], [], [], 30)[0], shown
            shown += os.read(ours, 65_536)
        os.write(ours, b"q")
        assert top.wait(30) == 0
    assert termios.tcgetattr(theirs) == before
    os.close(ours)
    os.close(theirs)


@pytest.mark.slow
def test_job_that_is_named_on_a_terminal_is_followed_and_in_a_script_is_listed(
    pair: LocalCluster, greedw: Run
) -> None:
    where = ("--state-dir", pair.first.state_dir)
    job = greedw("train", "mnist-2nn", "--epochs", 5000, "--detach", *where).out.strip()
    ours, theirs = pty.openpty()
    command = [sys.executable, "-P", "-m", "greedw_cli", "jobs", job, *map(str, where)]
    try:
        with ForkedPopen(command, stdin=theirs, stdout=theirs, stderr=theirs) as followed:
            shown = b""
            while b" left" not in shown:
                assert select.select([ours], [], [], 30)[0], shown
                shown += os.read(ours, 65_536)
            followed.send_signal(signal.SIGINT)
            assert followed.wait(30) == 130
        listed = greedw("jobs", job, *where)
        (told,) = greedw("jobs", job, "--json", *where).json()["jobs"]
    finally:
        greedw("stop", *where)
        os.close(ours)
        os.close(theirs)
    assert listed.code == 0, listed
    _, row, about = listed.out.splitlines()
    assert row.split()[0] == job
    assert about.strip() == "10,000 images in 10 classes, 2,000 of them held out"
    assert (told["id"], told["state"]) == (job, "running")
    assert told["smoothed"]["mean"] > 0


@pytest.mark.slow
def test_shutdown_waits_until_the_daemon_has_ended_well_and_says_what_becomes_of_the_rest(
    form: Callable[..., LocalCluster], greedw: Run
) -> None:
    cluster = form("a", "b")
    first, second = cluster.daemons.values()
    answer = greedw("shutdown", "--state-dir", second.state_dir)
    assert (answer.code, second.wait(5)) == (0, 0), answer  # systemd starts no daemon that ended so
    assert "The others go on without this machine" in answer.err
    again = greedw("shutdown", "--state-dir", second.state_dir)
    assert (again.code, "no daemon runs" in again.err) == (3, True)
    last = greedw("shutdown", "--state-dir", first.state_dir)
    assert (last.code, "No member" in last.err) == (0, True)


def test_status_with_v_has_a_row_for_each_member(pair: LocalCluster, greedw: Run) -> None:
    told = greedw("status", "-v", "--state-dir", pair.first.state_dir).out
    header, first, second = told.splitlines()[-3:]
    assert header.split()[0] == "node"
    assert (first.split()[0], second.split()[0]) == ("a", "b")


def test_metrics_of_a_daemon_follow_its_training(
    form: Callable[..., LocalCluster], greedw: Run
) -> None:
    cluster = form("m", m={"GREEDW_METRICS_LISTEN": "127.0.0.1:0"})
    daemon = cluster.first
    line = next(line for line in daemon.log().splitlines() if "metrics are served" in line)
    url = line.partition("url=")[2].split()[0]
    trained = greedw("train", "mnist-2nn", "--epochs", 1, "--state-dir", daemon.state_dir)
    assert trained.code == 0, trained
    rounds = daemon.status()["totals"]["rounds"]
    assert rounds == 32

    def scraped() -> bool:
        with urllib.request.urlopen(url, timeout=10) as answer:  # noqa: S310 - our own daemon
            return f"greedw_rounds_total {rounds:.1f}" in answer.read().decode()

    cluster.wait_for(scraped, 10, "the metrics to have every round")


@pytest.mark.slow
def test_a_trace_has_the_rounds_of_all_nodes_on_one_clock(
    pair: LocalCluster, greedw: Run, tmp_path: Path
) -> None:
    where = ("--state-dir", pair.first.state_dir)
    job = greedw("train", "mnist-2nn", "--epochs", 5000, "--together", "--detach", *where)
    assert job.code == 0, job
    file = tmp_path / "trace.json"
    answer = greedw("trace", "--rounds", 5, "--output", file, "--json", *where)
    greedw("stop", *where)
    told = answer.json()
    assert (told["file"], told["rounds"]) == (str(file), 5)
    trace = json.loads(file.read_text())
    names = {event["name"] for event in trace["traceEvents"]}
    assert {"compute", "wait", "send sum", "receive sum", "receive result"} <= names
    # What is applied as it arrives is a part of what is computed early.
    assert {"apply", "compute early"} & names
    clock = trace["otherData"]["nodes"]["b"]
    # Both daemons have the clock of this machine.
    assert abs(clock["clock_ahead_us"]) <= clock["clock_uncertainty_us"] + 1
