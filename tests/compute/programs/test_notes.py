"""The findings of a program's examination, and the notes that report them."""

import msgspec
import numpy as np
import pytest

from greedw_daemon.jobs.job_request import JobRequest
from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.description.kinds import PROGRAM
from greedw_p2p.description.mode import Reduction
from greedw_p2p.description.program_settings import LossKind, Precision
from greedw_p2p.errors import DaemonError
from greedw_p2p.ids import JobId
from greedw_p2p.loading.registry import open_data

from .conftest import MakeProgram
from .rounds import Rounds, notes_of, spec_of
from .sources import CNN, HEAD
from .tiny import TINY

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
torch.set_num_threads(1)

NET = (
    HEAD
    + """
import numpy as np
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

def model():
    net = nn.Sequential(nn.Linear(6, 8), nn.Dropout(0.4), nn.Linear(8, 2))
    nn.init.zeros_(net[2].weight)
    return net

def loss(model, batch):
    x, y = batch
"""
)


def attention_source(x: str) -> str:
    return f"F.scaled_dot_product_attention(*[{x}.view(-1, 1, 3, 2)] * 3, dropout_p=0.3).flatten(1)"


MASK = "(torch.rand(len(x), 2) < 0.15)"
INNER = attention_source("F.dropout(model[0](x)[:, :6])")


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("result", "kind"),
    [
        ("cross_entropy(model(x), y)", LossKind.MEAN),
        ("cross_entropy(model(x), y) + model[0].weight.square().sum()", LossKind.MEAN),
        ("cross_entropy(model(x + torch.randn_like(x) * torch.rand(len(x), 1)), y)", LossKind.MEAN),
        (f"cross_entropy(model({attention_source('x')}), y)", LossKind.MEAN),
        (
            f"cross_entropy(checkpoint(lambda: model({INNER}), use_reentrant=False), y)",
            LossKind.MEAN,
        ),
        ("cross_entropy(model(x * torch.randint(1, 9, (len(x), 1))), y)", LossKind.MEAN),
        ("-torch.distributions.Normal(model(x), 1).rsample().sigmoid().sum()", LossKind.SUM),
        ("cross_entropy(model(x), y, reduction='sum'), len(y)", LossKind.WEIGHTED),
        ("cross_entropy(model(x), y, reduction='sum'), y.sum().clamp(min=1)", LossKind.WEIGHTED),
        (f"((model(x) - 1).square() * {MASK}).sum()", LossKind.SUM),
        (f"((model(x) - 1).square() * (mask := {MASK})).sum(), mask.sum()", LossKind.WEIGHTED),
        (f"(model(x) - 1).square()[{MASK}].mean()", None),
        ("cross_entropy(model(x), y) + (torch.rand(()) < 0.3) * model(x).std()", None),
        ("cross_entropy(model(x), y, reduction='none').topk(6).values.mean()", None),
        ("(model(x) - 1).square().sum() * (model[2].weight + 1e-6).sqrt().sum()", LossKind.SUM),
        ("(model(x)[:, 0] - y).square().mean().sqrt()", None),
        ("cross_entropy(model(x), y) + 0.1 * model(x).softmax(1).mean(0).square().sum()", None),
        ("cross_entropy(model(x - x.mean(0)), y)", None),
        ("cross_entropy(model(x), y * 0, weight=torch.tensor([1.0, 50.0]))", None),
    ],
)
def test_loss_kind_is_detected_despite_dropout_noise_and_zero_weights(
    make_program: MakeProgram, result: str, kind: LossKind | None
) -> None:
    path = make_program(f"{NET}    return {result}")
    findings, notes = spec_of(path, micro_batch_size=16).program.findings, notes_of(path)
    assert (findings.loss if findings.is_splittable else None) is kind
    assert ("only one machine computes each round" in notes) == (kind is None)
    assert "not certain" not in notes


@pytest.mark.parametrize(
    ("lines", "is_split"),
    [
        ("if np.random.rand() < 1e-9: x = x + x.flip(0)", False),
        ("draw = torch.rand(()).item(); x = x + x.flip(0) if draw < 1e-9 else x", False),
        ("x = (lambda: x.flip(0) if np.random.binomial(1, 1e-9) else x)()", False),
        ("x = x + x.flip(0) if generator.random() < 1e-9 else x", False),
        ("if torch.rand(()) < 1e-9: print(x)", True),
        ("x = x * (torch.rand(len(x), 1) < 0.9)", True),
    ],
)
@pytest.mark.slow_variants
def test_branch_that_a_draw_decides_keeps_batches_whole_although_no_test_takes_it(
    make_program: MakeProgram, lines: str, is_split: bool
) -> None:
    start = "import random\ngenerator = random.Random(0)\n"
    path = make_program(f"{start}{NET}    {lines}\n    return cross_entropy(model(x), y)")
    assert spec_of(path).program.findings.is_splittable == is_split
    assert ("random number" in notes_of(path)) != is_split


@pytest.mark.parametrize(
    ("second", "kind", "message"),
    [
        ("(model(x).argmax(1) == y).sum().item()", LossKind.SUM, "only its first value is used"),
        ("((model(x).argmax(1) == y) & (x[:, 1] > 1)).sum()", LossKind.SUM, "only its first"),
        ("model(x).square().sum()", LossKind.SUM, "only its first value is used"),
        ("model(x).detach().softmax(1)[:, 0].sum()", LossKind.WEIGHTED, "If that is a metric"),
    ],
)
def test_model_dependent_second_value_is_never_used_as_weight_without_a_note(
    make_program: MakeProgram, second: str, kind: LossKind, message: str
) -> None:
    path = make_program(f"{NET}    return cross_entropy(model(x), y, reduction='sum'), {second}")
    assert spec_of(path).program.findings.loss is kind
    assert message in notes_of(path)


@pytest.mark.parametrize(
    "lines",
    [
        """other = torch.randint(2, y.shape)
    while (same := other == y).any(): other[same] = torch.randint(2, (int(same.sum()),))
    return cross_entropy(model(x), other)""",
        """if not (kept := x[:, 0] > 0.8).any(): return torch.tensor(0.0), 0
    return cross_entropy(model(x[kept]), y[kept], reduction='sum'), kept.sum()""",
        "batch.pop()\n    return torch.func.vmap(torch.func.jacrev(model[0]))(x).square().mean()",
    ],
    ids=["rejection sampling", "micro-batch without labels", "torch.func"],
)  # fmt: skip
def test_unusual_losses_train_without_a_failed_round(make_program: MakeProgram, lines: str) -> None:
    rounds = Rounds(spec_of(make_program(f"{NET}    {lines}")))
    for _ in range(3):
        rounds.step()
    assert np.isfinite(rounds.losses).all()


@pytest.mark.parametrize(
    ("reduction", "kind"), [("sum", LossKind.WEIGHTED), ("mean", LossKind.MEAN)]
)
def test_count_returned_with_unsplittable_loss_is_a_weight_only_for_a_sum(
    make_program: MakeProgram, reduction: str, kind: LossKind
) -> None:
    pairs = (
        f"cross_entropy(model[0](x)[:, :6] @ x.T, torch.arange(len(x)), reduction={reduction!r})"
    )
    path = make_program(f"{NET}    return {pairs}, len(x)")
    findings = spec_of(path).program.findings
    assert (findings.loss, findings.is_splittable) == (kind, False)
    assert ("only its first value is used" in notes_of(path)) == (kind is LossKind.MEAN)
    with pytest.raises(ProgramError, match="not clear whether that is"):
        notes_of(path, batch=4)


def test_unseedable_noise_is_noted_and_summed_loss_is_still_detected(
    make_program: MakeProgram,
) -> None:
    noise = "torch.tensor(np.random.randn(len(x), 6), dtype=torch.float32) / 9"
    path = make_program(f"{NET}    return cross_entropy(model(x + {noise}), y, reduction='sum')")
    assert spec_of(path).program.findings.loss is LossKind.SUM
    assert "cannot hold fixed, so each batch of 32 is one micro-batch" in notes_of(path)
    assert "it is not certain that micro-batches of 16" in notes_of(path, micro_batch=16)


def test_configured_micro_batch_is_used_even_if_it_changes_the_loss(
    make_program: MakeProgram,
) -> None:
    path = make_program(f"{NET}    return cross_entropy(model(x - x.mean(0)), y)")

    def job(**options):
        request = JobRequest.parse({"kind": PROGRAM, "program": "0" * 32, "batch": 32} | options)
        facts = open_data(PROGRAM, str(path), request.data_use())
        return request.spec(JobId("job-1"), facts), facts.description[0]

    assert job()[0].unit_samples == 32
    assert job(local_steps=1)[0].mode.micro_batch_size == 32
    spec, note = job(micro_batch=8)
    assert spec.unit_samples == 8
    assert "micro-batches of 8 train differently from batches of 32" in note
    with pytest.raises(DaemonError, match="--max-share cannot split it"):
        job(max_share=0.5)


def test_a_numpy_gradient_that_is_not_a_sum_over_samples_keeps_batches_whole(
    make_program: MakeProgram,
) -> None:
    centred = TINY.replace("(rows @", "((rows - rows.mean(0)) @")
    assert not spec_of(make_program(centred)).program.findings.is_splittable


PRETRAINED = """
class Body(nn.Sequential):
    @classmethod
    def from_pretrained(cls):
        return cls(nn.Linear(6, 2), nn.Dropout()).eval()
"""


@pytest.mark.parametrize(
    ("model", "is_training", "message"),
    [
        ("nn.Sequential(nn.Linear(6, 2), nn.Dropout()).eval()", True, "the model in evaluation"),
        ("nn.Sequential(Body.from_pretrained())", True, "it is trained in training mode"),
        (
            "nn.Sequential(Body.from_pretrained().requires_grad_(False), nn.Linear(2, 2))",
            False,
            "the submodule 0 in evaluation mode, which is kept",
        ),
    ],
)
def test_modes_of_pretrained_model_are_noted_and_restored_after_evaluation(
    make_program: MakeProgram, model: str, is_training: bool, message: str
) -> None:
    path = make_program(f"{HEAD}{PRETRAINED}\ndef model(): return {model}")
    assert message in notes_of(path)
    rounds = Rounds(spec_of(path))
    rounds.replica.evaluate(0, 4)
    parts = rounds.backend._dry_run.model.modules()
    assert [p.training for p in parts if isinstance(p, torch.nn.Dropout)] == [is_training]


@pytest.mark.parametrize(
    ("top", "line", "message"),
    [
        ("STEP = 0", "global STEP; STEP += 1", "changes the variable STEP"),
        ("SEEN = {'calls': 0}", "SEEN['calls'] += 1", "SEEN['calls']"),
        ("class Clock: step = 0", "Clock.step += 1", "changes the variable Clock.step"),
        (
            "import functools\nhead = functools.cache(lambda: nn.Linear(6, 6, bias=False))",
            "x = head()(x)",
            "gradient for a parameter of shape (6, 6)",
        ),
        ("GAIN = nn.Parameter(torch.ones(6))", "x = x * GAIN", "gradient for GAIN, which is not"),
        ("import os", "x = x * os.urandom(1)[0] + os.urandom(1)[0]", "gave another loss"),
    ],
)
def test_state_that_greedw_cannot_replicate_is_noted(
    make_program: MakeProgram, top: str, line: str, message: str
) -> None:
    source = f"{NET}    {line}\n    return model[0](x).square().mean()\n{top}"
    assert message in notes_of(make_program(source))


def test_an_ordinary_program_has_no_note(make_program: MakeProgram) -> None:
    assert notes_of(make_program(f"{NET}    return cross_entropy(model(x), y)")) == ""


def test_options_without_an_effect_are_refused_or_noted(make_program: MakeProgram) -> None:
    groups = "def param_groups(model): return [{'params': list(model), 'lr': 0.1}]"
    path = make_program(TINY + groups)
    assert "--lr has no effect" in notes_of(path, option_names=("lr", "weight-decay"))
    assert "--weight-decay" not in notes_of(path, option_names=("lr", "weight-decay"))
    with pytest.raises(ProgramError, match="--target-accuracy can never be reached"):
        notes_of(path, option_names=("target-accuracy",))
    with pytest.raises(ProgramError, match="--precision is PyTorch's autocast"):
        notes_of(path, precision=Precision.BFLOAT16)


@pytest.mark.parametrize("is_local", [False, True])
def test_int8_quantizes_no_statistics(make_program: MakeProgram, is_local: bool) -> None:
    source = HEAD + "def model(): return nn.Sequential(nn.BatchNorm1d(6), nn.Linear(6, 2))"
    path = make_program(
        source.replace("generator=draws)", "generator=draws) * 9 ** torch.arange(6)")
    )
    found = []
    for reduction in (Reduction.FLOAT32, Reduction.INT8):
        options = {"batch": 16, "reduction": reduction, "local_steps": 2 if is_local else None}
        request = JobRequest.parse({"kind": PROGRAM, "program": "0" * 32} | options)
        spec = request.spec(JobId("job-1"), open_data(PROGRAM, str(path), request.data_use()))
        rounds = Rounds(msgspec.structs.replace(spec, data_dir=str(path)))
        rounds.step()
        found.append(rounds.arrays()["0.running_var"])
    np.testing.assert_allclose(*found, rtol=1e-6)


def test_held_out_sample_with_a_non_finite_loss_is_named(
    make_program: MakeProgram,
) -> None:
    corrupted = """
clean = data
def data():
    train, held_out = clean()
    held_out[5][0][0] /= 0
    return train, held_out
"""
    rounds = Rounds(spec_of(make_program(CNN + corrupted)))
    metric_sums = rounds.replica.evaluate(0, 8)
    assert (metric_sums.samples, metric_sums.is_usable) == (8, False)
    assert metric_sums.fault == "see held-out sample 5"


def test_loss_that_uses_autograd_can_be_evaluated(make_program: MakeProgram) -> None:
    slope = "torch.autograd.grad(model[0](x.requires_grad_()).sum(), x, create_graph=True)[0]"
    rounds = Rounds(spec_of(make_program(f"{NET}    return {slope}.square().mean()")))
    assert rounds.replica.evaluate(0, 8).mean_loss > 0
