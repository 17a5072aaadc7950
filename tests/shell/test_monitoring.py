"""Monitoring and diagnosis of a real cluster: doctor, bug report, top, metrics and traces."""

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
def test_doctor_warns_on_a_node_without_a_cluster(
    prepare: Callable[..., LocalCluster], greedw: Run
) -> None:
    cluster = prepare("lone")
    cluster.start()
    answer = greedw("doctor", "--json", "--state-dir", cluster.first.state_dir).json()
    found = {finding["subject"]: finding["verdict"] for finding in answer["findings"]}
    assert (answer["fit"], found["cluster"]) == (True, "warn")
    of_one = greedw("doctor", "lab-1", "--state-dir", cluster.first.state_dir)
    assert (of_one.code, "not in a cluster yet" in of_one.err) == (6, True)


@pytest.mark.slow
def test_bug_report_has_the_doctor_findings_and_the_log_but_no_secrets(
    pair: LocalCluster, greedw: Run, tmp_path: Path
) -> None:
    state_dir = pair.first.state_dir
    token = greedw("invite", "--state-dir", state_dir).out.splitlines()[-1]
    # Log the token, as a careless wrapper script might.
    with pair.first.log_path.open("a", encoding="utf-8") as log:
        log.write(f"+ greedw join {token}\n")
    written = greedw("bugreport", "-o", tmp_path / "report.zip", "--state-dir", state_dir)
    assert written.code == 0, written
    with zipfile.ZipFile(tmp_path / "report.zip") as archive:
        parts = {name: archive.read(name).decode() for name in archive.namelist()}
    examined = json.loads(parts["doctor.json"])
    assert examined["fit"] is True
    found = {finding["subject"]: finding for finding in examined["findings"]}
    assert found["port"]["text"] == f"{pair.first.status()['address']} is reachable from b"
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
def test_doctor_reports_the_latency_of_a_peer(pair: LocalCluster, greedw: Run) -> None:
    of_one = greedw("doctor", "b", "--state-dir", pair.first.state_dir)
    assert of_one.code == 0, of_one
    assert "responds in" in of_one.out


@pytest.mark.slow
def test_top_runs_until_q_and_restores_the_terminal(pair: LocalCluster) -> None:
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
def test_named_job_is_followed_on_a_terminal_and_listed_in_a_script(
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
        (reported,) = pair.wait_for(
            lambda: [
                j for j in greedw("jobs", job, "--json", *where).json()["jobs"] if j["smoothed"]
            ],
            30,
            "the first metrics to be written",
        )
    finally:
        greedw("stop", *where)
        os.close(ours)
        os.close(theirs)
    assert listed.code == 0, listed
    _, row, about = listed.out.splitlines()
    assert row.split()[0] == job
    assert about.strip() == "10,000 images in 10 classes, 2,000 of them held out"
    assert (reported["id"], reported["state"]) == (job, "running")
    assert reported["smoothed"]["mean"] > 0


@pytest.mark.slow
def test_shutdown_waits_for_a_clean_exit_and_reports_the_effect_on_the_cluster(
    form: Callable[..., LocalCluster], greedw: Run
) -> None:
    cluster = form("a", "b")
    first, second = cluster.daemons.values()
    answer = greedw("shutdown", "--state-dir", second.state_dir)
    assert (answer.code, second.wait(5)) == (0, 0), (
        answer
    )  # systemd does not restart a daemon that exits with 0.
    assert "The other members continue without this machine" in answer.err
    again = greedw("shutdown", "--state-dir", second.state_dir)
    assert (again.code, "no daemon is running" in again.err) == (3, True)
    last = greedw("shutdown", "--state-dir", first.state_dir)
    assert (last.code, "No member" in last.err) == (0, True)


def test_verbose_status_has_a_row_for_each_member(pair: LocalCluster, greedw: Run) -> None:
    output = greedw("status", "-v", "--state-dir", pair.first.state_dir).out
    header, first, second = output.splitlines()[-3:]
    assert header.split()[0] == "node"
    assert (first.split()[0], second.split()[0]) == ("a", "b")


@pytest.mark.slow
def test_metrics_endpoint_counts_training_rounds(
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
def test_trace_has_the_rounds_of_all_nodes_on_one_clock(
    pair: LocalCluster, greedw: Run, tmp_path: Path
) -> None:
    where = ("--state-dir", pair.first.state_dir)
    job = greedw("train", "mnist-2nn", "--epochs", 5000, "--together", "--detach", *where)
    assert job.code == 0, job
    file = tmp_path / "trace.json"
    answer = greedw("trace", "--rounds", 5, "--output", file, "--json", *where)
    greedw("stop", *where)
    result = answer.json()
    assert (result["file"], result["rounds"]) == (str(file), 5)
    trace = json.loads(file.read_text())
    names = {event["name"] for event in trace["traceEvents"]}
    assert {"compute", "apply", "wait", "send sum", "receive sum", "receive result"} <= names
    clock = trace["otherData"]["nodes"]["b"]
    # Both daemons use this machine's clock.
    assert abs(clock["clock_ahead_us"]) <= clock["clock_uncertainty_us"] + 1
