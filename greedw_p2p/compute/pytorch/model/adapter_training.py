"""Recognition of the training for which local SGD on split batches keeps the loss."""

from collections.abc import Sequence
from typing import Final

from greedw_p2p.compute.pytorch.tensors import Module, Tensor, torch

_ADAPTER_RANK_MAX: Final = 64
_FROZEN_FACTOR_MIN: Final = 4


def adapter_obstacle(model: Module, trained: Sequence[Tensor], optimizer: object) -> str:
    """Return "" if Adam trains thin matrices in a mostly frozen model, and else a reason.

    Frozen embeddings do not count, because a full fine-tune may have them too. A quarter of
    the trained values in thin matrices is enough, which leaves room for a new output layer.
    """
    embeddings = (one.weight for one in model.modules() if isinstance(one, torch.nn.Embedding))
    others = {*map(id, trained), *map(id, embeddings)}
    frozen = sum(one.numel() for one in model.parameters() if id(one) not in others)
    total = sum(one.numel() for one in trained)
    thin = sum(
        one.numel() for one in trained if one.dim() == 2 and min(one.shape) <= _ADAPTER_RANK_MAX
    )
    is_adam = isinstance(optimizer, torch.optim.Adam | torch.optim.AdamW)
    if is_adam and frozen >= _FROZEN_FACTOR_MIN * total and 4 * thin >= total:
        return ""
    return "it is known to keep the loss only if Adam trains adapters, such as LoRA"
