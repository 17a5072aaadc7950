"""The operations of a loss prove that its samples are independent, whatever their values are."""

import math
import random
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from greedw_p2p.compute.programs.generators import ProgramGenerators
from greedw_p2p.compute.programs.observations import LossStructure, TracedBatch
from greedw_p2p.description.program_settings import LossKind

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from greedw_p2p.compute.pytorch.model.loss_trace import traced_loss
from greedw_p2p.compute.pytorch.tensors import torch

nn, functional, rnn = torch.nn, torch.nn.functional, torch.nn.utils.rnn
PROGRAM = SimpleNamespace(directory=Path(__file__).parent, generators=ProgramGenerators())


def obstacle_of(compute, batch, kind=LossKind.MEAN):
    structure = LossStructure()
    structure.samples = 4
    traced_loss(PROGRAM, compute, TracedBatch(batch, structure))
    return structure.obstacle(kind)


def obstacle_of_scores(loss, *, is_kept=True, kind=LossKind.MEAN):
    def compute(batch):
        inputs, labels, mask = batch
        assert labels.max() < 3
        return loss(inputs @ torch.ones(2, 3, requires_grad=True), labels, mask)

    batch = torch.rand(4, 2), torch.tensor([0, 1, 2, 1]), torch.full((4,), is_kept)
    return obstacle_of(compute, batch, kind)


def written(target, index, values):
    target[index] = values
    return target


def counts_in_one_tensor(x, _, mask):
    terms = torch.zeros(2)
    terms[0] = (x[:, 0] * mask).sum() / mask.sum()
    terms[1] = x.mean()
    return terms.sum()


def centered_through_a_view(x, *_):
    x[:, 0].sub_(x[:, 0].mean())
    return x.mean()


def clip_rarely(gradient):
    if gradient.norm() > 99:
        return gradient / gradient.norm()
    return None


def observe(gradients, gradient):
    gradients.append(gradient)


def sometimes_mixed(x, draw):
    return x + x.flip(0) if draw < 0 else x


def returning_a_tested_count(x, _, mask):
    count = mask.sum()
    return x.mean() + (x[mask].mean() if count > 0 else 0), {"count": count}


def scaled_by_a_further_result(x, *_):
    def both():
        return x.mean(), x.mean().item()

    loss, size = both()
    return loss / max(size, 99)


@pytest.mark.parametrize("is_kept", [True, False])
@pytest.mark.parametrize(
    "loss",
    [
        # Counts.
        lambda x, _, mask: x[mask].mean(),
        lambda x, _, mask: x[:, 0].masked_select(mask).square().mean(),
        lambda x, _, mask: x[torch.where(mask)].mean(0).sum(),
        lambda x, _, mask: x[mask].sum() / max(len(x[mask]), 1),
        lambda x, _, mask: x[mask].sum() / torch.ones_like(x[mask]).sum(),
        lambda x, _, mask: (x[:, 0] * mask).sum() / mask.sum().clamp(min=1),
        lambda x, _, mask: (x[:, 0] * mask).sum() / max(mask.sum().item(), 1),
        lambda x, _, mask: (x[:, 0] * mask).mean() / mask.float().mean(),
        lambda x, _, mask: (x[:, 0] * mask).sum() / mask.sum() * (mask | mask).sum(),
        lambda x, _, mask: x.sum() / written(torch.ones(4), mask, 6).sum(),
        lambda x, _, mask: x[:, 0].where(mask, torch.nan).nanmean(),
        lambda x, y, mask: functional.mse_loss(x[mask, 0], y[mask].float()),
        lambda x, _, mask: functional.kl_div(x[mask], x[mask].exp(), reduction="batchmean"),
        lambda x, y, mask: functional.cross_entropy(x, y.masked_fill(~mask, -100)),
        lambda x, y, mask: functional.cross_entropy(x, y * mask - 100 * ~mask),
        lambda x, y, _: functional.cross_entropy(x, y, ignore_index=255),
        lambda x, y, _: functional.cross_entropy(x, y, torch.tensor([1.0, 1, 2])),
        lambda x, _, mask: (x[:, 0] * mask).sum() / (1 + sum(mask.float())),
        counts_in_one_tensor,
        # A reduced value that meets rows or another reduced value.
        lambda x, y, mask: (functional.cross_entropy(x, y) * (1 + mask)).mean(),
        lambda x, _, mask: x.mean() * (1.0 + mask).mean(),
        lambda x, _, mask: (x.mean() + x[:, 0] * mask).mean(),
        lambda x, _, mask: (x.mean(0) @ (x * mask[:, None]).T).mean(),
        lambda x, _, mask: x.mean() * (1 + mask.any()),
        lambda x, y, _: (x[:, 0] * y).mean() / y.float().std(),
        lambda x, _, mask: (x.sum() / mask[:, None].expand(4, 8).sum(0).clamp(min=1)).mean(),
        lambda x, _, mask: (x[:, 0] * mask.float().softmax(0)).sum(),
        lambda x, _, mask: (x[:, 0] * mask.cumsum(0)).mean(),
        centered_through_a_view,
        # Functions of a sum.
        lambda x, y, _: functional.cross_entropy(x, y).clamp(max=99),
        lambda x, *_: x.mean() + (x.mean() - 99).relu(),
        lambda x, *_: torch.where(x.mean() < 99, x.mean(), 0),
        lambda x, *_: x.mean().abs(),
        # Other samples' rows.
        lambda x, *_: (x * x[torch.randperm(4)]).mean(),
        lambda x, *_: (x * x[torch.rand(4).argsort()]).mean(),
        lambda x, *_: (x * x[np.arange(4)]).mean(),
        lambda x, *_: (x * x.index_select(0, torch.randint(4, (4,)))).mean(),
        lambda x, _, mask: (x * x[(torch.arange(4) + ~mask) % 4]).mean(),
        lambda x, _, mask: (x + mask[:, None] * x.roll(1, 0)).mean(),
        lambda x, _, mask: (x[:, 0] * mask.flip(0)).mean(),
        lambda x, _, mask: (x[:, 0] * torch.cat([mask[1:], mask[:1]])).mean(),
        lambda x, _, mask: (x[:, 0] * mask.sort().values).mean(),
        lambda x, _, mask: (x[:, :1] * (1 + mask)).mean(),
        lambda x, _, mask: (mask * (x @ x.T)).mean(),
        lambda x, y, _: torch.zeros(9, 3).index_add(0, y, x).square().sum(),
        lambda x, _, mask: torch.cdist(x[mask], x[mask]).sum(),
        lambda x, *_: functional.scaled_dot_product_attention(*[x[None]] * 3).mean(),
        # Positions.
        lambda x, _, mask: x.mean() + x[0, 0] * mask[0],
        lambda x, *_: x[:2].mean(),
        lambda x, _, mask: x[mask][:9].sum(),
        lambda x, _, mask: (x[:, 0] * (1 + mask * torch.arange(4))).mean(),
        # Values in Python.
        lambda x, _, mask: (x.sum() * (2 if (count := mask.sum()) > 99 else 1), count),
        lambda x, _, mask: x.mean() + (x[0, 0] if mask.any() else 0),
        lambda x, *_: x.mean() * (0 if x.mean() > 99 else 1),
        lambda x, *_: x.mean() * (0 if x.mean().item() > 99 else 1),
        lambda x, *_: x.mean() / max(x.mean().item(), 99),
        lambda x, *_: 0 * x.sum() if x.isnan().any() else x.mean(),
        lambda x, _, mask: x[[at for at, one in enumerate(mask.tolist()) if one]].mean(),
        lambda x, y, _: (x * functional.one_hot(y)).mean(),
        scaled_by_a_further_result,
        # Reads that no operator shows.
        lambda x, _, mask: (x[:, 0] * mask).sum() / torch.tensor([mask.float().mean() + 1])[0],
        lambda x, _, mask: x.mean() / torch.FloatTensor([mask.float().mean() + 1])[0],
        lambda x, y, _: x.sum() / len(y.unique()),
        lambda x, y, _: x.sum() / len(x[y <= y.max()]),
        lambda x, y, mask: (x[:, 0] * torch.isin(y, y * mask)).mean(),
        lambda x, *_: x[[1, 0, 2, 3], 0].mul(x[:, 1]).mean(),
        lambda x, *_: (x.register_hook(lambda gradient: gradient / gradient.norm()), x.mean())[1],
        lambda x, *_: (x.register_hook(clip_rarely), x.mean())[1],
        returning_a_tested_count,
        # Draws that decide a branch elsewhere.
        lambda x, *_: sometimes_mixed(x, random.random()).mean(),  # noqa: S311
        lambda x, *_: sometimes_mixed(x, np.random.beta(9, 9)).mean(),  # noqa: NPY002
        lambda x, *_: sometimes_mixed(x, torch.rand(1)).mean(),
        lambda x, *_: sometimes_mixed(x, torch.distributions.Beta(9, 9).sample().item()).mean(),
    ],
)
def test_dependence_between_samples_is_found_whatever_their_values(loss, is_kept):
    assert obstacle_of_scores(loss, is_kept=is_kept)


def test_obstacle_names_its_line():
    line = centered_through_a_view.__code__.co_firstlineno + 1
    expected = f"the loss combines samples in test_loss_trace.py, line {line}"
    assert obstacle_of_scores(centered_through_a_view) == expected


def test_mean_over_labels_is_refused_in_a_sum():
    def loss(x, y, _):
        return functional.cross_entropy(x, y) * len(y)

    assert "scales a mean" in obstacle_of_scores(loss, kind=LossKind.SUM)


def with_a_further_result(x, y, _):
    def step():
        return functional.cross_entropy(x, y), (x.argmax(1) == y).float().mean().item()

    loss, accuracy = step()
    return loss, {"accuracy": accuracy}


def divided_and_restored(x, _, mask):
    count = mask.sum().clamp(min=1)
    return (x[:, 0] * mask).sum() / (3 * (count or 1)) * count, float(count)


def without_labels(x, _, mask):
    count = mask.sum()
    return (x[:, 0] * mask).sum() if count > 0 else torch.zeros(()), count


def with_a_teacher(x, *_):
    with torch.inference_mode():
        target = functional.layer_norm(functional.linear(x, torch.ones(3, 3)), (3,))
    return functional.mse_loss(x, target.clone())


@pytest.mark.parametrize(
    "loss",
    [
        lambda x, y, _: (functional.cross_entropy(x, y), (x.argmax(1) == y).sum().item()),
        lambda x, y, _: (functional.cross_entropy(x, y), {"best": x[y == 7].sum()}),
        lambda x, y, _: functional.cross_entropy(x, y, label_smoothing=0.1) + x.square().mean(),
        lambda x, y, _: functional.cross_entropy(x, functional.one_hot(y, 3).float()),
        lambda x, *_: functional.cross_entropy(x, x.argmax(1)),
        lambda x, y, _: -x.log_softmax(1)[torch.arange(4), y].mean(),
        lambda x, y, _: -x.log_softmax(1).gather(1, y[:, None]).mean(),
        lambda x, y, _: (x * torch.zeros_like(x).scatter_(1, y[:, None], 1)).mean(),
        lambda x, y, _: (x * written(torch.zeros(4, 3), (torch.arange(4), y), 1)).mean(),
        lambda x, y, _: (x[:, 0] * torch.tensor([1.0, 2, 3])[y]).mean(),
        lambda x, y, _: torch.dot(x[:, 0], y.float()) / len(x),
        lambda x, y, _: functional.binary_cross_entropy_with_logits(x[:, 0], y / 2),
        lambda x, *_: functional.kl_div(x, x.softmax(1), reduction="batchmean"),
        lambda x, *_: functional.cosine_embedding_loss(x, x.exp(), torch.ones(4)),
        lambda x, *_: functional.triplet_margin_loss(x, x.exp(), -x),
        lambda x, y, _: -torch.distributions.Categorical(logits=x).log_prob(y).mean(),
        lambda x, _, mask: (x[:, 0] * mask).mean(),
        lambda x, _, mask: x[mask].sum(),
        lambda x, _, mask: (x[mask].sum(), int(mask.sum())),
        lambda x, _, mask: (x.sum(1) / mask[:, None].expand(4, 3).sum(1)).mean(),
        lambda x, _, mask: x.index_add(0, mask.nonzero()[:, 0], x[mask]).mean(),
        lambda x, _, mask: written(x.clone(), mask, x[mask].exp()).mean(),
        lambda x, _, mask: torch.zeros(4).masked_scatter(mask, x[mask].sum(1)).mean(),
        lambda x, *_: (x + torch.randn_like(x) * torch.rand(4, 1)).square().mean(),
        lambda x, *_: x[:, torch.randperm(3)].cumsum(1).mean(),
        lambda x, *_: functional.mse_loss(*torch.cat([x, -x]).exp().chunk(2)),
        lambda x, *_: torch.stack([one.exp().sum().log() for one in x]).mean(),
        lambda x, y, _: sum(map(functional.cross_entropy, x, y)) / len(x),
        lambda x, *_: torch.stack([x.mean(), x.exp().mean()]).mul(torch.rand(2)).sum(),
        lambda x, *_: x.T.contiguous().softmax(0).flatten().square().mean(),
        lambda x, *_: torch.autograd.grad(x.tanh().sum(), x, create_graph=True)[0].square().mean(),
        lambda x, *_: (x.register_hook(partial(observe, [])), x.mean())[1],
        lambda x, y, _: x.log_softmax(1)[range(len(x)), y].mean(),
        lambda x, y, _: written(x.clone(), (np.arange(len(x)), y), 0).mean(),
        lambda x, *_: functional.gaussian_nll_loss(x[:, 0], x[:, 1], x[:, 2].exp()),
        lambda x, y, _: (x[:, 0] * torch.isin(y, torch.tensor([1, 2]))).mean(),
        with_a_further_result,
        divided_and_restored,
        without_labels,
        with_a_teacher,
    ],
)
def test_sum_of_the_samples_terms_is_proved(loss):
    assert obstacle_of_scores(loss) == ""


def packed(layer, x, lengths, total_length=8):
    sequences = rnn.pack_padded_sequence(x, lengths, batch_first=True, enforce_sorted=False)
    return rnn.pad_packed_sequence(layer(sequences)[0], True, total_length=total_length)[0]


def in_time(layer, x, _):
    return layer(x.transpose(0, 1))[0].flatten(0, 1).tanh()


@pytest.mark.parametrize(
    ("create", "forward"),
    [
        (lambda: nn.LSTM(6, 5, 2, batch_first=True), packed),
        (lambda: nn.GRU(6, 5), in_time),
        (lambda: nn.LSTMCell(6, 5), lambda layer, x, _: layer(x[:, 0])[0]),
        (lambda: nn.TransformerEncoderLayer(6, 2, 8, batch_first=True), None),
        (lambda: nn.Sequential(nn.Conv1d(8, 4, 3, padding_mode="circular"), nn.MaxPool1d(2)), None),
        (lambda: nn.Sequential(nn.GroupNorm(2, 8), nn.PReLU(), nn.Upsample(scale_factor=2)), None),
        (lambda: nn.Sequential(nn.InstanceNorm1d(8, affine=True), nn.GLU(), nn.RMSNorm(3)), None),
        (lambda: nn.Sequential(nn.BatchNorm1d(8).eval(), nn.AdaptiveAvgPool1d(1)), None),
        (lambda: nn.Sequential(nn.ConvTranspose1d(8, 2, 2), nn.Hardswish(), nn.Dropout1d()), None),
        (lambda: nn.EmbeddingBag(9, 5), lambda layer, x, _: layer(x.argmax(2))),
        (lambda: nn.Bilinear(6, 6, 5), lambda layer, x, _: layer(x[:, 0], x[:, 1])),
        (lambda: nn.Linear(7, 2), lambda layer, x, _: layer(functional.pad(x, (1, 0)))),
        (nn.Identity, lambda _, x, __: torch.einsum("btc,bsc->bts", x, x).tril()),
        (nn.Identity, lambda _, x, __: torch.fft.rfft(x).abs().rot90(1, (1, 2))),
        (nn.Identity, lambda _, x, __: functional.affine_grid(x[:, :2, :3], (4, 1, 2, 2), True)),
    ],
)
def test_layers_keep_their_samples_apart(create, forward):
    layer, scale = create(), torch.ones((), requires_grad=True)

    def compute(batch):
        x = batch[0] * scale
        return (forward(layer, x, batch[1]) if forward else layer(x)).square().mean()

    assert obstacle_of(compute, (torch.rand(4, 8, 6), torch.tensor([3, 8, 5, 2]))) == ""


@pytest.mark.parametrize(
    "create", [lambda: nn.TransformerEncoderLayer(6, 2, 8), lambda: nn.BatchNorm1d(8)]
)
def test_layer_that_works_along_the_batch_is_found(create):
    layer = create()
    assert "combines samples" in obstacle_of(lambda x: layer(x).mean(), torch.rand(4, 8, 6))


def test_padding_to_the_longest_sample_is_found_although_one_has_the_full_length():
    layer = nn.GRU(6, 5, batch_first=True)
    batch = torch.rand(4, 8, 6), torch.tensor([3, 8, 5, 2])

    assert "total_length" in obstacle_of(lambda one: packed(layer, *one, None).mean(), batch)


def test_fields_may_be_lists_of_tensors_but_not_concatenated():
    weight, texts = torch.ones(9, requires_grad=True), [torch.arange(n) for n in (2, 4, 3, 6)]

    assert not obstacle_of(lambda some: weight[rnn.pad_sequence(some, True)].mean(), texts)
    assert not obstacle_of(lambda some: sum(weight[one].mean() for one in some), texts)
    assert "no row for each" in obstacle_of(lambda ids: weight[ids].mean(), torch.cat(texts))


def structure_of(loss, lengths=(5,)):
    """Trace a loss of (outputs, ids, tasks) for each padded length."""

    def compute(batch):
        ids, tasks = batch
        return loss(ids.sum(1) * torch.ones((), requires_grad=True), ids, tasks)

    structure = LossStructure()
    structure.samples = 3
    for length in lengths:
        batch = torch.arange(3 * length).view(3, length), torch.zeros(3, dtype=torch.int64)
        traced_loss(PROGRAM, compute, TracedBatch(batch, structure, has_padding=True))
    return structure


def unpacking(x, _, tasks):
    first, *_ = tasks
    return (x * first).mean()


@pytest.mark.parametrize(
    "loss",
    [
        lambda x, _, tasks: x.mean() * [1, 2][tasks[0]],
        lambda x, _, tasks: x.mean() * tasks[-1].item(),
        lambda x, _, tasks: (x * torch.ones(2)[tasks[:1]]).mean(),
        lambda x, ids, _: x.mean() if ids[0, 0] == 7 else x.sum(),
        lambda x, ids, _: x.mean() * ids.select(0, 1).sum(),
        unpacking,
        lambda x, _, tasks: x.mean() * max(tasks.tolist()),
        lambda x, _, tasks: x.mean() * torch.ones(2)[tasks.max()],
        lambda x, _, tasks: sum(x[at] * int(tasks[at]) for at in range(3)),
        lambda x, ids, _: (x * torch.from_numpy(ids.numpy())[:, 0]).mean(),
    ],
)
def test_use_of_one_row_for_all_or_of_rows_in_python_is_found(loss):
    assert structure_of(loss).obstacle(LossKind.MEAN)


def logging(x, ids, tasks):
    tokens = (ids > 0).sum().item()
    values = {}
    values["task"] = int(tasks[0])
    if tasks.any() or ids.shape[1] > 6:
        print(f"{tokens / len(ids):.1f}", values)  # noqa: T201
    return x.mean()


def checking(x, ids, _):
    assert ids.size(1) <= 512
    if ids.max() > 99 or ids.shape[1] != (ids > 0).shape[1]:
        raise ValueError(ids[0].tolist())
    return x.mean()


@pytest.mark.parametrize(
    "loss",
    [
        logging,
        checking,
        lambda x, ids, _: ((ids > 0).sum().float(), x.mean())[1],
        lambda x, ids, _: sum(x[at] * ids[at, 0] for at in range(len(ids))),
        lambda x, ids, _: (x[:, None] * torch.arange(ids.shape[1]) * (ids > 0)).sum(),
        lambda x, ids, _: x.mean() * (2 if ids[:, :2].shape[1] > 1 else 1),
    ],
)
def test_harmless_code_is_no_read_and_no_branch(loss):
    structure = structure_of(loss, (5, 8))

    assert not structure.obstacle(LossKind.MEAN)
    assert not structure.depends_on_padding


def logarithm(x, ids, _):
    scale = math.log(ids.sum().item())
    print(scale)  # noqa: T201
    return x.mean() * scale


def test_logged_count_that_the_loss_uses_too_is_found():
    assert structure_of(logarithm).obstacle(LossKind.MEAN)


@pytest.mark.parametrize(
    "scale",
    [
        lambda ids: 2 if ids.shape[1] > 32 else 1,
        lambda ids: 2 if 40 < ids.size(-1) - 1 < 50 else 1,
        lambda ids: min(ids.numel(), 999),
        lambda ids: 1 + ids.shape[1] % 3,
        lambda ids: {64: 2}.get(ids.shape[1], 1),
        lambda ids: len(ids[1]) // 32 + 1,
        lambda ids: torch.where(torch.arange(ids.shape[1]).max() > 32, 2, 1),
        lambda ids: torch.arange(ids.shape[1])[-1].item() // 32 + 1,
        lambda ids: functional.max_pool1d(ids[:, None].float(), 2).amax((1, 2)),
        lambda ids: torch.zeros(3).uniform_(0, 1 / ids.shape[1]),
    ],
)
def test_branch_on_the_padded_length_is_found_although_no_length_takes_it(scale):
    assert structure_of(lambda x, ids, _: (x * scale(ids)).mean(), (5, 8)).depends_on_padding
