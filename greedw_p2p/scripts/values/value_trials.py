"""Finds out how a step's values combine, by comparing a few samples with their two parts."""

import math
import re
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple, cast

import numpy as np

from greedw_p2p.compute.programs.batches import copy_batch, rows_of
from greedw_p2p.compute.programs.program import Batch
from greedw_p2p.compute.programs.rounds.batch_sizes import size_of
from greedw_p2p.compute.programs.type_guards import is_pair
from greedw_p2p.compute.pytorch.model import label_means
from greedw_p2p.compute.pytorch.model.compiled import uncompiled
from greedw_p2p.compute.pytorch.model.fixed_draws import DrawRecording, FixedDraws
from greedw_p2p.compute.pytorch.tensors import Tensor, torch
from greedw_p2p.description.program_settings import ScriptSettings
from greedw_p2p.scripts.checks.failed_checks import Unknown, attempt
from greedw_p2p.scripts.recipes.recipe import BatchPosition, Loss, Recipe
from greedw_p2p.scripts.recipes.step_values import (
    Combination,
    Value,
    ValueColumn,
    collecting,
    is_within_limit,
    numbers_of,
    subject_of,
)

_SAMPLES: Final = 7
"""Samples of a trial. Few samples in unequal parts show best that a value is not a mean."""

_TOLERANCE, _GPU_TOLERANCE, _HALF_TOLERANCE = 1e-5, 1e-3, 4e-3

_COUNT_NAME: Final = re.compile(r"count|correct|num|sum|total|hits|\bn_")
_TOKEN_NAME: Final = re.compile(r"token|entropy")
"""Names decide only if the trials cannot, as for an accuracy that is still 0."""

MISSING_CAUSE: Final = (
    "it is left out from now on. A value returns if it is a mean or a sum over samples, or if "
    "batches stay whole (--micro-batch with the batch size)"
)

LossFunction = Callable[[Batch, BatchPosition], Loss | None]


class _Call(NamedTuple):
    """One call of the loss. ``tokens`` is None unless a mean over tokens has other weights."""

    values: Mapping[str, Value]
    loss: float
    samples: int
    tokens: float | None
    is_weighted: bool
    tolerance: float


class ValueTrial(NamedTuple):
    """A call on some samples, and those on their parts unless they failed."""

    whole: _Call
    parts: Sequence[_Call]


def run_trials(recipe: Recipe, loss: LossFunction, *, gets_index: bool = True) -> list[ValueTrial]:
    """Call the loss at the start and at the end of the training, without side effects.

    A position is skipped if the loss cannot tell it from an earlier one. ``gets_index`` says
    whether the loss knows a batch's index.
    """
    trials: list[ValueTrial] = []
    tried = set[int]()
    with uncompiled():
        for number, position in enumerate(_positions(recipe.settings)):
            index = position.batch if gets_index else 0
            if index in tried and not recipe.has_read_step():
                continue
            with recipe.dry_run():
                trial = attempt(_try, recipe, loss, number, position)
            # The loss may need a whole batch, or a later hook. A job reports untried values.
            if isinstance(trial, ValueTrial):
                trials.append(trial)
                tried.add(index)
        if not trials:
            with recipe.dry_run():
                calls = (
                    _call(recipe, loss, *batch, recipe.orders.batch_size, DrawRecording(), None)[0]
                    for batch in recipe.dry_run_batches()
                )
                trials.append(ValueTrial(next(filter(None, calls)), ()))
    return trials


def columns_of(trials: Sequence[ValueTrial], is_state: Callable[[str], bool]) -> list[ValueColumn]:
    """Return the column of each recorded value. Metric states that stay 0 count as sums."""
    keys = dict.fromkeys(key for trial in trials for key in trial.whole.values)
    return [
        _column_of(key, [one for one in trials if key in one.whole.values], is_state=is_state(key))
        for key in keys
    ]


def within_limit(columns: Sequence[ValueColumn], accumulate: int) -> list[ValueColumn]:
    """Make the largest values unknown, and then omit some, until a row has room for them."""
    kept = list(columns)
    while not is_within_limit(kept, accumulate):
        largest = max(reversed(kept), key=lambda column: column.size)
        if largest.size > 1:
            kept[kept.index(largest)] = ValueColumn(Combination.UNKNOWN, 0, largest.key)
        else:
            kept = [one for one in kept if subject_of(one.key) != subject_of(largest.key)]
    return kept


def scalar_or_none(value: object) -> Value:
    """Return a value if it is a single real number."""
    if isinstance(value, Tensor):
        return value if value.numel() == 1 and not value.is_complex() else None
    if isinstance(value, np.integer | np.floating):
        return cast("float", cast("Any", value).item())
    return value if isinstance(value, int | float) else None


def label_weight(weighted: Tensor, loss: Tensor, samples: int) -> Tensor:
    """Return a part's weight among its batch's labels, given the result of ``weighted_loss``."""
    ratio = weighted.detach().float() / loss.detach().float()
    return (ratio.nan_to_num(0.0) + (loss.detach() == 0)) * samples


def _positions(settings: ScriptSettings) -> list[BatchPosition]:
    """Return the positions that most conditions on the batch index or on the epoch tell apart."""
    per_epoch, last = settings.steps_per_epoch, settings.steps - 1
    last_batch = last % per_epoch * settings.accumulate + settings.batches_in(last) - 1
    second = min(1, settings.batches - 1)
    return [
        BatchPosition(0, 0),
        BatchPosition(min(second // settings.accumulate, last), second),
        BatchPosition(last - last % per_epoch, 0),
        BatchPosition(last, last_batch),
    ]


def _try(
    recipe: Recipe, loss: LossFunction, number: int, position: BatchPosition
) -> ValueTrial | None:
    data, recording = recipe.dataset, DrawRecording()
    count = recording.samples = min(_SAMPLES, recipe.orders.batch_size, len(data))
    recipe.seed(number)
    # The samples are far apart, because a data set may be sorted by class or by length.
    samples = [data[(number + index * len(data) // count) % len(data)] for index in range(count)]
    # With the smallest samples, the first part shows a value that depends on the padding.
    samples.sort(key=partial(_size_alone, recipe))

    def batch_of(rows: range) -> Batch:
        return recipe.prepare(recipe.collate(copy_batch([samples[row] for row in rows])), position)

    batch = batch_of(range(count))
    whole, found = _call(recipe, loss, batch, position, count, recording, None)
    if whole is None:
        return None
    if count == 1 or all(_is_loss(value, whole) for value in whole.values.values()):
        return ValueTrial(whole, ())

    def call_part(rows: range, field: Any) -> _Call | None:  # noqa: ANN401
        some = batch_of(rows) if field is None else rows_of(batch, count, rows)
        part, value = _call(recipe, loss, some, position, len(rows), recording, rows)
        if part is None or field is None:
            return part
        weighted = label_means.weighted_loss(
            value, label_means.labels_in(batch, field), field, rows
        )
        tokens = float(label_weight(weighted, value, len(rows)))
        return part._replace(tokens=tokens, is_weighted=True)

    field = None if is_pair(found) else attempt(label_means.find_labels, batch, found)
    if isinstance(field, Unknown):
        return ValueTrial(whole, ())
    cut = min(2 + number % 2, count - 1)
    halves = range(cut), range(cut, count)

    def call_parts(field: Any) -> list[_Call]:  # noqa: ANN401
        calls = (attempt(call_part, rows, field) for rows in halves)
        return [one for one in calls if isinstance(one, _Call)]

    parts: list[_Call] = []
    # A job prefers to collate each part by itself, and a value may depend on the padding.
    if field is not None and not label_means.is_uneven(batch, field):
        is_padded = sum(size_of(batch_of(rows)) for rows in halves) < size_of(batch)
        parts = call_parts(None) if is_padded else []
        mean = sum(part.loss * part.samples for part in parts) / count
        if not math.isclose(mean, whole.loss, rel_tol=whole.tolerance):
            parts = []
    parts = parts or call_parts(field)
    return ValueTrial(whole, parts if len(parts) == 2 and recording.is_usable else ())


def _size_alone(recipe: Recipe, sample: object) -> int:
    batch = attempt(recipe.collate, copy_batch([sample]))
    return 0 if isinstance(batch, Unknown) else size_of(batch)


def _call(
    recipe: Recipe,
    loss: LossFunction,
    batch: Batch,
    position: BatchPosition,
    samples: int,
    recording: DrawRecording,
    rows: range | None,
) -> tuple[_Call | None, Any]:
    draws, tokens = FixedDraws(recipe.module, recording, rows), recipe.values.count_tokens(batch)
    recipe.seed(0)
    with collecting() as values, draws.active(), recipe.loss_guard():
        found: Any = loss(copy_batch(batch), position)
    if found is None:
        return None, None
    value, weight = found if is_pair(found) else (found, None)
    weight = weight if tokens is None else float(tokens)
    tolerance = _TOLERANCE if value.is_cpu else _GPU_TOLERANCE
    tolerance = _HALF_TOLERANCE if draws.has_half_precision else tolerance
    return _Call(values, float(value.detach()), samples, weight, is_pair(found), tolerance), found


def _is_loss(value: Value, call: _Call) -> bool:
    return bool(call.loss) and numbers_of(value).tolist() == [call.loss]


def _column_of(key: str, trials: Sequence[ValueTrial], *, is_state: bool) -> ValueColumn:
    values = [trial.whole.values[key] for trial in trials]
    sizes = {len(numbers_of(value)) for value in values}
    if len(sizes) > 1 or any(value is None for value in values):
        return ValueColumn(Combination.UNKNOWN, 0, key)
    (size,), first = sizes, values[0]
    if all(_is_loss(trial.whole.values[key], trial.whole) for trial in trials):
        return ValueColumn(Combination.LOSS, size, key)
    split = [trial for trial in trials if trial.parts]
    order = [Combination.MEAN, Combination.TOKEN_MEAN, Combination.SUM]
    if _TOKEN_NAME.search(key) or any(part.is_weighted for one in split for part in one.parts):
        order.insert(0, Combination.TOKEN_MEAN)
    if not any(numbers_of(value).any() for value in values):
        is_float = first.is_floating_point() if torch.is_tensor(first) else type(first) is float
        if is_state or not is_float:
            order = [Combination.SUM]
        elif _COUNT_NAME.search(key):
            order = []
    fitting = (one for one in order if split and all(fits(key, one, trial) for trial in split))
    return ValueColumn(next(fitting, Combination.WHOLE), size, key)


def fits(key: str, combination: Combination, trial: ValueTrial) -> bool:
    """Return whether a combination of a trial's parts gives its whole value."""
    whole, total, weights = numbers_of(trial.whole.values[key]), 0.0, 0.0
    scale = np.abs(whole)
    for part in trial.parts:
        numbers = numbers_of(part.values.get(key))
        by_kind = {Combination.MEAN: part.samples, Combination.TOKEN_MEAN: part.tokens}
        if (weight := by_kind.get(combination, 1)) is None or numbers.shape != whole.shape:
            return False
        if weight:
            total, weights = total + weight * numbers, weights + weight
            scale = np.maximum(scale, np.abs(numbers))
    combined = total if combination is Combination.SUM else total / (weights or 1)
    return bool(np.all(np.abs(combined - whole) <= trial.whole.tolerance * scale))
