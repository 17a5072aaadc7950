"""Failures of workers, links and machines are detected and reported, and nothing hangs.

All tests share a cluster of four and its job. Each test ends with a quorum that is training.
"""

import re
import signal
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final

import pytest

from greedw_daemon.emulation.conditions import NodeConditions
from greedw_daemon.harness.cluster import LocalCluster, alive_members
from greedw_daemon.harness.lab import set_conditions
from greedw_daemon.harness.process import DaemonProcess
from greedw_daemon.system.failures import SUBJECT
from greedw_daemon.worker.process.fault import FAULT_VARIABLE
from tests.support.forked_process import ForkedPopen
from tests.support.training import Training

from .conftest import closing

TRAIN_S: Final = 60.0
DETECT_S: Final = 30.0
"""A limit against hanging. The simulated clusters test the bound of five seconds."""

HANG_S: Final = 3
SLOWDOWN: Final = 100.0
"""Worker slowdown. At a few rounds per second, failures are detected in time on a busy host."""

Run = Callable[..., Any]


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    """Yield a cluster in which the workers of b and c fail soon after the job starts."""
    with closing(LocalCluster("abcd", popen=ForkedPopen)) as made:
        set_conditions(made, dict.fromkeys(made.daemons, NodeConditions(slowdown=SLOWDOWN)))
        made.daemons["b"].environment[FAULT_VARIABLE] = "exit:5"
        made.daemons["c"].environment[FAULT_VARIABLE] = f"hang:{HANG_S}"
        made.start()
        made.form()
        yield made


@pytest.fixture(scope="module")
def job(cluster: LocalCluster) -> Training:
    return Training.start(cluster, cluster.first, batch=250, epochs=1000)


def members_of(daemon: DaemonProcess) -> dict[str, str]:
    """Return the states of all members, by name."""
    return {member["name"]: member["state"] for member in daemon.status()["members"]}


def is_suspected(daemon: DaemonProcess, name: str) -> bool:
    return members_of(daemon)[name] != "alive"


def reports_conflict(daemon: DaemonProcess, words: str) -> bool:
    return words in daemon.status()["identity_conflict"]


def check_detection(cluster: LocalCluster, job: Training, name: str) -> None:
    """Check that all other members detect the failure and keep training."""
    others = [cluster.daemons[other] for other in members_of(cluster.first) if other != name]
    for daemon in others:
        cluster.wait_for(
            partial(is_suspected, daemon, name), DETECT_S, f"{daemon.name} to suspect {name}"
        )
        assert (job.at(daemon) or {})["state"] == "running"
    job.wait_for_rounds(others, 3, TRAIN_S)


@pytest.mark.slow
def test_heartbeats_continue_while_a_worker_hangs(cluster: LocalCluster, job: Training) -> None:
    end_s = time.monotonic() + HANG_S
    while time.monotonic() < end_s:
        assert members_of(cluster.first) == dict.fromkeys("abcd", "alive")
        time.sleep(0.2)
    job.wait_for_rounds(cluster.daemons.values(), 3, TRAIN_S)


def test_crashed_worker_is_replaced_and_the_job_continues(
    cluster: LocalCluster, job: Training
) -> None:
    b = cluster.daemons["b"]
    cluster.wait_for(lambda: job.round_at(cluster.first) >= 5, TRAIN_S, "the worker to exit")
    loss = re.compile(rf'event="worker lost".*{FAULT_VARIABLE} asked for')
    cluster.wait_for(lambda: loss.search(b.log()), DETECT_S, "the worker loss")
    cluster.wait_for(
        lambda: cluster.first.status()["topology"]["shares"].get("b", 0) > 0, DETECT_S, "b's share"
    )
    job.wait_for_rounds([cluster.first, b], 3, TRAIN_S)
    assert (job.at(b) or {})["state"] == "running"


def test_silent_peer_is_detected_and_readmitted_when_it_resumes(
    cluster: LocalCluster, job: Training
) -> None:
    members = list(members_of(cluster.first))
    silent = cluster.daemons["b"]
    silent.signal(signal.SIGSTOP)
    check_detection(cluster, job, "b")
    silent.signal(signal.SIGCONT)
    cluster.wait_for_members(members)
    job.wait_for_rounds([cluster.first, silent], 3, TRAIN_S)
    # The resumed daemon found connections that its peers had closed. No task may fail on them.
    concerns = [c for name in members for c in cluster.daemons[name].status()["concerns"]]
    assert [concern for concern in concerns if concern["subject"] == SUBJECT] == []


def test_killed_peer_is_detected_by_all_and_can_be_evicted(
    cluster: LocalCluster, job: Training, greedw: Run
) -> None:
    others = [name for name in members_of(cluster.first) if name != "c"]
    cluster.daemons["c"].signal(signal.SIGKILL)
    check_detection(cluster, job, "c")
    for name in others:
        text = greedw("status", "--check", "--state-dir", cluster.daemons[name].state_dir)
        assert text.code == 7
        assert "c at 127.0.0.1:" in text.out
        assert re.search(r'warning.*"peer lost" peer=c', cluster.daemons[name].log())
    at_first = ("--state-dir", cluster.first.state_dir)
    assert "greedw evict c" in greedw("status", *at_first).out
    unknown = greedw("evict", "e", *at_first)
    assert unknown.code == 2, unknown
    evicted = greedw("evict", "c", *at_first)
    assert evicted.code == 0, evicted
    cluster.wait_for_members(others)
    job.wait_for_rounds([cluster.first], 3, TRAIN_S)


def test_evicted_live_member_is_disconnected_and_cannot_rejoin(
    cluster: LocalCluster, job: Training, greedw: Run
) -> None:
    others = sorted(name for name in members_of(cluster.first) if name != "d")
    last = cluster.daemons["d"]
    evicted = greedw("evict", "d", "--state-dir", cluster.daemons["b"].state_dir)
    assert evicted.code == 0, evicted
    cluster.wait_for_members(others)
    reports_eviction = partial(reports_conflict, last, "this node was evicted")
    cluster.wait_for(reports_eviction, DETECT_S, "d to report its eviction")
    last.kill()
    cluster.start("d")
    cluster.wait_for(reports_eviction, DETECT_S, "d to report its eviction again")
    job.wait_for_rounds([cluster.first], 3, TRAIN_S)
    assert alive_members(cluster.first.status()) == others


@pytest.mark.slow
def test_job_can_be_stopped_after_all_faults(
    cluster: LocalCluster, job: Training, greedw: Run
) -> None:
    stopped = greedw("stop", "--state-dir", cluster.first.state_dir)
    assert stopped.out == f"The job {job.id} is stopped.\n"
