"""The manual's prediction for the GPU example is that of today's planner."""

from gpu_prediction import prediction_table
from renew import ROOT


def test_manual_has_the_planners_prediction() -> None:
    assert prediction_table() in (ROOT / "docs" / "gpus.md").read_text(encoding="utf-8")
