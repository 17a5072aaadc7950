"""The search, the stored measurements and the table of the time-to-loss benchmark."""

import json
import math
import sys
from functools import partial
from pathlib import Path

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from contest.contenders import Contest
from contest.jobs import predicted_round_s
from contest.machines import Machines
from contest.results import NotMeasuredError, Results, cost_to, search
from greedw_cli.jobs.mode_text import choice_lines
from greedw_daemon.jobs.mode_choice import ModeChoice
from greedw_p2p.plan.mode_records import ModeName
from loss_workloads import WORKLOADS
from time_to_loss import row


def test_cost_is_interpolated_at_first_crossing() -> None:
    curve = [(10, 3.0), (20, 1.0), (30, 2.5), (40, 0.5)]
    assert [cost_to(curve, target) for target in (4.0, 2.0, 0.1)] == [10, 15, math.inf]


def test_search_stops_slower_rates_early_and_keeps_missed_seeds() -> None:
    calls: list[tuple[float, int, float]] = []

    def run(rate: float, seed: int, limit: float) -> float:
        calls.append((rate, seed, limit))
        return math.inf if seed == 3 else {1.0: 50, 2.0: 60, 0.5: 40, 0.25: 45}[rate]

    assert search(run, 1.0, [1, 2, 3], 100) == (0.5, [40, 40, math.inf])
    assert calls == [
        (1, 1, 100), (2, 1, 50), (0.5, 1, 50), (0.25, 1, 40), (0.5, 2, 100), (0.5, 3, 100),
    ]  # fmt: skip


def test_results_repeat_only_discarded_measurements(tmp_path: Path) -> None:
    results = Results(tmp_path / "results.json")
    for name in ("lm ddp", "lm fastest"):
        results.get(name, partial(dict, run=1))
    results.discard(["fastest"])
    with pytest.raises(NotMeasuredError):
        Results(results.path, is_read_only=True).get("lm fastest", dict)
    again = [results.get(name, partial(dict, run=2)) for name in ("lm ddp", "lm fastest")]
    assert again == [{"run": 1}, {"run": 2}]


def test_row_shows_missed_targets_and_missing_measurements(tmp_path: Path) -> None:
    rate, target = WORKLOADS["lm"].learning_rate, WORKLOADS["lm"].target
    missed = {"curve": [(600, target + 1)]}
    stored: dict[str, object] = {"lm unlimited alone step time": {"step_s": 0.5}}
    for name in ("alone", "home fastest"):
        stored |= {f"lm {name} rate={other:g} seed=1": missed for other in (rate / 2, rate * 2)}
    for seed in (1, 2, 3):
        stored[f"lm alone rate={rate:g} seed={seed}"] = {"curve": [(100 * seed, target)]}
        fastest = missed if seed == 3 else {"curve": [(30 * seed, target)]}
        stored[f"lm home fastest rate={rate:g} seed={seed}"] = fastest
    path = tmp_path / "results.json"
    path.write_text(json.dumps(stored), encoding="utf-8")
    machines = Machines("lm", "home", 0, sys.executable)
    contest = Contest(machines, Results(path, is_read_only=True), [1, 2, 3])
    assert row(contest, ["alone", "fastest", "ddp"]) == [
        "lm, home", "100 s (50 to 150)", "0.60 (0.30 to missed)", "not measured",
    ]  # fmt: skip


@pytest.mark.parametrize(
    ("best", "expected_s"), [(ModeName.LOCAL_SGD, 1.5), (ModeName.DATA_PARALLEL, 0.25)]
)
def test_predicted_round_is_read_from_command_output(best: ModeName, expected_s: float) -> None:
    takes_ms = {ModeName.LOCAL_SGD: 200.0, ModeName.DATA_PARALLEL: 250.0, ModeName.SOLO: 300.0}
    choice = ModeChoice(best, 4, 100.0, 300.0, takes_ms, "node-0", round_ms=1500.0)
    assert predicted_round_s("\n".join(choice_lines(choice))) == expected_s
