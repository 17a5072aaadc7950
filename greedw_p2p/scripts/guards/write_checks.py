"""Refuses a script whose step writes something that the job cannot reproduce."""

from collections.abc import Iterable, Mapping
from itertools import compress
from types import CellType, FunctionType, MappingProxyType, ModuleType
from typing import Final

from greedw_p2p.compute.program_errors import ProgramError, format_names
from greedw_p2p.compute.pytorch.model.compiled import uncompiled
from greedw_p2p.compute.pytorch.model.replicated_slots import is_normalization
from greedw_p2p.compute.pytorch.tensors import flatten_arguments, torch
from greedw_p2p.scripts.checks.failed_checks import Unknown, attempt
from greedw_p2p.scripts.checks.noise import is_repeated
from greedw_p2p.scripts.inputs.data_records import DataStore
from greedw_p2p.scripts.inputs.input_records import (
    COLLATE_ROOT,
    DATA_ROOT,
    MODEL_ROOT,
    OPTIMIZER_ROOT,
    Input,
    InputChange,
    name_of,
    resolve,
)
from greedw_p2p.scripts.inputs.input_search import STEP_METHODS
from greedw_p2p.scripts.inputs.placeholders import Place, hidden
from greedw_p2p.scripts.inputs.step_writes import NORMALIZATION_BUFFERS, current_of
from greedw_p2p.scripts.loaders.plain_values import is_generator
from greedw_p2p.scripts.objects.contents import (
    ARRAYS,
    CONTAINERS,
    MISSING,
    SCALARS,
    digest_of,
    is_a,
)
from greedw_p2p.scripts.recipes.recipe import Recipe
from greedw_p2p.scripts.recipes.step_values import BUFFER_REMEDY
from greedw_p2p.scripts.script_code.bytecode import ATTRIBUTE_READS, NAME_READS, instructions_of
from greedw_p2p.scripts.script_code.own_code import own_code

_LATE_COUNT: Final = 2**20
"""A counter of steps has passed the end of any warm-up at this value."""


def check_step_writes(recipe: Recipe) -> None:
    """Raise ProgramError if the script would miss an effect of its steps."""
    _check_variables(recipe)
    _check_repetition(recipe)
    if recipe.settings.accumulate > 1:
        _check_accumulated_tensors(recipe)


def _check_repetition(recipe: Recipe) -> None:
    """Refuse a loss that depends on its earlier calls, other than through replicated tensors."""
    if not (variables := recipe.writes.unreplicated):
        return

    def loss() -> float:
        with recipe.writes.undoing(only_tensors=True):
            return float(recipe.small_loss(0, is_mean=True).detach())

    def first_loss() -> float:
        with recipe.dry_run():
            return loss()

    with uncompiled():
        with recipe.dry_run():
            loss()
            second = loss()
            generators = [one.name for one in variables if _has_generator(one)]
        if is_repeated(recipe.device, first_loss, second):
            return
    if generators:
        raise ProgramError(
            f"the first step creates a random number generator in {format_names(generators)}, so "
            "all machines would draw the same numbers",
            hint="in the loss, draw from PyTorch's global generator. In a data set or a collator, "
            "create generators before the training. With a library's collator, omit its seed",
        )
    names = [one.name for one in variables if one.is_direct] or [one.name for one in variables]
    raise ProgramError(
        f"the loss changes {format_names(names)}, and then gives another result for the same "
        "samples, but each machine would have its own copy of such a variable",
        hint=BUFFER_REMEDY,
    )


def _has_generator(change: InputChange) -> bool:
    return any(map(is_generator, flatten_arguments(change.value())))


def carried_variable(recipe: Recipe) -> str | Unknown:
    """Return the name of a variable that each step changes and uses, or else "".

    Its effect may begin late, as that of a memory bank which must fill up first.
    """
    if not (own := [one for one in recipe.writes.unreplicated if one.is_direct]):
        return ""

    def after_step(first: int) -> list[tuple[int, list[object]]]:
        recipe.small_loss(0, first=first)
        leaves = ([*flatten_arguments(one.value())] for one in own)
        return [
            (digest_of(values), [getattr(one, "shape", one) for one in values]) for values in leaves
        ]

    def changing() -> list[InputChange]:
        states = zip(own, after_step(0), after_step(0), after_step(1), strict=True)
        # A cache changes only with the shapes of a batch.
        return [
            change
            for change, first, again, other in states
            if first[0] != again[0] or (again[0] != other[0] and again[1] == other[1])
        ]

    used: list[Place] = []
    with recipe.dry_run():
        if isinstance(changes := attempt(changing), Unknown):
            return changes
        places = {place.identity: (place, one.name) for one in changes for place in one.places()}
        loss = attempt(hidden([place for place, _ in places.values()], used)(recipe.small_loss), 0)
    if used:
        return places[used[0].identity][1]
    return loss if isinstance(loss, Unknown) else ""


def written_data(recipe: Recipe, changes: Iterable[InputChange]) -> str | Unknown:
    """Return the name of large data that the loss changes, or else "".

    A probe has made the ``changes``. Those from its reads of samples only fill a cache.
    """
    observed = {one.identity for one in recipe.writes.variables}
    data = [
        one.input
        for one in changes
        if one.is_direct and one.input.parts is None and one.identity not in observed
        if one.path[0] not in {DATA_ROOT, COLLATE_ROOT} and not torch.is_tensor(one.input.value)
        if one.input.is_large_array() or not is_a(one.input.value, ARRAYS)
    ]

    def first_written() -> str:
        with recipe.dry_run():
            batch, position = next(recipe.dry_run_batches(first=1))
            records = DataStore().records_of([one.value for one in data])
            recipe.loss(batch, position)
            changed = compress(data, (one.has_changed() or not one.is_exact for one in records))
            return next((name_of(one.path) for one in changed), "")

    return attempt(first_written) if data else ""


def step_dependent(recipe: Recipe) -> list[InputChange]:
    """Return the numbers and arrays that a step sets, and that may depend on its position."""
    written = [one for one in recipe.writes.unreplicated if one.key is not MISSING]
    values, plain = list[list[int]](), set[object]()
    for step in (0, recipe.settings.steps - 1) if written and recipe.has_read_step() else ():
        with recipe.dry_run():
            if isinstance(attempt(recipe.small_loss, step), Unknown):
                return written
            values.append([digest_of([one.value()]) for one in written])
            plain |= {one.path for one in written if is_a(one.value(), (*SCALARS, *ARRAYS))}
    changes = zip(written, *values, strict=True) if len(values) == 2 else ()
    return [one for one, first, last in changes if first != last and one.path in plain]


def is_temporary(recipe: Recipe, change: InputChange, step: int) -> bool:
    """Return whether a step sets a variable before it reads it, and no other function reads it."""
    if change.key is MISSING or change.path[0] in {OPTIMIZER_ROOT, *recipe.controls}:
        return False
    # An evaluation may call any function of the step except the outermost one.
    readers = _readers().get(_variable_of(recipe.roots, change), ())
    if any(name.rpartition(".")[2] not in STEP_METHODS for _, name in readers):
        return False
    used: list[Place] = []

    def is_overwritten() -> bool:
        with hidden(change.places(), used):
            placeholder = change.value()
            recipe.small_loss(step)
            return not used and change.value() is not placeholder

    with recipe.dry_run():
        return attempt(is_overwritten) is True


def _check_accumulated_tensors(recipe: Recipe) -> None:
    """Refuse a tensor that each batch advances, because a job advances it once per step.

    The job weights the running statistics of the model's normalization layers by their batches.
    """
    if not (inputs := _written_tensors(recipe)):
        return
    with recipe.dry_run():
        digests: list[list[int]] = []
        for one in inputs:  # an average that equals the weights would not move
            if current_of(one).is_floating_point() or _is_number(one):
                current_of(one).detach().add_(1)
        digests.append([digest_of(current_of(one)) for one in inputs])
        for _ in range(2):
            recipe.small_loss(0)
            digests.append([digest_of(current_of(one)) for one in inputs])
    for one, before, first, second in zip(inputs, *digests, strict=True):
        # A count of hits may have added 0 for these samples.
        if first != second or (first == before and _is_number(one)):
            raise ProgramError(
                f"each batch updates {name_of(one.path)}, but with gradient accumulation the "
                "other machines would update it once per step",
                hint=statistics_remedy(recipe)
                or "use a larger batch without accumulation, or keep a weight average in "
                "torch.optim.swa_utils.AveragedModel, and update it after each step",
            )


def statistics_remedy(recipe: Recipe) -> str:
    """Return the remedy if a step writes only single numbers that its loss ignores; or else ""."""
    written = _written_tensors(recipe)
    if not (written and recipe.values.statistics_remedy):
        return ""
    if not all(map(_is_number, written)):
        return ""

    def loss_after(change: int) -> float:
        with recipe.dry_run():
            for one in written:
                current_of(one).detach().add_(change)
            return float(recipe.small_loss(0).detach())

    is_ignored = attempt(lambda: loss_after(0) == loss_after(_LATE_COUNT))
    return recipe.values.statistics_remedy if is_ignored is True else ""


def _is_number(tensor: Input) -> bool:
    current = current_of(tensor)
    return bool(current.numel() == 1 and current.dtype != torch.bool)


def _written_tensors(recipe: Recipe) -> list[Input]:
    """Return the tensors that a step writes, except the statistics of normalization layers."""
    tables = {id(one._buffers) for one in recipe.model.modules() if is_normalization(one)}  # noqa: SLF001
    return [
        one
        for one in recipe.writes.tensors
        if one.path[-1] not in NORMALIZATION_BUFFERS or id(one.holder) not in tables
    ]


def _check_variables(recipe: Recipe) -> None:
    """Raise ProgramError if other code of the script reads what each step stores in a variable.

    Tensors of a fixed shape return with the weights, and ``StepValues`` repeats what it records.
    """
    writes = recipe.writes
    written = [
        change
        for change in writes.unreplicated
        if change.key != "training"
        if not (
            recipe.repeats_lists
            and change.path[:-1] == (MODEL_ROOT,)
            and is_a(change.input.value, list)
        )
    ]
    if not written:
        return
    step_code = {(code.co_filename, code.co_qualname) for code in writes.names.functions}
    readers = {
        variable: others[-1][1]
        for variable, functions in _readers().items()
        if (others := [one for one in functions if one not in step_code])
    }
    if not (read := [one for one in written if _variable_of(recipe.roots, one) in readers]):
        return

    def digests() -> list[int]:
        return [digest_of([change.value()]) for change in read]

    with recipe.dry_run():  # a flag is set only once, and a data set's cache is filled by reading
        recipe.small_loss(0)
        next(recipe.dry_run_batches(size=2, first=1))
        before = digests()
        recipe.small_loss(0, first=1)
        read = [c for c, old, new in zip(read, before, digests(), strict=True) if old != new]
    for change in read:
        reader = readers[_variable_of(recipe.roots, change)].replace("<module>", "the script")
        raise ProgramError(
            f"each step stores a value in {change.name}, and {reader} reads it, but the steps run "
            "on the other machines",
            hint=recipe.values.variable_remedy,
        )


def _readers() -> dict[tuple[object, bool], list[tuple[str, str]]]:
    """Return the files and names of the script's functions that read each ``_variable_of``."""
    readers: dict[tuple[object, bool], list[tuple[str, str]]] = {}
    for code in own_code():
        for instruction in instructions_of(code) if code.co_name != "__init__" else ():
            if instruction.opname in NAME_READS:
                variable = instruction.argval, instruction.opname in ATTRIBUTE_READS
                readers.setdefault(variable, []).append((code.co_filename, code.co_qualname))
    return readers


def _variable_of(roots: Mapping[str, object], change: InputChange) -> tuple[object, bool]:
    """Return the name that holds a changed value, and whether it is that of an attribute."""
    path = list(change.path)
    holders = *CONTAINERS, CellType, MappingProxyType
    while len(path) > 1 and is_a(resolve(roots, (*path[:-1],)), holders):
        path.pop()
    owner = resolve(roots, (*path[:-1],)) if len(path) > 1 else None
    return path[-1], not is_a(owner, FunctionType | ModuleType)
