"""Int8 quantization on real daemons: replicas stay equal after a failure, and the job resumes."""

from collections.abc import Callable

import pytest

from greedw_daemon.emulation.conditions import NodeConditions
from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.harness.lab import set_conditions
from tests.support.training import Training

from .conftest import CommandResult

ROUNDS_S = 30.0
SLOWDOWN = 20.0
"""Worker slowdown. Without it, hundreds of rounds would pass before a failure is detected."""


@pytest.mark.slow
def test_int8_replicas_match_after_a_daemon_dies_and_the_job_can_be_resumed(
    prepare: Callable[..., LocalCluster], greedw: Callable[..., CommandResult]
) -> None:
    cluster = prepare("a", "b", "c")
    set_conditions(cluster, dict.fromkeys("abc", NodeConditions(slowdown=SLOWDOWN)))
    cluster.start()
    cluster.form()
    job = Training.start(cluster, cluster.first, reduction="int8", batch=200, epochs=1000)
    alive = dict(cluster.daemons)
    job.wait_for_rounds(alive.values(), 4, ROUNDS_S)
    alive.pop("b").kill()
    job.wait_for_rounds(alive.values(), 4, ROUNDS_S)
    cluster.first.call("stop", job=job.id)
    ended = job.wait_for_end(alive.values(), ROUNDS_S)
    digests = {report["digests"][name] for name, report in ended.items()}
    assert len(digests) == 1
    assert ended["a"]["loss"] < 2, "the model learns"
    assert ended["a"]["reduction"] == "int8"
    audit = greedw("jobs", "audit", job.id, "--json", "--state-dir", cluster.first.state_dir)
    assert audit.json()["complete"]

    resumed = cluster.first.call("resume", timeout_s=60, job=job.id)
    again = Training(cluster, resumed["job"])
    again.wait_for_rounds(alive.values(), 2, ROUNDS_S)
    assert again.at(cluster.first)["reduction"] == "int8"
