"""Summaries of weights: their stored values and their tolerances."""

import math

import pytest

torch = pytest.importorskip("torch")

from greedw_p2p.compute.programs.host import ProgramHost
from greedw_p2p.compute.pytorch.summaries import checksum, projection, summarize
from greedw_p2p.errors import DataSetError
from greedw_p2p.loading.main_file import load
from greedw_p2p.loading.program_loader import ProgramLoader

from .rounds import examine_program

# ruff: noqa: E402

CAST_BASE = """
import torch
from torch import nn

def data():
    return [(torch.full((40,), n / 16), n % 2) for n in range(16)], [(torch.ones(40), 1)]

def model():
    net = nn.Sequential(nn.Linear(40, 40).requires_grad_(False), nn.Linear(40, 2))
    net[0].weight.mul_(1 + {change} * torch.randn(40, 40))
    net[0].to(torch.{dtype})
    return net

def loss(model, batch):
    hidden = model[0](batch[0].to(model[0].weight.dtype))
    return nn.functional.cross_entropy(model[1](hidden.float()), batch[1])
"""


def released_projection(tensors):
    total, squares = 0.0, 0.0
    for tensor in tensors:
        values = tensor.reshape(-1).double()
        if math.isfinite(own_squares := float(values.float().double().square().sum())):
            total += float(values[::2].sum() - values[1::2].sum())
            squares += own_squares
    return total / math.sqrt(squares) if squares else 0.0


def test_projection_has_the_value_that_releases_have_stored():
    torch.manual_seed(0)
    tensors = [
        torch.randn(600_001),
        torch.randn(35, 3).T.bfloat16(),
        torch.randint(256, (999,), dtype=torch.uint8),
        torch.rand(7) > 0.5,
        torch.tensor(3.0),
        torch.empty(0),
        torch.tensor([1.0, -math.inf]),
        torch.tensor([1e300], dtype=torch.float64),
    ]
    for group in (tensors, [], [torch.full((3,), -3e38)], *([one] for one in tensors)):
        assert projection(group) == pytest.approx(released_projection(group), abs=1e-9)


@pytest.mark.parametrize(
    "dtypes", [("float32", "bfloat16"), ("float32", "float16"), ("bfloat16", "float16")]
)
def test_cast_is_accepted_but_no_revision_that_differs_by_two_percent(dtypes):
    def summary(weights, dtype):
        positions = torch.arange(512)  # they dominate the norm
        return summarize([positions, *(one.to(getattr(torch, dtype)) for one in weights)])

    for seed in range(20):
        torch.manual_seed(seed)
        weights = [0.02 * torch.randn(64, 64), 1 + 0.1 * torch.randn(64), 1e-7 * torch.randn(64)]
        revision = [one * (1 + 0.02 * torch.randn_like(one)) for one in weights]
        expected = summary(weights, dtypes[0])

        assert summary(weights, dtypes[1]).is_cast_of(expected)
        assert not summary(revision, dtypes[1]).is_cast_of(expected)
        assert not expected.is_cast_of(expected), "equal dtypes get no wider tolerance"


@pytest.mark.parametrize("dtype", ["bool", "bfloat16", "float32", "int64", "complex64"])
def test_checksum_changes_with_a_permutation_or_one_element_but_not_with_the_strides(dtype):
    matrix = torch.eye(99).to(getattr(torch, dtype))
    changed = matrix.clone()
    changed[-1, -1] = 0
    others = matrix[[1, 0, *range(2, 99)]], changed, matrix[:0], matrix[0, 0], matrix[:1, 1]

    assert checksum(matrix.T) == checksum(matrix)
    assert len({checksum(one) for one in (matrix, *others)}) == 6


@pytest.mark.slow
def test_member_may_cast_frozen_weights_but_not_change_them(make_program):
    path = make_program(CAST_BASE.format(change=0, dtype="float32"))
    spec, warnings = examine_program(path, ProgramLoader(), batch=4)[0], []

    def open_job(change, *, ignores_checks=False):
        path.write_text(CAST_BASE.format(change=change, dtype="bfloat16"))
        load.cache_clear()
        load(spec.data_dir).ignores_checks = ignores_checks
        ProgramLoader(ProgramHost("cpu", warn=warnings.append)).open(spec)

    open_job(0)
    with pytest.raises(DataSetError, match="the frozen parameters"):
        open_job(0.02)
    assert warnings == []
    open_job(0.02, ignores_checks=True)
    assert "has other frozen parameters" in warnings[0]


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_repeated_summary_of_frozen_weights_shows_a_write_through_data(dtype):
    values = torch.randn(300, 300, generator=torch.Generator().manual_seed(0)).to(dtype)
    weight = torch.nn.Parameter(values.t(), requires_grad=False)
    first = summarize([weight])
    assert summarize([weight]) == first == summarize([weight.data])

    weight.data[0, 0] += 1

    assert first != summarize([weight]) == summarize([weight.data])
