"""With int8 quantization, programs learn as with float32 and count samples exactly."""

from typing import Any

import numpy as np
import pytest

from greedw_p2p.description.mode import Reduction
from greedw_p2p.description.optimizer_settings import OptimizerKind, OptimizerSettings

from .conftest import MakeProgram
from .rounds import Rounds, spec_of
from .sources import CNN, HEAD

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
torch.set_num_threads(1)

RARE = (
    HEAD
    + """
class Experts(nn.Module):
    def __init__(self):
        super().__init__()
        self.usual, self.rare, self.unused = (nn.Linear(6, 2) for _ in range(3))

    def forward(self, rows):
        found = self.usual(rows)
        return found + self.rare(rows) if rows[0, 0] > 0 else found

def model():
    return Experts()
"""
)


def train_rounds(path: Any, reduction: Reduction, rounds: int, **changes: Any) -> Rounds:
    """Return a job after two nodes have computed ``rounds`` rounds of it."""
    trained = Rounds(spec_of(path, reduction=reduction, **changes), 2)
    for _ in range(rounds):
        trained.step([(0, 3), (3, 1)])
    return trained


def test_int8_matches_float32_loss_with_batch_norm_and_dropout(
    make_program: MakeProgram,
) -> None:
    path = make_program(CNN)
    quantized, floats = (
        train_rounds(path, reduction, 30, learning_rate=0.03, epochs=10)
        for reduction in (Reduction.INT8, Reduction.FLOAT32)
    )
    epochs = np.reshape([quantized.losses[:27], floats.losses[:27]], (2, 9, 3)).mean(axis=2)
    np.testing.assert_allclose(*epochs, rtol=0.005)
    assert quantized.losses != floats.losses
    assert epochs[1, -1] < 0.8 * epochs[1, 0]


def test_rarely_used_array_is_trained_and_unused_array_is_unchanged(
    make_program: MakeProgram,
) -> None:
    path = make_program(RARE)
    settings = {
        "optimizer": OptimizerSettings(OptimizerKind.ADAMW, weight_decay=0.3),
        "learning_rate": 0.01,
        "micro_batch_size": 1,
    }
    before = train_rounds(path, Reduction.INT8, 0, **settings).arrays()
    quantized, floats = (
        train_rounds(path, reduction, 3, **settings).arrays()
        for reduction in (Reduction.INT8, Reduction.FLOAT32)
    )
    for name, expected in floats.items():
        assert np.array_equal(expected, before[name]) is ("unused" in name)
        np.testing.assert_allclose(quantized[name], expected, atol=0.002)
