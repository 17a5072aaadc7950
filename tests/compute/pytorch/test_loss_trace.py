"""The operations of a loss show its dependence on the batch, whatever the samples' values are."""

import math
from pathlib import Path
from types import SimpleNamespace

import pytest

from greedw_p2p.compute.programs.observations import LossStructure, TracedBatch

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from greedw_p2p.compute.pytorch.model.loss_trace import traced_loss
from greedw_p2p.compute.pytorch.tensors import torch

functional = torch.nn.functional


def depends_on_batch(loss, *, is_kept):
    def compute(batch):
        inputs, labels, mask = batch
        assert labels.max() < 3
        return loss(inputs @ torch.ones(2, 3, requires_grad=True), labels, mask)

    batch = torch.randn(4, 2), torch.tensor([0, 1, 2, 1]), torch.full((4,), is_kept)
    structure = LossStructure()
    structure.samples = 4
    traced_loss(
        SimpleNamespace(directory=Path(__file__).parent), compute, TracedBatch(batch, structure)
    )
    return structure.depends_on_batch


@pytest.mark.parametrize("is_kept", [True, False])
@pytest.mark.parametrize(
    "loss",
    [
        lambda x, _, mask: x[mask].mean(),
        lambda x, _, mask: x[:, 0].masked_select(mask).square().mean(),
        lambda x, _, mask: x[torch.where(mask)].mean(0).sum(),
        lambda x, _, mask: x[mask].sum() / max(len(x[mask]), 1),
        lambda x, _, mask: (x[:, 0] * mask).sum() / mask.sum().clamp(min=1),
        lambda x, _, mask: (x[:, 0] * mask).sum() / max(mask.sum().item(), 1),
        lambda x, _, mask: (x[:, 0] * mask).mean() / mask.float().mean(),
        lambda x, _, mask: x.mean() + (x[0, 0] if mask.any() else 0),
        lambda x, _, mask: x[:, 0].where(mask, torch.nan).nanmean(),
        lambda x, y, mask: functional.mse_loss(x[mask, 0], y[mask].float()),
        lambda x, y, mask: functional.cross_entropy(x, y.masked_fill(~mask, -100)),
        lambda x, y, _: functional.cross_entropy(x, y, ignore_index=255),
        lambda x, y, _: (x[:, 0] * y).mean() / y.float().std(),
        lambda x, _, mask: (x.sum() / mask[:, None].expand(4, 8).sum(0).clamp(min=1)).mean(),
        lambda x, _, mask: (x[:, 0] * mask).sum() / (1 + sum(mask.float())),
        lambda x, y, _: functional.cross_entropy(x, y).clamp(max=99),
        lambda x, *_: x.mean() * (0 if x.mean() > 99 else 1),
        lambda x, *_: x.mean() * (0 if x.mean().item() > 99 else 1),
        lambda x, _, mask: x[[at for at, one in enumerate(mask.tolist()) if one]].mean(),
    ],
)
def test_count_over_the_batch_is_found(loss, is_kept):
    assert depends_on_batch(loss, is_kept=is_kept)


@pytest.mark.parametrize(
    "loss",
    [
        lambda x, y, _: functional.cross_entropy(x, y) + 0 * (x.argmax(1) == y).sum().item(),
        lambda x, _, mask: (x[:, 0] * mask).mean(),
        lambda x, _, mask: x[mask].sum(),
        lambda x, _, mask: (x[mask].sum(), int(mask.sum())),
        lambda x, _, mask: (x.sum(1) / mask[:, None].expand(4, 3).sum(1)).mean(),
        lambda x, _, mask: x.index_add(0, mask.nonzero()[:, 0], x[mask]).mean(),
        lambda x, *_: 0 * x.sum() if x.isnan().any() else x.mean(),
    ],
)
def test_loss_without_such_a_count_is_accepted(loss):
    assert not depends_on_batch(loss, is_kept=True)


def structure_of(loss, lengths=(5,)):
    """Trace a loss of (outputs, ids, tasks) for each padded length."""

    def compute(batch):
        ids, tasks = batch
        return loss(ids.sum(1) * torch.ones((), requires_grad=True), ids, tasks)

    structure, program = LossStructure(), SimpleNamespace(directory=Path(__file__).parent)
    structure.samples = 3
    for length in lengths:
        batch = torch.arange(3 * length).view(3, length), torch.zeros(3, dtype=torch.int64)
        traced_loss(program, compute, TracedBatch(batch, structure, has_padding=True))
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
    ],
)
def test_use_of_one_row_for_all_is_found(loss):
    assert structure_of(loss).uses_some_rows


@pytest.mark.parametrize(
    ("loss", "has_varied"),
    [
        (lambda x, _, tasks: x.mean() * max(tasks.tolist()), False),
        (lambda x, _, tasks: x.mean() * torch.ones(2)[tasks.max()], False),
        (lambda x, _, tasks: sum(x[at] * int(tasks[at]) for at in range(3)), False),
        (lambda x, ids, _: sum(x[at] * int(ids[at, 0]) for at in range(3)), True),
        (lambda x, ids, _: (x * torch.from_numpy(ids.numpy())[:, 0]).mean(), True),
    ],
)
def test_read_of_all_rows_is_found_with_whether_they_differ(loss, has_varied):
    structure = structure_of(loss)

    assert structure.reads_values
    assert not structure.uses_some_rows
    assert list(structure.has_varied.values()) == [has_varied]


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

    assert not structure.reads_values
    assert not structure.uses_some_rows
    assert not structure.depends_on_batch
    assert not structure.depends_on_padding


def logarithm(x, ids, _):
    scale = math.log(ids.sum().item())
    print(scale)  # noqa: T201
    return x.mean() * scale


def test_logged_count_that_the_loss_uses_too_is_found():
    assert structure_of(logarithm).depends_on_batch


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
