"""The state of a script's sampler, from which a job or a restarted script continues the order.

A sampler's iterator cannot be saved. A record therefore has the values with which another process
repeats the epoch's draws so far.
"""

import zlib
from typing import Final, Self, TypeAlias

import numpy as np
from msgspec import field

from greedw_p2p.errors import CheckpointError, MalformedMessageError
from greedw_p2p.record import Record, pack, unpack
from greedw_p2p.scripts.loaders.evaluations import Evaluations
from greedw_p2p.scripts.loaders.sampler_state import Values

OPENING: Final = -1
"""The number of the call ``iter(sampler)``. The calls of ``next`` are numbered from 0."""

Presets: TypeAlias = dict[int, Values]
"""The values to set before the call with each number."""


class Reading(Record, frozen=True):
    """How a loop reads its sampler in each epoch, which affects a sampler with a state.

    Attributes:
        openings: for each call of ``iter``, whether the loader then draws its workers' seed.
        lookahead: the calls of ``next`` after the last batch that the loop uses.
    """

    openings: tuple[bool, ...] = (True,)
    lookahead: int = 0


class EpochRecord(Record, frozen=True):
    """The draws of one epoch.

    Attributes:
        number: the number of earlier epochs.
        drawn: the calls of ``next`` so far.
        presets: those of the first calls and of the recent ones. The last has the current values.
        batches: the results of the first call, and of those that the loop has not trained yet.
        shift: the position of the first batch in the epoch. Lightning reads its loader from the
            start when it resumes within an epoch.
    """

    number: int
    drawn: int
    presets: Presets
    batches: dict[int, list[int]] = field(default_factory=dict[int, list[int]])
    shift: int = 0


class OrderRecord(Record, frozen=True):
    """A sample order.

    Attributes:
        seed: seeds the global generators for each epoch after the recorded one, unless the record
            ``continues_generators``.
        reading: applies to those epochs.
        epoch: None if no draw has been observed. All epochs are seeded then.
        script_generators: the states of the shared generators outside the sampler, for a restart.
        shares_generator: that of ``SamplerWatch``, for a restart.
        evaluations: those that follow the recorded draws.
        continues_generators: whether only the loaders draw from the global generators, so that
            their recorded states give the later epochs the order of ``python``.
    """

    seed: int
    reading: Reading
    epoch: EpochRecord | None = None
    script_generators: Values = field(default_factory=dict[str, bytes])
    shares_generator: bool = False
    evaluations: Evaluations = field(default_factory=Evaluations)
    continues_generators: bool = False

    def encode(self) -> bytes:
        """Return the stored form."""
        return zlib.compress(pack(self), 1)

    @classmethod
    def decode(cls, encoded: bytes) -> Self:
        """Invert ``encode``; raises CheckpointError."""
        try:
            return unpack(zlib.decompress(encoded), cls)
        except (zlib.error, MalformedMessageError) as error:
            raise CheckpointError(f"the stored sample order cannot be read: {error}") from error


def indices_of(batch: object) -> list[int]:
    """Return a batch of a sampler as a list; empty unless it consists of integers."""
    try:
        array = np.asarray(batch)
    except (TypeError, ValueError, RuntimeError):
        return []
    return array.tolist() if array.dtype.kind in "iu" and array.ndim == 1 else []
