"""Statistics, goals and rendering of all-reduce results."""

import math

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from network import results
from network.results import Case, GreedwMetrics, Memory, Run, Spread

MB = 1_000_000


def case(
    topology: str = "one_slow8",
    nbytes: int = 100 * MB,
    bound_s: float = 16.0,
    *,
    predicted_s: float = 17.0,
    memory: Memory | None = None,
    **seconds: float,
) -> Case:
    return Case(
        topology=topology,
        about="",
        nodes=8,
        nbytes=nbytes,
        bound_s=bound_s,
        bound_reason="",
        programs={name: Spread.of([s, s, s]) for name, s in seconds.items()},
        own=GreedwMetrics(predicted_s, bound_s, 3, 1, 1e8),
        memory=memory,
    )


@pytest.mark.parametrize(
    ("text", "nbytes"),
    [
        ("0.8MB", 800_000),
        ("6.65MB", 6_650_000),
        ("100mb", 100_000_000),
        ("64KiB", 65_536),
        ("1000", 1000),
        ("7B", 4),
    ],
)
def test_size_is_rounded_down_to_whole_floats(text: str, nbytes: int) -> None:
    assert results.parse_bytes(text) == nbytes


@pytest.mark.parametrize("text", ["", "3", "MB", "ten", "1XB"])
def test_invalid_size_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match=r".+"):
        results.parse_bytes(text)


@given(repetitions=st.integers(0, 50), blocks=st.integers(1, 10))
def test_repetitions_are_divided_evenly_and_none_is_lost(repetitions: int, blocks: int) -> None:
    parts = results.split(repetitions, blocks)
    assert len(parts) == blocks
    assert sum(parts) == repetitions
    assert max(parts) - min(parts) <= 1


def test_quartiles_of_a_few_values() -> None:
    assert results.quartiles([3.0]) == (3.0, 3.0, 3.0)
    assert results.quartiles([5.0, 1.0, 2.0, 4.0, 3.0]) == (2.0, 3.0, 4.0)


def test_case_compares_with_the_fastest_peer() -> None:
    result = case(greedw=17.0, gloo=34.0, openmpi=51.0)
    assert result.best_peer() == "gloo"
    assert result.times_faster() == pytest.approx(2.0)
    assert result.times_faster("openmpi") == pytest.approx(3.0)
    assert result.ratio("greedw") == pytest.approx(17 / 16)
    assert result.prediction() == pytest.approx(1.0)


def test_case_without_greedw_or_peers_compares_nothing() -> None:
    assert case(gloo=3.0).times_faster() is None
    assert case(greedw=3.0).times_faster() is None
    assert case(gloo=3.0).prediction() is None
    assert case(bound_s=0.0, greedw=3.0).ratio("greedw") is None


def test_no_missed_goal_is_reported_when_all_are_met() -> None:
    memory = Memory(80.0, 30.0, 60.0, 700.0)
    assert results.missed_goals(case(greedw=17.0, gloo=34.0, memory=memory)) == []


@pytest.mark.parametrize(
    ("missing", "expected"),
    [
        (case(greedw=18.0, gloo=90.0), "1.12 times the bound, 1.10"),
        (case(nbytes=6_650_000, bound_s=1.0, greedw=1.13, predicted_s=1.1), "1.13 times"),
        (case(nbytes=800_000, bound_s=1.0, greedw=1.16, predicted_s=1.1), "1.16 times"),
        (case(greedw=17.0, gloo=20.0), "1.18 times as fast"),
        (case("homogeneous8", greedw=17.0, gloo=16.9), "0.99 times as fast"),
        (case("unshaped4", bound_s=0.0, greedw=17.0, gloo=18.0, openmpi=9.0), "1.06 times as"),
        (case(greedw=17.0, predicted_s=12.0), "predicted 0.71"),
        (case(greedw=17.0, memory=Memory(80.0, 65.0, 60.0, 700.0)), "65 MiB"),
    ],
)
def test_missed_goal_is_reported(missing: Case, expected: str) -> None:
    (words,) = results.missed_goals(missing)
    assert expected in words


def test_small_sizes_without_a_bound_have_no_goal() -> None:
    assert results.missed_goals(case("unshaped4", 800_000, 0.0, greedw=17.0, gloo=1.0)) == []


def test_document_has_a_row_per_case_and_greedw_first() -> None:
    cases = [case(greedw=17.0, gloo=34.0), case("unshaped4", bound_s=0.0, gloo=0.3)]
    run = Run({"cpu": "that one"}, "7 repetitions", cases, {"openmpi": "no mpirun"})
    head, _, first, second, *rest = results.markdown(run).splitlines()
    assert head.split(" | ")[3:5] == ["greedw", "gloo"]
    assert "1.06 (1.06 to 1.06)" in first
    assert "2.00 (gloo)" in first
    assert second.startswith("| unshaped4 | 100 MB | - | - | 300.0 ms (300.0 to 300.0)")
    assert "Not run: openmpi: no mpirun." in rest
    assert "7 repetitions. Machine: cpu that one." in rest
    assert "No goal was missed." in rest


def test_document_mentions_no_goals_when_greedw_did_not_run() -> None:
    run = Run({}, "7", [case(gloo=34.0)], {}, {"greedw on one_slow8": "it ended"})
    text = results.markdown(run)
    assert "goal" not in text
    assert "Failed: greedw on one_slow8: it ended." in text


def test_run_round_trips_through_json() -> None:
    run = Run({"cpu": "x"}, "7", [case(greedw=17.0, gloo=34.0)], {})
    again = msgspec.json.decode(msgspec.json.encode(run), type=Run)
    assert again == run
    assert math.isclose(again.cases[0].times_faster() or 0, 2.0)
