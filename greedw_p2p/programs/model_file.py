"""A description of a job's model that lets ``export`` work without running the program.

Each member writes it when it opens the job, beside its copy of the program. It says where each
tensor lies in the state, and holds the constant ones unless they are large.
"""

import math
from collections.abc import Iterator, Sequence
from typing import Any, Final

import msgspec
import numpy as np
from numpy.typing import NDArray

from greedw_p2p.kernels.arrays import Floats
from greedw_p2p.limits import MIB
from greedw_p2p.programs.buffers import decoded
from greedw_p2p.record import Record

CONSTANT_BYTES_MAX: Final = 64 * MIB
"""Of constant buffers, and of frozen parameters. Larger ones are made by ``model()`` again."""


class StoredTensor(Record, frozen=True):
    """A tensor of the model. ``dtype`` is PyTorch's name for the type of its elements.

    Its values are at element ``start`` of the state, or in ``content``, or they are the number of
    rounds. With none of these, only ``model()`` can make them.
    """

    name: str
    dtype: str
    shape: tuple[int, ...]
    start: int | None = None
    content: bytes | None = None
    is_trained: bool = False
    counts_rounds: bool = False

    @property
    def is_stored(self) -> bool:
        """Whether its values are known without the program."""
        return self.start is not None or self.content is not None or self.counts_rounds

    def in_row(self, row: Floats) -> Floats:
        """Return its elements in one vector of the state."""
        assert self.start is not None
        return row[self.start : self.start + math.prod(self.shape)].reshape(self.shape)

    def values(self, row: Floats, rounds: int) -> NDArray[Any]:
        """Return its values after some rounds, unless it is constant. They are floats."""
        if self.counts_rounds:
            return np.full(self.shape, rounds, np.float64)
        values = decoded(self.in_row(row))
        return values if "float" in self.dtype else np.asarray(values.round())


class ModelFile(Record, frozen=True):
    """The tensors of a model, and ``keys``: the name of the tensor for each key of ``state_dict``.

    If it ``needs_program``, the real ``state_dict`` has more: extra state, entries that hooks
    compute, or large constants. ``frozen`` is the projection of those constants. ``flags`` are
    the Python numbers that the first batch has set. ``variables`` has
    the values that the program found in the daemon's environment.
    """

    is_torch: bool
    tensors: tuple[StoredTensor, ...]
    keys: dict[str, str]
    needs_program: bool = False
    frozen: float = 0.0
    flags: dict[str, bool | int | float] = msgspec.field(
        default_factory=dict[str, bool | int | float]
    )
    variables: dict[str, bytes] = msgspec.field(default_factory=dict[str, bytes])

    def optimizer_state(self, rows: Floats, slots: Sequence[str]) -> Iterator[tuple[str, Floats]]:
        """Yield the optimizer's arrays by name; ``slots`` name the rows after the first."""
        for row, slot in zip(rows[1:], slots, strict=True):
            trained = (tensor for tensor in self.tensors if tensor.is_trained)
            yield from ((f"{slot}.{tensor.name}", tensor.in_row(row)) for tensor in trained)
