"""Jobs with a custom optimizer and target, from the config file to the exported model."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from greedw_daemon.harness.cluster import LocalCluster

Run = Callable[..., Any]

RECIPE = """\
kind = "mnist-2nn"
epochs = 50
batch = 500
optimizer = "adamw"
schedule = "cosine"
warmup-rounds = 5
clip-norm = 1.0
evaluate-every = 2
target-accuracy = 0.85
"""


TEXTS = "".join(
    f"{label}\t{label} word{number % 7} word{number % 11}\n"
    for number in range(150)
    for label in ("red", "blue")
)


@pytest.mark.slow
def test_text_model_trains_on_two_daemons_and_resumes(
    pair: LocalCluster, greedw: Run, tmp_path: Path
) -> None:
    texts, new = tmp_path / "texts.tsv", tmp_path / "new.txt"
    texts.write_text(TEXTS, encoding="utf-8")
    new.write_text("a blue word1\n", encoding="utf-8")
    first, second = (daemon.state_dir for daemon in pair.daemons.values())
    few = ("--epochs", 1, "--batch", 10, "--json", "--state-dir", first)
    assert greedw("train", "text-cnn", "--data", texts, *few).code == 0
    # One round of the second epoch has more words than any round of the first.
    answer = greedw("resume", "--epochs", 3, "--json", "--state-dir", first)
    assert answer.code == 0, answer
    job = answer.json()["job"]
    assert (job["state"], job["accuracy"], job["round"]) == ("finished", 1.0, 3 * 27)

    def predicts_blue() -> bool:
        answer = greedw("predict", new, "--job", job["id"], "--state-dir", second)
        return str(answer.out).startswith("blue\t")

    pair.wait_for(predicts_blue, 30, "a checkpoint that predicts blue")


@pytest.mark.slow
def test_job_from_a_config_file_stops_at_its_target_identically_on_all_members(
    pair: LocalCluster, greedw: Run, tmp_path: Path
) -> None:
    recipe, model = tmp_path / "job.toml", tmp_path / "model.npz"
    recipe.write_text(RECIPE, encoding="utf-8")
    first, second = pair.daemons.values()
    answer = greedw("train", "--config", recipe, "--json", "--state-dir", first.state_dir)
    assert answer.code == 0, answer
    job = answer.json()["job"]
    assert (job["state"], job["rounds"]) == ("finished", 50 * 16)
    assert job["round"] < job["rounds"]
    assert job["round"] % 32 == 0
    assert job["accuracy"] >= 0.85

    pair.wait_for(lambda: len(digests_of(pair, job["id"])) == 2, 30, "both digests")
    assert len(set(digests_of(pair, job["id"]).values())) == 1

    def metrics(state_dir: Path) -> list[dict[str, Any]]:
        path = state_dir / "metrics" / f"{job['id']}.jsonl"
        found = (
            [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []
        )
        ends = found and (found[-1]["event"], found[-1]["round"]) == ("evaluation", job["round"])
        return [line | {"time": None} for line in found] if ends else []

    # The oldest of two members is in every quorum. The other may lag and skip to a snapshot.
    lines = pair.wait_for(lambda: metrics(first.state_dir), 30, "the metrics")
    followed = pair.wait_for(lambda: metrics(second.state_dir), 30, "the second member's metrics")
    assert followed == [line for line in lines if line in followed]
    assert [line["round"] for line in lines if line["event"] == "round"] == [
        *range(1, job["round"] + 1)
    ]
    assert lines[-1]["accuracy"] == job["accuracy"]

    exported = greedw("export", job["id"], "-o", model, "--json", "--state-dir", second.state_dir)
    assert exported.code == 0, exported
    assert exported.json()["round"] == job["round"]
    with np.load(model) as arrays:
        assert arrays["w1"].shape == (784, 200)
    refused = greedw("resume", job["id"], "--state-dir", first.state_dir)
    assert refused.code == 2
    assert "has reached its target accuracy" in refused.err


@pytest.mark.slow
def test_mnist_cnn_trains_on_two_daemons_with_its_own_defaults(
    pair: LocalCluster, greedw: Run, write_digits: Callable[[Path, int], Path], tmp_path: Path
) -> None:
    digits = write_digits(tmp_path / "digits", 0)
    arguments = ("train", "mnist-cnn", "--data", digits, "--epochs", 3, "--batch", 100, "--json")
    job = greedw(*arguments, "--state-dir", pair.first.state_dir).json()["job"]
    assert (job["state"], job["round"]) == ("finished", 18)
    assert job["accuracy"] > 0.4  # after 18 rounds; 0.1 is chance
    pair.wait_for(lambda: len(digests_of(pair, job["id"])) == 2, 30, "both digests")
    assert len(set(digests_of(pair, job["id"]).values())) == 1


def digests_of(pair: LocalCluster, job_id: str) -> dict[str, str]:
    jobs: list[dict[str, Any]] = pair.first.call("jobs")["jobs"]
    return next(dict(job["digests"]) for job in jobs if job["id"] == job_id)
