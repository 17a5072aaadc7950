"""The reduced vector of a model with bfloat16 parameters, compared with its float32 form."""

import math

import msgspec
import numpy as np
import pytest
from msgspec.structs import replace

from greedw_daemon.worker.messages import Computed
from greedw_p2p.compute.programs.bfloat16_layout import Bfloat16Layout
from greedw_p2p.compute.programs.host import ProgramHost
from greedw_p2p.compute.snapshot import no_progress
from greedw_p2p.description.mode import LocalSgd, Reduction
from greedw_p2p.description.program_settings import ProgramFindings
from greedw_p2p.description.round_traffic import sent_bytes
from greedw_p2p.loading.program_loader import ProgramLoader
from greedw_p2p.loading.registry import layout_of
from greedw_p2p.record import pack, unpack
from greedw_p2p.reduction.layout import ElementKind
from greedw_p2p.reduction.sparse_chunks import encode_sparse
from tests.daemon.worker.conftest import InProcessJob, only, share
from tests.support.bfloat16_blocks import rounded
from tests.support.device_runs import run_on_device

from .rounds import Rounds, examine_program, snapshot_of

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
pytestmark = pytest.mark.slow

SOURCE = """
import os
import torch
from torch import nn

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        dtype = getattr(torch, os.environ.get("PYTEST_DTYPE", "bfloat16"))
        self.b_tokens = nn.Embedding(4000, 64).to(dtype)
        self.norm = nn.BatchNorm1d(64)
        self.b_hidden = nn.Linear(64, 1100).to(dtype)
        self.b_unused = nn.Linear(8, 8).to(dtype)
        self.head = nn.Linear(1100, 4).half()
    def forward(self, x):
        x = self.norm(self.b_tokens(x).mean(1).float())
        return self.head(self.b_hidden(x.to(self.b_hidden.weight.dtype)).tanh().half()).float()

def model():
    return Net()

def data():
    tokens = torch.randint(4000, (240, 3))
    return list(zip(tokens, tokens[:, 0] % 4)), []

def loss(model, batch):
    weights = 1 + batch[1] / 7
    losses = nn.functional.cross_entropy(model(batch[0]), batch[1], reduction="none")
    return (weights * losses).sum(), weights.sum()
"""
HALVES = [(0, 1), (1, 1)]


@pytest.fixture(autouse=True)
def _one_thread():
    """Avoid thread barriers, which make small operations very slow on a busy host."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)


def job_of(path):
    return examine_program(path, batch=24, micro_batch=12, learning_rate=0.01)[0]


@pytest.fixture
def spec(make_program):
    return job_of(make_program(SOURCE))


def of_version_0_6(spec):
    """Return the spec with the findings that version 0.6 has stored."""
    count = ProgramFindings.__struct_fields__.index("bfloat16_gradients")
    fields = msgspec.msgpack.decode(pack(spec.program.findings))[:count]
    findings = unpack(msgspec.msgpack.encode(fields), ProgramFindings)
    return spec.with_task(program=replace(spec.program, findings=findings))


def floats_of(rounds, vector):
    flat = rounds.flat
    layout = Bfloat16Layout(flat, rounds.spec.bfloat16_gradients.float32_arrays)
    values = np.full(flat.elements, np.nan, np.float32)
    for bucket in range(len(flat.buckets)):
        layout.unpack(bucket, vector, values[flat.slice_of(bucket)])
    return values


def test_only_the_gradients_of_bfloat16_parameters_are_rounded(spec):
    rounds, old = Rounds(spec), Rounds(of_version_0_6(spec))
    assert old.replica.layout.gradient.kind is ElementKind.FLOAT32
    assert len(rounds.flat.buckets) > 2
    expected = old.mean(HALVES)
    assert expected[: rounds.flat.buffer_elements].any()
    shares = [rounded(old.share(old.replica, start, 12)[0]) for start in (0, 12)]
    mean = rounded(rounded(sum(shares)) / np.float32(24))  # ``Rounds`` divides in a second pass
    for at in rounds.flat.trained:
        if at.name.startswith("b_"):
            expected[at.start : at.stop] = mean[at.start : at.stop]

    result = rounds.mean(HALVES)
    np.testing.assert_array_equal(floats_of(rounds, result), expected)
    rounds.replica.apply(0, result)
    old.replica.apply(0, expected)
    assert rounds.replica.digest() == old.replica.digest()


def test_spec_has_the_size_of_the_vector_and_of_its_sparse_chunks(spec):
    result = Rounds(spec).mean(HALVES)
    assert spec.gradient_bytes == layout_of(spec).gradient.nbytes == result.nbytes
    assert spec.sizes.plain_bytes == spec.payload_bytes > 1.89 * result.nbytes
    sparse = encode_sparse(result.view(np.uint8).data)
    assert sent_bytes(spec) == pytest.approx(len(sparse), rel=0.1)
    assert len(sparse) < result.nbytes / 3


def test_empty_share_is_all_zeros_and_does_not_change_the_result(spec):
    rounds = Rounds(spec)
    assert not rounds.share(rounds.replica, 0, 0)[0].view(np.uint8).any()
    means = [floats_of(rounds, rounds.mean(split)) for split in (HALVES, [(0, 0), *HALVES])]
    np.testing.assert_array_equal(*means)


class _StatelessJob(InProcessJob):
    def state(self):
        """Read no state, because a PyTorch optimizer has no flat vectors before its first step."""


def test_extended_share_is_the_sum_of_its_parts_and_is_checked_for_nan(spec):
    expected, job = Rounds(spec).sum(HALVES), _StatelessJob(spec)
    first, second = share((0, 12), round_number=0), share((12, 12), round_number=0, extends=True)
    job.send(first)
    (finite,) = only(job.send(second), Computed)
    found = job.memory.own_sum.copy()
    job.send(first)
    job.memory.own_sum[len(found) // 32 * 16 + 1] = np.nan
    (broken,) = only(job.send(second), Computed)
    job.close()
    assert found.tobytes() == expected.tobytes()
    assert math.isfinite(finite.metric_sums.loss_sum)
    assert math.isnan(broken.metric_sums.loss_sum)


@pytest.mark.parametrize(
    "mode",
    [
        {"reduction": Reduction.INT8},
        {"reduction": Reduction.EXACT},
        {"rank": 4},
        {"local": LocalSgd(2, 2)},
    ],
    ids=["int8", "exact", "low rank", "local SGD"],
)
def test_other_modes_keep_their_vectors(spec, mode):
    new, old = (Rounds(one.with_mode(**mode), 2) for one in (spec, of_version_0_6(spec)))
    assert new.spec.gradient_bytes == old.spec.gradient_bytes
    assert new.mean(HALVES).tobytes() == old.mean(HALVES).tobytes()


def test_member_with_other_dtypes_uses_the_layout_of_the_job(spec, monkeypatch):
    rounds = Rounds(spec)
    monkeypatch.setenv("PYTEST_DTYPE", "float32")
    other = Rounds(spec)
    assert not any(array.is_bfloat16 for array in other.backend.trained)
    assert other.replica.layout == rounds.replica.layout
    other.replica.load(snapshot_of(rounds.replica), no_progress)
    rounds.replicas += other.replicas
    rounds.step(HALVES)
    assert rounds.replica.digest() == other.replica.digest()


def test_model_with_few_bfloat16_parameters_sends_float32(make_program):
    source = SOURCE.replace("(4000, 64).to(dtype)", "(4000, 64)")
    assert job_of(make_program(source)).bfloat16_gradients is None


def compare_device_with_cpu(path):
    both = [Rounds(job_of(path), 1, ProgramLoader(ProgramHost(one))) for one in ("auto", "cpu")]
    assert both[0].replica.trainer.state.device.type == "strict"
    both[0].replica.load(snapshot_of(both[1].replica), no_progress)
    results = [rounds.mean(HALVES) for rounds in both]
    found, expected = map(floats_of, both, results)
    assert np.linalg.norm(found - expected) < 1e-6
    for rounds in both:
        rounds.replica.apply(0, results[0])
    assert both[0].replica.digest() == both[1].replica.digest()


def test_device_sends_and_applies_the_same_vector_as_the_cpu(make_program):
    run_on_device(compare_device_with_cpu, make_program(SOURCE))
