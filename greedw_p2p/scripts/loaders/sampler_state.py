"""Reads and writes the values that determine a sampler's next batch.

Each value has a name that is the same on all machines:

- ``global.*``: the global generators.
- ``script.*``: the generators in the data set, and in the variables of the sampler's module.
- ``loader.*``: the loader's generator, and the sampler's attributes and generators.

The first two groups are *shared*, because dropout and augmentation may draw from them too.
"""

import copy
import random
import sys
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any, Final, TypeAlias

import numpy as np

from greedw_p2p.compute.programs import seeding
from greedw_p2p.compute.programs.type_guards import DICTS, attributes_of
from greedw_p2p.compute.pytorch.tensors import torch
from greedw_p2p.scripts.loaders.plain_values import decode, encode, is_generator
from greedw_p2p.scripts.loaders.sampler_variables import preserved_variables
from greedw_p2p.scripts.objects.contents import is_a
from greedw_p2p.scripts.script_code.own_code import is_own_module

Values: TypeAlias = dict[str, bytes]

GLOBAL: Final = "global."
SCRIPT: Final = "script."
LOADER: Final = "loader."
SHARED: Final = GLOBAL, SCRIPT

_ENTROPY: Final = f"{GLOBAL}entropy"
_PARTS_MAX: Final = 256
"""The most objects within one sampler. A longer container is assumed to hold samples."""

_STANDARD_MODULES: Final = frozenset(
    {"accelerate.data_loader", "torch.utils.data.distributed", "torch.utils.data.sampler"}
)
_NEUTRAL_MODULES: Final = frozenset({"abc", "builtins", "collections.abc", "typing"})


def select(values: Values, group: str | tuple[str, ...]) -> Values:
    """Return the values of one or more groups."""
    return {name: value for name, value in values.items() if name.startswith(group)}


def differing(values: Values, other: Values) -> Values:
    """Return the values that ``other`` lacks, or has with another content."""
    return {name: value for name, value in values.items() if other.get(name) != value}


class SamplerState:
    """A batch sampler and its loader's generator.

    ``ProgramGenerators`` does not search slots, so it does not reseed these.
    """

    __slots__ = ("_dataset", "_generators", "generator", "sampler")

    def __init__(self, sampler: Any, generator: Any, dataset: object) -> None:  # noqa: ANN401
        self.sampler: Final = sampler
        self.generator: Final = generator
        self._dataset: Final = dataset
        self._generators = self._find_generators()

    def copy(self) -> "SamplerState":
        """Return a copy that shares only the data set and the shared generators."""
        parts = copy.deepcopy((self.sampler, self.generator), {id(self._dataset): self._dataset})
        return SamplerState(*parts, self._dataset)

    def set_epoch(self, epoch: int) -> None:
        """Tell the sampler its epoch, as the frameworks do."""
        for part in (self.sampler, getattr(self.sampler, "sampler", None)):
            if set_epoch := getattr(part, "set_epoch", None):
                set_epoch(epoch)

    def draw_worker_seed(self) -> None:
        """Draw the number that a loader's new iterator draws for its worker processes."""
        torch.empty((), dtype=torch.int64).random_(generator=self.generator)

    def uses(self, generator: object) -> bool:
        """Return whether the sampler may draw from a generator."""
        return any(one is generator for one in self._generators.values())

    def is_standard(self) -> bool:
        """Return whether the sampler is known to use shared generators only for its first batch."""
        own = (one for name, one in self._generators.items() if name.startswith(LOADER))
        modules = {type(part).__module__ for _, part in self._parts()}
        return modules <= _STANDARD_MODULES and torch.default_generator not in own

    def generators(self, group: str | tuple[str, ...] = "") -> Values:
        """Return the states of the generators."""
        named = self._generators | {_ENTROPY: seeding.entropy_state()}
        named |= {name: module.get_rng_state() for name, module in _devices().items()}
        return {name: encode(one) for name, one in named.items() if name.startswith(group)}

    def values(self) -> Values:
        """Return the generators' states, and the attributes that are plain data."""
        self._generators = self._find_generators()
        encoded = ((name, encode(table[key])) for name, table, key in self._attributes())
        return {name: one for name, one in encoded if one} | self.generators()

    def load(self, values: Values) -> None:
        """Set values. Those of an object that this process lacks are ignored."""
        attributes: Values = {}
        for name, encoded in values.items():
            if name == _ENTROPY:
                seeding.set_entropy_state(decode(encoded))
            elif name in self._generators:
                if decode(encoded, self._generators[name]) is not self._generators[name]:
                    attributes[name] = encoded
            elif name.startswith(LOADER):
                attributes[name] = encoded
            elif module := _devices().get(name):
                module.set_rng_state(decode(encoded))
        if attributes:
            self._load_attributes(attributes)

    @contextmanager
    def drawing_from(self, private: Values) -> Generator[None]:
        """Give shared generators private states, which are updated at the end."""
        if not private:
            yield
            return
        own = self.generators(tuple(private))
        self.load(private)
        try:
            yield
        finally:
            private.update(self.generators(tuple(private)))
            self.load(own)

    @contextmanager
    def leaving_script_unchanged(self) -> Generator[None]:
        """Undo what a copy writes to the script's variables and generators."""
        with (
            preserved_variables(part for _, part in self._parts()),
            self.drawing_from(self.generators(SCRIPT)),
        ):
            yield

    def _load_attributes(self, values: Values) -> None:
        parts = dict(self._parts())
        for name, encoded in values.items():
            path, _, key = name.rpartition(".")
            table = attributes_of(parts.get(path))
            if encode(table.get(key, ...)) != encoded:
                table[key] = decode(encoded, table.get(key))
        self._generators = self._find_generators()

    def _parts(self) -> list[tuple[str, object]]:
        """Return the batch sampler and the objects within it, with their paths."""
        parts: list[tuple[str, object]] = [(f"{LOADER}batch_sampler", self.sampler)]
        seen = {id(self.sampler), id(self._dataset)}
        for path, part in parts:
            for name, value in _children(part):
                is_part = name in {"sampler", "batch_sampler"} or _is_helper(value)
                if is_part and id(value) not in seen and len(parts) < _PARTS_MAX:
                    seen.add(id(value))
                    parts.append((f"{path}.{name}", value))
        return parts

    def _attributes(self) -> Iterator[tuple[str, dict[str, Any], str]]:
        for path, part in self._parts():
            table = attributes_of(part)
            for key, value in table.items():
                if value is not self._dataset and key != "data_source":
                    yield f"{path}.{key}", table, key

    def _find_generators(self) -> dict[str, object]:
        methods: Any = random.getstate, np.random.get_state
        named: dict[str, object] = {
            f"{GLOBAL}random": methods[0].__self__,
            f"{GLOBAL}numpy": methods[1].__self__,
            f"{GLOBAL}torch": torch.default_generator,
            f"{LOADER}generator": self.generator,
        }
        named |= {name: table[key] for name, table, key in self._attributes()}
        found = {name: one for name, one in named.items() if is_generator(one)}
        modules = sorted({type(part).__module__ for _, part in self._parts()})
        owners = {name: sys.modules.get(name) for name in modules if is_own_module(name)}
        known = set(map(id, found.values()))
        for path, owner in (*owners.items(), ("dataset", self._dataset)):
            for key, value in attributes_of(owner).items() if owners else ():
                if is_generator(value) and id(value) not in known:
                    found[f"{SCRIPT}{path}.{key}"] = value
        return found


def _devices() -> dict[str, Any]:
    """Return the module of the accelerator in use, by the name of its generator."""
    module = torch.cuda if torch.cuda.is_initialized() else seeding.seeded_device_module()
    return {} if module is None else {f"{GLOBAL}{getattr(module, '__name__', 'device')}": module}


def _children(part: object) -> Iterator[tuple[str, object]]:
    for name, value in attributes_of(part).items():
        yield name, value
        if (
            is_a(value, (list, tuple, *DICTS))
            and len(value) <= _PARTS_MAX
            and name != "data_source"
        ):
            items = value.values() if is_a(value, DICTS) else value
            yield from ((f"{name}.{number}", item) for number, item in enumerate(items))


def _is_helper(value: object) -> bool:
    """Return whether an object belongs to the sampler, unlike a model or a trainer."""
    if is_a(value, (torch.utils.data.Sampler, SimpleNamespace)):
        return True
    modules = {kind.__module__ for kind in type(value).__mro__} - _NEUTRAL_MODULES
    return bool(modules) and all(map(is_own_module, modules))
