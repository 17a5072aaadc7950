"""The sample order of each epoch, as the script's own sampler draws it."""

import copy
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from itertools import islice
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from greedw_p2p.adapters.loaders import Loader, check_loader
from greedw_p2p.adapters.side_effects import seeded
from greedw_p2p.program_errors import ProgramError
from greedw_p2p.programs.seeding import seed_of
from greedw_p2p.pytorch.tensors import torch

_CACHED_EPOCHS: Final = 2
"""Prefetching reads the next epoch while the current one is still being trained."""


@dataclass(frozen=True, slots=True)
class _SamplerState:
    """A batch sampler and its loader's generator.

    ``ProgramGenerators`` does not search slots, so it does not reseed these.
    """

    sampler: Any
    generator: Any


class SamplerOrders:
    """Draws each epoch's order from a private copy of a loader's sampler.

    A sampler with its own generator gives the same order as in the script alone. A sampler that
    uses the global generators is seeded for each epoch, from the script's PyTorch seed.
    """

    def __init__(self, loader: Loader, batches: int, *, is_started: bool = False) -> None:
        """Copy the sampler's state.

        Args:
            loader: the script's loader.
            batches: the number of batches that the script reads in each epoch.
            is_started: whether the script has already created the first epoch's iterator.

        Raises:
            ProgramError: the loader is not supported.
        """
        check_loader(loader)
        self.seed: Final[int] = torch.initial_seed() % 2**62
        self._dataset, self._batches, self._is_started = loader.dataset, batches, is_started
        self._is_exhausted: bool = batches == len(loader) and not is_started
        self._initial = self._copy(_SamplerState(loader.batch_sampler, loader.generator))
        self._state, self._next_epoch = self._copy(self._initial), 0
        self._orders: dict[int, NDArray[np.int64]] = {}
        self._sizes: list[int] = []

    @cached_property
    def batch_size(self) -> int:
        """The size of all batches except the last of an epoch."""
        self.of(0)
        return self._sizes[0]

    @cached_property
    def samples(self) -> int:
        """The number of samples per epoch."""
        return len(self.of(0))

    @cached_property
    def checksum(self) -> int:
        """The CRC-32 of the first epoch's order."""
        return zlib.crc32(self.of(0).tobytes())

    def at(self, epoch: int, positions: range) -> list[int]:
        """Return the samples at the given positions of an epoch."""
        return list(self.of(epoch)[positions.start : positions.stop].tolist())

    def batches(self, epoch: int, first: int) -> Iterator[list[int]]:
        """Yield the samples of an epoch's batches, from the batch ``first`` on."""
        size = self.batch_size
        for start in range(first * size, self.samples, size):
            yield self.at(epoch, range(start, start + size))

    def of(self, epoch: int) -> NDArray[np.int64]:
        """Return an epoch's order. Earlier epochs are drawn first, as a sampler may have a state.

        Raises:
            ProgramError: the batches differ in size, or their indices are not integers.
        """
        if epoch not in self._orders and epoch < self._next_epoch:
            self._state, self._next_epoch = self._copy(self._initial), 0
            self._orders.clear()
        while epoch not in self._orders:
            with seeded(seed_of(self.seed, self._next_epoch)):
                self._orders[self._next_epoch] = self._draw(self._next_epoch)
            self._orders.pop(self._next_epoch - _CACHED_EPOCHS, None)
            self._next_epoch += 1
        return self._orders[epoch]

    def _draw(self, epoch: int) -> NDArray[np.int64]:
        sampler, generator = self._state.sampler, self._state.generator
        for part in (sampler, getattr(sampler, "sampler", None)):
            if set_epoch := getattr(part, "set_epoch", None):
                set_epoch(epoch)
        iterator = iter(sampler)
        if epoch or not self._is_started:  # a loader draws a seed for its worker processes
            torch.empty((), dtype=torch.int64).random_(generator=generator)
        batches = [np.asarray(batch) for batch in islice(iterator, self._batches)]
        if self._is_exhausted:  # RandomSampler advances its generator once more at its end
            next(iterator, None)
        sizes, name = list(map(len, batches)), type(sampler).__name__
        is_regular = len(set(sizes[:-1])) <= 1 and 0 < sizes[-1] <= sizes[0]
        if len(sizes) < self._batches or not is_regular or sizes != (self._sizes or sizes):
            raise ProgramError(
                f"the sampler {name} is not supported, because its batches vary in size",
                hint="use batches of one size; only the last of an epoch may be smaller. With "
                "Trainer, try dataloader_drop_last=True",
            )
        self._sizes, order = sizes, np.concatenate(batches)
        if order.dtype.kind not in "iu" or order.ndim != 1:
            raise ProgramError(
                f"the sampler {name} is not supported, because its indices are not integers",
                hint="index the data set by the number of a sample",
            )
        return order.astype(np.int64)

    def _copy(self, state: _SamplerState) -> _SamplerState:
        return copy.deepcopy(state, {id(self._dataset): self._dataset})
