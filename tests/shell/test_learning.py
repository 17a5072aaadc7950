"""Training outcomes: a model that works without its data, or a report that it learned nothing."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from greedw_daemon.harness.cluster import LocalCluster

Run = Callable[..., Any]


TEXTS = "".join(
    f"{label}\t{label} word{number % 7} word{number % 11}\n"
    for number in range(150)
    for label in ("red", "blue")
)


@pytest.mark.slow
def test_model_keeps_its_vocabulary_on_other_members_after_the_data_is_deleted(
    form: Callable[..., LocalCluster], greedw: Run, tmp_path: Path
) -> None:
    cluster = form("a", "b")
    a, b = (("--state-dir", daemon.state_dir) for daemon in cluster.daemons.values())
    texts = tmp_path / "texts.tsv"
    texts.write_text(TEXTS, encoding="utf-8")
    arguments = ("text-cnn", "--data", texts, "--epochs", 2, "--batch", 10)
    job = greedw("train", *arguments, "--json", *a).json()["job"]
    assert (job["learnt"], job["lesson"]) == (True, "")
    texts.unlink()

    def predicts_blue() -> bool:
        return str(greedw("predict", "--text", "a blue word1", *b).out).startswith("blue\t")

    cluster.wait_for(
        predicts_blue, 30, "a checkpoint that predicts blue", log_source=cluster.daemons["b"]
    )


@pytest.mark.slow
def test_job_that_learned_nothing_is_reported_also_after_a_daemon_restart(
    form: Callable[..., LocalCluster],
    greedw: Run,
    write_digits: Callable[[Path, int], Path],
    tmp_path: Path,
) -> None:
    cluster = form("a")
    at = ("--state-dir", cluster.first.state_dir)
    arguments = ("mnist-2nn", "--data", write_digits(tmp_path / "digits", 0), "--batch", 60)
    ended = greedw("train", *arguments, "--epochs", 3, "--lr", 50, *at)
    assert ended.code == 0
    verdict, advice = ended.out.splitlines()[-2:]
    assert verdict.startswith("The model learned nothing: ")
    assert advice == "The loss rose from the start: try a smaller --lr."
    assert f"  {verdict}\n  {advice}\n" in greedw("jobs", *at).out
    assert greedw("train", *arguments, "--epochs", 3, *at).out.splitlines()[-1].startswith("Done")

    cluster.first.kill()
    cluster.start("a")
    jobs = greedw("jobs", "--json", *at).json()["jobs"]
    assert [job["learnt"] for job in jobs] == [False, True]
    assert jobs[0]["lesson"].startswith("The model learned nothing: ")
