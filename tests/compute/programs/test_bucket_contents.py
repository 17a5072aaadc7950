"""A share's buckets and the state's hash, which must keep their bits between versions."""

import numpy as np
import pytest
import xxhash

from greedw_p2p.kernels.arrays import aligned_floats

from .rounds import Rounds, no_step, spec_of

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

SOURCE = """
import torch
from torch import nn

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.wide, self.unused = nn.Linear(301, 300), nn.Linear(3, 5)
        self.transposed = nn.Parameter(torch.randn(301, 300).T / 20)
        self.scalar = nn.Parameter(torch.tensor(0.5))
        self.precise = nn.Parameter(torch.ones(301, dtype=torch.float64))
    def forward(self, x):
        return self.wide(x) @ self.transposed * self.scalar * self.precise.float()

def model():
    return Net()

def data():
    return list(torch.randn(64, 301)), []

def loss(model, batch):
    return model(batch).square().mean()

def optimizer(model, steps):
    return torch.optim.SGD(model.parameters(), 0.1)
"""


@pytest.fixture
def rounds(make_program):
    return Rounds(spec_of(make_program(SOURCE)))


def test_a_share_overwrites_its_whole_vector(rounds):
    flat, vector = rounds.flat, aligned_floats(rounds.flat.elements)
    assert len(flat.buckets) > 1
    for samples in (8, 4):
        vector[:] = np.nan
        rounds.replica.begin_share(samples, no_step, extends=False)
        rounds.replica.compute(0, 0, samples, gradient=vector, ready=lambda _: None)
        assert np.isfinite(vector).all()
        for at in (at for at in flat.trained if not at.name.startswith("unused")):
            assert vector[at.start : at.stop].any()
            assert vector[at.stop] == samples
            vector[at.start : at.stop + 1] = 0
        assert not vector.any()


def test_the_fingerprint_follows_every_kind_of_parameter(rounds):
    state, seen = rounds.backend.state, set()
    for _ in range(3):
        parts = []
        for _, values in state.segments():
            bits = values.numpy().view(np.int32)
            if len(bits) >= 8192:
                table, bits = np.split(bits, [len(bits) // 1024 * 1024])
                parts += (table.reshape(-1, 1024).sum(axis, np.int32) for axis in (0, 1))
            parts.append(bits)
        assert state.fingerprint() == xxhash.xxh3_128_digest(np.concatenate(parts))
        seen.add(state.fingerprint())
        rounds.step()
    assert len(seen) == 3
