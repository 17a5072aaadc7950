"""The changes that a script has made to its training, in a form that a member can apply.

A member repeats the script's set-up, so it has the objects that the user's process had at its
training call. A new value is pickled, and refers to those objects by their paths.
"""

import copy
import io
import os
import pickle
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Any, Final

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.scripts.checks.failed_checks import Unknown, attempt
from greedw_p2p.scripts.inputs.class_code import assigned_attributes
from greedw_p2p.scripts.inputs.input_records import (
    DATA_ROOT,
    MODEL_ROOT,
    Input,
    InputChange,
    Path,
    assign,
    name_of,
    resolve,
    undone,
)
from greedw_p2p.scripts.inputs.step_inputs import StepInputs, data_change
from greedw_p2p.scripts.inputs.unread_variables import StepReach
from greedw_p2p.scripts.objects.contents import (
    ARRAYS,
    CONTAINERS,
    MISSING,
    SCALARS,
    is_a,
)
from greedw_p2p.scripts.recipes.optimization import Optimization, Scheduler, group_names, regroup
from greedw_p2p.scripts.recipes.recipe import Recipe
from greedw_p2p.scripts.recipes.scheduler_variables import SchedulerVariables, scheduler_roots
from greedw_p2p.scripts.restart.histories import HISTORIES, KeyPath, with_starts
from greedw_p2p.scripts.restart.pickled_values import lost_value, restart_error
from greedw_p2p.scripts.restart.worker_copies import WorkerCopies
from greedw_p2p.scripts.script_code.origins import class_of
from greedw_p2p.scripts.script_code.own_code import is_own_module

_Edit = tuple[Path, Any, bool, bytes]
"""An input's path, the key of an ``InputChange``, whether the edit is required, and its value.
The value is empty if it cannot be pickled."""

EditHistories = dict[int, dict[KeyPath, list[Any]]]
"""By the number of an edit, the starts of the long lists that its value omits."""


class ScriptChanges:
    """The inputs of a recipe at the training call."""

    def __init__(self, recipe: Recipe) -> None:
        self._recipe: Final = recipe
        self._inputs: Final = recipe.step_inputs()
        self.schedule: Final = SchedulerVariables(
            _schedulers_of(recipe.optimization), recipe.optimizer.param_groups
        )
        self.is_complete: Final = self._inputs.is_complete and not recipe.settings.first_step
        """Whether the set-up and the changes give all of the model's frozen tensors. A resumed
        training may have loaded some from a checkpoint that a restart does not read."""

        self.ignored: Final = set[Path]()
        """The paths of the inputs that a step changes itself."""

        self.workers: Final = WorkerCopies(recipe, self._inputs, self.ignored)
        self.initialized: Sequence[InputChange] = ()
        """The variables that the first batch has set. A member's first batch has other draws."""

    def encode(self, recipe: Recipe, histories: EditHistories | None = None) -> bytes:
        """Return the differences of ``recipe``, a later form of the first one.

        The numbers that the step's own code reads are always included. A member may lack the hooks
        that have set them before a resumed or a later training. Fills ``histories``, if given.

        Raises:
            ProgramError: a value that the step reads cannot be sent.
        """
        reach = recipe.step_reach()
        found = self._inputs.changes()
        required = {one.path for one in found if reach.includes(one)}
        sent = (
            one
            for one in found
            if one.path in required or not _is_of_framework(recipe.sources, one)
        )
        changed = {one.path: one for one in sent}
        optional = *self._inputs.direct_numbers(), *self.initialized, *self.schedule.changes()
        changes = {one.path: one for one in optional} | changed
        paths = self._known_paths()
        edits = self._edits_of(recipe, changes.values(), required, paths, histories)
        try:
            orders = _dump(recipe.orders.state(), paths)
        except Exception as error:
            if recipe.orders.first_epoch:
                raise ProgramError(f"the sampler cannot be sent: {error}") from error
            orders = b""  # a member's set-up creates the same one
        flags = {name: one.requires_grad for name, one in recipe.model.named_parameters()}
        return pickle.dumps((edits, orders, flags, group_names(recipe.optimization)))

    def encode_unused(self, recipe: Recipe, histories: EditHistories) -> bytes:
        """Return the changes of the model's parts that no step uses, such as a weight average.

        A job's states lack them. The result is empty if there are none. Fills ``histories``.
        """
        changes = [one for one in self._unused_inputs.changes() if self._is_unused(one)]
        edits = (
            self._edits_of(recipe, changes, (), self._known_paths(), histories) if changes else []
        )
        return pickle.dumps(edits) if edits else b""

    def changed_unused_parameters(self) -> set[int]:
        """Return the ids of the frozen parameters that ``encode_unused`` would include."""
        frozen = {id(one) for one in self._recipe.model.parameters() if not one.requires_grad}
        changes = self._unused_inputs.changes() if frozen else ()
        values = (one.input.value if one.key is MISSING else one.value() for one in changes)
        return frozen.intersection(map(id, values))

    def may_explain(self, differs: Callable[[], bool]) -> bool:
        """Return False if a difference from the set-up stays when all known changes are undone."""
        reach = self._recipe.step_reach()
        weights = {id(tensor) for _, tensor in self._recipe.state_tensors()}
        found = (one for one in self._inputs.changes() if id(one.input.value) not in weights)
        sent = [
            one
            for one in found
            if reach.includes(one) or not _is_of_framework(self._recipe.sources, one)
        ]
        if any(one.key is MISSING and one.old_value() is None for one in sent):
            return True  # large data has no copy
        with undone(sent):
            return not differs()

    def _is_unused(self, change: InputChange) -> bool:
        return bool(change.unnamed) or not self._reach.includes(change)

    @cached_property
    def _reach(self) -> StepReach:
        return self._recipe.step_reach()

    @cached_property
    def _unused_inputs(self) -> StepInputs:
        """The inputs for ``encode_unused``, which must not hash the weights or the data set."""

        def is_candidate(found: Input) -> bool:
            if found.parts is None:
                is_unread = found.path[0] == MODEL_ROOT and self._is_unused(data_change(found))
                return is_unread or (found.unnamed is not None and found.path[0] != DATA_ROOT)
            return found.path[0] == MODEL_ROOT

        inputs = copy.copy(self._inputs)
        inputs.inputs = list(filter(is_candidate, inputs.inputs))
        return inputs

    def _edits_of(
        self,
        recipe: Recipe,
        changes: Iterable[InputChange],
        required: Container[Path],
        paths: Mapping[int, Path],
        histories: EditHistories | None = None,
    ) -> list[_Edit]:
        sent_apart = {id(tensor) for _, tensor in recipe.state_tensors()}
        edits: list[_Edit] = []
        for change in changes:
            is_written = change.path in self.ignored
            # A step may have written a value that the later steps only read.
            if id(change.input.value) in sent_apart or (is_written and not _is_plain(change)):
                continue
            # A member may lack an unnamed variable, or a number that the script has not changed.
            is_required = change.path in required and not (change.unnamed or is_written)
            try:
                content = _content_of(change, paths)
                if histories is not None:
                    content, starts = HISTORIES.split(content)
                    if starts:
                        histories[len(edits)] = {path: one.entries for path, one in starts.items()}
                value = _dump(content, paths)
            except Exception as error:  # the value's own class decides what is raised
                if is_required:
                    raise ProgramError(f"{change.name} cannot be sent: {error}") from error
                value = b""
            edits.append((change.input.path, change.key, is_required, value))
        return edits

    def _known_paths(self) -> dict[int, Path]:
        inputs = self._inputs.inputs
        known = {id(one.value): one.path for one in inputs if not is_a(one.value, CONTAINERS)}
        known[id(self._recipe.roots[DATA_ROOT])] = (DATA_ROOT,)
        return known


def _is_of_framework(sources: Mapping[str, object], change: InputChange) -> bool:
    """Return whether a framework's trainer sets a value itself, as it also does in a restart."""
    if change.path[0] not in sources or len(change.path) < 2:
        return False
    classes = type(sources[change.path[0]]).__mro__
    installed = (one for one in classes if not is_own_module(one.__module__))
    return any(change.path[1] in assigned_attributes(one) for one in installed)


def _content_of(change: InputChange, paths: Container[int]) -> object:
    """Return a change's value. A list may be a long history, and is not copied."""
    owner: object = change.input.value
    is_list = change.key is MISSING and class_of(owner) is list and id(owner) not in paths
    return owner if is_list else change.value()


def _is_plain(change: InputChange) -> bool:
    return change.is_direct and is_a(change.value(), (*SCALARS, *ARRAYS))


def _schedulers_of(optimization: Optimization) -> list[Scheduler]:
    return [scheduler for scheduler, _ in optimization.schedulers]


def _dump(value: object, paths: Mapping[int, Path]) -> bytes:
    _PathPickler(buffer := io.BytesIO(), paths).dump(value)
    return buffer.getvalue()


class _PathPickler(pickle.Pickler):
    def __init__(self, file: io.BytesIO, paths: Mapping[int, Path]) -> None:
        super().__init__(file)
        self._paths = paths

    def persistent_id(self, obj: object) -> Path | None:
        return self._paths.get(id(obj))


class _PathUnpickler(pickle.Unpickler):
    def __init__(self, content: bytes, roots: Mapping[str, object]) -> None:
        super().__init__(io.BytesIO(content))
        self._roots = roots

    def persistent_load(self, pid: Path) -> object:
        return resolve(self._roots, pid)


def apply_changes(recipe: Recipe, encoded: bytes, histories: EditHistories | None = None) -> None:
    """Apply the result of ``ScriptChanges.encode``, which is as trusted as the script's source.

    Raises:
        ProgramError: this process lacks a changed object that a step reads.
        CheckpointError: a restart lacks another one.
    """
    edits, orders, flags, groups = pickle.loads(encoded)  # noqa: S301
    recipe.initialize()  # the changes start from an initialized model
    roots = recipe.roots | scheduler_roots(_schedulers_of(recipe.optimization))
    assignments = _assignments_of(edits, roots, histories or {})
    order_state = _PathUnpickler(orders, roots).load() if orders else None
    for assignment in assignments:
        assign(*assignment)
    for name, parameter in recipe.model.named_parameters():
        with suppress(RuntimeError):  # an integer parameter has no gradient
            parameter.requires_grad = flags.get(name, parameter.requires_grad)
    regroup(recipe.optimization, groups)
    if order_state is not None:
        recipe.orders.restore(order_state)
    recipe.forget_objects()


def apply_unused_changes(
    roots: Mapping[str, object], encoded: bytes, histories: EditHistories
) -> None:
    """Apply the result of ``ScriptChanges.encode_unused``."""
    for assignment in _assignments_of(pickle.loads(encoded), roots, histories):  # noqa: S301
        assign(*assignment)


def _assignments_of(
    edits: Iterable[_Edit], roots: Mapping[str, object], histories: EditHistories
) -> list[tuple[object, object, object]]:
    """Return the arguments of ``assign``. All paths are those from before the changes."""
    assignments: list[tuple[object, object, object]] = []
    for number, (path, key, is_required, value) in enumerate(edits):
        name = name_of((*path, key))
        try:
            content = with_starts(_PathUnpickler(value, roots).load(), histories.get(number, {}))
            assignments.append((resolve(roots, path), key, content))
        except Exception as error:
            if is_required:
                raise ProgramError(
                    f"the script's change of {name} cannot be repeated: {error!r}"
                ) from error
            if path[0] != MODEL_ROOT or os.environ.get("GREEDW_MEMBER"):  # no step uses the value
                continue
            if key is MISSING or isinstance(holder := attempt(resolve, roots, path), Unknown):
                raise restart_error(name) from error
            assignments.append((holder, key, lost_value(name)))
    return assignments
