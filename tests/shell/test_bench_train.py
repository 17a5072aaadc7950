"""``greedw bench train`` on real daemons: all runs have equal losses, and none is repeated."""

import json
import re
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import pytest

BENCH_S: Final = 300.0
PROFILE: Final = {"nodes": [{}, {"slow": 4}]}
SLOW_ALL: Final = 16
"""Slowdown of all nodes. The faster node's share then takes 40 ms, mostly spent sleeping. At 5 ms,
any wait for a core made it appear as busy as the slower node."""

Start = Callable[..., "subprocess.Popen[str]"]


@pytest.mark.slow
def test_runs_have_equal_losses_and_are_cached(start_greedw: Start, tmp_path: Path) -> None:
    profile = tmp_path / "two.json"
    profile.write_text(json.dumps(PROFILE))
    arguments = ["bench", "train", "-n", 2, "--models", "mnist-2nn", "--plans", "greedw,star"]
    arguments += ["--profiles", profile, "--rounds", 8, "--batch", 512, "--slow-all", SLOW_ALL]
    arguments += ["--output", tmp_path / "results", "--json"]

    def answer(*more: str) -> dict[str, Any]:
        out, err = start_greedw(*arguments, *more).communicate(timeout=BENCH_S)
        assert out, err
        results: dict[str, Any] = json.loads(out)
        return results

    first = answer("--division", "on", "--shares", "equal", "--stealing", "off")
    assert [run["plan"] for run in first["runs"]] == ["greedw", "star"]
    results = answer("--shares", "equal,adaptive", "--plans", "greedw,alone")
    solo = [run for run in results["runs"] if run["plan"] == "alone"]
    assert [(run["nodes"], run["bytes_per_round"]) for run in solo] == [(1, 0)]
    assert first["runs"][0] in results["runs"], "the cached run was reused"
    losses = [run["losses"] for run in (*results["runs"], *first["runs"])]
    assert {len(each) for each in losses} == {8}
    for each in losses[1:]:
        assert each == pytest.approx(losses[0], rel=1e-4)
    for run in results["runs"]:
        assert set(run["idle"]) == {"lab-0", "lab-1"} - ({"lab-1"} if run in solo else set())
        if run["shares"] == "equal" and not run["stealing"]:
            assert run["idle"]["lab-0"] > 0.4, "lab-1 is four times slower"


@pytest.mark.slow
def test_comparison_survives_its_failure_and_ends_with_gains(
    start_greedw: Start, tmp_path: Path
) -> None:
    arguments = ["bench", "train", "-n", 3, "--models", "text-cnn", "--profiles", "failure"]
    arguments += ["--rounds", 10, "--batch", 100, "--output", tmp_path]
    out, err = start_greedw(*arguments).communicate(timeout=BENCH_S)
    assert re.search(r"text-cnn +failure +[\d,]+ ms( +\d+\.\d\d x){3}", out), out + err
    assert "parameter server" in (tmp_path / "results.svg").read_text()
    out, err = start_greedw(*arguments, "--json").communicate(timeout=BENCH_S)
    assert "starting" not in err, "all runs were stored"
    results = json.loads(out)
    assert [run["plan"] for run in results["runs"]] == ["greedw", "ring", "star", "alone"]
    assert {run["rounds"] for run in results["runs"]} == {10}
    (gains,) = results["gains"]
    assert gains["speedup"]["ring"] == results["runs"][1]["round_ms_mean"] / gains["round_ms"]
