"""The verdicts and the text of ``greedw doctor --training``."""

import json
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest

from greedw_cli.diagnosis.redaction import without_personal_data
from greedw_cli.diagnosis.training import cluster_runs
from greedw_cli.diagnosis.training.cluster_runs import ClusterWork
from greedw_cli.diagnosis.training.comparison import compare, compare_ranks
from greedw_cli.diagnosis.training.processes import error_text
from greedw_cli.diagnosis.training.script_runner import ScriptOutcome

MB = 10**6
ALONE = ScriptOutcome("Trainer", [3.0, 2.0], [2.5], np.ones(4), 0.01, 5.0, 500 * MB, 300 * MB)
WORK = ClusterWork(2, ["a", "b"], [], can_split=True, step_s=0.02)


@pytest.mark.parametrize(
    ("run", "work", "verdict", "text"),
    [
        ({"losses": [3.0, 2.001]}, {}, "ok", "losses 5.0e-04"),
        ({"losses": [3.0, 2.01]}, {}, "fail", "losses 5.0e-03"),
        ({"losses": [3.0, np.nan]}, {}, "fail", "losses nan"),
        ({"evaluations": [3.0]}, {}, "fail", "differs"),
        ({"evaluations": []}, {}, "fail", "differs"),
        ({"update": np.full(4, 1.01)}, {}, "fail", "weights 1.0e-02"),
        ({"update": np.full(4, np.nan)}, {}, "fail", "weights nan"),
        ({}, {"steps": 1}, "fail", "only 1 of 2 steps"),
        ({}, {"can_split": False}, "warn", "batches: whole"),
        ({}, {"idle": ["c"]}, "warn", "c computed nothing"),
        ({"notes": ["warning: an overflow"]}, {}, "ok", "an overflow"),
        ({"peak_bytes": 820 * MB}, {}, "ok", "(1.10 times)"),
        ({"peak_bytes": 950 * MB}, {}, "warn", "1.75 times the device memory"),
    ],
)
def test_difference_from_python_decides_the_verdict(run, work, verdict, text):
    finding = compare("float32", 1e-3, ALONE, replace(ALONE, **run), replace(WORK, **work))

    assert finding.verdict == verdict
    assert text in finding.text


@pytest.mark.parametrize("cause", ["error: b cannot run it", "torch.InductorError: no compiler"])
def test_long_error_is_shortened_to_its_cause(cause, tmp_path):
    (tmp_path / "stderr").write_text("frame\n" * 100 + cause + "\ndetail" * 100)

    lines = error_text(tmp_path).splitlines()

    assert cause in lines
    assert len(lines) < 30


def test_report_has_no_home_directory_or_credential():
    environment = {"HOME": "/data/ann/", "HF_TOKEN": "hf_0123456789", "TOKENIZERS": "false"}
    text = '"/data/ann/a.py" /nfs/home/bob/b.py /rootfs hf_0123456789 false https://u:p@host/'

    assert without_personal_data(text, environment) == (
        '"~/a.py" ~/b.py /rootfs (removed) false https://(removed)@host/'
    )


@pytest.mark.parametrize(("update", "verdict"), [(1.0, "ok"), (1.01, "fail"), (np.nan, "fail")])
def test_ranks_must_give_pythons_weights(update, verdict):
    run = replace(ALONE, update=np.full(4, update))

    assert compare_ranks("ranks", 1e-3, ALONE, run).verdict == verdict


ROUNDS = "".join(
    json.dumps({"event": "round", "round": number, "time": time_s}) + "\n"
    for number, time_s in enumerate((0, 9, 11, 13), start=1)
)


@pytest.mark.parametrize(
    ("early", "late", "step_s", "wait_s"),
    [
        (None, ROUNDS, 2, 1),
        (ROUNDS[:-5], ROUNDS, 2, 1),
        (ROUNDS, None, 2, 0),
        (ROUNDS[:-5], None, 5.5, 5),
        (None, None, None, 5),
    ],
    ids=["no file yet", "incomplete line", "complete", "skipped round", "never written"],
)
def test_time_per_step_waits_for_the_daemons_buffered_metrics(
    tmp_path, monkeypatch, early, late, step_s, wait_s
):
    metrics = tmp_path / "metrics/job.jsonl"
    metrics.parent.mkdir()
    if early:
        metrics.write_text(early)
    sleeps = []

    def sleep(seconds):
        sleeps.append(seconds)
        if late and sum(sleeps) >= 1:
            metrics.write_text(late)

    clock = SimpleNamespace(monotonic=lambda: sum(sleeps), sleep=sleep)
    monkeypatch.setattr(cluster_runs, "time", clock)
    job = SimpleNamespace(id="job", round=4, timing=None)

    assert cluster_runs.ClusterRuns(tmp_path)._step_s(job) == step_s
    assert sum(sleeps) == pytest.approx(wait_s, abs=0.2)
