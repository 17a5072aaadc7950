"""Draws a job's sample order from a private copy of the script's sampler."""

from collections.abc import Iterator
from contextlib import nullcontext
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.programs.seeding import seed_global_generators, seed_of
from greedw_p2p.scripts.loaders.order_record import (
    OPENING,
    EpochRecord,
    OrderRecord,
    Presets,
    indices_of,
)
from greedw_p2p.scripts.loaders.sampler_state import (
    SCRIPT,
    SHARED,
    SamplerState,
    Values,
    differing,
)

_CACHED_EPOCHS: Final = 2
"""Prefetching reads the next epoch while the current one is still being trained."""

_BLOCK_BATCHES: Final = 64
"""The most batches that are drawn ahead. Exchanging the generators costs more than a batch."""


@dataclass(slots=True)
class DrawnEpoch:
    """An epoch's batches so far, and the values with which it has begun."""

    batches: list[NDArray[Any]] = field(default_factory=list[NDArray[Any]])
    presets: Presets = field(default_factory=dict[int, Values])
    generators: set[str] = field(default_factory=set[str])
    """The names of the generators among the presets."""

    shuffled: set[str] = field(default_factory=set[str])
    """The names of the values that ``set_epoch`` has drawn from shared generators."""


@dataclass(frozen=True, slots=True)
class ReplayStart:
    """A sampler and the shared generators before ``first_epoch``. Each epoch has ``batches``."""

    state: SamplerState
    shared: Values
    first_epoch: int
    batches: int
    is_started: bool
    """Whether the loader has drawn the workers' seed of epoch 0 already."""

    is_in_script: bool
    """Whether the script's own sampler runs in this process too."""


class OrderReplay:
    """The order that continues a record. Epochs are drawn in sequence, and only as far as read."""

    def __init__(self, start: ReplayStart, record: OrderRecord) -> None:
        self._start: Final = start
        self._record: Final = record
        self.first_epoch: Final = start.first_epoch if record.epoch is None else record.epoch.number
        """Earlier epochs have the order of this one, as only dry runs read them."""

        self._epochs: dict[int, DrawnEpoch] = {}
        self._state = start.state
        self._private: Values = {}
        self._rest: Iterator[object] = iter(())
        self._has_evaluated = False

    def epoch(self, number: int, batches: int) -> DrawnEpoch:
        """Return an epoch with at least that many batches, unless the sampler has fewer."""
        number = max(number, self.first_epoch)
        if number in self._epochs and len(self._epochs[number].batches) >= batches:
            return self._epochs[number]
        if not self._epochs or number < min(self._epochs):
            self._epochs.clear()
            self._has_evaluated = False
            self._state = self._start.state.copy()
            self._private = self._state.generators(SHARED) | self._start.shared
            self._private |= self._record.script_generators
            self._begin(self.first_epoch)
        is_in_script = self._start.is_in_script
        try:
            with (
                self._state.leaving_script_unchanged() if is_in_script else nullcontext(),
                self._state.drawing_from(self._private),
            ):
                self._draw_until(number, batches + min(batches - 1, _BLOCK_BATCHES))
        except BaseException:
            self._epochs.clear()  # the sampler's iterator has ended
            raise
        return self._epochs[number]

    def _draw_until(self, number: int, batches: int) -> None:
        while (newest := max(self._epochs)) < number:
            self._epochs[newest].batches += map(np.array, self._rest)
            self._begin(newest + 1)
        if newest == number:
            drawn = self._epochs[number].batches
            drawn += map(np.array, islice(self._rest, batches - len(drawn)))

    def _begin(self, number: int) -> None:
        epoch = self._epochs[number] = DrawnEpoch()
        self._epochs.pop(number - _CACHED_EPOCHS, None)
        recorded = self._record.epoch
        if recorded is not None and recorded.number == number:
            self._rest = self._repeat(recorded)
        else:
            self._rest = self._draw_later(number, epoch)

    def _evaluate(self, number: int) -> None:
        """Draw the seeds of an epoch's remaining evaluations."""
        evaluations, generator = self._record.evaluations, self._state.generator
        for _ in range(evaluations.count_in(number)):
            evaluations.seeds.each.draw(generator)
            if not self._has_evaluated:
                evaluations.seeds.once.draw(generator)
            self._has_evaluated = True

    def _draw_later(self, number: int, epoch: DrawnEpoch) -> Iterator[object]:
        state, is_seeded = self._state, not self._record.continues_generators
        if number > self.first_epoch:
            self._evaluate(number - 1)
        if is_seeded:
            seed_global_generators(seed_of(self._record.seed, number))
        before = state.values()
        state.set_epoch(number)
        if differing(state.generators(SHARED), before):
            epoch.shuffled = set(differing(state.values(), before))
        iterator: Iterator[object] = iter(())
        shared = state.generators(SHARED if is_seeded else SCRIPT)
        for draws_seed in self._record.reading.openings:
            state.load(shared)  # the script's openings all have the same preset
            epoch.presets[OPENING] = state.values()
            iterator = iter(state.sampler)
            # A seeded order does not depend on the loader's workers.
            is_drawn = draws_seed or (is_seeded and state.generator is None)
            if is_drawn and (number or not self._start.is_started):
                state.draw_worker_seed()
        epoch.presets[0] = state.values()
        epoch.generators = set(state.generators())
        yield from islice(iterator, self._start.batches)
        for _ in range(self._record.reading.lookahead):
            next(iterator, None)

    def _repeat(self, recorded: EpochRecord) -> Iterator[object]:
        state = self._state
        state.set_epoch(recorded.number)
        state.load(recorded.presets[OPENING])
        iterator = iter(state.sampler)
        used = self._start.batches - recorded.shift
        calls = max(used + self._record.reading.lookahead, recorded.drawn)
        for call in range(calls):
            state.load(recorded.presets.get(call, {}))
            batch = next(iterator, None)
            if call == 0:
                self._check_first(recorded, batch)
                yield from [batch] * recorded.shift  # only dry runs read these positions
            if call < used and batch is not None:
                yield recorded.batches.get(call) or batch
        state.load(recorded.presets.get(calls, {}))

    def _check_first(self, recorded: EpochRecord, batch: object) -> None:
        if 0 in recorded.batches and recorded.batches[0] != indices_of(batch):
            sampler: object = getattr(self._state.sampler, "sampler", self._state.sampler)
            raise ProgramError(
                f"a copy of the sampler {type(sampler).__name__} draws other samples than the "
                "script's loader",
                hint="keep the sampler's state in its attributes, as numbers, lists or tensors, "
                "and draw its random numbers from random, numpy or torch",
            )
