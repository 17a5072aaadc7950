"""The size of a batch, as ``greedw_p2p.description.passes`` defines it."""

from typing import Any

from greedw_p2p.compute.programs.batches import BatchSlice, WeightedBatches, leaves_of_batch
from greedw_p2p.compute.programs.program import Batch


def size_of(batch: Batch) -> int:
    """Return the number of values in the arrays that a pass computes."""
    if isinstance(batch, BatchSlice):
        return size_of(batch.batch) * len(batch.rows) // batch.samples
    if isinstance(batch, WeightedBatches):
        return sum(size_of(one) for one, _ in batch.terms)
    return sum(map(_values_in, leaves_of_batch(batch)))


def _values_in(leaf: Any) -> int:  # noqa: ANN401 - batches have any type
    kind: Any = type(leaf)  # pyright: ignore[reportUnknownVariableType]
    if hasattr(kind, "numel"):
        return int(leaf.numel())
    size = leaf.size if hasattr(kind, "__array__") and hasattr(kind, "size") else 0
    return size if isinstance(size, int) else 0
