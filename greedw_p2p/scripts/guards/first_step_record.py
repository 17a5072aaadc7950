"""Lets greedw's checks follow a script's first step, although they need the state before it.

A worker has the script's objects as they are at the training call. The script records its own
objects at that call and after its first real call of the loss, without a further pass. Before its
second step, it returns to the recorded values for the duration of the checks.

The record has a copy of the trained parameters in host memory. Large data has only a digest, so a
change of it is reported instead of undone.
"""

import os
from collections.abc import Generator, Iterable, MutableMapping
from contextlib import ExitStack, contextmanager
from typing import Any, Final, NamedTuple

import numpy as np

from greedw_p2p.compute.programs.type_guards import attributes_of
from greedw_p2p.compute.pytorch.tensors import Tensor, host_copy, is_lazy, torch
from greedw_p2p.scripts.inputs.input_records import Input, InputChange, assign, undone
from greedw_p2p.scripts.inputs.input_search import InputSearch
from greedw_p2p.scripts.inputs.step_inputs import StepInputs
from greedw_p2p.scripts.inputs.step_writes import ObservedCall
from greedw_p2p.scripts.objects.contents import ARRAYS, digest_of, is_a
from greedw_p2p.scripts.objects.side_effects import assigned, restore_tensor, set_items
from greedw_p2p.scripts.recipes.recipe import Recipe
from greedw_p2p.scripts.recipes.weight_averages import tensors_of
from greedw_p2p.scripts.script_code.origins import class_of, library_classes

_THREAD_STATE: Final = frozenset(
    {"collections.deque", "concurrent.Future", "queue.Queue", "threading.Event"}
)


class _AfterCall(NamedTuple):
    """The first call of the loss, the changes before it, and the values after it."""

    call: ObservedCall
    earlier: list[InputChange]
    inputs: StepInputs
    weights: list[Tensor]


class FirstStepRecord:
    """The state of a script at its training call."""

    def __init__(self, recipe: Recipe) -> None:
        self._recipe: Final = recipe
        self._trained: Final = recipe.trained
        self._at_call: Final = _recorded_inputs(recipe.search, ())
        self._flags: Final = [(one, one.requires_grad) for one in recipe.model.parameters()]
        self._groups: Final = list(recipe.optimizer.param_groups)
        schedulers = (attributes_of(scheduler) for scheduler, _ in recipe.schedulers)
        tables: Iterable[MutableMapping[str, Any]] = (*self._groups, *schedulers, os.environ)
        self._tables: Final = [(table, dict(table)) for table in tables]
        self._after: _AfterCall | None = None
        self.depends_on_first_batch = False
        """Whether the first batch has set weights or statistics, which workers may not repeat."""

        self.initialized_variables: list[InputChange] = []
        self._remaining: list[tuple[InputChange, int]] = []
        """The changes that ``rewound`` could not undo, each with the digest of its data."""

        recipe.first_call.is_done = True

    @property
    def is_complete(self) -> bool:
        """Whether the first call of the loss has been observed."""
        return self._after is not None

    def prepare_call(self) -> tuple[ObservedCall, list[InputChange]]:
        """Return the observer of the first call, and the script's changes before that call."""
        earlier = self._at_call.changes(is_thorough=False)
        return ObservedCall(self._recipe.search, self._recipe.optimized), earlier

    def complete(self, call: ObservedCall, earlier: list[InputChange]) -> None:
        """Record the values after the first call."""
        if any(map(is_lazy, self._trained)):  # the script has skipped its batch
            return
        call.compare()
        trained = set(map(id, self._trained))
        changed_before = {one.input for one in earlier}
        written = {id(one.value) for one in call.in_place}
        written.update(
            id(one.value)
            for one in self._at_call.data()
            if one not in changed_before and one.has_changed(is_thorough=id(one.value) in trained)
        )
        self.depends_on_first_batch = not trained.isdisjoint(written)
        unchanged = (one for one in self._at_call.data() if id(one.value) not in written)
        inputs = _recorded_inputs(self._recipe.search, unchanged)
        inputs.omit(self._trained)
        self._after = _AfterCall(call, earlier, inputs, list(map(host_copy, self._trained)))

    @contextmanager
    def rewound(self) -> Generator[None]:
        """Return a context with the inputs, weights and optimizer settings of a new worker."""
        assert self._after is not None, "the first step has called the loss"
        recipe, after = self._recipe, self._after
        with ExitStack() as stack:
            # An outer autocast context keeps its casts of the weights.
            stack.callback(torch.clear_autocast_cache)
            torch.clear_autocast_cache()
            # Another thread may be working through a queue that the step does not name.
            changes = [
                one
                for one in after.inputs.changes()
                if one.is_direct or not _THREAD_STATE & library_classes(class_of(one.input.value))
            ]
            self._rewind_inputs(stack, after, changes)
            self._rewind_training(stack, after)
            data = (one for one in (*after.earlier, *changes) if one.input.parts is None)
            remaining = (one for one in data if one.input.has_changed(is_thorough=True))
            self._remaining = [(one, digest_of(one.input.value)) for one in remaining]
            written = {id(one.value) for one in after.call.in_place}
            known = (one for one in after.inputs.data() if id(one.value) not in written)
            recorded = {id(one.value): one for one in known}
            stack.enter_context(assigned(recipe.search, recorded_data=recorded))
            self.initialized_variables = [
                one
                for one in recipe.initialize_after(after.call)
                if one.is_direct and is_a(one.value(), (float, np.floating, *ARRAYS))
            ]
            if self.initialized_variables or recipe.first_call.has_written_statistics:
                self.depends_on_first_batch = True
            yield

    def irreversible_changes(self) -> list[InputChange]:
        """Return the script's changes that ``rewound`` could not undo, at the end of the checks.

        Data that the checks have changed further is a cache, which workers fill themselves.
        """
        averages = self._recipe.weight_averages() if self._remaining else ()
        unused = {id(one) for _, average, _ in averages for one in tensors_of(average)}
        return [
            change
            for change, digest in self._remaining
            if id(change.input.value) not in unused and digest_of(change.input.value) == digest
        ]

    def _rewind_inputs(
        self, stack: ExitStack, after: _AfterCall, changes: list[InputChange]
    ) -> None:
        # ``initialize_after`` also undoes writes that no later call has changed.
        for change in after.call.variables:
            stack.callback(assign, change.input.value, change.key, change.value())
        for found in after.call.in_place:
            stack.callback(restore_tensor, found.value, host_copy(found.value))
        stack.enter_context(undone(changes))
        stack.enter_context(undone(after.earlier))
        backups = {id(found.value): values for found, values in after.call.backups.items()}
        for found in (change.input for change in changes if change.input.content is None):
            if (values := backups.get(id(found.value))) is not None:
                _set_temporarily(stack, found.value, values)

    def _rewind_training(self, stack: ExitStack, after: _AfterCall) -> None:
        for parameter in reversed(self._trained):  # the host never has two copies of all weights
            _set_temporarily(stack, parameter, after.weights.pop())
        for parameter, flag in self._flags:
            stack.callback(parameter.requires_grad_, parameter.requires_grad)
            parameter.requires_grad_(flag)
            stack.callback(setattr, parameter, "grad", parameter.grad)
            parameter.grad = None
        stack.enter_context(assigned(self._recipe.optimizer, param_groups=self._groups))
        for table, content in self._tables:
            stack.callback(set_items, table, dict(table))
            set_items(table, content)


def _recorded_inputs(search: InputSearch, unchanged: Iterable[Input]) -> StepInputs:
    """Record the inputs, without hashing some data again. A lazy tensor has no values yet."""
    inputs = StepInputs(search, with_data=False)
    inputs.inputs = [one for one in inputs.inputs if not is_lazy(one.value)]
    inputs.record_data({id(one.value): one for one in unchanged}, may_fork=True)
    return inputs


def _set_temporarily(stack: ExitStack, tensor: Tensor, values: Tensor) -> None:
    stack.callback(restore_tensor, tensor, host_copy(tensor))
    restore_tensor(tensor, values)
