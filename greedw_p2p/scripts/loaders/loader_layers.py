"""Applies the ``__iter__`` of a DataLoader's subclass or wrapper to single batches.

The loader's own code runs, but the batches that it would read are replaced by given ones. That
reproduces the loader if its code treats each batch by itself, which ``verify`` tests.
"""

from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from itertools import cycle, islice
from typing import Any, Final

import numpy as np

from greedw_p2p.compute import patches
from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.programs.batches import copy_batch, leaves_of_batch
from greedw_p2p.compute.programs.generators import ProgramGenerators
from greedw_p2p.compute.programs.program import Batch
from greedw_p2p.compute.programs.seeding import seed_global_generators
from greedw_p2p.compute.programs.type_guards import attributes_of
from greedw_p2p.compute.pytorch.tensors import are_same, torch
from greedw_p2p.scripts.loaders.sampler_state import SamplerState
from greedw_p2p.scripts.objects.contents import is_a
from greedw_p2p.scripts.objects.side_effects import assigned, seeded, set_items

Loader = Any
"""A DataLoader, or a wrapper of any class."""

_EPOCH_BATCHES: Final = 8
"""The length of the epochs with which a loader is verified."""

_COUNTER_OFFSET: Final = 1_000_003
"""Added to a loader's counters, because a transformation may start in a late step or epoch."""

_WRAPPERS_MAX: Final = 4


def wrapped_loader(loader: Loader, depth: int = _WRAPPERS_MAX) -> Loader | None:
    """Return the only loader among a wrapper's attributes; None if this is not a wrapper."""
    kind = torch.utils.data.DataLoader
    if not depth or is_a(loader, kind) or not hasattr(type(loader), "__iter__"):
        return None
    found = {
        id(value): value
        for value in attributes_of(loader).values()
        if is_a(value, kind) or wrapped_loader(value, depth - 1) is not None
    }
    return found.popitem()[1] if len(found) == 1 else None


def base_of(loader: Loader) -> Loader:
    """Return the DataLoader that has the data set and the sampler of a loader or its wrapper."""
    for _ in range(_WRAPPERS_MAX):
        if (inner := wrapped_loader(loader)) is not None:
            loader = inner
    return loader


def layers_of(loader: Loader) -> list["LoaderLayer"]:
    """Return the subclass and the wrappers that process a loader's batches, innermost first."""
    if (inner := wrapped_loader(loader)) is not None:
        return [*layers_of(inner), LoaderLayer(loader)]
    modules = (method.__module__ for method in (loader.__iter__, loader._get_iterator))  # noqa: SLF001
    is_plain = all(
        module.startswith(("torch.", "accelerate.", "greedw_p2p.")) for module in modules
    )
    return [] if is_plain else [LoaderLayer(loader)]


class _StandIn:
    """Takes the place of a wrapped loader, and yields given batches."""

    def __init__(self, loader: Loader, batches: Iterator[Batch]) -> None:
        self._loader, self._batches = loader, batches

    def __iter__(self) -> Iterator[Batch]:
        return self._batches

    def __len__(self) -> int:
        return len(self._loader)

    def __getattr__(self, name: str) -> object:
        return getattr(self._loader, name)


class LoaderLayer:
    """A subclass or a wrapper of a DataLoader."""

    def __init__(self, loader: Loader) -> None:
        self._loader, self._inner, self._base = loader, wrapped_loader(loader), base_of(loader)

    def first_indices(self, batches: int) -> list[list[Any]]:
        """Return the samples of the batches with which the loader is verified."""
        base = self._base
        is_accelerate = self._loader.__iter__.__module__.startswith("accelerate.")
        if is_accelerate and base.batch_sampler.__class__ is torch.utils.data.BatchSampler:
            # It changes the order only through set_epoch, so the script's sampler need not run.
            samples = range(len(base.dataset))
            size = base.batch_sampler.batch_size
            return [list(samples[first : first + size]) for first in samples[::size][:batches]]
        state = SamplerState(base.batch_sampler, None, base.dataset).copy()
        with seeded(0), state.leaving_script_unchanged():
            state.set_epoch(0)
            return [list(batch) for batch in islice(state.sampler, batches)]

    def apply(self, batch: Batch) -> Batch:
        """Return the batch that the loader yields when it reads this one.

        Raises:
            ProgramError: the loader drops the batch.
        """
        with self._restoring(), self._reading(iter([batch])):
            for result in self._loader:
                return result
        raise self._error("drops batches")

    def verify(self, read: Callable[[], Sequence[Batch]], generators: ProgramGenerators) -> None:
        """Check that ``apply`` reproduces two epochs that repeat the batches of ``read``.

        Raises:
            ProgramError: it does not.
        """

        def seeded_read() -> Sequence[Batch]:
            seed_global_generators(0)
            generators.seed(0)
            return read()

        with seeded(0), generators.restoring(), self._restoring():
            batches = seeded_read()
            try:
                self._compare_epochs(batches, generators)
            except ProgramError:
                raise
            except Exception as error:
                raise self._error(f"fails on single batches with {error!r}") from error
            after = seeded_read()
            # Samples also differ if they draw from a generator that greedw cannot seed.
            if not _are_equal(batches, after) and _are_equal(after, seeded_read()):
                raise self._error("changes the data set")

    def _compare_epochs(self, batches: Sequence[Batch], generators: ProgramGenerators) -> None:
        length, taken = min(len(self._loader), _EPOCH_BATCHES), list[int]()

        def source(numbers: Iterable[int]) -> Iterator[Batch]:
            for number in numbers:
                taken.append(number)
                seed_global_generators(number)
                generators.seed(number)
                yield copy_batch(batches[number])

        def epoch(numbers: Sequence[int]) -> Iterator[Batch]:
            with self._reading(source(numbers)):
                yield from islice(self._loader, len(numbers))

        order, expected = self._order(generators), list[Batch]()
        for number in range(len(batches)):
            with self._restoring():
                expected += map(copy_batch, epoch([number]))
        if not taken:
            raise self._error("does not take its batches from DataLoader.__iter__")
        if len(expected) < len(batches):
            raise self._error("drops batches")
        numbers = list(islice(cycle(range(len(batches))), length))
        attributes, data = attributes_of(self._loader), attributes_of(self._base.dataset)
        initial, initial_data = dict(attributes), dict(data)
        for _ in range(2):
            are_equal = [
                _are_equal(one, expected[n % len(expected)]) for n, one in enumerate(epoch(numbers))
            ]
            if are_equal != [True] * length:
                raise self._error("filters or reorders batches, or keeps state between them")
            for name, value in attributes.items():
                if type(value) is int and value != initial.get(name):
                    attributes[name] += _COUNTER_OFFSET
        if any(value is not initial_data.get(name) for name, value in data.items()):
            raise self._error("changes the data set")
        if self._order(generators) != order:
            raise self._error("changes the order of the samples by other means than set_epoch()")

    def _order(self, generators: ProgramGenerators) -> list[list[Any]]:
        generators.seed(0)
        return self.first_indices(_EPOCH_BATCHES)

    @contextmanager
    def _reading(self, batches: Iterator[Batch]) -> Generator[None]:
        """Return a context in which the loader reads these batches instead of its own."""
        kind, loader = torch.utils.data.DataLoader, self._loader
        own = kind._get_iterator  # noqa: SLF001

        def iterator_of(one: Loader) -> Iterator[Batch]:
            return batches if one is loader else own(one)

        replacements: dict[str, object] = {}
        for name, value in attributes_of(loader).items():
            if self._inner is not None and value is self._inner:
                replacements[name] = _StandIn(value, batches)
            elif attributes_of(value).get("_index_sampler") is self._base.batch_sampler:
                replacements[name] = batches  # an iterator that lasts for all epochs
        with ExitStack() as stack:
            if self._inner is None:
                replacements["persistent_workers"] = False
                stack.enter_context(patches.replace(kind, "_get_iterator", iterator_of))
            sampler = self._base.batch_sampler
            for part in (sampler, getattr(sampler, "sampler", None)):
                if hasattr(part, "set_epoch"):  # it may shuffle the indices that are being read
                    stack.enter_context(assigned(part, set_epoch=patches.do_nothing))
            stack.enter_context(assigned(loader, **replacements))
            yield

    @contextmanager
    def _restoring(self) -> Generator[None]:
        """Restore the attributes of the loader and its samplers, such as their epochs."""
        sampler = self._base.batch_sampler
        owners = self._loader, self._inner, self._base, sampler, getattr(sampler, "sampler", None)
        saved = [(attributes_of(one), dict(attributes_of(one))) for one in owners]
        try:
            yield
        finally:
            for attributes, content in saved:
                set_items(attributes, content)

    def _error(self, reason: str) -> ProgramError:
        return ProgramError(
            f"the loader {type(self._loader).__name__} is not supported: its __iter__ {reason}, "
            "but any machine may have to read any batch",
            hint="train with a plain DataLoader of the same data set, if the script has an option "
            "for that",
        )


def _are_equal(one: Batch, other: Batch) -> bool:
    leaves = [list(leaves_of_batch(batch)) for batch in (one, other)]
    return len(leaves[0]) == len(leaves[1]) and all(map(_is_same_leaf, *leaves))


def _is_same_leaf(one: Any, other: Any) -> bool:  # noqa: ANN401
    if type(one) is not type(other):
        return False
    if isinstance(one, torch.Tensor):
        return are_same(one.to_dense(), other.to_dense())
    if hasattr(one, "__array__") or type(other) is float:
        return bool(np.array_equal(one, other, equal_nan=np.asarray(one).dtype.kind == "f"))
    return not isinstance(one, str | bytes | int) or one == other
