"""``warm`` and ``bench kernels``, which need no daemon."""

import importlib.util
import json
from collections.abc import Callable
from typing import Any

import pytest

from greedw_cli.measuring import bench_kernels
from greedw_cli.measuring.bench_kernels import interleaved_medians
from greedw_p2p.description.kinds import training_kinds

Run = Callable[..., Any]


@pytest.mark.slow
def test_warm_reports_compiled_and_cached_kernels(greedw: Run) -> None:
    assert greedw("warm").code == 0
    answer = greedw("warm", "--json")
    report = json.loads(answer.out)
    assert report["compiled"] + report["loaded"] > 10
    assert report["lanes"] in {0, 8, 16}
    assert report["cache"]


@pytest.mark.slow
def test_bench_kernels_times_a_step_of_each_model(greedw: Run) -> None:
    answer = greedw("bench", "kernels", "--steps", 3, "--batch", 2, "--json")
    report = json.loads(answer.out)
    assert tuple(report["steps"]) == training_kinds()
    has_torch = importlib.util.find_spec("torch") is not None
    for step in report["steps"].values():
        assert step["batch"] == 2
        assert step["ours_ms"] > 0
        assert (step["torch_ms"] is not None) == (step["ratio"] is not None) == has_torch
    assert (report["machine"]["torch"] is not None) == has_torch


@pytest.mark.slow
def test_bench_kernels_shows_only_its_own_times_without_pytorch(
    greedw: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bench_kernels, "torch_version", lambda: None)
    answer = greedw("bench", "kernels", "--steps", 3, "--batch", 1)
    assert answer.code == 0
    assert "PyTorch is not installed" in answer.err
    for kind in training_kinds():
        assert f"\n{kind} " in answer.out


def test_compared_implementations_are_interleaved() -> None:
    turns: list[str] = []
    turn_steps = bench_kernels.TURN_STEPS
    medians = interleaved_medians(
        [lambda: turns.append("a"), lambda: turns.append("b")], turn_steps + 3
    )
    assert "".join(turns) == ("a" * turn_steps + "b" * turn_steps) * 2 + "aaabbb"
    assert len(medians) == 2
