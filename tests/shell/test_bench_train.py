"""``greedw bench train`` with real daemons: all runs learn the same, and none is run twice."""

import json
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import pytest

BENCH_S: Final = 300.0
PROFILE: Final = {"nodes": [{}, {"slow": 4}]}
SLOW_ALL: Final = 16
"""A share of the faster node then takes 40 ms, most of it asleep. With 5 ms it seemed as busy as
the other one whenever it had waited for a core."""

Start = Callable[..., "subprocess.Popen[str]"]


@pytest.mark.slow
def test_runs_differ_in_time_alone_and_are_kept(start_greedw: Start, tmp_path: Path) -> None:
    profile = tmp_path / "two.json"
    profile.write_text(json.dumps(PROFILE))
    order = ["bench", "train", "-n", 2, "--models", "mnist-2nn", "--plans", "greedw,star"]
    order += ["--profiles", profile, "--rounds", 8, "--batch", 512, "--slow-all", SLOW_ALL]
    order += ["--output", tmp_path / "results", "--json"]

    def answer(*more: str) -> dict[str, Any]:
        out, err = start_greedw(*order, *more).communicate(timeout=BENCH_S)
        assert out, err
        told: dict[str, Any] = json.loads(out)
        return told

    first = answer("--division", "on", "--shares", "equal", "--stealing", "off")
    assert [run["plan"] for run in first["runs"]] == ["greedw", "star"]
    told = answer("--shares", "equal,adaptive", "--plans", "greedw,alone")
    alone = [run for run in told["runs"] if run["plan"] == "alone"]
    assert [(run["nodes"], run["bytes_per_round"]) for run in alone] == [(1, 0)]
    assert first["runs"][0] in told["runs"], "it was not run again"
    losses = [run["losses"] for run in (*told["runs"], *first["runs"])]
    assert {len(each) for each in losses} == {8}
    for each in losses[1:]:
        assert each == pytest.approx(losses[0], rel=1e-4)
    for run in told["runs"]:
        assert set(run["idle"]) == {"lab-0", "lab-1"} - ({"lab-1"} if run in alone else set())
        if run["shares"] == "equal" and not run["stealing"]:
            assert run["idle"]["lab-0"] > 0.4, "the other one is four times slower"
