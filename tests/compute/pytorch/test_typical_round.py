"""The round on which a script's step is timed."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from greedw_p2p.compute.pytorch.tensors import torch
from greedw_p2p.compute.pytorch.training.replica import TorchReplica
from greedw_p2p.compute.pytorch.training.typical_round import typical_round


@pytest.mark.parametrize(
    ("lengths", "typical", "expected"),
    [([48, 20, 29, 22, 25], 0, 2), ([9] * 5, 0, 0), ([48, 20, 29, 22, 25], 23, 3), ([9], 9, 0)],
)
def test_timed_share_has_about_the_typical_size(lengths, typical, expected):
    def read_aside(number, positions):
        assert positions == range(6, 8)
        yield SimpleNamespace(content=({"tokens": torch.zeros(2, lengths[number])}, "text"))

    spec = SimpleNamespace(rounds=5, rounds_per_epoch=100, batch_range=lambda _: (0, 8))
    spec.typical_size = typical
    replica = Mock(TorchReplica, trainer=Mock(runner=Mock(read_aside=read_aside)))
    assert typical_round(spec, replica, 2, lambda: True) == expected
