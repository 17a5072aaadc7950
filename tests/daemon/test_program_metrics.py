"""A program's named metrics in the job's state, its stored files and its status."""

import math
import struct
from pathlib import Path
from typing import Any

import msgspec
import pytest

from greedw_daemon.checkpoints import manifest
from greedw_daemon.history.curves import DIRECTORY, JobCurves
from greedw_p2p.cluster.log.entry import Entry, EntryKind
from greedw_p2p.cluster.node.reporting.report import job_status
from greedw_p2p.description.program_settings import ProgramFindings, ProgramSettings
from greedw_p2p.reduction.parts import Evaluation, MetricSums
from tests.support.daemon.metrics_log import entry, lines, write
from tests.support.daemon.scraping import STATUS, scrape, values_of
from tests.support.specs import changed_spec

from .checkpoint_victim import checkpoint_at

SUMS = MetricSums(10, 5.0, 7, named=((3.0, 4.0), (0.0, 0.0)))
VALUES = {"recall": 0.75, "bleu": None}


def program_entry(done: int, kind: EntryKind, **changes: Any) -> Entry:
    found = entry(done, kind)
    assert found.job is not None
    findings = ProgramFindings(has_optimizer=True, metric_names=tuple(VALUES))
    spec = changed_spec(found.job.spec, program=ProgramSettings(findings=findings))
    job = msgspec.structs.replace(found.job, spec=spec)
    return msgspec.structs.replace(found, job=job, **changes)


def test_state_has_the_means_of_the_newest_evaluation() -> None:
    job = program_entry(0, EntryKind.CONFIG).job
    assert job is not None
    assert job.metrics == dict.fromkeys(VALUES)
    assert job.after_evaluation(0.7, 0.5, SUMS.named).after_round(1.0).metrics == VALUES
    older = Evaluation(10, MetricSums(10, 5.0, 7, named=((1.0, 1.0), (1.0, 1.0))))
    after = job.after_round(1.0, 25, (older, Evaluation(20, SUMS)))
    assert job_status(job.spec, "running", after, {}, "").metrics == VALUES
    assert job.after_evaluation(0.7, 0.5, ((1e300, 1e-300),)).metrics == dict.fromkeys(VALUES)


@pytest.mark.parametrize("value", [math.nan, math.inf])
def test_entry_with_a_non_finite_metric_is_not_finite(value: float) -> None:
    valid = program_entry(10, EntryKind.EVALUATION, outcome=SUMS)
    assert valid.is_finite
    assert valid.job is not None
    for changes in (
        {"outcome": MetricSums(10, 5.0, 7, named=((value, 1.0),))},
        {"evaluations": (Evaluation(10, MetricSums(10, 5.0, 7, named=((1.0, value),))),)},
        {"job": msgspec.structs.replace(valid.job, metric_values=(None, value))},
    ):
        assert not msgspec.structs.replace(valid, **changes).is_finite


def test_log_and_curves_have_the_metrics_of_entries_and_segments(tmp_path: Path) -> None:
    in_segment = {"losses": struct.pack("<f", 9), "evaluations": (Evaluation(11, SUMS),)}
    write(
        tmp_path,
        program_entry(10, EntryKind.ROUND),
        program_entry(10, EntryKind.EVALUATION, outcome=SUMS),
        program_entry(11, EntryKind.SEGMENT, **in_segment),
    )
    path = tmp_path / DIRECTORY / "job-1.jsonl"
    assert [line["metrics"] for line in lines(path)[1::2]] == [VALUES, VALUES]
    assert [line["learning_rate"] for line in lines(path)[::2]] == [None, None]
    curves = JobCurves()
    for line in path.read_bytes().splitlines():
        curves.add(line)
    curves.write(tmp_path / "curves")
    stored = JobCurves.read(tmp_path / "curves")
    assert [(point.mean, point.count) for point in stored.metric("recall").points] == [(0.75, 2)]
    assert stored.metric("bleu").points == []


def test_manifest_has_the_metrics() -> None:
    found, base = program_entry(10, EntryKind.EVALUATION), checkpoint_at(10)
    assert found.job is not None
    found = msgspec.structs.replace(found, job=found.job.after_evaluation(0.7, 0.5, SUMS.named))
    hashes = manifest.FileHashes("state", 0, "", 0, base.state.hex())
    checkpoint = msgspec.structs.replace(base, entry=found)
    text = manifest.as_json(manifest.describe(checkpoint, hashes, number=1, written_s=1))
    job = manifest.parse(text)[0].job
    assert job is not None
    assert job.metrics == VALUES


def test_endpoint_has_a_series_per_metric() -> None:
    status = {**STATUS, "jobs": [STATUS["jobs"][0] | {"metrics": VALUES}]}
    found = values_of(scrape(status))["greedw_job_metric"]
    assert found["recall"] == 0.75
    assert math.isnan(found["bleu"])
