"""The result store of ``bench train``."""

import csv
import io
import json
from pathlib import Path

import pytest

from greedw_cli.measuring.train_results import (
    CSV_FILE,
    JSON_FILE,
    RunSettings,
    TrainResultStore,
    TrainRun,
    Variant,
    idle_fractions,
    result_lines,
)
from greedw_p2p.cluster.node.stats.measurements import NodeMeasurement, RoundMeasurement
from greedw_p2p.description.mode import Shares
from greedw_p2p.errors import DaemonError

SETTINGS = RunSettings(nodes=2, rounds=3, batch=64, seed=1, target=None, slow_all=None)
RING = Variant("equal", "mnist-cnn", "ring", Shares.EQUAL, stealing=False, division=True)
STAR = Variant("equal", "mnist-cnn", "star", Shares.ADAPTIVE, stealing=True, division=False)


def run_of(variant: Variant) -> TrainRun:
    idle = {"lab-0": 0.5, "lab-1": 0.0}
    return TrainRun(variant, (30.0, 10.0, 20.0), idle, 1000, (2.0, 1.5, 1.25), ((1.0, 0.5),), None)


def test_idle_fraction_is_the_time_spent_waiting_for_other_nodes() -> None:
    def measured(*busy_s: float) -> RoundMeasurement:
        nodes = {f"n{at}": NodeMeasurement(9.0, 0, 0, 0, s) for at, s in enumerate(busy_s)}
        return RoundMeasurement(0, 0, 0, 0, 0, 0, 0, 0, nodes)

    # Speeds of 1, 1, 0.5 and 0.25 with equal shares.
    assert idle_fractions([measured(1, 1, 2, 4)]) == {"n0": 0.75, "n1": 0.75, "n2": 0.5, "n3": 0.0}
    assert idle_fractions([measured(2, 2), measured(1, 2)]) == {"n0": 0.25, "n1": 0.0}
    assert idle_fractions([measured(0, 0)]) == {"n0": 0.0, "n1": 0.0}


def test_stored_runs_are_loaded_by_a_new_store(tmp_path: Path) -> None:
    results = TrainResultStore(tmp_path / "new", SETTINGS, {"cores": "2"})
    results.add(run_of(RING))
    results.add(run_of(STAR))
    again = TrainResultStore(tmp_path / "new", SETTINGS, {"cores": "2"})
    assert again.runs == {RING: run_of(RING), STAR: run_of(STAR)}
    report = json.loads(json.dumps(again.as_object([STAR])))
    assert (report["schema"], report["machine"]) == (1, {"cores": "2"})
    (run,) = report["runs"]
    assert (run["plan"], run["shares"]) == ("star", "adaptive")
    assert (run["stealing"], run["division"]) == (True, False)
    assert (run["nodes"], run["rounds"], run["round_ms_median"]) == (2, 3, 20.0)
    assert (run["final_loss"], run["time_to_target_s"]) == (1.25, None)
    rows = list(csv.DictReader(io.StringIO((tmp_path / "new" / CSV_FILE).read_text())))
    assert [(row["plan"], row["idle"]) for row in rows] == [("ring", "0.25"), ("star", "0.25")]
    assert len({len(line) for line in result_lines([run_of(RING), run_of(STAR)])}) == 1


def test_runs_with_different_settings_are_not_mixed(tmp_path: Path) -> None:
    TrainResultStore(tmp_path, SETTINGS, {}).add(run_of(RING))
    with pytest.raises(DaemonError, match="different settings") as refused:
        TrainResultStore(tmp_path, RunSettings(4, 3, 64, 1, None, None), {})
    assert '"nodes":2' in refused.value.hint
    (tmp_path / JSON_FILE).write_text("{")
    with pytest.raises(DaemonError, match="cannot be used"):
        TrainResultStore(tmp_path, SETTINGS, {})
