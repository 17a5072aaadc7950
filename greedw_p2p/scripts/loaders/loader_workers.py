"""Reads a loader's samples in this process as one of the loader's worker processes would."""

import copy
import operator
import os
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Generator
from contextlib import contextmanager
from functools import partial
from itertools import count, starmap
from typing import Any, Final
from weakref import WeakValueDictionary

from greedw_p2p.compute import patches
from greedw_p2p.compute.programs.generators import ProgramGenerators
from greedw_p2p.compute.programs.program import Batch
from greedw_p2p.compute.programs.type_guards import attributes_of
from greedw_p2p.compute.pytorch.tensors import private_torch, torch
from greedw_p2p.scripts.checks.failed_checks import attempt
from greedw_p2p.scripts.loaders.recorded_rows import RecordingDataset
from greedw_p2p.scripts.objects.contents import SCALARS, copy_content, has_same_items, is_a
from greedw_p2p.scripts.objects.side_effects import assigned, seeded
from greedw_p2p.scripts.script_code.origins import class_of, package_of

_CONTAINERS: Final = (dict, list, OrderedDict, defaultdict, deque)

_ITEMS_MAX: Final = 64
"""A longer container is assumed to hold samples, and the worker shares it with the script."""

_COPIES_MAX: Final = 128
"""Containers and objects of which a worker has its own copy. Each read checks them for changes."""

_PART_COPIES: Final = 8
"""The further copies for each part of a data set that a worker writes to."""


class _PrivateAttributes:
    """A copy of the attributes of a data set and of its parts.

    The objects themselves are not copied, because ``worker_init_fn`` may be one of their methods,
    or reach them through a variable.
    """

    def __init__(self, dataset: object, *, is_thorough: bool) -> None:
        """``is_thorough`` includes long lists of data sets, and of places for open files."""
        self._is_thorough: Final = is_thorough
        self._copies_max = _COPIES_MAX
        self._objects: list[tuple[object, dict[str, Any]]] = []
        self._originals: list[tuple[Any, Any]] = []
        self._copies: dict[int, Any] = {}
        self._pending: deque[tuple[Any, str]] = deque()
        self._add_object(dataset)
        while self._pending:
            container, package = self._pending.popleft()
            keys: Any = list(container) if hasattr(container, "keys") else range(len(container))
            is_long = len(container) > _ITEMS_MAX
            for key in (one for one in keys if not is_a(container[one], SCALARS)):
                container[key] = self._copy(container[key], package, is_row=is_long)
        copies = (self._copies[id(container)] for container, _ in self._originals)
        self._initial: Final = [(own, copy_content(own)) for own in copies]

    def is_written(self) -> bool:
        """Return whether the worker has changed its copy."""
        return not all(starmap(_has_items, self._initial))

    def is_current(self) -> bool:
        """Return whether the script has left the attributes unchanged since they were copied."""
        return all(starmap(_has_items, self._originals))

    @contextmanager
    def installed(self) -> Generator[None]:
        """Return a context in which the objects have the copied attributes."""
        originals = [attributes_of(owner) for owner, _ in self._objects]
        try:
            for owner, attributes in self._objects:
                object.__setattr__(owner, "__dict__", attributes)
            yield
        finally:
            for (owner, _), attributes in zip(self._objects, originals, strict=True):
                object.__setattr__(owner, "__dict__", attributes)

    def _copy(self, value: object, package: str, *, is_row: bool) -> object:
        if id(value) in self._copies:
            return self._copies[id(value)]
        may_get_files = self._is_thorough and _may_get_files(value, is_row=is_row)
        if may_get_files:
            self._copies_max += _PART_COPIES if is_a(value, torch.utils.data.Dataset) else 1
        elif len(self._copies) >= self._copies_max:
            return value
        container: Any = value
        if type(value) in _CONTAINERS:
            is_copied = may_get_files or len(container) <= _ITEMS_MAX
            return self._add_container(value, package) if is_copied else value
        # Another library's object, such as an open archive, may have state outside its attributes.
        if is_a(value, torch.utils.data.Dataset) or package_of(value) == package:
            self._add_object(value)
        return value

    def _add_object(self, owner: object) -> None:
        attributes = attributes_of(owner)
        if (
            attributes is not owner
            and package_of(owner) != "builtins"
            and type(owner).__dictoffset__
        ):
            self._copies[id(owner)] = owner
            self._objects.append((owner, self._add_container(attributes, package_of(owner))))

    def _add_container(self, container: Any, package: str) -> Any:  # noqa: ANN401
        own = self._copies[id(container)] = copy.copy(container)
        self._originals.append((container, copy_content(container)))
        self._pending.append((own, package))
        return own


def _has_items(container: Any, content: Any) -> bool:  # noqa: ANN401
    if class_of(container) is list and len(content) > _ITEMS_MAX:
        return attempt(operator.eq, container, content) is True  # many times faster
    return has_same_items(container, content)


def _may_get_files(value: Any, *, is_row: bool) -> bool:  # noqa: ANN401
    """Return whether a value is a data set, or a container of data sets or of empty places."""
    if is_row or class_of(value) not in _CONTAINERS:
        return is_a(value, torch.utils.data.Dataset)
    kinds = set(map(type, value.values() if is_a(value, dict) else value))
    places: Any = type(None), torch.utils.data.Dataset
    return not kinds or any(issubclass(kind, places) for kind in kinds)


class _Worker:
    """The state of a worker process: the result of ``worker_init_fn``, and lazily opened files.

    The worker starts again in a fork, which must not share open files, and after the script has
    changed its data set, as a loader's workers do in each epoch.
    """

    def __init__(self, dataset: Any, initialize: Callable[[int], object] | None) -> None:  # noqa: ANN401
        self._dataset, self._initialize = dataset, initialize
        self._attributes: dict[int, _PrivateAttributes] = {}
        """By process id. A fork keeps its parent's, because closing files may release locks."""

        self._generators = ProgramGenerators()

    def call(self, function: Callable[[Any], Any], argument: object) -> Any:  # noqa: ANN401
        """Call a method of the data set, or ``collate_fn``."""
        attributes = self._attributes.get(os.getpid())
        if attributes is None or not attributes.is_current():
            self._attributes.pop(os.getpid(), None)
            attributes = self._attributes[os.getpid()] = self._start()
        if self._generators:  # all machines would otherwise repeat the same draws
            self._generators.seed(int(torch.randint(2**62, (), device="cpu")))
        with self._running(attributes):
            return function(argument)

    def _start(self) -> _PrivateAttributes:
        attributes = _PrivateAttributes(self._dataset, is_thorough=True)
        threads = torch.get_num_threads()
        variables: dict[str, object] = getattr(self._initialize, "__globals__", {})
        inherited, self._generators = ProgramGenerators(), ProgramGenerators()
        inherited.search([self._dataset, *variables.values()])
        inherited.add_unseeded([self._dataset, *variables.values()])
        with seeded(0), inherited.with_unseeded().restoring(), self._running(attributes):
            if self._initialize is not None:
                self._initialize(0)
            recording = RecordingDataset(self._dataset, self._dataset, inherited)
            attempt(recording.__getitem__, 0)  # the first read may create a generator
            recording.restore()
            self._generators.search([self._dataset, *variables.values()], excluded=inherited)
        if torch.get_num_threads() != threads:
            torch.set_num_threads(threads)
        if attributes.is_written():  # the script's real workers must not inherit open files
            return attributes
        return _PrivateAttributes(self._dataset, is_thorough=False)  # this makes reads faster

    @contextmanager
    def _running(self, attributes: _PrivateAttributes) -> Generator[None]:
        module = private_torch.utils.data._utils.worker  # noqa: SLF001
        seed = torch.initial_seed()
        info = module.WorkerInfo(id=0, num_workers=1, seed=seed, dataset=self._dataset)
        with attributes.installed(), patches.replace(module, "_worker_info", info):
            yield


class _WorkerDataset:
    """A data set whose samples a worker reads."""

    def __init__(self, dataset: Any, worker: _Worker) -> None:  # noqa: ANN401
        self._dataset, self._worker = dataset, worker
        if read_many := getattr(dataset, "__getitems__", None):
            self.__getitems__ = partial(worker.call, read_many)

    def __len__(self) -> int:
        return len(self._dataset)

    def __getitem__(self, index: object) -> object:
        return self._worker.call(self._dataset.__getitem__, index)


_WORKERS: Final = WeakValueDictionary[tuple[int, int], _Worker]()
"""Copies of a loader share a worker, because a process may open a database only once."""


def _worker_of(loader: Any) -> _Worker:  # noqa: ANN401
    dataset, initialize = loader.dataset, loader.worker_init_fn
    return _WORKERS.setdefault((id(dataset), id(initialize)), _Worker(dataset, initialize))


def worker_dataset(loader: Any) -> Any:  # noqa: ANN401
    """Return a DataLoader's data set as its worker processes see it, if it has any."""
    if not loader.num_workers:
        return loader.dataset
    return _WorkerDataset(loader.dataset, _worker_of(loader))


def worker_collate(loader: Any) -> Callable[[list[Any]], Batch]:  # noqa: ANN401
    """Return a DataLoader's ``collate_fn`` as its worker processes call it, if it has any."""
    collate: Callable[[list[Any]], Batch] = loader.collate_fn
    # In a worker, the default function would allocate shared memory for each batch.
    if not loader.num_workers or collate is torch.utils.data.default_collate:
        return collate
    return partial(_worker_of(loader).call, collate)


def iterate_without_processes(loader: Any) -> Any:  # noqa: ANN401
    """Return an iterator of a DataLoader that does the work of its workers in this process."""
    new_iterator = private_torch.utils.data.dataloader._SingleProcessDataLoaderIter  # noqa: SLF001
    if not loader.num_workers:
        return new_iterator(loader)
    with assigned(loader, num_workers=0, timeout=0):
        iterator = new_iterator(loader)
    fetcher = iterator._dataset_fetcher  # noqa: SLF001
    fetch, seeds = fetcher.fetch, count(iterator._base_seed % 2**62)  # noqa: SLF001
    if not isinstance(loader.dataset, torch.utils.data.IterableDataset):
        fetcher.dataset, fetcher.collate_fn = worker_dataset(loader), worker_collate(loader)

    def fetch_aside(indices: object) -> Batch:
        with seeded(next(seeds)):  # a worker does not advance the script's generators
            return fetch(indices)

    fetcher.fetch = fetch_aside
    return iterator
