"""Keeps a split batch exact if it has unlabeled samples, although the first batches had none.

A cross-entropy ignores such samples, so the weights of the others depend on the whole batch. Each
machine reads only its own part, and a part without an unlabeled sample is computed as usual. Parts
with such samples read the whole batch. The part with the first one adds the whole batch's loss, and
subtracts what the other parts add for their labeled samples.
"""

from collections.abc import Callable, Sequence
from typing import Final

from greedw_p2p.compute.programs.batches import WeightedBatches, leaves_of_batch
from greedw_p2p.compute.programs.program import IGNORED_LABEL, Batch

_INDEX_TYPES: Final = frozenset({"torch.int16", "torch.int32", "torch.int64"})


def has_ignored_label(batch: Batch) -> bool:
    """Return whether a tensor of class indices in a batch has PyTorch's default ignored index."""
    indices = (
        one for one in leaves_of_batch(batch) if str(getattr(one, "dtype", "")) in _INDEX_TYPES
    )
    return any(bool((one == IGNORED_LABEL).any()) for one in indices)


def corrected_part(
    read: Callable[[Sequence[int]], Batch], part: range, whole: range
) -> WeightedBatches:
    """Return the batches whose weighted mean losses take the place of a part's mean loss.

    Args:
        read: returns the batch of some positions in the epoch's order.
        part: the positions of a micro-batch.
        whole: the positions of its batch.
    """
    labeled = [position for position in whole if not has_ignored_label(read([position]))]
    first = min(set(whole) - set(labeled), default=whole.stop)
    terms = [([position for position in labeled if position in part], 1)]
    if first in part:
        terms = [([position for position in labeled if position not in part], -1), (list(whole), 1)]
    # A single sample is duplicated, because some models fail on a batch of one.
    return WeightedBatches(
        [
            (read(some * (2 if len(some) == 1 else 1)), sign * len(some) / len(part))
            for some, sign in terms
            if some
        ]
    )
