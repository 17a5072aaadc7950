"""Upgrades of real clusters to another version of greedw while a job or a run is in progress."""

import contextlib
import os
import shutil
import socket
import subprocess
import sys
from collections import Counter
from functools import partial
from importlib.util import find_spec
from pathlib import Path

import pytest

from greedw_daemon.emulation.conditions import NodeConditions
from greedw_daemon.harness.lab import set_conditions
from tests.stored import archives
from tests.stored.make import HAND_OVER_EPOCHS, HANDED_OVER, RUN_EPOCHS
from tests.support.shell.releases import KERNELS, install_copy, install_next, run_from

STORED = Path(__file__).parents[1] / "stored"
PROGRAM = STORED / "programs" / "arrays.py"
SAMPLE = "0.8.0.tar.xz"
"""The stored samples whose scripts and expected results these tests reuse."""

SLOWDOWN = 300.0
"""Worker slowdown. A few rounds per second leave CPU time for daemons that are starting."""

TRAIN_S = 120.0
UPGRADE_S = 300.0
"""An upgrade compiles all kernels, beside other tests."""

STOP_S = 30.0

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def digits(write_digits, tmp_path_factory):
    return write_digits(tmp_path_factory.mktemp("digits") / "data", 0)


@pytest.fixture
def three(prepare):
    """Prepare three daemons that restart on the same ports, as in production."""
    cluster = prepare("a", "b", "c")
    set_conditions(cluster, dict.fromkeys(cluster.daemons, NodeConditions(slowdown=SLOWDOWN)))
    with contextlib.ExitStack() as held:
        for daemon in cluster.daemons.values():
            # A bound socket that does not listen reserves the port but lets the daemon bind it.
            found = held.enter_context(socket.socket())
            found.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            found.bind(("127.0.0.1", 0))
            daemon.listen = f"127.0.0.1:{found.getsockname()[1]}"
        yield cluster


def train(cluster, daemon, digits):
    """Start a job that does not end during the test, and wait for its fifth round."""
    request = {"kind": "mnist-2nn", "data_dir": str(digits), "batch": 30, "epochs": 100_000}
    what = "a job to start"
    job = cluster.call(daemon, "train", what, timeout_s=TRAIN_S, **request)["job"]
    wait_for_round(cluster, daemon, job, 5)
    return job


def round_at(daemon, job):
    return next((j["round"] for j in daemon.call("jobs")["jobs"] if j["id"] == job), 0)


def wait_for_round(cluster, daemon, job, least):
    what = f"{daemon.name} to be at round {least}"
    cluster.wait_for(lambda: round_at(daemon, job) >= least, UPGRADE_S, what, log_source=daemon)


def stop_and_audit(greedw, cluster, job):
    """Stop the job, and return whether every daemon counted each sample once."""
    cluster.call(cluster.first, "stop", "the job to stop", timeout_s=STOP_S, job=job)
    audits = [
        greedw("jobs", "audit", job, "--json", "--state-dir", daemon.state_dir).json()
        for daemon in cluster.daemons.values()
    ]
    return [audit["complete"] for audit in audits] == [True] * len(audits)


@pytest.fixture
def installed(tmp_path, monkeypatch):
    """Return a copy of the code. Under any other name, greedw run would send it with a script."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))  # for the runs' stored builds
    return install_copy(tmp_path / "site-packages")


def test_check_reports_an_installation_that_cannot_start(prepare, greedw, installed):
    cluster = prepare("a")
    run_from(cluster, installed, KERNELS)
    cluster.start()
    cluster.form()
    check = ("upgrade", "--check", "--state-dir", cluster.first.state_dir)
    checked = greedw(*check, limit_s=UPGRADE_S)
    assert (checked.code, "which is the installed version" in checked.out) == (0, True)
    (installed / "greedw_daemon" / "__init__.py").write_text("import missing_dependency")
    checked = greedw(*check)
    assert (checked.code, "missing_dependency" in checked.err) == (6, True)


def add_own_schedule(sample):
    """Give a sample's script a lambda as its schedule, and compute its expected results again."""
    script = sample / "project" / "train.py"
    schedule = "torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.99**step)"
    start, end = script.read_text().split("epochs=epochs")
    script.write_text(f"{start}epochs=epochs, scheduler={schedule}{end}")
    expected = sample / "expected" / "running"
    output = subprocess.check_output(
        [sys.executable, script, expected, str(RUN_EPOCHS["running"])],
        cwd=script.parent,
        timeout=TRAIN_S,
    )
    expected.with_suffix(".txt").write_bytes(output)


@pytest.mark.boundary(cases=1)
@pytest.mark.skipif(not find_spec("torch"), reason="needs PyTorch")
@pytest.mark.parametrize("schedule", ["none", "own"])
def test_upgrade_keeps_a_running_script_and_its_job(prepare, greedw, installed, tmp_path, schedule):
    sample = archives.unpack(STORED / "runs" / SAMPLE, tmp_path / "sample")
    if schedule == "own":
        add_own_schedule(sample)
    pauses = tmp_path / "pauses"
    pauses.mkdir()
    for pause in ("running.job", "running.script"):
        (pauses / pause).touch()
    cluster = prepare("a")
    run_from(cluster, installed, KERNELS)
    a = cluster.first
    a.environment["PAUSES"] = str(pauses)
    cluster.start()
    cluster.form()
    old_build, at_a = a.status()["build"], ("--state-dir", a.state_dir)
    # The first command waits for the fork server. On a busy host, the job would end meanwhile.
    assert greedw("upgrade", "--check", *at_a, limit_s=UPGRADE_S).code == 0
    script = ("--together", "train.py", "running", str(RUN_EPOCHS["running"]))
    with subprocess.Popen(
        [sys.executable, "-P", "-m", "greedw_cli", "run", *at_a, *script],
        cwd=sample / "project",
        env=os.environ | a.environment,  # with the cluster's tag, so that closing kills the script
        stdout=subprocess.PIPE,
        text=True,
    ) as run:
        try:
            (job,) = cluster.wait_for(lambda: a.call("jobs")["jobs"], TRAIN_S, "a job")
            wait_for_round(cluster, a, job["id"], 45)  # past a state that the script has not read
            install_next(installed)
            target = greedw("upgrade", "--json", *at_a, limit_s=UPGRADE_S).json()["target"]
            assert a.status()["build"] == target != old_build
            wait_for_round(cluster, a, job["id"], round_at(a, job["id"]) + 1)
            shutil.rmtree(pauses)
            output, _ = run.communicate(timeout=TRAIN_S)
        finally:
            run.kill()
    assert run.returncode == 0
    (ended,) = a.call("jobs")["jobs"]  # the first listing may precede the job's length
    assert round_at(a, job["id"]) == ended["rounds"] > 0
    archives.assert_same_output(sample, "running", output, first_epoch=1)
    archives.assert_same_weights(sample, "running", sample / "project" / "running.npz")
    assert a.call("audit", job=job["id"])["audit"]["complete"]


@pytest.fixture
def pair(prepare, greedw, installed):
    """Return a cluster of two daemons, and a function that upgrades it."""
    cluster = prepare("a", "b")
    run_from(cluster, installed, KERNELS)
    cluster.start()
    a, b = cluster.daemons.values()
    at_a = ("--state-dir", a.state_dir)
    assert greedw("init", *at_a, limit_s=UPGRADE_S).code == 0
    token = greedw("invite", "--json", *at_a).json()["token"]
    assert greedw("join", "--programs", token, "--state-dir", b.state_dir).code == 0
    cluster.wait_for_members("ab", UPGRADE_S)

    def upgrade():
        old_build = a.status()["build"]
        install_next(installed)
        target = greedw("upgrade", "--json", *at_a, limit_s=UPGRADE_S).json()["target"]
        assert a.status()["build"] == b.status()["build"] == target != old_build

    return cluster, upgrade


def wait_for_samples(cluster, job):
    """Wait until every member has computed further samples of a job."""

    def samples():
        nodes = cluster.first.call("audit", job=job)["audit"]["nodes"]
        return Counter({node["name"]: node["samples"] for node in nodes})

    wait_for_round(cluster, cluster.first, job, round_at(cluster.first, job) + 1)
    before = samples()
    what = "samples of every member"
    cluster.wait_for(lambda: set(samples() - before) == set(cluster.daemons), UPGRADE_S, what)


def test_upgrade_keeps_a_running_job_on_both_members(pair, greedw):
    cluster, upgrade = pair
    a = cluster.first
    options = ("--batch", "30", "--epochs", "100000", "--together", "--detach")
    job = subprocess.check_output(
        [
            sys.executable,
            "-P",
            "-m",
            "greedw_cli",
            "train",
            PROGRAM,
            *options,
            "--state-dir",
            a.state_dir,
        ],
        env=os.environ | a.environment,
        text=True,
        timeout=TRAIN_S,
    ).strip()
    wait_for_samples(cluster, job)
    listening = [daemon.status()["listening"] for daemon in cluster.daemons.values()]
    upgrade()
    assert [daemon.status()["listening"] for daemon in cluster.daemons.values()] == listening
    wait_for_samples(cluster, job)
    for daemon in cluster.daemons.values():
        events = daemon.call("events")["events"]
        (started,) = [event for event in events if event["event"].startswith("lineage ")]
        assert started["severity"] == "info"
        assert started["fields"]["reason"] == "after a planned upgrade"
    assert stop_and_audit(greedw, cluster, job)


GATED_SCRIPT = """
import pathlib, subprocess, sys, time

case, gates = sys.argv[1], pathlib.Path(bytes.fromhex(sys.argv[2]).decode())
results = pathlib.Path("results", case)
results.mkdir(parents=True, exist_ok=True)
(results / "first.txt").write_text(f"first result of {case}")
print("before the gate")
with (gates / "starts").open("a") as starts:
    print(case, file=starts)
while not (gates / "open").exists():
    time.sleep(0.05)
(results / "last.txt").write_text(f"last result of {case}")
subprocess.run([sys.executable, "-c", "print('after the gate')"], check=True)
"""


def test_upgrade_keeps_a_running_and_a_queued_whole_run(pair, greedw, installed, tmp_path):
    cluster, upgrade = pair
    a = cluster.first
    project, gates, errors = tmp_path / "project", tmp_path / "gates", tmp_path / "errors.txt"
    project.mkdir()
    gates.mkdir()
    (project / "train.py").write_text(GATED_SCRIPT)
    starts = gates / "starts"
    starts.touch()
    run = [sys.executable, "-P", "-m", "greedw_cli", "run", "--state-dir", a.state_dir, "--on", "b"]
    address = bytes(gates).hex()  # a path would be sent, and lead to the host's copy
    options = {"cwd": project, "env": os.environ | a.environment, "text": True}

    def wait_for_states(*expected):
        def are_reached():
            return tuple(one["state"] for one in a.status()["runs"]) == expected

        cluster.wait_for(are_reached, TRAIN_S, f"the states {expected}")

    with (
        errors.open("w") as sink,
        subprocess.Popen(
            [*run, "train.py", "running", address], stdout=subprocess.PIPE, stderr=sink, **options
        ) as attached,
    ):
        try:
            cluster.wait_for(starts.read_text, TRAIN_S, "the first run's start")
            detach = [*run, "--detach", "train.py", "queued", address]
            queued = subprocess.check_output(detach, timeout=TRAIN_S, **options).strip()
            wait_for_states("running", "queued")
            hook = installed / "greedw_daemon" / "whole_runs" / "startup" / "sitecustomize.py"
            hook.write_text(f"{hook.read_text()}print('new hook')\n")
            upgrade()
            wait_for_states("running", "queued")
            cluster.wait_for(lambda: list(a.state_dir.glob("sent/*/*/link")), TRAIN_S, "the view")
            (gates / "open").touch()
            output, _ = attached.communicate(timeout=TRAIN_S)
        finally:
            attached.kill()
    expected = 0, "before the gate\nafter the gate\n"
    assert (attached.returncode, output) == expected, errors.read_text()
    wait_for_states("finished", "finished")
    assert starts.read_text().split() == ["running", "queued"]
    results = project / "results"
    assert {str(file.relative_to(results)): file.read_text() for file in results.glob("*/*")} == {
        f"{case}/{name}.txt": f"{name} result of {case}"
        for case in ("running", "queued")
        for name in ("first", "last")
    }
    result = greedw("run", "--attach", queued, "--state-dir", a.state_dir)
    assert result.code == 0, result
    assert result.out == "new hook\nbefore the gate\nnew hook\nafter the gate\n"


@pytest.mark.skipif(not find_spec("torch"), reason="needs PyTorch")
@pytest.mark.parametrize("case", ["before", "after"])
def test_upgrade_keeps_a_script_before_and_after_its_hand_over(pair, tmp_path, case):
    cluster, upgrade = pair
    a, b = cluster.daemons.values()
    sample = archives.unpack(STORED / "hand-over" / SAMPLE, tmp_path / "sample")
    pauses = tmp_path / "pauses"
    pauses.mkdir()
    (pauses / "slow").touch()
    (pauses / a.name).touch()  # a hand-over needs the worker on the script's machine
    if case == "before":  # only a worker process can be paused, and another thread requires one
        thread = "import threading as t; t.Thread(target=lambda: t.Event().wait(), daemon=True)"
        source = sample / "project" / "hand_over.py"
        source.write_text(f"{thread}.start()\n{source.read_text()}")
    errors = tmp_path / "errors.txt"
    script = ("--env", "PAUSES", "hand_over.py", case, str(HAND_OVER_EPOCHS))

    def has_handed_over():
        text = errors.read_text()
        assert run.poll() is None, text
        assert "this machine only" not in text, text
        return HANDED_OVER in text

    with (
        errors.open("w") as sink,
        subprocess.Popen(
            [sys.executable, "-P", "-m", "greedw_cli", "run", "--state-dir", a.state_dir, *script],
            cwd=sample / "project",
            env=os.environ | a.environment | {"PAUSES": str(pauses)},
            stdout=subprocess.PIPE,
            stderr=sink,
            text=True,
        ) as run,
    ):
        try:
            if case == "before":
                what = "a published state"
                cluster.wait_for(lambda: list(b.state_dir.glob("scripts/*/own-*")), TRAIN_S, what)
                assert not a.call("jobs")["jobs"]
                upgrade()
            (pauses / a.name).unlink()
            cluster.wait_for(has_handed_over, UPGRADE_S, "the hand-over")
            (job,) = a.call("jobs")["jobs"]
            wait_for_round(cluster, a, job["id"], job["first_round"] + 5)
            if case == "after":
                upgrade()
                wait_for_round(cluster, a, job["id"], round_at(a, job["id"]) + 1)
            shutil.rmtree(pauses)
            output, _ = run.communicate(timeout=UPGRADE_S)
        finally:
            run.kill()
    assert run.returncode == 0, errors.read_text()
    assert 0 < job["first_round"] < round_at(a, job["id"]) == job["rounds"], errors.read_text()
    archives.assert_same_output(sample, case, output, first_epoch=1)
    archives.assert_same_weights(sample, case, sample / "project" / f"{case}.npz")
    assert a.call("audit", job=job["id"])["audit"]["complete"]


def health_warning(daemon, subject):
    return next((c for c in daemon.status()["concerns"] if c["subject"] == subject), None)


def test_members_restart_together_and_an_excluded_member_rejoins_once_upgraded(
    three, greedw, digits, tmp_path
):
    for place in ("ab", "c"):
        install_copy(tmp_path / place)
    cluster = three
    run_from(cluster, tmp_path / "ab", KERNELS)
    a, b, c = cluster.daemons.values()
    c.environment["PYTHONPATH"] = str(tmp_path / "c")
    cluster.start()
    cluster.form()
    job = train(cluster, a, digits)
    before = {daemon.name: daemon.status() for daemon in (a, b)}

    install_next(tmp_path / "ab")
    refused = greedw("train", "mnist-2nn", "--state-dir", b.state_dir)
    assert (refused.code, "restart greedwd" in refused.err) == (6, True)
    refused = greedw("upgrade", "--state-dir", a.state_dir, limit_s=UPGRADE_S)
    assert refused.code == 6
    assert "c has " in refused.err
    arguments = ("upgrade", "--leave-out", "--json", "--state-dir", b.state_dir)
    done = greedw(*arguments, limit_s=UPGRADE_S).json()
    for daemon in (a, b):
        status = daemon.status()
        assert status["pid"] == before[daemon.name]["pid"]
        assert status["build"] == done["target"] != before[daemon.name]["build"]
    reached = round_at(c, job)
    wait_for_round(cluster, a, job, reached + 3)
    for daemon, which in ((a, "c runs an older"), (c, "a and b run a newer")):
        warning = cluster.wait_for(
            partial(health_warning, daemon, "versions"), STOP_S, "a version warning"
        )
        assert warning["text"].startswith(which)

    install_next(tmp_path / "c")
    cluster.wait_for_members("abc", UPGRADE_S)
    wait_for_round(cluster, c, job, round_at(a, job) + 5)
    assert stop_and_audit(greedw, cluster, job)
