"""The metrics log has one line per round and evaluation, and bounded disk usage."""

import asyncio
import os
import struct
from pathlib import Path

import msgspec
import pytest

from greedw_daemon.history import metrics_log
from greedw_daemon.history.curves import JobCurves
from greedw_daemon.history.metrics_log import DIRECTORY, JOBS_KEPT, MetricsLog
from greedw_daemon.history.totals import RoundTotals, SmoothedLoss
from greedw_p2p.cluster.log.entry import EntryKind
from greedw_p2p.ids import JobId, NodeId
from greedw_p2p.plan.followers import SEGMENT_US_MAX
from greedw_p2p.reduction.parts import MetricSums
from tests.support.daemon.metrics_log import entry, lines, write
from tests.support.specs import changed_spec


def test_totals_keep_the_loss_of_a_job_that_was_never_queried_while_running() -> None:
    totals = RoundTotals()
    for one in (entry(1), entry(2), entry(1, job="job-2")):
        totals.on_commit(one, NodeId("1" * 32))
    assert totals.snapshot().losses == {
        "job-1": SmoothedLoss(0.5, "", 2),
        "job-2": SmoothedLoss(0.5, "", 1),
    }


def test_log_curves_and_totals_weight_losses_by_the_programs_weights(tmp_path: Path) -> None:
    one = msgspec.structs.replace(
        entry(1), outcome=MetricSums(10, 100.0, 0, weight=100.0, skipped=2)
    )
    packed = {"losses": struct.pack("<2f", 9, 9), "weights": struct.pack("<2f", 1, 1)}
    segment = msgspec.structs.replace(entry(3, EntryKind.SEGMENT), **packed)
    write(tmp_path, one, segment)
    path = tmp_path / DIRECTORY / "job-1.jsonl"
    found = [(line["loss"], line["weight"], line.get("skipped")) for line in lines(path)]
    assert found == [(1, 100, 2), (9, 1, None), (9, 1, None)]
    curves, totals = JobCurves(), RoundTotals()
    for line in path.read_bytes().splitlines():
        curves.add(line)
    for decided in (one, segment):
        totals.on_commit(decided, NodeId("1" * 32))
    assert [point.mean for point in curves.rounds.points] == [118 / 102]
    assert totals.snapshot().losses[JobId("job-1")].mean == 118 / 102


def test_line_records_the_result_of_a_round_or_an_evaluation(tmp_path: Path) -> None:
    write(tmp_path, entry(12), entry(20, EntryKind.EVALUATION), entry(20, EntryKind.CONFIG))
    write(tmp_path, entry(21))
    first, second, third = lines(tmp_path / DIRECTORY / "job-1.jsonl")
    assert first == {
        "event": "round",
        "time": 12.5,
        "round": 12,
        "epoch": 1.2,
        "samples": 10,
        "loss": 0.5,
        "learning_rate": 0.05,
        "nodes": 2,
    }
    assert (second["event"], second["accuracy"], second["round"]) == ("evaluation", 0.7, 20)
    assert (third["round"], third["learning_rate"]) == (21, 0.025)


def test_rounds_of_a_solo_segment_are_spread_over_the_time_since_the_previous_entry(
    tmp_path: Path,
) -> None:
    segment = msgspec.structs.replace(
        entry(14, EntryKind.SEGMENT), losses=struct.pack("<4f", 4, 3, 2, 1)
    )
    clock = iter((100.0, 108.0, 8000.0))
    write(tmp_path, entry(10), segment, segment, wall_s=lambda: next(clock))
    records = lines(tmp_path / DIRECTORY / "job-1.jsonl")
    assert [line["round"] for line in records[:5]] == [10, 11, 12, 13, 14]
    assert [line["time"] for line in records[:5]] == [100, 102, 104, 106, 108]
    assert [line["loss"] for line in records[1:5]] == [4, 3, 2, 1]
    # The job was idle in between, so the segment's duration is capped.
    assert records[5]["time"] >= 8000 - SEGMENT_US_MAX / 1e6


def test_rounds_of_a_large_state_are_spread_over_a_segment_of_40_minutes(tmp_path: Path) -> None:
    segment = entry(14, EntryKind.SEGMENT)
    spec = changed_spec(segment.job.spec, kind="program", payload_bytes=6 * 10**9)
    job = msgspec.structs.replace(segment.job, spec=spec)
    segment = msgspec.structs.replace(segment, job=job, losses=struct.pack("<2f", 2, 1))
    clock = iter((100.0, 2500.0))
    write(tmp_path, entry(12), segment, wall_s=lambda: next(clock))
    records = lines(tmp_path / DIRECTORY / "job-1.jsonl")
    assert [line["time"] for line in records] == [100, 1300, 2500]


def test_pagerank_line_records_the_change_in_ranks(tmp_path: Path) -> None:
    ranks = entry(12)
    assert ranks.job is not None
    spec = changed_spec(ranks.job.spec, kind="pagerank")
    job = msgspec.structs.replace(ranks.job, spec=spec)
    write(tmp_path, msgspec.structs.replace(ranks, job=job))
    (line,) = lines(tmp_path / DIRECTORY / "job-1.jsonl")
    expected = {
        "event": "round",
        "time": 12.5,
        "round": 12,
        "blocks": 10,
        "change": 0.5,
        "nodes": 2,
    }
    assert line == expected


def test_files_are_bounded_in_size_and_number(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(metrics_log, "FILE_BYTES_MAX", 10)
    for done in (1, 2, 3):
        write(tmp_path, entry(done))
    directory = tmp_path / DIRECTORY
    assert [line["round"] for line in lines(directory / "job-1.jsonl")] == [3]
    assert [line["round"] for line in lines(directory / "job-1.old.jsonl")] == [2]
    (kept,) = JobCurves.read(directory / "job-1.thin.jsonl").rounds.points
    assert (kept.round, kept.mean) == (1, 0.5)
    for path in directory.iterdir():
        os.utime(path, (4e9, 4e9))  # as if the clock had since been set back
    for number in range(JOBS_KEPT):
        write(tmp_path, entry(1, job=f"other-{number}"))
    assert sorted(path.name for path in directory.iterdir()) == sorted(
        f"other-{number}.jsonl" for number in range(JOBS_KEPT)
    )


def test_failure_to_write_metrics_is_logged_once(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / DIRECTORY).touch()

    async def main() -> None:
        log = MetricsLog(tmp_path)
        await log.flush()  # so that each line is written immediately
        for done in (1, 2):
            log.on_commit(entry(done))
            await log.flush()

    asyncio.run(main())
    assert capsys.readouterr().out.count("metrics not written") == 1
