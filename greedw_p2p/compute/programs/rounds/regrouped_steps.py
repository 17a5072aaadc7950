"""Reads the samples of a script's step in the passes of ``description/passes/regrouping.py``."""

import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Final, NamedTuple

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.programs.batch_fields import Fields
from greedw_p2p.compute.programs.program import Batch
from greedw_p2p.compute.programs.rounds.batch_parts import BatchParts
from greedw_p2p.compute.programs.rounds.batch_sizes import size_of
from greedw_p2p.description.passes.costs import Deal, PassCosts
from greedw_p2p.description.passes.regrouping import StepSizes
from greedw_p2p.description.program_settings import LossKind, Regrouping
from greedw_p2p.description.spec import JobSpec


class Pass(NamedTuple):
    """The samples of one forward pass, by their ascending positions in an epoch's order."""

    positions: Sequence[int]
    content: Batch


class DealtStep(NamedTuple):
    """The place in a step to which each sample is dealt. Without sizes, nothing is regrouped."""

    sizes: StepSizes | None
    places: Sequence[int]
    singles: Sequence[Fields] = ()

    @property
    def checksum(self) -> int:
        """A positive number that differs between machines if they have dealt differently."""
        kept = () if self.sizes is None else sorted(self.sizes.kept)
        return zlib.crc32(repr([*self.places, *kept]).encode()) + 1


class RegroupedSteps:
    """Deals a job's steps, except those with a damaged sample."""

    def __init__(
        self, spec: JobSpec, parts: BatchParts, guarding: Callable[[], AbstractContextManager[None]]
    ) -> None:
        """``guarding`` is ``Program.guarding_step``, which is too slow to enter for each sample."""
        assert spec.script is not None, "only a script's steps are regrouped"
        self._spec: Final = spec
        self._batch: Final = spec.script.batch_size
        self._parts: Final = parts
        self._guarding: Final = guarding

    def deal(self, round_number: int, deal: Deal) -> DealtStep:
        """Read each sample of a round, and deal them."""
        epoch = self._spec.epoch_of(round_number)
        positions = range(*self._spec.batch_range(round_number))
        singles: list[Fields] = []
        kept = set[int]()
        batches = map(self._parts.batch_at, positions[:: self._batch])
        try:
            with self._guarding():
                for number, whole in enumerate(batches):
                    singles += (samples := self._parts.singles(epoch, whole))
                    if not self._parts.is_tested(epoch, whole, samples):
                        kept.add(number)
        except ProgramError:  # the machine that computes such a sample reports it
            return DealtStep(None, range(len(positions)))
        # In a mean over samples, those of a short batch have a larger weight.
        is_uneven = self._spec.loss_kind is LossKind.MEAN and len(singles) % self._batch > 0
        is_mixable = self._spec.regrouping is Regrouping.ACROSS_BATCHES and not is_uneven
        sizes = list(map(size_of, singles))
        step = StepSizes(sizes, self._batch, mixes_batches=is_mixable, kept=kept)
        return DealtStep(step, step.deal(deal), singles)

    def passes(
        self, round_number: int, step: DealtStep, positions: range, costs: PassCosts, rows_max: int
    ) -> list[Pass]:
        """Return the cheapest passes over the samples that are dealt to some positions."""
        assert step.sizes is not None, "the step is regrouped"
        epoch, first = self._spec.epoch_of(round_number), self._spec.batch_range(round_number)[0]
        samples = [sample for sample, place in enumerate(step.places) if first + place in positions]
        passes: list[Pass] = []
        for group in map(sorted, step.sizes.cut(samples, costs, rows_max)):
            if group[0] // self._batch in step.sizes.kept:
                part = range(first + group[0], first + group[-1] + 1)
                assert len(part) == len(group), "equal sizes keep their order"
                passes.append(Pass(part, self._parts.kept(epoch, part)))
            else:
                passes += self._collated(step, epoch, first, group)
        return passes

    def _collated(
        self, step: DealtStep, epoch: int, first: int, group: list[int]
    ) -> Iterator[Pass]:
        """Halve a pass whose samples affect each other, or whose fields exceed the limit."""
        assert step.sizes is not None, "the step is regrouped"
        positions = [first + sample for sample in group]
        content, singles = self._parts.collate(epoch, positions), [step.singles[s] for s in group]
        if len(group) == 1 or (
            size_of(content) <= step.sizes.limit and self._parts.is_as_tested(content, singles)
        ):
            yield Pass(positions, content)
            return
        middle = len(group) // 2
        yield from self._collated(step, epoch, first, group[:middle])
        yield from self._collated(step, epoch, first, group[middle:])
