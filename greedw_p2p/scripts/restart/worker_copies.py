"""Finds the changes that a script's loader workers lack, so that no job applies them too early.

A worker process has a copy of the data set, of ``collate_fn`` and of the global variables from its
start. Under python, a change therefore takes effect in the next epoch, and with persistent workers
never. A change in shared memory takes effect after the prefetched batches.

A restart has new workers. They get the numbers and strings that the earlier workers had. If they
would get another value of any other kind, the run cannot be continued.
"""

import copy
import sys
from argparse import Namespace
from collections.abc import Container, Iterator, Sequence
from contextlib import ExitStack, suppress
from functools import cached_property
from itertools import accumulate
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any, Final

import numpy as np

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.pytorch.tensors import torch
from greedw_p2p.scripts.inputs.input_records import Input, InputChange, Path, name_of, resolve
from greedw_p2p.scripts.inputs.shared_ranges import SharedRanges
from greedw_p2p.scripts.inputs.step_inputs import StepInputs
from greedw_p2p.scripts.inputs.unread_variables import StepReach
from greedw_p2p.scripts.loaders.loader_layers import base_of
from greedw_p2p.scripts.objects.contents import (
    CONTAINERS,
    MISSING,
    Attributes,
    digest_of,
    is_a,
    is_dense,
    parts_of,
    set_part,
)
from greedw_p2p.scripts.recipes.recipe import Recipe
from greedw_p2p.scripts.script_code.origins import class_of
from greedw_p2p.scripts.script_code.own_code import ReadNames, is_own_module

WORKER_VALUES: Final = "worker-values"
"""The part of a restart checkpoint with the result of ``WorkerCopies.state``."""

_PLAIN: Final[Any] = frozenset({type(None), bool, int, float, str})

_Changes = dict[tuple[Path, int], InputChange]
"""Changes since the training call, by their paths and the digests of their values."""


class WorkerCopies:
    """The values with which the workers of a training's loader have started."""

    def __init__(self, recipe: Recipe, set_up: StepInputs, ignored: Container[Path]) -> None:
        self._recipe: Final = recipe
        self._set_up: Final = set_up
        self._ignored: Final = ignored
        self._loader: Final = base_of(recipe.loader)
        self._copied = self._early_changes() if self._loader.num_workers else {}
        first = recipe.orders.watch.first_workers
        self._attributes = {
            one.path: first.value_of(one.input.value, one.key) for one in self._copied.values()
        }
        """The workers' values of the attributes in ``_copied``."""

        self._has_changes = False
        self._lacking = ""
        self._lacking_until = 0
        """The name of a changed value, and the step before which the workers lack it."""

    @property
    def _are_persistent(self) -> bool:
        return not any(self._recipe.orders.reading.openings)  # only new workers draw a seed

    def begin_epoch(self, step: int) -> None:
        """Note that the loader is about to open an epoch."""
        if step > self._recipe.settings.first_step:
            self._forget_saved()
        self._lacking_until = 0
        if self._loader.num_workers:
            # A change that the quick test misses only delays a job by one epoch.
            self._copy(
                self._changes(is_thorough=self._has_changes), are_new=not self._are_persistent
            )

    @property
    def may_lack_changes(self) -> bool:
        """False while the workers and all jobs have had the values of the first step."""
        return bool(self._copied) or self._has_changes

    def lacking_change(self, step: int) -> str:
        """Return the name of a changed value that the next step's batches lack, or else "".

        Raises:
            ProgramError: the workers will never get that value.
        """
        if step < self._lacking_until:
            return self._lacking
        now = self._changes(is_thorough=True) if self._loader.num_workers else {}
        if now.keys() == self._copied.keys():
            return ""
        self._has_changes = True
        reach = self._recipe.step_reach()
        common = now.keys() & self._copied.keys()
        differing = (one for key, one in (self._copied | now).items() if key not in common)
        read = (one for one in differing if reach.includes(one) and one.path not in self._ignored)
        change = min(read, key=is_in_shared_memory, default=None)
        if change is None:
            return ""
        if is_in_shared_memory(change):
            self._copy(now, are_new=False)
            prefetched = self._loader.num_workers * self._loader.prefetch_factor + 1
            self._lacking_until = step + prefetched
        elif self._are_persistent:
            raise ProgramError(
                f"it has changed {change.name}, but its loader's persistent workers keep the "
                "value from their start",
                hint="to apply the change, set persistent_workers=False",
            )
        else:
            self._lacking_until = self._recipe.settings.steps
        self._lacking = change.name
        return self._lacking

    def state(self, step: int, *, has_job: bool) -> tuple[object, ...]:
        """Describe the workers for ``assign_saved``; empty if new ones get the right values."""
        may_differ = not has_job and step % self._recipe.settings.steps_per_epoch > 0
        if not (self._loader.num_workers and (may_differ or self._are_persistent)):
            return ()
        now = self._changes(is_thorough=False)
        replaced = (one for key, one in self._copied.items() if key not in now)
        stale = {one.name for one in filter(self._is_private_input, replaced)}
        current = {one.name for key, one in self._copied.items() if key in now}
        return list(self._plain_values()), sorted(current), sorted(stale)

    def assign_saved(self, stack: ExitStack) -> list[str]:
        """Assign the earlier workers' values for a restart's first ones, until ``stack`` closes.

        Return the names of the values that still differ.
        """
        if not (saved := self._recipe.orders.watch.saved_worker_values):
            return []
        self._forget_saved()
        values, current, stale = saved
        changes = filter(self._is_private_input, self._changes(is_thorough=True).values())
        changed = {one.identity: one.name for one in changes}
        differing = set(changed.values()).difference(current).union(stale)
        roots = self._recipe.roots
        for path, key, name, value in values:
            with suppress(LookupError):  # the script has replaced the owner
                owner = resolve(roots, path)
                # Any other value may belong to its process, as a temporary directory does.
                if name in stale or (id(owner), key) in changed:
                    stack.callback(set_part, owner, key, parts_of(owner).get(key, MISSING))
                    set_part(owner, key, value)
                    differing -= {name, changed.get((id(owner), key), "")}
        self._copy(self._changes(is_thorough=False), are_new=True)
        return sorted(differing)

    def _forget_saved(self) -> None:
        if not (watch := self._recipe.orders.watch).replaces_workers:
            watch.saved_worker_values = ()

    def _plain_values(self) -> Iterator[tuple[Path, str, str, object]]:
        """Yield the owner's path, the key, the name and the workers' value of plain attributes."""
        for found in self._inputs.inputs:
            if is_a(found.value, CONTAINERS) or not _is_plain(found.path):
                continue
            for key, initial in (found.parts or {}).items():
                value = self._attributes.get(path := (*found.path, key), initial)
                if class_of(value) in _PLAIN and _is_plain(key) and self._reach.reads(found, key):
                    yield found.path, key, name_of(path), value

    def _is_private_input(self, change: InputChange) -> bool:
        """Return whether a step reads a changed value, and each worker has its own copy of it."""
        return not is_in_shared_memory(change) and self._step_reach.includes(change)

    @cached_property
    def _step_reach(self) -> StepReach:
        return self._recipe.step_reach()

    def _copy(self, changes: _Changes, *, are_new: bool) -> None:
        """Give the workers these changes. Workers that keep running get only shared memory."""

        def arrives(change: InputChange) -> bool:
            return are_new or is_in_shared_memory(change)

        kept = {key: one for key, one in self._copied.items() if not arrives(one)}
        self._copied = kept | {key: one for key, one in changes.items() if arrives(one)}
        if are_new:
            attributes = (one for one in changes.values() if one.key is not MISSING)
            self._attributes = {one.path: one.value() for one in attributes}

    def _early_changes(self) -> _Changes:
        """Return the values that have changed between the workers' start and the first step."""
        first = self._recipe.orders.watch.first_workers
        return {
            ((*found.path, key), 0): InputChange(found, key, is_direct=True)
            for found in self._set_up.inputs
            for key in first.changed_keys(found.value, found.parts or {})
            if id(found.value) in self._reach.ids and self._reach.reads(found, key)
        }

    def _changes(self, *, is_thorough: bool) -> _Changes:
        return {
            (one.path, _digest(one)): one
            for one in self._inputs.changes(is_thorough=is_thorough)
            if not (one.unnamed or one.path in self._ignored)
            if one.key is MISSING or self._reach.reads(one.input, one.key)
        }

    @cached_property
    def _reach(self) -> "_LoaderReach":
        return _LoaderReach(self._recipe, self._set_up.inputs)

    @cached_property
    def _inputs(self) -> StepInputs:
        inputs = copy.copy(self._set_up)
        inputs.inputs = [one for one in inputs.inputs if id(one.value) in self._reach.ids]
        return inputs


class _LoaderReach:
    """The inputs that the data set and ``collate_fn`` can read."""

    def __init__(self, recipe: Recipe, inputs: Sequence[Input]) -> None:
        self._names: Final = ReadNames()
        self._names.methods.difference_update(("forward", "backward"))
        owners = *_trained_modules(recipe), *recipe.sources.values(), *recipe.controls.values()
        self._owners: Final = {
            id(one) for owner in owners for one in (owner, *class_of(owner).__mro__)
        }
        """A collator may refer to these, but reads only the attributes that its code names."""

        self.ids: Final = set[int]()
        known = {id(one.value): one for one in inputs}
        attributes = {id(i.value.owner): i.value for i in inputs if is_a(i.value, Attributes)}
        loader = base_of(recipe.loader)
        functions = -1
        while functions != len(self._names.functions):  # each function names further variables
            functions = len(self._names.functions)
            self.ids.clear()
            pending: list[object] = [loader.dataset, loader.collate_fn]
            pending += map(sys.modules.get, self._names.globals)
            while pending:
                key = id(pending.pop())
                if key in known and key not in self.ids:
                    self.ids.add(key)
                    pending += *self._referents(known[key]), attributes.get(key)

    def reads(self, found: Input, key: Any) -> bool:  # noqa: ANN401
        """Return whether the loader can read a part of a reached input."""
        names = self._names
        is_named = names.reads(key, (found.parts or {}).get(key)) or key in names.constants
        if is_a(found.value, ModuleType):
            name = found.value.__name__
            return key in names.globals.get(name, ()) or (is_named and name != "__main__")
        is_options = is_a(found.value, (Namespace, SimpleNamespace))
        return is_named or not (is_options or id(found.value) in self._owners)

    def _referents(self, found: Input) -> Iterator[object]:
        value = found.value
        yield from (part for key, part in (found.parts or {}).items() if self.reads(found, key))
        if is_a(value, FunctionType):
            if is_own_module(module := value.__globals__.get("__name__")):
                self._names.add(value.__code__, module)
                yield from map(sys.modules.get, self._names.imports[value.__code__])
        elif is_a(value, (property, staticmethod, classmethod)):
            yield value.fget if is_a(value, property) else value.__func__
        else:
            yield from (value if is_a(value, type) else class_of(value)).__mro__


def _trained_modules(recipe: Recipe) -> list[object]:
    """Return the model, and its parts that contain an optimized parameter."""
    optimized = set(map(id, recipe.optimized))
    names = {""}
    for name, parameter in recipe.model.named_parameters():
        if id(parameter) in optimized:
            names.update(accumulate(name.split("."), "{}.{}".format))
    return [module for name, module in recipe.model.named_modules() if name in names]


def _is_plain(key: Any) -> bool:  # noqa: ANN401
    return all(map(_is_plain, key)) if class_of(key) is tuple else class_of(key) in _PLAIN


def is_in_shared_memory(change: InputChange) -> bool:
    """Return whether running worker processes see a change."""
    value = change.input.value
    if is_dense(value) and value.untyped_storage().resizable():  # PyTorch owns the memory
        return bool(value.is_cpu and value.is_shared())
    # Reading the mappings takes tens of milliseconds.
    may_be_view = is_dense(value) or (is_a(value, np.ndarray) and not value.flags.owndata)
    try:
        return may_be_view and SharedRanges().includes(value)
    except OSError:
        return False


def _digest(change: InputChange) -> int:
    def is_opened(value: object) -> bool:
        """A new transform or data set may be changed again later."""
        is_part = callable(value) or is_own_module(class_of(value).__module__)
        return is_part and not is_a(value, (type, FunctionType, torch.nn.Module))

    value = change.input.value if change.key is MISSING else [change.value()]
    return digest_of(value, is_opened=is_opened)
