"""Adds noise to parameters on their device, because zeros would hide terms of the gradient."""

from collections.abc import Iterable
from typing import Final

import numpy as np

from greedw_p2p.compute.programs.observations import PERTURBATION
from greedw_p2p.compute.pytorch.tensors import TensorSlot, torch

_NOISE_PERIOD: Final = 65_521
"""The noise of a larger tensor repeats. The period is prime, so the rows of a matrix differ."""


def perturb(slots: Iterable[TensorSlot], *, negates: bool) -> None:
    """Add the same noise in each call and on each device. ``negates`` then flips the signs."""
    rng = np.random.default_rng(0)
    for slot in slots:
        values = slot.storage.contiguous().view(-1)
        if not len(values):
            continue
        magnitude = float(values.abs().mean(dtype=torch.float32)) or 1.0
        draws = rng.standard_normal(min(len(values), _NOISE_PERIOD), np.float32)
        noise = torch.from_numpy(PERTURBATION * magnitude * draws).to(values.device)
        periods, rest = divmod(len(values), len(noise))
        values[: periods * len(noise)].view(periods, -1).add_(noise)
        values[periods * len(noise) :].add_(noise[:rest])
        if negates:
            values.neg_()
        is_view = slot.storage.is_contiguous()
        slot.set(slot.storage if is_view else values.view(slot.storage.shape))
