"""The operations of a loss show a masked mean, also if the mask keeps or drops all samples."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from greedw_p2p.programs.observations import LossStructure, TracedBatch

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from greedw_p2p.pytorch.model.loss_trace import traced_loss
from greedw_p2p.pytorch.tensors import torch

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
