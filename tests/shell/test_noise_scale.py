"""A local SGD job on real daemons measures, reports and acts on its gradient noise scale."""

import json
from collections.abc import Callable
from typing import Any

import pytest

from greedw_daemon.harness.cluster import LocalCluster
from tests.support.training import Training


@pytest.mark.slow
def test_job_reports_its_noise_scale_and_falls_back_to_one_member(
    prepare: Callable[..., LocalCluster], greedw: Callable[..., Any]
) -> None:
    cluster = prepare(*"ab")
    cluster.start()
    cluster.form()
    a, b = cluster.daemons.values()
    request = {"local_steps": 12, "batch": 64, "optimizer": "adamw", "learning_rate": 0.001}
    # The job's noise fraction is far below this limit, so its first decision is to fall back.
    request |= {"momentum": None, "fallback_noise": 1_000}
    job = Training.start(cluster, a, **request, epochs=8, evaluate_every=8)
    followed = greedw("jobs", job.id, "--follow", "--state-dir", a.state_dir)
    assert "Machines: a and b. Mode: local SGD with 12 steps per round." in followed.err
    assert followed.err.count("greedw trains on the fastest one") == 1
    ended = job.wait_for_end((a, b), 60)
    assert ended["a"]["efficiency"] == ended["b"]["efficiency"]
    assert ended["a"]["digests"]["a"] == ended["b"]["digests"]["b"]
    assert ended["a"]["accuracy"] > 0.9

    def logged_rounds() -> list[dict[str, Any]]:
        lines = (a.state_dir / "metrics" / f"{job.id}.jsonl").read_text().splitlines()
        rounds = [one for one in map(json.loads, lines) if one["event"] == "round"]
        return rounds if len(rounds) == ended["a"]["rounds"] else []

    rounds = cluster.wait_for(logged_rounds, 60, "the metrics log", log_source=a)
    assert (rounds[0]["nodes"], rounds[-1]["nodes"]) == (2, 1)
    assert "noise_scale" not in rounds[0]
    assert rounds[-1]["noise_scale"] == ended["a"]["efficiency"]["noise_scale"]
