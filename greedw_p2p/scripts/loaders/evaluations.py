"""The seeds that a framework's evaluations draw between the epochs of the training's sampler.

Each new iterator of a loader draws a seed for its workers, even if it has none. That changes the
next epoch's order if the sampler uses the same generator, so a job makes these draws too.
"""

from collections.abc import Iterable
from typing import Any, Self

from greedw_p2p.compute.pytorch.tensors import torch
from greedw_p2p.record import Record


class SeedDraws(Record, frozen=True):
    """The numbers of seeds from PyTorch's global generator, and from the training loader's."""

    of_global: int = 0
    of_loader: int = 0

    def draw(self, generator: Any) -> None:  # noqa: ANN401
        """Advance the generators. ``generator`` is that of the training's loader."""
        for source in [None] * self.of_global + [generator] * self.of_loader:
            torch.empty((), dtype=torch.int64).random_(generator=source)


class EvaluationSeeds(Record, frozen=True):
    """The draws of each evaluation, and those with which the next one starts persistent workers."""

    each: SeedDraws = SeedDraws()
    once: SeedDraws = SeedDraws()

    @classmethod
    def of(cls, loaders: Iterable[Any], generator: object) -> Self:
        """Count the draws of an evaluation's loaders, given the training loader's generator."""
        each: list[object] = []
        once: list[object] = []
        for loader in loaders:
            if not isinstance(loader, torch.utils.data.DataLoader):
                continue
            own: Any = loader
            if not own.persistent_workers:
                each.append(own.generator)
            elif own._iterator is None:  # noqa: SLF001 - PyTorch has no public access
                once.append(own.generator)
            if type(own.sampler) is torch.utils.data.RandomSampler and not own.sampler.generator:
                each.append(None)  # the seed of its order

        def count(sources: list[object]) -> SeedDraws:
            return SeedDraws(sources.count(None), sources.count(generator) if generator else 0)

        return cls(count(each), count(once))


class Evaluations(Record, frozen=True):
    """A framework's remaining evaluations. It counts either steps or batches as *units*.

    Attributes:
        epoch_length: the units of an epoch.
        period: an evaluation follows each multiple of this many units; 0 if there is none.
        passed: the number of the training's first units after which no evaluation is left.
        epoch_period: if positive, only each such epoch evaluates, and counts from its own start.
        seeds: the draws of an evaluation.
    """

    epoch_length: int = 0
    period: int = 0
    passed: int = 0
    epoch_period: int = 0
    seeds: EvaluationSeeds = EvaluationSeeds()

    def count_in(self, epoch: int) -> int:
        """Return the number of an epoch's remaining evaluations."""
        if not self.period or (self.epoch_period and (epoch + 1) % self.epoch_period):
            return 0
        start, stop = epoch * self.epoch_length, (epoch + 1) * self.epoch_length
        origin = start if self.epoch_period else 0
        passed = min(max(self.passed, start), stop)
        return (stop - origin) // self.period - (passed - origin) // self.period
