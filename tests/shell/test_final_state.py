"""A daemon that was stalled when a job ended fetches the job's final state."""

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

PROGRESS_S: Final = 60.0
ROUNDS_MISSED: Final = 12
"""More rounds than the number of results that peers retain."""

SLOWDOWN: Final = 50.0
"""Worker slowdown. Without it, hundreds of rounds would pass before the stall is detected."""

Run = Callable[..., Any]


def has_written(daemon: DaemonProcess, rounds: int) -> bool:
    return bool((daemon.status()["checkpoint"] or {}).get("round") == rounds)


def all_digests_match(job: Training, daemon: DaemonProcess) -> bool:
    digests = (job.at(daemon) or {}).get("digests", {})
    return len(digests) == 3 and len({*digests.values()}) == 1


@pytest.mark.slow
def test_daemon_stalled_at_the_end_of_a_job_exports_the_same_model_as_the_others(
    prepare: Callable[..., LocalCluster], greedw: Run, tmp_path: Path
) -> None:
    cluster = prepare("a", "b", "c")
    set_conditions(cluster, dict.fromkeys("abc", NodeConditions(slowdown=SLOWDOWN)))
    cluster.start()
    cluster.form()
    a, b, c = cluster.daemons.values()
    job = Training.start(cluster, a, epochs=100_000)
    job.wait_for_rounds([c], 1, PROGRESS_S)
    c.freeze(worker=True)
    job.wait_for_rounds([a, b], ROUNDS_MISSED, PROGRESS_S)
    cluster.call(a, "stop", "the job to stop", timeout_s=PROGRESS_S, job=job.id)
    job.wait_for_end([a, b], PROGRESS_S)
    c.thaw()
    ended = job.wait_for_end([a, c], PROGRESS_S)
    assert ended["a"]["digests"]["a"] == ended["c"]["digests"]["c"]
    assert "last state fetched" in c.log()
    exported = {}
    for daemon in (a, c):
        is_written = partial(has_written, daemon, ended["a"]["round"])
        cluster.wait_for(is_written, PROGRESS_S, "the last checkpoint", log_source=daemon)
        file = tmp_path / f"{daemon.name}.npz"
        result = greedw("export", job.id, "--output", file, "--state-dir", daemon.state_dir)
        assert result.code == 0, result
        exported[daemon.name] = file.read_bytes()
    assert exported["a"] == exported["c"]
    result = greedw("jobs", "audit", job.id, "--json", "--state-dir", c.state_dir)
    assert result.json()["complete"] is True

    c.kill()
    cluster.start("c")
    digests_match = partial(all_digests_match, job, a)
    cluster.wait_for(
        digests_match, PROGRESS_S, "c to report the digest of its stored state", log_source=c
    )
