"""The sample order of a script's job.

A job continues the epoch that the script's loader has begun (``order_record.py``). In later epochs,
a sampler with its own generator gives the same order as in the script alone. So does one that uses
the global generators, if the script has seeded them and its steps draw nothing from them. Otherwise
they are seeded for each epoch. A job of version 0.5 or earlier has no record, and seeds all epochs.
"""

import zlib
from collections.abc import Callable, Iterator
from functools import cached_property
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.pytorch.tensors import torch
from greedw_p2p.scripts.checks.failed_checks import Unknown, attempt
from greedw_p2p.scripts.loaders.evaluations import Evaluations
from greedw_p2p.scripts.loaders.loader_layers import Loader, base_of
from greedw_p2p.scripts.loaders.order_record import EpochRecord, OrderRecord, Presets, Reading
from greedw_p2p.scripts.loaders.order_replay import OrderReplay, ReplayStart
from greedw_p2p.scripts.loaders.reading import check_loader
from greedw_p2p.scripts.loaders.sampler_state import (
    GLOBAL,
    SCRIPT,
    SHARED,
    SamplerState,
    Values,
    differing,
)
from greedw_p2p.scripts.loaders.sampler_watch import SamplerWatch
from greedw_p2p.scripts.script_code.own_code import is_own_module

_CHECKED_SAMPLES: Final = 2**20
"""The most samples of an epoch that a check draws. A sampler may have no practical end."""

_SHORT_RECORD_BYTES_MAX: Final = 2**15


class SamplerOrders:
    """Draws a job's order from a private copy of a loader's sampler."""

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
        base = base_of(loader)
        self.seed: int = torch.initial_seed() % 2**62
        self.first_epoch = 0
        """The epoch before which the sampler was copied. Only version 0.5 has used later ones."""

        self._dataset: Final = base.dataset
        self._has_workers: Final = bool(base.num_workers)
        self._batches: Final = batches
        self._is_cut: Final = batches < len(loader)
        self._is_started: Final = is_started
        self._plain_reading: Final = Reading(lookahead=int(not (self._is_cut or is_started)))
        self.reading = self._plain_reading
        self.watch = SamplerWatch()
        """Observes the script's own sampler after ``observe``, which a member does not call."""

        self.evaluations: Callable[[], Evaluations] = Evaluations
        """Returns the framework's remaining evaluations."""

        self.has_known_generators = False
        """Whether the script has seeded the global generators, and no restart has shifted them."""

        self.has_random_steps = True
        """Whether a step or a sample draws from them. That is assumed until one is observed."""

        self.adopted: bytes | None = None
        """The argument of ``adopt``; None before the first job."""

        self._own: Final = SamplerState(base.batch_sampler, base.generator, base.dataset)
        self._shared: Final = self._own.generators(SCRIPT)
        self._initial = attempt(self._own.copy)
        """The copy, or the reason why there is none. The script's own steps do not need it."""

    # -- the script's order -----------------------------------------------------------------------

    def observe(self, watch: SamplerWatch, epoch: int) -> None:
        """Take the script's order from a watch, beginning with this epoch."""
        self.watch = watch
        watch.attach(self._own, epoch)

    def record(self) -> bytes:
        """Return the state of the script's sampler, from which a job or a restart continues."""
        watch = self.watch
        epoch = watch.record()
        is_predictable = self.has_known_generators and not self.has_random_steps
        record = OrderRecord(
            self.seed,
            self.reading,
            epoch,
            self._own.generators(SHARED),
            watch.shares_generator,
            self.evaluations(),
            continues_generators=is_predictable and epoch is not None,
        )
        return record.encode()

    def global_states(self) -> Values:
        """Return the states of the global generators."""
        return self._own.generators(GLOBAL)

    def short_record(self) -> bytes:
        """Return ``record``, without its epoch if that is too large for a run's record."""
        if len(encoded := self.record()) <= _SHORT_RECORD_BYTES_MAX:
            return encoded
        return OrderRecord(self.seed, self.reading).encode()

    def adopt(self, encoded: bytes) -> None:
        """Continue the result of ``record``. A job of version 0.5 has an empty one."""
        self.adopted = encoded
        self._forget("_record", "_replay")

    @property
    def has_recorded_epoch(self) -> bool:
        """Whether the adopted order continues an epoch of the script."""
        return self._record.epoch is not None

    def start_of(self, epoch: int) -> EpochRecord:
        """Return the record from which a sampler draws one of the job's epochs."""
        recorded = self._record.epoch
        if recorded is not None and epoch <= recorded.number:
            return recorded
        drawn = self._replay.epoch(epoch, 1)
        # An attribute that the sampler does not change keeps the value from the script's hooks.
        initial = self._start().state.values()
        constants = {name: one for name, one in initial.items() if name not in drawn.generators}
        presets = {call: differing(values, constants) for call, values in drawn.presets.items()}
        return EpochRecord(epoch, 0, presets)

    def follow_job(self) -> None:
        """Give the script's sampler those of the job's random values that it cannot draw itself."""
        is_continued = self._record.continues_generators and self.has_known_generators
        self.watch.isolate((SCRIPT,) if is_continued else SHARED)
        self.watch.job_presets = self._presets

    def _presets(self, epoch: int) -> Presets:
        """Return the random values at an epoch's start that the script must take from the job."""
        if isinstance(drawn := attempt(lambda: self._replay.epoch(epoch, 1)), Unknown):
            return {}  # the comparison of the first batch reports it
        # PyTorch recommends one generator for all loaders with workers, and a job runs only one.
        is_isolated = self.watch.isolates_global
        is_shared = is_isolated and self._has_workers and self.watch.shares_generator
        # A job of version 0.5 ignores that prefetching advances the sampler's generators too.
        is_exact = self.adopted and not is_shared
        private = SHARED if is_isolated else SCRIPT
        names = drawn.shuffled | {
            name for name in drawn.generators if name.startswith(private) or not is_exact
        }
        return {
            call: {name: value for name, value in values.items() if name in names}
            for call, values in drawn.presets.items()
        }

    # -- sizes ------------------------------------------------------------------------------------

    @cached_property
    def batch_size(self) -> int:
        """The size of all batches except the last of an epoch."""
        if self._declared_samples:
            return min(int(self._own.sampler.batch_size), self._declared_samples)
        return len(self.watch.first_batch) or len(self._read(self._seeded, 0, 0))

    @property
    def samples(self) -> int:
        """The number of samples per epoch. The script's process avoids drawing them."""
        return (self._declared_samples if self.watch.state else 0) or self._drawn_samples

    @cached_property
    def _declared_samples(self) -> int:
        """The samples per epoch according to PyTorch's batch sampler; 0 with another one."""
        sampler = self._own.sampler
        if sampler.__class__ is not torch.utils.data.BatchSampler:
            return 0
        return int(min(len(self._own.sampler.sampler), self._batches * sampler.batch_size))

    @cached_property
    def _drawn_samples(self) -> int:
        if self._declared_samples > _CHECKED_SAMPLES:
            return self._declared_samples
        count = self._checked_batches if self._is_cut else self._batches
        sizes = [len(self._read(self._seeded, 0, position)) for position in range(count)]
        if set(sizes[:-1]) - {self.batch_size} or sizes[-1] > self.batch_size:
            raise self._size_error()
        return (self._batches - 1) * self.batch_size + sizes[-1]

    @property
    def _checked_batches(self) -> int:
        return min(self._batches, _CHECKED_SAMPLES // self.batch_size + 1)

    @cached_property
    def checksum(self) -> int:
        """The CRC-32 of a seeded epoch's order, which a hand-over does not change."""
        checksum = 0
        for position in range(self._checked_batches if self.adopted else self._batches):
            batch = self._read(self._seeded, 0, position)
            checksum = zlib.crc32(batch.astype(np.int64).tobytes(), checksum)
        return checksum

    # -- the job's order --------------------------------------------------------------------------

    def batch(self, epoch: int, position: int) -> list[int]:
        """Return the samples of a batch.

        Raises:
            ProgramError: the batches differ in size, or their indices are not integers.
        """
        batch = self._read(self._replay, epoch, position)
        size = self.batch_size
        if position == self._batches - 1:
            size = self._drawn_samples - position * size
            recorded = self._record.epoch
            if recorded is not None and recorded.shift and epoch <= recorded.number:
                batch = batch[:size]
        if len(batch) != size:
            raise self._size_error()
        return batch.tolist()

    def batches(self, epoch: int, first: int = 0) -> Iterator[list[int]]:
        """Yield the samples of an epoch's batches from a position on."""
        return (self.batch(epoch, position) for position in range(first, self._batches))

    def at(self, epoch: int, positions: range) -> list[int]:
        """Return the samples at the given positions of an epoch."""
        if not epoch and positions.stop <= len(self.watch.first_batch):
            return self.watch.first_batch[positions.start : positions.stop]
        first, offset = divmod(positions.start, self.batch_size)
        stop = min(-(-positions.stop // self.batch_size), self._batches)
        samples = [one for position in range(first, stop) for one in self.batch(epoch, position)]
        return samples[offset : offset + len(positions)]

    def check_sizes(self, last_epoch: int) -> None:
        """Check the batches' sizes up to an epoch; raises ProgramError."""
        first = self._replay.first_epoch
        is_long = self._declared_samples > _CHECKED_SAMPLES
        for epoch in range(first, first + 1 if is_long else last_epoch + 1):
            for position in range(self._checked_batches):
                self.batch(epoch, position)

    def _read(self, replay: OrderReplay, epoch: int, position: int) -> NDArray[Any]:
        batches = replay.epoch(epoch, position + 1).batches
        if position >= len(batches) or not (batch := batches[position]).size:
            raise self._size_error()
        if batch.dtype.kind not in "iu" or batch.ndim != 1:
            hint = "index the data set by the number of a sample"
            raise self._error("its indices are not integers", hint)
        return batch

    # -- the copy ---------------------------------------------------------------------------------

    def begin_copy(self) -> None:
        """Draw one batch from a copy of the sampler, if it has code of the script."""
        sampler = self._own.sampler
        parts = sampler, getattr(sampler, "sampler", None)
        if any(is_own_module(part.__class__.__module__) for part in parts):
            attempt(self._draw_from_copy)  # it may need set_epoch; each batch is compared anyway

    def _draw_from_copy(self) -> None:
        state = self._start().state.copy()
        with state.leaving_script_unchanged():
            next(iter(state.sampler))

    def state(self) -> tuple[int, int, Any, Any]:
        """Return the seed, the first epoch, and the sampler and its generator before it."""
        initial = self._start().state
        return self.seed, self.first_epoch, initial.sampler, initial.generator

    def restore(self, state: tuple[int, int, Any, Any]) -> None:
        """Load the result of ``state``."""
        self.seed, self.first_epoch, sampler, generator = state
        self._initial = SamplerState(sampler, generator, self._dataset)
        self._forget("_record", "_replay", "_seeded", "_drawn_samples", "batch_size", "checksum")

    @cached_property
    def _record(self) -> OrderRecord:
        if self.adopted:
            return OrderRecord.decode(self.adopted)
        return OrderRecord(self.seed, self._plain_reading)

    @cached_property
    def _replay(self) -> OrderReplay:
        return OrderReplay(self._start(), self._record)

    @cached_property
    def _seeded(self) -> OrderReplay:
        return OrderReplay(self._start(), OrderRecord(self.seed, self._plain_reading))

    def _start(self) -> ReplayStart:
        if isinstance(self._initial, Unknown):
            hint = "create its iterators and open its files in __iter__"
            raise self._error(f"it cannot be copied: {self._initial.reason}", hint)
        return ReplayStart(
            self._initial,
            self._shared,
            self.first_epoch,
            self._batches,
            self._is_started,
            is_in_script=self.watch.state is not None,
        )

    def _forget(self, *names: str) -> None:
        for name in names:
            vars(self).pop(name, None)

    def _size_error(self) -> ProgramError:
        sampler = self._own.sampler
        kind = sampler.__class__
        package = kind.__module__.partition(".")[0]
        hint = "use batches of one size; only the last of an epoch may be smaller"
        if (package, kind.__name__) == ("transformers", "BatchRebalanceSampler"):
            hint = (
                'remove train_sampling_strategy="batch_rebalance": greedw groups the texts of '
                "each step by length itself"
            )
        elif package == "sentence_transformers" and not getattr(sampler, "drop_last", True):
            # Its samplers end each data set, and the remaining duplicates, with short batches.
            hint += ". With Trainer, try dataloader_drop_last=True"
        return self._error("its batches vary in size", hint)

    def _error(self, reason: str, hint: str) -> ProgramError:
        name = self._own.sampler.__class__.__name__
        return ProgramError(f"the sampler {name} is not supported, because {reason}", hint=hint)
