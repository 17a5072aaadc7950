"""The changes that a script has made to its training, in a form that a member can apply.

A member repeats the script's set-up, so it has the objects that the user's process had at its
training call. A new value is pickled, and refers to those objects by their paths.
"""

import io
import pickle
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from greedw_p2p.adapters.context.contents import ARRAYS, CONTAINERS, SCALARS, is_a
from greedw_p2p.adapters.inputs.input_records import DATA_ROOT, InputChange, Path, assign, resolve
from greedw_p2p.adapters.recipes.recipe import Recipe
from greedw_p2p.program_errors import ProgramError

_Edit = tuple[Path, Any, bool, bytes]
"""An input's path, the key of an ``InputChange``, whether the edit is required, and its value."""


class ScriptChanges:
    """The inputs of a recipe at the training call."""

    def __init__(self, recipe: Recipe) -> None:
        self._recipe: Final = recipe
        self._inputs: Final = recipe.step_inputs()
        self.ignored: Final = set[Path]()
        """The paths of the inputs that a step changes itself."""

        self.initialized: Sequence[InputChange] = ()
        """The variables that the first batch has set. A member's first batch has other draws."""

    def encode(self, recipe: Recipe) -> bytes:
        """Return the differences of ``recipe``, a later form of the first one.

        The numbers that the step's own code reads are always included. A member may lack the hooks
        that have set them before a resumed or a later training.

        Raises:
            ProgramError: a value that the step reads cannot be sent.
        """
        sent_apart = {id(tensor) for _, tensor in recipe.state_tensors()}
        changed = {one.path: one for one in self._inputs.changes()}
        changes = {
            one.path: one for one in (*self._inputs.direct_numbers(), *self.initialized)
        } | changed
        paths = self._known_paths()
        edits: list[_Edit] = []
        for change in changes.values():
            is_written = change.path in self.ignored
            # A step may have written a value that the later steps only read.
            is_plain = change.is_direct and is_a(change.value(), (*SCALARS, *ARRAYS))
            if (is_written and not is_plain) or id(change.input.value) in sent_apart:
                continue
            # A member may lack an unnamed variable, or a number that the script has not changed.
            is_required = change.path in changed and not (change.unnamed or is_written)
            try:
                value = _dump(change.value(), paths)
            except Exception as error:  # the value's own class decides what is raised
                if is_required:
                    raise ProgramError(f"{change.name} cannot be sent: {error}") from error
                continue
            edits.append((change.input.path, change.key, is_required, value))
        try:
            orders = _dump(recipe.orders.state(), paths)
        except Exception as error:
            if recipe.orders.first_epoch:
                raise ProgramError(f"the sampler cannot be sent: {error}") from error
            orders = b""  # a member's set-up creates the same one
        flags = {name: one.requires_grad for name, one in recipe.model.named_parameters()}
        return pickle.dumps((edits, orders, flags, group_names(recipe)))

    def _known_paths(self) -> dict[int, Path]:
        inputs = self._inputs.inputs
        known = {id(one.value): one.path for one in inputs if not is_a(one.value, CONTAINERS)}
        known[id(self._recipe.roots[DATA_ROOT])] = (DATA_ROOT,)
        return known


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


def apply_changes(recipe: Recipe, encoded: bytes) -> None:
    """Apply the result of ``ScriptChanges.encode``, which is as trusted as the script's source.

    Raises:
        ProgramError: this process lacks a changed object.
    """
    edits, orders, flags, groups = pickle.loads(encoded)  # noqa: S301
    recipe.initialize()  # the changes start from an initialized model
    roots = recipe.roots
    assignments: list[tuple[object, object, object]] = []
    for path, key, is_required, value in edits:  # all paths are those from before the changes
        try:
            assignments.append((resolve(roots, path), key, _PathUnpickler(value, roots).load()))
        except Exception as error:
            if is_required:
                raise ProgramError(
                    f"a change of the script cannot be repeated: {error!r}"
                ) from error
    order_state = _PathUnpickler(orders, roots).load() if orders else None
    for assignment in assignments:
        assign(*assignment)
    for name, parameter in recipe.model.named_parameters():
        with suppress(RuntimeError):  # an integer parameter has no gradient
            parameter.requires_grad = flags.get(name, parameter.requires_grad)
    regroup(recipe, groups)
    if order_state is not None:
        recipe.orders.restore(order_state)
    recipe.forget_objects()


def group_names(recipe: Recipe) -> list[list[str | None]]:
    """Return the names of each group's parameters. None stands for one outside the model."""
    names = {id(one): name for name, one in recipe.model.named_parameters()}
    return [[names.get(id(p)) for p in group["params"]] for group in recipe.optimizer.param_groups]


def regroup(recipe: Recipe, groups: list[list[str | None]]) -> None:
    """Give the optimizer the parameters of ``group_names``; raises ProgramError."""
    named, optimizer = dict(recipe.model.named_parameters()), recipe.optimizer
    inside = set(map(id, named.values()))
    outside = iter([one for one in recipe.optimized if id(one) not in inside])
    try:
        members = [[named[name] if name else next(outside) for name in one] for one in groups]
    except (KeyError, StopIteration) as error:
        raise ProgramError("the script has added a parameter that this process lacks") from error
    del optimizer.param_groups[len(members) :]
    optimizer.param_groups += [
        dict(optimizer.defaults) for _ in members[len(optimizer.param_groups) :]
    ]
    for group, parameters in zip(optimizer.param_groups, members, strict=True):
        group["params"] = parameters
