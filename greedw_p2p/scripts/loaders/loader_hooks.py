"""Reports the calls that a framework's loader makes to its sampler.

The hooks are on the base class of PyTorch's loader iterators, so the script's loader and sampler
stay unchanged. The training's iterator is the first one that opens the sampler after an epoch's
hooks. Any other belongs to the script, for example to an evaluation on the training data.
"""

# ruff: noqa: SLF001 - PyTorch has no public access to a batch's indices

import warnings
import weakref
from collections.abc import Callable, Generator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from types import SimpleNamespace
from typing import Any, Final

from torch.utils.data import dataloader

from greedw_p2p.compute import patches
from greedw_p2p.compute.pytorch.tensors import private_torch, torch
from greedw_p2p.scripts.loaders.loader_layers import Loader, base_of
from greedw_p2p.scripts.loaders.order_record import Reading
from greedw_p2p.scripts.loaders.sampler_state import SamplerState
from greedw_p2p.scripts.loaders.sampler_watch import SamplerWatch

LoaderIterator = Any


def reading_of(loader: Loader, prefetched: int) -> Reading:
    """Return how a loader reads its sampler if its framework prefetches that many batches."""
    base = base_of(loader)
    if not base.num_workers:
        return Reading(lookahead=prefetched)
    openings = (False,) if base.persistent_workers else (True, False)
    return Reading(openings, prefetched + base.num_workers * base.prefetch_factor)


class LoaderHooks:
    """The hooks of one training call."""

    def __init__(self, find_loader: Callable[[], Loader | None]) -> None:
        """``find_loader`` returns the training's loader, once the framework has it."""
        self.watch: Final = SamplerWatch()
        self.first_position = 0
        """The position in the current epoch that the framework gives its loader's first batch."""

        self.is_prefetching = False
        """Whether the framework reads a batch before the step that precedes it."""

        self.had_workers = False
        """Whether python would still use the persistent workers from before a restart."""

        self._find_loader: Final = find_loader
        self._iterator: Callable[[], object] = lambda: None
        self._awaits_iterator = True
        self._has_trained = False
        self._returned = 0
        self._worker_start: Final = ExitStack()
        """An iterator starts its workers between the base class's constructor and ``_reset``."""

    def begin_epoch(self) -> None:
        """Note that the framework is about to iterate over its loader."""
        if self._has_trained:
            self.watch.advance_epoch()
            self.first_position = 0
        self._has_trained = False
        self._awaits_iterator = True

    def begin_batch(self, position: int, accumulate: int) -> None:
        """Note that the framework has read a batch."""
        self._has_trained = True
        self._awaits_iterator = False
        self.watch.begin_step(position - position % accumulate)

    @contextmanager
    def installed(self) -> Generator[None]:
        """Return the context in which the hooks are active."""
        base = private_torch.utils.data.dataloader._BaseDataLoaderIter
        own = {name: getattr(base, name) for name in ("__init__", "_reset", "_next_index")}

        def create(iterator: LoaderIterator, loader: Loader) -> None:
            with (
                self._opening(iterator, loader, is_repeated=False),
                self._undoing_repeated_seed(iterator, loader),
                _skipping_hook_in_warnings(),
            ):
                own["__init__"](iterator, loader)
            if iterator is self._iterator():
                self._note_iterator(iterator, loader)

        def reset(iterator: LoaderIterator, loader: Loader, first_iter: bool = False) -> None:  # noqa: FBT001, FBT002
            self._worker_start.close()
            is_repeated = first_iter and iterator is self._iterator()
            with self._opening(iterator, loader, is_repeated=is_repeated):
                own["_reset"](iterator, loader, first_iter)

        def next_index(iterator: LoaderIterator) -> object:
            call = partial(own["_next_index"], iterator)
            return self._next(iterator, call) if iterator is self._iterator() else call()

        with ExitStack() as stack:
            stack.callback(self.watch.release)
            stack.enter_context(self._worker_start)
            for name, hook in zip(own, (create, reset, next_index), strict=True):
                stack.enter_context(patches.replace(base, name, hook))
            yield

    def _opening(
        self, iterator: LoaderIterator, loader: Loader, *, is_repeated: bool
    ) -> AbstractContextManager[None]:
        watch = self.watch
        sampler = getattr(base_of(self._find_loader()), "batch_sampler", None)
        own = loader.batch_sampler
        is_training = sampler is not None and sampler is (own.batch_sampler if _skips(own) else own)
        if is_training and (self._awaits_iterator or is_repeated):
            self._awaits_iterator = False
            self._iterator = weakref.ref(iterator)
            self._returned = 0
            watch.state = watch.state or SamplerState(sampler, loader.generator, loader.dataset)
            return watch.opening()
        if iterator is self._iterator():  # persistent workers have one iterator for all uses
            self._iterator = lambda: None
        if is_training or (watch.state is not None and watch.state.uses(loader.generator)):
            watch.shares_generator = True
        return nullcontext()

    @contextmanager
    def _undoing_repeated_seed(self, iterator: LoaderIterator, loader: Loader) -> Generator[None]:
        """Undo the draw of a seed that python makes only once, because it would shift dropout."""
        if not (self.had_workers and loader.persistent_workers and iterator is self._iterator()):
            yield
            return
        generator = loader.generator or torch.default_generator
        state = generator.get_state()
        yield
        generator.set_state(state)

    def _note_iterator(self, iterator: LoaderIterator, loader: Loader) -> None:
        """Note the training's new iterator, before its workers start."""
        watch = self.watch
        if watch.job_presets is not None and watch.isolates_global and loader.generator is None:
            # Under python, the iterator's seed advances the generator of the next model.
            torch.empty((), dtype=torch.int64).random_()
        if loader.num_workers:
            self.watch.replaces_workers = loader.persistent_workers and _skips(loader.batch_sampler)
            self._worker_start.enter_context(self.watch.starting_workers())
            self.watch.first_workers.record(loader.dataset, loader.collate_fn)
        if loader.num_workers and loader.in_order and not loader.persistent_workers:
            iterator._base_seed = self.watch.reads.begin(iterator._base_seed)
        else:
            self.watch.reads.begin(None)

    def _watch_batches(self, fetcher: Any) -> None:  # noqa: ANN401
        own = fetcher.fetch

        def fetch(indices: object) -> object:
            batch = own(indices)
            self.watch.reads.note_batch(self.first_position + self._returned - 1, batch)
            return batch

        fetcher.fetch = fetch

    def _next(self, iterator: LoaderIterator, call: Callable[[], object]) -> object:
        watch = self.watch
        if not self._returned:
            self._skip(iterator, call)
            if self.is_prefetching and hasattr(iterator, "_dataset_fetcher"):
                self._watch_batches(iterator._dataset_fetcher)
        watch.reads.forget_batch()
        self._returned += 1
        if self.first_position + self._returned <= watch.shift:
            return [0]  # a restart discards the batches before its position
        return watch.draw(call)

    def _skip(self, iterator: LoaderIterator, call: Callable[[], object]) -> None:
        """Draw the batches that a resumed epoch has trained already."""
        watch = self.watch
        assert watch.state is not None
        outer = iterator._index_sampler
        if outer is not watch.state.sampler and _skips(outer):
            # These are the calls that the outer sampler would make now, without reporting them.
            self.first_position = outer.skip_batches
            if (earlier := watch.reads.repeated).seed is not None:
                self.first_position = earlier.first_position
                _discard_batches(iterator, outer.skip_batches - self.first_position)
            watch.reads.first_position = self.first_position
            with watch.opening():
                iterator._sampler_iter = iter(outer.batch_sampler)
        for position in range(watch.shift, self.first_position):
            watch.draw(call)
            watch.forget_before(position)


def _discard_batches(iterator: LoaderIterator, count: int) -> None:
    """Let an iterator read and discard some batches before it returns its first one."""

    def first_batch() -> object:
        del iterator._next_data
        for _ in range(count):
            iterator._next_data()
        return iterator._next_data()

    iterator._next_data = first_batch


def _skipping_hook_in_warnings() -> patches.AttributePatch:
    """Return a context in which the iterator's warnings show the line that python shows."""

    def warn(message: Any, category: Any = None, stacklevel: int = 1) -> None:  # noqa: ANN401
        added_frames = 1 if stacklevel == 1 else 2  # this function, and the hook
        warnings.warn(message, category, stacklevel=stacklevel + added_frames)

    replacement = SimpleNamespace(**vars(warnings) | {"warn": warn})
    return patches.replace(dataloader, "warnings", replacement)


def _skips(sampler: object) -> bool:
    """Return whether this is the sampler with which ``Trainer`` resumes within an epoch."""
    kind = type(sampler)
    return kind.__name__ == "SkipBatchSampler" and kind.__module__.startswith("accelerate.")
