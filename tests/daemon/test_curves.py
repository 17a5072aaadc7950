"""A job's curves have a bounded size and preserve the first round and the totals."""

import json
from pathlib import Path

import msgspec
import pytest

from greedw_daemon.history.curves import POINTS_MAX, JobCurves


def round_line(time_s: float, number: int, loss: float | None = 0.5) -> bytes:
    record = {"event": "round", "time": time_s, "round": number, "samples": 10, "loss": loss}
    return json.dumps(record).encode() + b"\n"


def curves_of(*lines: bytes) -> JobCurves:
    curves = JobCurves()
    for line in lines:
        curves.add(line)
    return curves


@pytest.mark.parametrize("rounds", [10, POINTS_MAX, 20 * POINTS_MAX])
def test_curve_is_bounded_and_covers_all_rounds(rounds: int) -> None:
    curve = curves_of(*(round_line(n / 7, n, float(n)) for n in range(1, rounds + 1))).rounds
    assert min(rounds, POINTS_MAX / 6) <= len(curve.points) <= POINTS_MAX
    assert sum(point.count for point in curve.points) == rounds
    assert sum(point.samples for point in curve.points) == 10 * rounds
    assert sum(point.total for point in curve.points) == rounds * (rounds + 1) / 2
    assert (curve.points[0].begun, curve.points[-1].round) == (1, rounds)
    assert curve.points[0].begin_s == 1 / 7
    assert all(point.end_s - point.begin_s <= curve.span_s for point in curve.points)


def test_rounds_with_the_same_timestamp_merge_into_one_point() -> None:
    (first, second) = curves_of(*(round_line(1 + n // 4, n) for n in range(1, 8))).rounds.points
    assert (first.begun, first.round, first.count) == (3, 3, 3)
    assert (second.begun, second.round, second.count) == (7, 7, 4)


def test_curve_time_is_monotonic_when_the_clock_is_set_back() -> None:
    points = curves_of(round_line(100, 1), round_line(40, 2), round_line(101, 3)).rounds.points
    assert [(point.begin_s, point.end_s) for point in points] == [(100, 100), (101, 101)]


def test_damaged_lines_and_non_numeric_losses_are_skipped() -> None:
    curves = curves_of(b'{"event":"rou', b"\xff\n", b"[]\n", round_line(1, 1, None), b'{"a":1}')
    assert curves == JobCurves()


def test_evaluations_have_separate_curves() -> None:
    line = b'{"event":"evaluation","time":3,"round":32,"samples":20,"loss":0.25,"accuracy":0.9}'
    curves = curves_of(line)
    assert (curves.accuracy.points[0].mean, curves.held_out.points[0].mean) == (0.9, 0.25)
    assert curves.rounds.points == []


def test_each_point_records_the_cumulative_evaluation_time() -> None:
    def evaluation(time_s: float) -> bytes:
        record = {"event": "evaluation", "time": time_s, "round": 2, "loss": 1, "accuracy": 0.5}
        return json.dumps(record).encode()

    curves = curves_of(
        round_line(1, 1), round_line(2, 2), evaluation(7), round_line(8, 3), evaluation(10)
    )
    assert [point.measured_s for point in curves.rounds.points] == [0, 0, 5]
    assert curves.measured_s == 7


def test_curves_round_trip_through_a_file_and_a_damaged_file_reads_as_empty(tmp_path: Path) -> None:
    path = tmp_path / "job-1.thin.jsonl"
    assert JobCurves.read(path) == JobCurves()
    curves = curves_of(*(round_line(n, n) for n in range(1, 9)))
    curves.write(path)
    assert msgspec.json.encode(JobCurves.read(path)) == msgspec.json.encode(curves)
    path.write_bytes(path.read_bytes()[:-9])
    assert JobCurves.read(path) == JobCurves()
