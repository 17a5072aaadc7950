"""A real daemon that stood still when a job ended comes by the job's last state."""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final

import pytest

from greedw_daemon.emulation.conditions import NodeConditions
from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.harness.lab import set_conditions
from greedw_daemon.harness.process import DaemonProcess
from tests.support.training import Training

GO_ON_S: Final = 60.0
ROUNDS_MISSED: Final = 12
"""More than results are kept of."""

SLOWDOWN: Final = 50.0
"""Of the workers: without it hundreds of rounds would pass until the others notice the silence."""

Run = Callable[..., Any]


def has_written(daemon: DaemonProcess, rounds: int) -> bool:
    return bool((daemon.status()["checkpoint"] or {}).get("round") == rounds)


def shown_by_all(job: Training, daemon: DaemonProcess) -> bool:
    digests = (job.at(daemon) or {}).get("digests", {})
    return len(digests) == 3 and len({*digests.values()}) == 1


@pytest.mark.slow
def test_daemon_that_stood_still_when_the_job_ended_exports_the_same_model_as_the_others(
    prepare: Callable[..., LocalCluster], greedw: Run, tmp_path: Path
) -> None:
    cluster = prepare("a", "b", "c")
    set_conditions(cluster, dict.fromkeys("abc", NodeConditions(slowdown=SLOWDOWN)))
    cluster.start()
    cluster.form()
    a, b, c = cluster.daemons.values()
    job = Training.start(cluster, a, epochs=100_000)
    job.wait_for_rounds([c], 1, GO_ON_S)
    c.freeze(worker=True)
    job.wait_for_rounds([a, b], ROUNDS_MISSED, GO_ON_S)
    cluster.call(a, "stop", "the job to stop", timeout_s=GO_ON_S, job=job.id)
    job.wait_for_end([a, b], GO_ON_S)
    c.thaw()
    ended = job.wait_for_end([a, c], GO_ON_S)
    assert ended["a"]["digests"]["a"] == ended["c"]["digests"]["c"]
    assert "last state fetched" in c.log()
    exported = {}
    for daemon in (a, c):
        is_written = partial(has_written, daemon, ended["a"]["round"])
        cluster.wait_for(is_written, GO_ON_S, "the last checkpoint", log_source=daemon)
        file = tmp_path / f"{daemon.name}.npz"
        told = greedw("export", job.id, "--output", file, "--state-dir", daemon.state_dir)
        assert told.code == 0, told
        exported[daemon.name] = file.read_bytes()
    assert exported["a"] == exported["c"]
    told = greedw("jobs", "audit", job.id, "--json", "--state-dir", c.state_dir)
    assert told.json()["complete"] is True

    c.kill()
    cluster.start("c")
    knows = partial(shown_by_all, job, a)
    cluster.wait_for(knows, GO_ON_S, "c to show the state on its disk", log_source=c)
