"""Incremental reading of a job's curves across file rotation, and the time-left estimate."""

import json
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import pytest

from greedw_cli.jobs.job_history import CurveHistory, seconds_left
from greedw_cli.observation.top import sparkline_rows
from greedw_cli.status_details import JobDetails
from greedw_daemon.history.curves import DIRECTORY, JobCurves

MakeJob = Callable[..., JobDetails]


def write(state_dir: Path, job: str, rounds: Iterable[tuple[float, int]], suffix: str = "") -> Path:
    path = state_dir / DIRECTORY / f"{job}{suffix}.jsonl"
    path.parent.mkdir(exist_ok=True)
    with path.open("a", encoding="utf-8") as file:
        for time_s, number in rounds:
            event: dict[str, Any] = {"event": "round", "time": time_s, "round": number}
            file.write(json.dumps(event | {"samples": 10, "loss": 1 / number}) + "\n")
    return path


def rounds_of(curves: JobCurves) -> list[int]:
    return [point.round for point in curves.rounds.points]


def test_each_round_is_read_once_across_file_rotation(tmp_path: Path) -> None:
    history = CurveHistory(tmp_path, "job-1")
    assert history.update(()) == []
    now = write(tmp_path, "job-1", [(1, 1), (2, 2)])
    with now.open("a") as file:
        file.write('{"event":"round","time":3,"ro')  # still being written
    assert rounds_of(history.update(())[0]) == [1, 2]
    with now.open("a") as file:
        file.write('und":3,"samples":10,"loss":1}\n')
    write(tmp_path, "job-1", [(4, 4)])
    now.replace(now.with_name("job-1.old.jsonl"))
    write(tmp_path, "job-1", [(5, 5)])
    assert rounds_of(history.update(())[0]) == [1, 2, 3, 4, 5]
    write(tmp_path, "job-1", [(6, 6)])
    assert rounds_of(history.update(())[0]) == [1, 2, 3, 4, 5, 6]


def test_curve_starts_at_the_first_round_even_if_its_file_was_deleted(tmp_path: Path) -> None:
    history = CurveHistory(tmp_path, "job-1")
    write(tmp_path, "job-1", [(1, 1)])
    assert rounds_of(history.update(())[0]) == [1]
    # Both files were rotated since the last update.
    thin = JobCurves()
    for number in range(1, 4):
        thin.rounds.add(number, number, 10, 0.5)
    thin.write(tmp_path / DIRECTORY / "job-1.thin.jsonl")
    (tmp_path / DIRECTORY / "job-1.jsonl").unlink()
    # The daemon was killed after it added round 3 to the thinned file, and before it deleted the
    # old file.
    write(tmp_path, "job-1", [(3, 3), (4, 4)], suffix=".old")
    write(tmp_path, "job-1", [(5, 5)])
    assert rounds_of(history.update(())[0]) == [1, 2, 3, 4, 5]


def test_curves_of_previous_jobs_come_first_and_end_at_the_resume_round(
    tmp_path: Path, make_job: MakeJob
) -> None:
    write(tmp_path, "one", [(n, n) for n in range(1, 9)])
    write(tmp_path, "two", [(100 + n, n) for n in range(7, 12)])
    write(tmp_path, "three", [(200 + n, n) for n in range(12, 14)])
    jobs = (
        make_job(id="one"),
        make_job(id="two", resumed_from="one", first_round=6),
        make_job(id="three", resumed_from="two", first_round=11),
    )
    found = CurveHistory(tmp_path, "three").update(jobs)
    assert [rounds_of(curves) for curves in found] == [
        [1, 2, 3, 4, 5, 6],
        [7, 8, 9, 10, 11],
        [12, 13],
    ]


def test_time_left_uses_the_last_tenth_of_the_job_and_counts_down(
    tmp_path: Path, make_job: MakeJob
) -> None:
    job = make_job(id="job-1", rounds=20_000)
    assert seconds_left(tmp_path, job) is None
    # One round per second, except for a slower final minute; split across two files.
    steady = [(float(n), n) for n in range(1, 9_941)]
    write(tmp_path, "job-1", steady[:7_000], suffix=".old")
    write(tmp_path, "job-1", [*steady[7_000:], *((9_940 + 1.5 * n, 9_940 + n) for n in range(41))])
    at_s = 9_940 + 60.0
    left_s = seconds_left(tmp_path, job, at_s)
    assert left_s == pytest.approx(20_000 - 9_980, rel=0.03)
    assert left_s is not None
    assert seconds_left(tmp_path, job, at_s + 9) == pytest.approx(left_s - 9)
    for other in ({"state": "waiting"}, {"kind": "pagerank"}):
        assert seconds_left(tmp_path, make_job(id="job-1", **other), at_s) is None


@pytest.mark.parametrize("rounds", [3, 50, 500])
@pytest.mark.parametrize("moved", [2_000, 2_999])
def test_long_wait_does_not_affect_the_time_left(
    tmp_path: Path, make_job: MakeJob, rounds: int, moved: int
) -> None:
    lines = [(n, n) for n in range(1, 3_000)] + [(20_000 + n, 3_000 + n) for n in range(rounds)]
    write(tmp_path, "job-1", lines[:moved], suffix=".old")
    write(tmp_path, "job-1", lines[moved:])
    newest_s, newest = lines[-1]
    job = make_job(id="job-1", rounds=newest + 1_000)
    assert seconds_left(tmp_path, job, newest_s) == pytest.approx(1_000, rel=0.01)


def test_sparklines_and_their_values_fit_any_terminal_width(make_job: MakeJob) -> None:
    curves = JobCurves()
    for number in range(1, 200):
        curves.rounds.add(number, number, 10, 2 / number)
    for width in (20, 40, 80, 200):
        lines = sparkline_rows(make_job(), [curves], width)
        assert all(len(text) + 12 <= width for _, text in lines)
        assert len(lines) == (width >= 40)
    ((word, text),) = sparkline_rows(make_job(), [curves], 80)
    assert (word, text.split()[0], text.split()[-1]) == ("loss", "2.00", "0.0101")
    assert text.split()[1].startswith("█")
    assert text.split()[1].endswith("▁")
