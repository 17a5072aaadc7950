"""What people get out of a training: a model that needs no data, or word that it learnt nothing."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

from greedw_daemon.harness.cluster import LocalCluster

Run = Callable[..., Any]


TEXTS = "".join(
    f"{label}\t{label} word{number % 7} word{number % 11}\n"
    for number in range(150)
    for label in ("red", "blue")
)


def test_model_knows_its_words_on_every_member_when_the_data_are_gone(
    form: Callable[..., LocalCluster], greedw: Run, tmp_path: Path
) -> None:
    cluster = form("a", "b")
    a, b = (("--state-dir", daemon.state_dir) for daemon in cluster.daemons.values())
    texts = tmp_path / "texts.tsv"
    texts.write_text(TEXTS, encoding="utf-8")
    order = ("text-cnn", "--data", texts, "--epochs", 2, "--batch", 10)
    job = greedw("train", *order, "--json", *a).json()["job"]
    assert (job["learnt"], job["lesson"]) == (True, "")
    texts.unlink()

    def told() -> bool:
        return str(greedw("predict", "--text", "a blue word1", *b).out).startswith("blue\t")

    cluster.wait_for(told, 30, "a checkpoint that knows blue", log_source=cluster.daemons["b"])


def test_job_that_has_learnt_nothing_says_so_also_when_its_daemon_is_another(
    form: Callable[..., LocalCluster],
    greedw: Run,
    write_digits: Callable[[Path, int], Path],
    tmp_path: Path,
) -> None:
    cluster = form("a")
    at = ("--state-dir", cluster.first.state_dir)
    order = ("mnist-2nn", "--data", write_digits(tmp_path / "digits", 0), "--batch", 60)
    ended = greedw("train", *order, "--epochs", 3, "--lr", 50, *at)
    assert ended.code == 0
    verdict, advice = ended.out.splitlines()[-2:]
    assert verdict.startswith("Learnt nothing: ")
    assert advice == "The loss rose from the beginning: try a smaller --lr."
    assert f"  {verdict}\n  {advice}\n" in greedw("jobs", *at).out
    assert greedw("train", *order, "--epochs", 3, *at).out.splitlines()[-1].startswith("Done")

    cluster.first.kill()
    cluster.start("a")
    jobs = greedw("jobs", "--json", *at).json()["jobs"]
    assert [job["learnt"] for job in jobs] == [False, True]
    assert jobs[0]["lesson"].startswith("Learnt nothing: ")
