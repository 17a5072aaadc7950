"""Supported PyTorch features give the same results as in plain PyTorch."""

from typing import Any

import numpy as np
import pytest

from greedw_p2p.compute.programs.reading import MicroBatch
from greedw_p2p.compute.programs.seeding import seed_global_generators, seed_of
from greedw_p2p.description.mode import Reduction
from greedw_p2p.description.optimizer_settings import OptimizerKind, OptimizerSettings
from greedw_p2p.description.program_settings import Precision, ProgramSettings
from greedw_p2p.loading.main_file import load
from greedw_p2p.reduction.content import state_digest

from .conftest import MakeProgram, unload_program
from .rounds import Rounds, no_step, spec_of
from .sources import CNN, HEAD

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
torch.set_num_threads(1)


def plain_step(path: Any, spec: Any, number: int, module: Any, optimizer: Any) -> None:
    """Compute a round's gradients and buffers in plain PyTorch, on the same micro-batches."""
    program, rounds = load(str(path)), Rounds(spec)
    start, stop = spec.batch_range(number)
    before = {name: buffer.clone() for name, buffer in module.named_buffers()}
    changes = {name: torch.zeros_like(buffer) for name, buffer in before.items()}
    optimizer.zero_grad()
    for first in range(start, stop, spec.unit_samples):
        end = min(first + spec.unit_samples, stop)
        part = (end - first) / (stop - start)
        batch = rounds.runner._read(MicroBatch(0, first, end))
        torch.manual_seed(seed_of(spec.seed, number, first))
        for name, buffer in module.named_buffers():
            buffer.copy_(before[name])
        (program.loss(module, batch) * part).backward()
        for name, buffer in module.named_buffers():
            if buffer.is_floating_point():
                changes[name] += (buffer - before[name]) * part
    for name, buffer in module.named_buffers():
        buffer.copy_(
            before[name] + changes[name] if buffer.is_floating_point() else before[name] + 1
        )


def initial_module(path: Any, spec: Any) -> Any:
    return load(str(path)).model(spec.seed).train()


def assert_close(rounds: Rounds, module: Any, tolerance: float = 1e-6) -> None:
    found = rounds.arrays()
    assert set(found) == set(module.state_dict())
    for name, tensor in module.state_dict().items():
        np.testing.assert_allclose(found[name], tensor.numpy(), rtol=tolerance, atol=tolerance)


def test_rounds_match_pytorch_with_batch_norm_dropout_and_augmentation(
    make_program: MakeProgram,
) -> None:
    path = make_program(CNN)
    spec = spec_of(path)
    rounds, module = Rounds(spec), initial_module(path, spec)
    optimizer = torch.optim.SGD(module.parameters(), spec.rule.learning_rate, spec.rule.momentum)
    for number in range(2):
        plain_step(path, spec, number, module, optimizer)
        optimizer.step()
        rounds.step()
    assert_close(rounds, module)
    assert rounds.arrays()["1.num_batches_tracked"] == 2


def test_exact_sums_are_the_same_however_the_samples_are_split(make_program: MakeProgram) -> None:
    spec = spec_of(make_program(CNN), reduction=Reduction.EXACT)
    digests = set()
    for nodes, split in ((1, None), (3, [(2, 2), (0, 1), (1, 1)]), (2, [(3, 1), (0, 3)])):
        rounds = Rounds(spec, nodes)
        for _ in range(4):  # the third round ends an epoch and has two samples
            rounds.step(split)
        digests.add((state_digest(rounds.state.data), tuple(rounds.losses)))
    assert len(digests) == 1
    assert rounds.losses[-1] < rounds.losses[0]


def test_random_draws_depend_on_sample_position_not_on_the_node(
    make_program: MakeProgram,
) -> None:
    spec = spec_of(
        make_program(CNN), reduction="float32"
    )  # a string, as users of the Python API pass it
    fresh, busy = Rounds(spec), Rounds(spec)
    busy.sum([(0, 2), (2, 1)])
    torch.rand(3)
    assert np.array_equal(fresh.sum([(3, 1)]), busy.sum([(3, 1)]))


def test_seeding_draws_as_torch_manual_seed_does() -> None:
    seed_global_generators(5)
    one = torch.rand(3)
    torch.manual_seed(5)
    assert torch.equal(one, torch.rand(3))


def test_held_out_loss_and_accuracy_match_pytorch_for_any_split(
    make_program: MakeProgram,
) -> None:
    path = make_program(CNN)
    rounds = Rounds(spec_of(path))
    rounds.step()
    whole = rounds.replica.evaluate(0, 8)
    parts = [rounds.replica.evaluate(first, 4) for first in (4, 0)]
    assert whole.correct == sum(part.correct for part in parts)
    assert whole.loss_sum == pytest.approx(sum(part.loss_sum for part in parts))
    module, program = load(str(path)).model(1), load(str(path))
    arrays = {name: torch.from_numpy(array) for name, array in rounds.arrays().items()}
    module.load_state_dict(arrays)
    module.eval()
    batch = torch.utils.data.default_collate(list(program.held_out))
    with torch.no_grad():
        loss, right = program.loss(module, batch), program.correct(module, batch)
    assert int(right.sum()) == whole.correct
    assert float(loss) * 8 == pytest.approx(whole.loss_sum, rel=1e-5)


TIED = (
    HEAD
    + """
class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.last = nn.Linear(6, 6), nn.Linear(6, 6)
        self.last.weight = self.first.weight
        self.never = nn.Linear(3, 3)
        self.still = nn.Linear(6, 2)
        self.still.requires_grad_(False)
        self.register_buffer("mask", torch.ones(6))
        self.register_buffer("cache", torch.zeros(1), persistent=False)

    def forward(self, rows):
        self.cache = rows.mean()
        return self.still(self.last(self.first(rows).relu() * self.mask))

def model():
    return Net()
"""
)


def test_tied_frozen_and_unused_parameters_need_no_flag(make_program: MakeProgram) -> None:
    decaying = OptimizerSettings(OptimizerKind.ADAMW, weight_decay=0.1)
    rounds = Rounds(spec_of(make_program(TIED), optimizer=decaying))
    before = rounds.arrays()
    names = {place.name for place in rounds.flat.locations if place.settings is not None}
    assert names == {"first.weight", "first.bias", "last.bias", "never.weight", "never.bias"}
    assert "never" in " ".join(rounds.backend.notes)
    rounds.step()
    after = rounds.arrays()
    assert np.array_equal(after["never.weight"], before["never.weight"]), (
        "PyTorch does not decay an unused parameter either"
    )
    assert np.array_equal(after["first.weight"], after["last.weight"])
    assert not np.array_equal(after["first.weight"], before["first.weight"])
    assert "still.weight" not in {place.name for place in rounds.flat.locations}
    assert np.array_equal(after["still.weight"], before["still.weight"])


def test_state_padding_is_zero(make_program: MakeProgram) -> None:
    rounds = Rounds(spec_of(make_program(CNN), optimizer=OptimizerSettings(OptimizerKind.ADAM)))
    rounds.step()
    rest = rounds.state.view(np.float32).reshape(3, -1).copy()
    for place in rounds.flat.locations:
        is_trained = place.settings is not None
        rest[: 3 if is_trained else 1, place.start : place.stop] = 0
        rest[1, place.stop] -= is_trained  # the array's step count
    assert not rest.any()
    assert len(rounds.flat.locations) == 3 + 6


TOKENS = (
    HEAD
    + """
def loss(model, batch):
    each = cross_entropy(model(batch[0]), batch[1], reduction="none")
    weights = 1.0 + 1000 * batch[1]
    return (each * weights).sum(), weights.sum()

def model():
    return nn.Linear(6, 2)
"""
)


@pytest.mark.parametrize("reduction", Reduction)
@pytest.mark.parametrize("clip", [0.0, 0.01])
def test_weighted_loss_is_averaged_over_the_whole_round(
    make_program: MakeProgram, reduction: Reduction, clip: float
) -> None:
    path = make_program(TOKENS)
    spec = spec_of(
        path, reduction=reduction, optimizer=OptimizerSettings(clip_norm=clip), momentum=0.0
    )
    rounds, module = Rounds(spec), initial_module(path, spec)
    rounds.step([(0, 1), (1, 3)])
    batch = rounds.runner._read(MicroBatch(0, 0, 16))
    total, weight = load(str(path)).loss(module, batch)
    (total / weight).backward()
    if clip:
        torch.nn.utils.clip_grad_norm_(module.parameters(), clip)
    torch.optim.SGD(module.parameters(), spec.rule.learning_rate).step()
    found, tolerance = rounds.arrays(), 1e-3 if reduction is Reduction.INT8 else 1e-6
    for name, parameter in module.named_parameters():
        np.testing.assert_allclose(found[name], parameter.detach(), rtol=1e-5, atol=tolerance)


GROUPS = (
    HEAD
    + """
def model():
    return nn.Sequential(nn.Linear(6, 8), nn.LayerNorm(8), nn.ReLU(), nn.Linear(8, 2))

def param_groups(model):
    small = [p for p in model.parameters() if p.ndim < 2]
    return [{"params": small, "weight_decay": 0}, {"params": model[0].weight, "lr": 0.001},
            {"params": [model[3].weight]}]
"""
)


def test_parameter_groups_set_learning_rate_and_weight_decay_as_in_pytorch(
    make_program: MakeProgram,
) -> None:
    path = make_program(GROUPS)
    settings = OptimizerSettings(OptimizerKind.ADAMW, weight_decay=0.3)
    spec = spec_of(path, learning_rate=0.01, optimizer=settings)
    rounds, module = Rounds(spec), initial_module(path, spec)
    groups = load(str(path)).param_groups(module)
    optimizer = torch.optim.AdamW(groups, lr=0.01, weight_decay=0.3)
    for number in range(2):
        plain_step(path, spec, number, module, optimizer)
        optimizer.step()
        rounds.step()
    assert_close(rounds, module, 1e-5)


def gradient_of(rounds: Rounds) -> Any:
    """Return the next round's summed gradient without buffers and metadata."""
    flat = rounds.flat
    views = zip(flat.locations, flat.views(rounds.sum()), strict=True)
    return np.concatenate([view.ravel() for place, view in views if place.settings is not None])


@pytest.mark.parametrize(
    ("precision", "tolerance"), [(Precision.BFLOAT16, 0.05), (Precision.FLOAT16, 0.005)]
)
def test_half_precision_gradient_is_close_to_the_float32_gradient(
    make_program: MakeProgram, precision: Precision, tolerance: float
) -> None:
    path = make_program(GROUPS)
    half = ProgramSettings(precision=precision)
    coarse, fine = Rounds(spec_of(path, program=half)), Rounds(spec_of(path))
    one, other = gradient_of(coarse), gradient_of(fine)
    assert not np.array_equal(one, other)
    np.testing.assert_allclose(one, other, atol=tolerance * np.abs(other).max())


@pytest.mark.parametrize("factor", ["1e-6", "1e4"], ids=["tiny", "huge"])
def test_gradients_outside_float16_range_are_correct_and_no_round_is_skipped(
    make_program: MakeProgram, factor: str
) -> None:
    source = (
        CNN
        + f"\nplainly = loss\ndef loss(model, batch):\n    return {factor} * plainly(model, batch)"
    )
    path = make_program(source.replace("nn.Dropout(0.3), ", ""))
    half = ProgramSettings(precision=Precision.FLOAT16)
    coarse, fine = Rounds(spec_of(path, program=half)), Rounds(spec_of(path))
    for number in range(3):
        coarse.number = fine.number = number
        one, other = gradient_of(coarse), gradient_of(fine)
        np.testing.assert_allclose(one, other, atol=0.01 * np.abs(other).max())
    assert not coarse.metric_sums.fault


def test_non_finite_loss_in_float16_gives_a_non_finite_sum(
    make_program: MakeProgram,
) -> None:
    source = (
        GROUPS + "\nplainly = loss\ndef loss(model, batch):\n    return plainly(model, batch) / 0"
    )
    half = ProgramSettings(precision=Precision.FLOAT16)
    rounds = Rounds(spec_of(make_program(source), program=half))
    assert not np.isfinite(rounds.sum()).all()


def test_program_can_define_its_own_collate_function(make_program: MakeProgram) -> None:
    source = (
        GROUPS
        + """
def collate(samples):
    assert isinstance(samples, list)
    rows, labels = zip(*samples)
    return {"rows": torch.stack(rows), "labels": torch.tensor(labels)}

def loss(model, batch):
    return cross_entropy(model(batch["rows"]), batch["labels"])
"""
    )
    same = Rounds(spec_of(make_program(GROUPS))).sum()
    unload_program()
    assert np.array_equal(Rounds(spec_of(make_program(source))).sum(), same)


def test_lazy_modules_infer_their_shapes(make_program: MakeProgram) -> None:
    source = (
        HEAD
        + "def model():\n    return nn.Sequential(nn.LazyLinear(4), nn.ReLU(), nn.LazyLinear(2))"
    )
    rounds = Rounds(spec_of(make_program(source)))
    assert rounds.arrays()["0.weight"].shape == (4, 6)


def test_reentrant_checkpointing_gives_complete_gradients(make_program: MakeProgram) -> None:
    source = (
        HEAD
        + """
from torch.utils.checkpoint import checkpoint

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.twice, self.last = nn.Linear(6, 6), nn.Linear(6, 2)

    def forward(self, rows):
        rows = rows.requires_grad_()
        for _ in range(2):
            again = dict(use_reentrant=IN_PARTS)
            rows = checkpoint(self.twice, rows, **again) if self.training else self.twice(rows)
        return self.last(rows)

def model():
    return Net()
"""
    )
    sums = []
    for in_parts in (False, True):
        path = make_program(source.replace("IN_PARTS", str(in_parts)))
        sums.append(Rounds(spec_of(path)).sum())
        unload_program()
    np.testing.assert_allclose(*sums, rtol=1e-5, atol=1e-6)


def test_torchscript_model_has_the_same_gradient_as_the_eager_model(
    make_program: MakeProgram,
) -> None:
    plain = HEAD + "import warnings\ndef model():\n    return nn.Sequential(nn.Linear(6, 2))"
    script = "with warnings.catch_warnings(action='ignore'):\n"
    script += "        return torch.jit._script.script("  # public only before PyTorch 2.16
    scripted = plain.replace("return nn.Seq", script + "nn.Seq") + ")"
    sums: list[Any] = []
    for source in (plain, scripted):
        sums.append(Rounds(spec_of(make_program(source))).sum())
        unload_program()
    np.testing.assert_allclose(*sums, rtol=1e-5, atol=1e-6)


def test_unchanged_buffer_elements_stay_bit_identical(make_program: MakeProgram) -> None:
    source = (
        HEAD
        + """
class Net(nn.Linear):
    def __init__(self):
        super().__init__(6, 2)
        self.register_buffer("seen", torch.full((3,), 0.1))

    def forward(self, rows):
        if self.training:
            self.seen = self.seen + torch.tensor([0.0, 0.1, 1.0]) * len(rows)
        return super().forward(rows)

def model():
    return Net()
"""
    )
    rounds = Rounds(spec_of(make_program(source), reduction=Reduction.FLOAT32))
    for _ in range(3):
        rounds.step([(1, 3), (0, 1)])
    constant, slow, fast = rounds.arrays()["seen"]
    assert constant == np.float32(0.1)
    # A buffer changes by the sample-weighted mean of the micro-batches' changes. A micro-batch has
    # four samples, or two at the end of an epoch.
    assert (slow, fast) == pytest.approx((0.1 + 0.4 + 0.4 + 0.2, 0.1 + 4 + 4 + 2))


class CanceledError(Exception):
    pass


@pytest.mark.parametrize("buckets_before", [0, 1])
def test_canceling_a_round_works_even_if_the_program_catches_every_exception(
    make_program: MakeProgram, buckets_before: int
) -> None:
    source = (
        CNN
        + """
def loss(model, batch):
    try:
        return cross_entropy(model(batch[0]), batch[1])
    except BaseException:
        return (model[0].weight ** 2).sum()
"""
    )
    rounds = Rounds(spec_of(make_program(source)))
    expected, finished = rounds.sum(), list[int]()

    def ready(bucket: int) -> None:
        if len(finished) == buckets_before:
            raise CanceledError
        finished.append(bucket)

    rounds.replica.begin_share(16, no_step, extends=False)
    with pytest.raises(CanceledError):
        rounds.replica.compute(0, 0, 16, gradient=np.zeros_like(expected), ready=ready)
    assert np.array_equal(rounds.sum(), expected)
    assert not rounds.metric_sums.fault
