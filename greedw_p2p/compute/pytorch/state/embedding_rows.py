"""An estimate of the embedding rows that a step leaves untouched, which rounds do not send."""

import math
from collections.abc import Sequence

from greedw_p2p.compute.pytorch.state.gradient_sums import GradientSums
from greedw_p2p.compute.pytorch.tensors import Module, TensorSlot, torch
from greedw_p2p.reduction.layout import ELEMENT_BYTES
from greedw_p2p.reduction.sparse_chunks import LINE_BYTES


def embedding_weights(model: Module) -> set[int]:
    """Return the ids of a model's embedding tables."""
    kinds = torch.nn.Embedding, torch.nn.EmbeddingBag
    layers = (layer for layer in model.modules() if isinstance(layer, kinds))
    return {id(weight) for layer in layers for weight in layer.parameters(recurse=False)}


class EmbeddingRows:
    """The use of a model's embeddings by a few samples."""

    def __init__(
        self, model: Module, slots: Sequence[TensorSlot], sums: GradientSums, samples: int
    ) -> None:
        """Take the embeddings' gradients of ``samples`` samples out of ``sums``.

        The gradient also shows other uses of a table, such as a tied output layer.
        """
        weights = embedding_weights(model)
        self._samples = samples
        self._tables: list[tuple[int, float]] = []
        """Each table's size in bytes, and the fraction of its cache lines without a gradient."""

        for number, slot in enumerate(slots):
            gradient = sums.pop(number)[0] if id(slot.tensor) in weights else None
            if gradient is None or gradient.ndim != 2:
                continue
            # A gradient of all zeros, as before a zero-initialized layer, shows nothing.
            if touched := int(gradient.any(1).sum()):
                rows, row_bytes = gradient.shape[0], gradient.shape[1] * ELEMENT_BYTES
                sent_bytes = touched * (row_bytes + LINE_BYTES - math.gcd(row_bytes, LINE_BYTES))
                self._tables.append((rows * row_bytes, 1 - sent_bytes / (rows * row_bytes)))

    def untouched_bytes(self, batch: int) -> int:
        """Return the float32 bytes without a gradient in a batch; 0 only if no table is sparse.

        Samples are assumed to choose their rows independently. Frequent tokens and positions make
        the true number larger.
        """
        return sum(
            max(int(nbytes * fraction ** (batch / self._samples)), 1)
            for nbytes, fraction in self._tables
            if fraction > 0
        )
