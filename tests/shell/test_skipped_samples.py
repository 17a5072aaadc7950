"""Reports about a program with bad samples, on real daemons."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from greedw_daemon.harness.cluster import LocalCluster
from tests.programs.tiny import TINY

Run = Callable[..., Any]

BAD_SAMPLES = """
plain_data, plain_gradient = data, gradient
def data():
    training, held_out = plain_data()
    training[177][0][0], held_out[25][0][0] = 1e6, np.nan
    return training, held_out
def gradient(model, batch):
    if batch[0].max() == 1e6:
        raise ValueError("boom")
    return plain_gradient(model, batch)
"""


@pytest.fixture(scope="module")
def cluster(networked: Callable[..., LocalCluster]) -> LocalCluster:
    return networked("a", "b")


@pytest.mark.slow
@pytest.mark.parametrize("mode", [(), ("--together",), ("--local-steps", 4)])
def test_train_and_audit_report_an_exception_and_a_non_finite_held_out_sample(
    cluster: LocalCluster, greedw: Run, tmp_path: Path, mode: tuple[object, ...]
) -> None:
    path, here = tmp_path / "bad.py", ("--state-dir", cluster.first.state_dir)
    path.write_text(TINY + BAD_SAMPLES)
    for daemon in cluster.daemons.values():
        assert greedw("join", "--programs", "--state-dir", daemon.state_dir).code == 0
    trained = greedw(
        "train", path, "--epochs", 2, "--batch", 10, *mode, "--json", *here, limit_s=60
    )
    assert trained.code == 0, trained
    job = json.loads(trained.out)["job"]
    skipped = job["skipped_rounds"], job["skipped_samples"], job["held_out_skipped"]
    assert skipped == ((0, 20, 1) if "--local-steps" in mode else (2, 0, 1))
    printed = [line for line in trained.err.splitlines() if line.startswith("warning: ")]
    for warnings in (printed, job["warnings"]):
        assert sum("ValueError: boom" in text for text in warnings) == 1
        assert sum("held-out sample 25 " in text for text in warnings) == 1
    audit = greedw("jobs", "audit", *here, limit_s=60)
    assert audit.code == 1
    assert "580 of 600 samples counted" in audit.out
    assert "not finite" not in audit.out
