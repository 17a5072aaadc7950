"""A description of a job's model that lets ``export`` work without running the program.

Each member writes this file next to its copy of the program when it opens the job. The file gives
the location of each tensor in the state, and stores the constant tensors unless they are large.
"""

import math
from collections.abc import Iterator, Sequence
from typing import Any, Final

import msgspec
import numpy as np
from numpy.typing import NDArray

from greedw_p2p.compute.programs.buffers import decode_buffer
from greedw_p2p.description.program_settings import WeightSummary
from greedw_p2p.kernels.arrays import Floats
from greedw_p2p.limits import MIB
from greedw_p2p.record import Record

CONSTANT_BYTES_MAX: Final = 64 * MIB
"""Size limit for stored constant buffers, and for stored frozen parameters. Above it, ``model()``
must recreate them."""


class StoredTensor(Record, frozen=True):
    """A tensor of the model. ``dtype`` is the PyTorch dtype name.

    Its values are at element ``start`` of the state, or in ``content``, or equal to the number of
    rounds (``counts_rounds``). Otherwise only ``model()`` can recreate them.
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
        """Whether the tensor's values are known without the program."""
        return self.start is not None or self.content is not None or self.counts_rounds

    def in_row(self, row: Floats) -> Floats:
        """Return a view of the tensor in one vector of the state."""
        assert self.start is not None
        return row[self.start : self.start + math.prod(self.shape)].reshape(self.shape)

    def values(self, row: Floats, rounds: int) -> NDArray[Any]:
        """Return a non-constant tensor's values after ``rounds`` rounds, as floats."""
        if self.counts_rounds:
            return np.full(self.shape, rounds, np.float64)
        values = decode_buffer(self.in_row(row))
        return values if "float" in self.dtype else np.asarray(values.round())


class ModelFile(Record, frozen=True):
    """A model's tensors. ``keys`` maps each ``state_dict`` key to a tensor name.

    With ``needs_program``, the real ``state_dict`` has more entries: extra state, entries that
    hooks compute, or large constants. ``frozen_projection`` is a scalar projection of those
    constants, used to check that ``model()`` recreates the same values. ``flags`` holds the Python
    numbers, such as ``initialized = True``, that the program set on its first batch. ``variables``
    holds the values that the program read from the daemon's environment.
    """

    is_torch: bool
    tensors: tuple[StoredTensor, ...]
    keys: dict[str, str]
    needs_program: bool = False
    frozen_projection: float = 0.0
    flags: dict[str, bool | int | float] = msgspec.field(
        default_factory=dict[str, bool | int | float]
    )
    variables: dict[str, bytes] = msgspec.field(default_factory=dict[str, bytes])
    frozen: WeightSummary | None = None
    """The whole summary of the constants, for a machine that gives them other dtypes."""

    def optimizer_state(self, rows: Floats, slots: Sequence[str]) -> Iterator[tuple[str, Floats]]:
        """Yield the optimizer's arrays by name; ``slots`` name the rows after the first."""
        for row, slot in zip(rows[1:], slots, strict=True):
            trained = (tensor for tensor in self.tensors if tensor.is_trained)
            yield from ((f"{slot}.{tensor.name}", tensor.in_row(row)) for tensor in trained)
