"""Observes the draws of the script's own sampler.

Rules:

1. Until a job takes over, the watch only reads: it makes no draw and sets no value.
2. While the script follows a job, its sampler draws from private states of the shared generators.
   They are those of the job, which cannot know what else the script will draw. If the job
   continues the global generators, the sampler keeps the script's, and a guard compares the orders.
3. A restarted script repeats the recorded draws of its epoch, and continues with the recorded
   values.
"""

from collections.abc import Callable, Generator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from typing import Any, Final, TypeVar

from greedw_p2p.scripts.loaders.epoch_reads import EpochReads
from greedw_p2p.scripts.loaders.first_workers import FirstWorkerValues
from greedw_p2p.scripts.loaders.order_record import OPENING, EpochRecord, Presets, indices_of
from greedw_p2p.scripts.loaders.sampler_state import (
    GLOBAL,
    LOADER,
    SCRIPT,
    SHARED,
    SamplerState,
    Values,
    differing,
    select,
)
from greedw_p2p.scripts.objects.side_effects import seeded

ResultT = TypeVar("ResultT")

_EARLIER_PRESETS: Final = 4
"""Presets that are kept from trained batches, for a sampler that shuffles a part at a time."""

_CONSTANT_BYTES_MAX: Final = 256
"""A larger attribute is recorded only after it has changed, as the script's set-up creates it."""


@dataclass(slots=True)
class _Draws:
    """The calls of one iterator of the sampler."""

    epoch: int
    count: int = 0
    has_ended: bool = False
    presets: Presets = field(default_factory=dict[int, Values])
    batches: dict[int, list[int]] = field(default_factory=dict[int, list[int]])


@dataclass(frozen=True, slots=True)
class Resumption:
    """The position of a restarted script's sampler. ``record`` is called after the set-up."""

    record: Callable[[], EpochRecord]
    script_generators: Values


class SamplerWatch:
    """The sampler of one training call. A *position* is the index of a batch in its epoch."""

    def __init__(self) -> None:
        self.state: SamplerState | None = None
        self.epoch = 0
        self.shift = 0
        """See ``EpochRecord``."""

        self.shares_generator = False
        """Whether another iterator has drawn from a generator of the sampler."""

        self.job_presets: Callable[[int], Presets] | None = None
        """Returns the presets of an epoch while the script follows a job."""

        self.on_resume: Callable[[], None] = lambda: None
        """Called when a restart has reached its position, before the sampler gets its values."""

        self.reads: Final = EpochReads()
        self.first_workers: Final = FirstWorkerValues()
        self.saved_worker_values: tuple[Any, ...] = ()
        """A restart's result of ``WorkerCopies.state``, until the loader's workers start."""

        self.replaces_workers = False
        """Whether persistent workers serve only a resumed epoch, which has its own loader."""

        self.starting_workers: Callable[[], AbstractContextManager[None]] = nullcontext
        self.first_batch: list[int] = []
        self._draws: _Draws | None = None
        self._resumption: Resumption | None = None
        self._repeated: EpochRecord | None = None
        """The record whose draws a restarted script is repeating."""

        self._is_standard = False
        self._presets: Presets = {}
        self._private: Values = {}
        self._private_groups: tuple[str, ...] = ()
        self._initial_hashes: dict[str, int] | None = None
        self._changed: set[str] = set()

    @property
    def _state(self) -> SamplerState:
        assert self.state is not None, "the loader is known"
        return self.state

    def attach(self, state: SamplerState, epoch: int) -> None:
        """Set the sampler and the first epoch, which the loader may have opened already."""
        self.state = state
        self.epoch = epoch
        if self._draws is not None:
            self._draws.epoch = epoch
        self._values()

    # -- the loader's calls -----------------------------------------------------------------------

    def seed_epoch(self, seed: int) -> None:
        """Give the sampler its own states of the global generators, as ``greedw.train`` does."""
        self._private_groups = self._private_groups or (GLOBAL,)
        with seeded(seed):
            self._private |= self._state.generators(GLOBAL)
        with self._state.drawing_from(self._private):
            self._state.set_epoch(self.epoch)

    @contextmanager
    def opening(self) -> Generator[None]:
        """Return the context in which the loader calls ``iter`` on the sampler."""
        self._draws = _Draws(self.epoch)
        self._presets = {}
        if self._resumption is not None:
            self._repeated = self._resumption.record()
            self._presets = self._repeated.presets
            self._private = self._state.generators(SHARED)
            self._changed.update(*self._presets.values())
            self.shift = self._repeated.shift
        elif self.job_presets is not None:
            self._presets = self.job_presets(self.epoch)
        with self._calling(self._draws, OPENING):
            yield

    def draw(self, call: Callable[[], ResultT]) -> ResultT | list[int]:
        """Make the loader's call of ``next`` on the sampler; raises StopIteration."""
        draws = self._draws
        if draws is None or draws.has_ended:
            return call()
        self._resume_if_repeated()
        number = draws.count
        draws.count += 1
        batch: ResultT | list[int]
        try:
            with self._calling(draws, number):
                batch = call()
        except StopIteration:
            draws.has_ended = True
            raise
        if self._repeated is not None:
            batch = self._repeated.batches.get(number) or batch
        draws.batches[number] = indices_of(batch)
        self.first_batch = self.first_batch or draws.batches[number]
        return batch

    @contextmanager
    def _calling(self, draws: _Draws, number: int) -> Generator[None]:
        state = self._state
        if number == 0:
            self._is_standard = state.is_standard()
        is_independent = number > 0 and self._is_standard  # saves about 0.5 ms per batch
        with state.drawing_from({} if is_independent else self._private):
            state.load(self._presets.get(number, {}))
            if number <= 0:  # hooks may change the sampler between these two calls
                draws.presets[number] = self._values()
                yield
                return
            group = LOADER if is_independent else ""
            before = state.generators(group)
            yield
            if used := differing(before, state.generators(group)):
                draws.presets[number] = used

    # -- the loop's reports -----------------------------------------------------------------------

    def advance_epoch(self) -> None:
        """Note that the next epoch begins."""
        self.epoch += 1
        self.shift = 0

    def begin_step(self, position: int) -> None:
        """Note the position of the current step's first batch."""
        if self._draws is not None and self._draws.epoch != self.epoch:
            self._draws = None  # the loader has one iterator for all epochs
        self._resume_if_repeated()
        self.forget_before(position)

    def forget_before(self, position: int) -> None:
        """Discard the draws that a record no longer needs."""
        if (draws := self._draws) is None:
            return
        trained = range(1, position - self.shift)
        for number in [one for one in draws.batches if one in trained]:
            del draws.batches[number]
        for number in [one for one in draws.presets if one in trained][:-_EARLIER_PRESETS]:
            del draws.presets[number]

    def batch_at(self, position: int) -> list[int] | None:
        """Return the samples of a batch of the current step; None if the epoch is not observed."""
        return None if self._draws is None else self._draws.batches.get(position - self.shift, [])

    # -- jobs and restarts ------------------------------------------------------------------------

    @property
    def has_opened(self) -> bool:
        """Whether the loader has begun to read the current epoch."""
        return self._draws is not None and self._draws.epoch == self.epoch

    @property
    def repeated_draws(self) -> int:
        """The draws that a restart must make before it has its recorded values; otherwise 0."""
        return 0 if self._repeated is None else self._repeated.drawn

    def record(self) -> EpochRecord | None:
        """Return the draws of the newest epoch; None if none has been observed."""
        if self._resumption is not None:
            return self._resumption.record()
        if (draws := self._draws) is None:
            return None
        presets = draws.presets | {draws.count: self._values() | self._private}
        return EpochRecord(draws.epoch, draws.count, presets, draws.batches, self.shift)

    @property
    def isolates_global(self) -> bool:
        """Whether the sampler has private states of the global generators."""
        return GLOBAL in self._private_groups

    def isolate(self, groups: tuple[str, ...] = SHARED) -> None:
        """Keep the script's other draws from these generators from affecting the sampler."""
        self._private_groups = tuple(sorted({*self._private_groups, *groups}))
        self._private = self._state.generators(groups) | self._private

    def release(self) -> None:
        """Let the sampler use the script's generators again, between two epochs."""
        if self._private:
            self._state.load(select(self._private, SCRIPT))
        self._private = {}
        self._private_groups = ()
        self.job_presets = None

    def resume_within_epoch(self, resumption: Resumption) -> None:
        """Repeat the recorded draws when the loader opens the current epoch."""
        self._draws = None
        self._resumption = resumption

    def resume_after_epoch(self, record: EpochRecord, script_generators: Values) -> None:
        """Load the values from the end of the previous epoch."""
        self._draws = _Draws(record.number, record.drawn, True, record.presets, record.batches)  # noqa: FBT003
        self._load(record, script_generators)

    def _resume_if_repeated(self) -> None:
        if self._resumption is None or self._repeated is None or self._draws is None:
            return
        if self._draws.count >= self._repeated.drawn or self._draws.has_ended:
            self._load(self._repeated, self._resumption.script_generators)
            self._resumption = self._repeated = None
            self._presets = {}

    def _load(self, record: EpochRecord, script_generators: Values) -> None:
        self.on_resume()
        values = record.presets[record.drawn]
        self._changed.update(values)
        self._state.load(script_generators | select(values, (LOADER, SCRIPT)))
        self._private = select(values, self._private_groups)

    def _values(self) -> Values:
        """Return the sampler's values, without large attributes that have never changed."""
        values = self._state.values()
        hashes = {name: hash(value) for name, value in values.items()}
        initial = self._initial_hashes = self._initial_hashes or hashes
        self._changed.update(name for name in hashes if hashes[name] != initial.get(name))
        self._changed.update(self._state.generators())
        return {
            name: value
            for name, value in values.items()
            if name in self._changed or len(value) <= _CONSTANT_BYTES_MAX
        }
