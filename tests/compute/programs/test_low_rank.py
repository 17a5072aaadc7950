"""Low-rank compression with error feedback: its sums, its replicas, and failed attempts."""

import numpy as np
import pytest

from greedw_p2p.compute.programs.factor_layout import timed_rank
from greedw_p2p.compute.programs.flat_layout import ArrayLocation, FlatLayout, TrainedArray
from greedw_p2p.compute.programs.host import ProgramHost
from greedw_p2p.compute.snapshot import no_progress
from greedw_p2p.kernels.arrays import aligned_floats
from greedw_p2p.loading.program_loader import ProgramLoader
from tests.support.device_runs import run_on_device

from .rounds import Rounds, examine_program, no_step, snapshot_of

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from greedw_p2p.compute.pytorch.training.compressor import Compressor  # noqa: E402

SOURCE = """
import torch
from torch import nn

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.tokens, self.unused = nn.Embedding(200, 64), nn.Linear(64, 96)
        self.hidden, self.head = nn.Linear(64, 96), nn.Linear(96, 4)
        self.conv = nn.Conv1d(64, 64, 3)
    def forward(self, x):
        return self.head(self.hidden(self.conv(self.tokens(x).mT).mean(2)).tanh())

def model():
    return Net()

def data():
    tokens = torch.randint(20, (1001, 3))
    labels = (tokens[:, 0] + (torch.rand(1001) < 0.3)) % 4
    samples = list(zip(tokens, labels))
    return samples[:801], samples[801:]

def loss(model, batch):
    return nn.functional.cross_entropy(model(batch[0]), batch[1])
"""
HALVES = [(0, 1), (1, 1)]


@pytest.fixture(autouse=True)
def _one_thread():
    """Avoid thread barriers, which make small operations very slow on a busy host."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)


def open_rounds(path, rank=4, nodes=2, programs=None, **options):
    options = {"optimizer": "adam", "learning_rate": 0.003, "schedule": "cosine"} | options
    spec, _ = examine_program(path, programs, batch=32, micro_batch=16, **options)
    return Rounds(spec.with_mode(rank=rank), nodes, programs)


def compressor_of(rows, columns, rank):
    flat = FlatLayout.from_arrays((), [TrainedArray("weight", (rows, columns))])
    return Compressor(flat.trained, rank, "cpu")


def transmit(compressor, gradient, rank, samples=1):
    factors = torch.empty(sum(gradient.shape), rank)
    compressor.begin(samples)
    compressor.write(0, gradient.clone(), samples, factors)
    compressor.expand(means := [factors / samples])
    return means[0].view(gradient.shape)


@pytest.mark.parametrize("scale", [1e-12, 1.0, 1e12])
def test_the_whole_gradient_arrives_later_for_any_batch_sizes(scale):
    gradient = scale * torch.randn(48, 40, generator=torch.Generator().manual_seed(1))
    compressor = compressor_of(48, 40, 4)
    total = transmit(compressor, gradient, 4, samples=32)
    for step in range(60):
        total += transmit(compressor, torch.zeros(48, 40), 4, samples=1 + step % 3 * 16)
    assert (total - gradient).norm() < 0.02 * gradient.norm()


def test_matrices_that_take_turns_get_their_gradients_and_leave_the_originals():
    flat = FlatLayout.from_arrays((), [TrainedArray(name, (48, 40)) for name in "ab"])
    compressor, factors = Compressor(flat.trained, 4, "cpu"), torch.empty(88, 4)
    gradient, totals = torch.ones(48, 40), torch.zeros(2, 48 * 40)
    for number in [0, 1] * 5:
        means = [factors if one == number else None for one in (0, 1)]
        compressor.begin(1)
        compressor.write(number, gradient, 1.0, factors)
        compressor.expand(means)
        totals[number] += means[number]
    assert gradient.eq(1).all()
    assert (totals - 5).abs().max() < 0.2


def test_decompression_does_not_depend_on_the_order_or_the_precision_of_products(monkeypatch):
    generator = torch.Generator().manual_seed(2)
    rounds = [
        torch.randn(1100, 128, generator=generator)
        * (3 * torch.randn(1100, 1, generator=generator)).exp()
        for _ in range(3)
    ]

    def expanded():
        compressor = compressor_of(600, 500, 128)
        for factors in rounds:
            compressor.expand(means := [factors])
        return means[0]

    expected = expanded()
    monkeypatch.setattr(torch, "bmm", lambda a, b: a.flip(2) @ b.flip(1))
    monkeypatch.setattr(
        torch, "mm", lambda a, b, **_: a.bfloat16().float().flip(1) @ b.bfloat16().float().flip(0)
    )
    assert expected.abs().median() > 0
    assert torch.equal(expanded(), expected)


@pytest.mark.slow
def test_training_keeps_the_loss_with_far_fewer_bytes(make_program):
    path = make_program(SOURCE)
    plain, compressed = (
        open_rounds(path, 0, 1, epochs=9),
        open_rounds(path, reduction="int8", epochs=9),
    )
    before = compressed.arrays()
    for _ in range(plain.spec.rounds):  # each epoch ends with a batch of one sample
        plain.step()
        compressed.step(HALVES)
    nbytes = compressed.replica.layout.gradient.nbytes
    assert 25 * nbytes < plain.replica.layout.gradient.nbytes
    assert compressed.spec.gradient_bytes == pytest.approx(nbytes, rel=0.1)
    assert compressed.evaluate().mean_loss < 1.02 * plain.evaluate().mean_loss < 0.9
    assert len({replica.digest() for replica in compressed.replicas}) == 1
    after = compressed.arrays()
    assert np.array_equal(after["tokens.weight"][20:], before["tokens.weight"][20:])
    assert np.array_equal(after["unused.weight"], before["unused.weight"])
    assert not np.array_equal(after["tokens.weight"][:20], before["tokens.weight"][:20])


@pytest.fixture
def started(make_program):
    rounds = open_rounds(make_program(SOURCE))
    for _ in range(3):
        rounds.step(HALVES)
    return rounds


def test_a_joining_machine_continues_with_the_same_bases(started):
    first, joiner = started.replicas
    joiner.initialize()
    joiner.load(snapshot_of(first), no_progress)
    for _ in range(3):
        started.step(HALVES)
    assert joiner.digest() == first.digest()


def test_a_repeated_attempt_does_not_count_its_samples_twice(started):
    first, fresh = started.replicas
    fresh.load(snapshot_of(first), no_progress)
    with_residual = started.share(first, 96, 16)[0]
    assert not np.array_equal(started.share(first, 96, 16)[0], with_residual)
    started.share(fresh, 96, 16)
    result = with_residual / 32
    for replica in started.replicas:
        replica.apply(3, result)
    started.number += 1
    assert np.array_equal(*(started.share(replica, 128, 16)[0] for replica in started.replicas))


def test_a_share_that_takes_over_samples_equals_one_larger_share(make_program):
    rounds = open_rounds(make_program(SOURCE))
    whole, extended = rounds.replicas
    for number in range(4):
        expected = rounds.share(whole, 32 * number, 32)[0]
        first = rounds.share(extended, 32 * number, 16)[0]
        extended.begin_share(16, no_step, extends=True)
        second = aligned_floats(len(first))
        extended.compute(number, 32 * number + 16, 16, gradient=second, ready=id)
        if number:  # the first round only finds the bases
            assert np.linalg.norm(first + second - expected) < 1e-3 * np.linalg.norm(expected)
        for replica in rounds.replicas:
            replica.apply(number, expected / 32)
        rounds.number += 1


def test_single_node_mode_is_uncompressed(make_program):
    path = make_program(SOURCE)
    both = open_rounds(path, 0, 1), open_rounds(path, 4, 1)
    for rounds in both * 3:
        rounds.train()
    assert both[0].replica.digest() == both[1].replica.digest()


def train_with_a_device(path):
    from tests.support.strict_device import COPIES  # noqa: PLC0415

    rounds, other = (
        open_rounds(path, 4, 1, ProgramLoader(ProgramHost(device))) for device in ("auto", "cpu")
    )
    assert rounds.replica.trainer.state.device.type == "strict"
    rounds.replica.compression_pass()[0]()
    rounds.replicas += other.replicas
    for _ in range(3):
        rounds.replica.load(snapshot_of(other.replica), no_progress)
        COPIES.reset()
        rounds.step(HALVES)
        nbytes = rounds.replica.layout.gradient.nbytes
        assert max(COPIES.bytes_to_host, COPIES.bytes_to_device) < 1.2 * nbytes
        assert rounds.replica.digest() == other.replica.digest()


@pytest.mark.slow
def test_only_factors_leave_a_device_whose_replica_equals_the_cpus(make_program):
    run_on_device(train_with_a_device, make_program(SOURCE))


@pytest.mark.parametrize(
    ("shapes", "rank"),
    [([(768, 768), (16, 768)], 16), ([(16, 768)] * 24 + [(100, 768)], 6), ([(768,)], 16)],
)
def test_narrow_matrices_are_timed_at_a_rank_that_compresses_them(shapes, rank):
    assert timed_rank([ArrayLocation("w", shape, 0, 0, 0, object()) for shape in shapes]) == rank
