"""User programs in single-node mode: a large model with a slow link, and slow evaluation."""

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from greedw_daemon.harness.cluster import LocalCluster
from tests.compute.programs.tiny import TINY
from tests.support.training import Training

pytestmark = pytest.mark.slow

WAIT_S = 60.0
SLOW_MBIT = 2.0

LARGE = """
small_model, small_gradient = model, gradient
def model():
    return small_model() | {"large": np.random.rand(6_000_000).astype(np.float32)}
def gradient(model, batch):
    return small_gradient(model, batch) | {"large": model["large"]}
"""
"""With AdamW the state is 72 MB. On the slow link it takes 5 minutes, and a round takes 3."""

SLOW_EVALUATION = """
import time
quick_data, quick_scores = data, scores
def data():
    training, held_out = quick_data()
    return training, held_out * 30
def scores(model, rows):
    time.sleep(0.003 * len(rows))
    return quick_scores(model, rows)
"""
"""A round of 16 samples takes 0.1 s, and evaluating the held-out samples takes 3.6 s."""


def start(cluster: LocalCluster, greedw: Callable[..., Any], *arguments: object) -> Training:
    for daemon in cluster.daemons.values():
        assert greedw("join", "--programs", "--state-dir", daemon.state_dir).code == 0
    started = greedw(
        "train", *arguments, "--detach", "--state-dir", cluster.first.state_dir, limit_s=WAIT_S
    )
    assert started.code == 0, started
    return Training(cluster, started.out.strip())


def test_large_model_does_not_wait_for_a_slow_link_before_or_during_its_first_round(
    networked: Callable[..., LocalCluster], greedw: Callable[..., Any], tmp_path: Path
) -> None:
    cluster = networked("a", "b", members="a", slowdown={"a": 1, "b": 4})
    cluster.network.limit("b", SLOW_MBIT)
    cluster.request_join("b", by="a")
    cluster.wait_for_members("ab", WAIT_S)
    path = tmp_path / "large.py"
    path.write_text(TINY + LARGE)
    options = "--optimizer", "adamw", "--epochs", 2, "--batch", 100, "--micro-batch", 100
    ended = start(cluster, greedw, path, *options).wait_for_end([cluster.first], WAIT_S)["a"]
    assert (ended["state"], ended["round"]) == ("finished", 6)
    kinds = re.findall(r'"entry committed" .*kind=(\w+)', cluster.first.log())
    assert set(kinds) == {"config", "stretch"}


def test_worker_is_not_restarted_during_an_evaluation_that_outlasts_many_rounds(
    networked: Callable[..., LocalCluster], greedw: Callable[..., Any], tmp_path: Path
) -> None:
    cluster, path = networked("a"), tmp_path / "scored.py"
    path.write_text(TINY + SLOW_EVALUATION)
    job = start(cluster, greedw, path, "--epochs", 2, "--batch", 16)
    assert job.wait_for_end([cluster.first], WAIT_S)["a"]["state"] == "finished"
    assert "kind=stretch" in cluster.first.log()
    assert "worker lost" not in cluster.first.log()


COUNTS_GRADIENTS = """
import os, pathlib
counted, plain_gradient = pathlib.Path({path!r}), gradient
is_origin = os.environ["GREEDW_LAB"].startswith("a:")
def gradient(model, batch):
    if is_origin and len(batch[0]) == 100:  # skip the smaller batches of the initial check
        with counted.open("a") as file:
            file.write(".")
    return plain_gradient(model, batch)
"""
"""Program suffix that appends a byte to a file for each gradient that the first member computes."""


def test_solo_trainer_computes_no_round_twice(
    networked: Callable[..., LocalCluster], greedw: Callable[..., Any], tmp_path: Path
) -> None:
    cluster = networked("a", "b", members="a", slowdown={"a": 1, "b": 4})
    cluster.network.limit("b", SLOW_MBIT)
    cluster.request_join("b", by="a")
    cluster.wait_for_members("ab", WAIT_S)
    path, counted, rounds = tmp_path / "counted.py", tmp_path / "gradients", 90
    counted.touch()
    wide = LARGE.replace("6_000_000", "200_000")
    path.write_text(TINY + wide + COUNTS_GRADIENTS.format(path=str(counted)))
    job = start(cluster, greedw, path, "--epochs", 30, "--batch", 100, "--micro-batch", 100)
    ended = job.wait_for_end([cluster.first], WAIT_S)["a"]
    assert (ended["state"], ended["round"]) == ("finished", rounds)
    assert counted.stat().st_size < rounds + 20, "the trial and calibration compute a few more"


def test_final_loss_is_that_of_the_last_round_in_both_modes(
    networked: Callable[..., LocalCluster], greedw: Callable[..., Any], tmp_path: Path
) -> None:
    cluster, path = networked("a"), tmp_path / "tiny.py"
    path.write_text(TINY)
    solo, data_parallel = (
        start(cluster, greedw, path, "--epochs", 2, *mode).wait_for_end([cluster.first], WAIT_S)[
            "a"
        ]
        for mode in ((), ("--together",))
    )
    assert "kind=stretch" in cluster.first.log()
    assert solo["loss"] == data_parallel["loss"]
