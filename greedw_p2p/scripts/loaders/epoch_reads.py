"""The state of a loader's reads, with which a restart within an epoch gets python's batches.

The script's generators do not determine these batches:

- ``Trainer`` has read its next batch before the current step, so a restart stores that batch.
- Worker processes have their own generators. A restart gives them their earlier seed, and lets them
  read the epoch's earlier batches again. Persistent workers would need all earlier epochs too, so
  they get other random numbers, and the restart says so.
"""

import time
from collections.abc import MutableMapping
from typing import Any, Final, NamedTuple

from greedw_p2p.compute.pytorch.tensors import torch
from greedw_p2p.scripts.objects.contents import is_a

_REPEATED_S_MAX: Final = 600.0
"""A restart does not repeat the reads of an epoch that has lasted longer."""


class SavedReads(NamedTuple):
    """The stored form of ``EpochReads``. A *position* is the index of a batch in its epoch."""

    seed: Any = None
    """The workers' seed, or the generator's state from which it was drawn; None without workers."""

    first_position: int = 0
    prefetched_position: int = -1
    prefetched: dict[Any, Any] | None = None


class EpochReads:
    """The reads of the current epoch."""

    def __init__(self) -> None:
        self.saved = SavedReads()
        """The reads of an earlier process, until the loader opens its epoch."""

        self.repeated = SavedReads()
        """Those reads, during that epoch."""

        self.first_position = 0
        self._seed: Any = None
        self._started_s = 0.0
        self._newest: tuple[int, Any] | None = None

    def begin(self, seed: Any) -> Any:  # noqa: ANN401
        """Note a new iterator and its workers' seed. Return the seed that they must get."""
        self.repeated = self.saved
        self.saved = SavedReads()
        self.first_position = 0
        self._seed = seed if self.repeated.seed is None else self.repeated.seed
        self._started_s = time.monotonic()
        return self._seed

    def note_batch(self, position: int, batch: Any) -> None:  # noqa: ANN401
        """Keep a batch that may be prefetched. A restart's first batch gets its earlier content."""
        if not is_a(batch, MutableMapping):
            return
        if position == self.repeated.prefetched_position:
            batch.update(self.repeated.prefetched)
        self._newest = position, batch

    def forget_batch(self) -> None:
        """Note that the loader advances."""
        self._newest = None

    def state(self) -> SavedReads | None:
        """Return what a restart needs; None if it needs nothing."""
        if self._newest is not None:
            position, batch = self._newest
            # A view would be stored with all data of its base.
            items = {k: one.clone() if torch.is_tensor(one) else one for k, one in batch.items()}
            return SavedReads(prefetched_position=position, prefetched=items)
        if self._seed is None or time.monotonic() - self._started_s > _REPEATED_S_MAX:
            return None
        return SavedReads(self._seed, self.first_position)
