"""Layout of a model's arrays within its flat vector."""

import math

from greedw_p2p.kernels.arrays import Floats, padded

Shapes = tuple[tuple[str, tuple[int, ...]], ...]
"""Names and shapes of a model's arrays, in backward order."""


class Layout:
    """Consecutive arrays, each aligned to a cache line.

    The offsets are precomputed because a small step takes less than a millisecond.
    """

    def __init__(self, shapes: Shapes) -> None:
        self._names = tuple(name for name, _ in shapes)
        self._slices: list[tuple[slice, tuple[int, ...]]] = []
        self._padded: dict[str, slice] = {}
        offset = 0
        for name, shape in shapes:
            elements = math.prod(shape)
            self._slices.append((slice(offset, offset + elements), shape))
            self._padded[name] = slice(offset, offset + padded(elements))
            offset += padded(elements)
        self.elements = offset

    def views(self, vector: Floats) -> list[Floats]:
        """Return views of the arrays in a flat vector of ``elements`` floats."""
        assert vector.shape == (self.elements,)
        return [vector[span].reshape(shape) for span, shape in self._slices]

    def named_views(self, vector: Floats) -> dict[str, Floats]:
        """Return views of the arrays in a flat vector, by name."""
        return dict(zip(self._names, self.views(vector), strict=True))

    @property
    def shape_of_first(self) -> tuple[int, ...]:
        """The shape of the first array."""
        return self._slices[0][1]

    def with_padding(self, *names: str) -> tuple[slice, ...]:
        """Return the slices of the named arrays, including their trailing padding."""
        return tuple(self._padded[name] for name in names)
