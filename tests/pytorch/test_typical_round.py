"""The round on which a script's step is timed."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from greedw_p2p.pytorch.tensors import torch
from greedw_p2p.pytorch.training.replica import TorchReplica
from greedw_p2p.pytorch.training.typical_round import typical_round


@pytest.mark.parametrize(("lengths", "expected"), [([48, 20, 29, 22, 25], 2), ([9] * 4, 0)])
def test_timed_batch_has_about_the_mean_size(lengths, expected):
    def read_aside(number, _positions):
        yield SimpleNamespace(content=({"tokens": torch.zeros(2, lengths[number])}, "text"))

    spec = SimpleNamespace(rounds=5, rounds_per_epoch=100, batch_range=lambda _: (0, 2))
    replica = Mock(TorchReplica, trainer=Mock(runner=Mock(read_aside=read_aside)))
    assert typical_round(spec, replica, lambda: True) == expected
