"""The metrics that the loss function of ``greedw.train`` returns beside its loss.

Each call records the *totals* of each metric. A step's means and sums follow from the totals of its
batches in one way, whether the script has computed those batches or a job has combined their parts.

Rules:

1. Batches are split only if the trace (``metric_trace.py``) and a trial show how each metric
   combines. They keep the script's padding, because a metric may count padded positions.
2. If a job cannot return a step's metrics, the script computes that step itself.
3. A metric is NaN, with a warning, only if an option has split a batch that the metric needs whole.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

import numpy as np

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.programs.program import Batch
from greedw_p2p.compute.programs.type_guards import is_mapping, is_pair
from greedw_p2p.compute.pytorch.tensors import Tensor, torch
from greedw_p2p.scripts.recipes.recipe import BatchPosition, Loss, Recipe
from greedw_p2p.scripts.recipes.step_values import (
    METRICS_EXAMPLE,
    BatchValues,
    Combination,
    StepValues,
    Value,
    ValueColumn,
    is_within_limit,
    names_of,
    numbers_of,
    record,
    subject_of,
)
from greedw_p2p.scripts.script_process.divergence import Divergence
from greedw_p2p.scripts.values.metric_trace import MetricTrace
from greedw_p2p.scripts.values.value_trials import ValueTrial, fits, run_trials

_METRIC: Final = "the metric "
_NUMBER: Final = "\tnumber"
"""The end of the key of a metric that is a single number for its batch."""

_NAMES: Final = "the names of the metrics\t"
"""Its key lists a call's metrics, so that a job notices a call with other ones."""

_FORM: Final = "the form of "

_OTHER_METRICS: Final = Divergence.unverified(
    "its loss function does not always return the same metrics. To use the other machines, return "
    "each one for every batch, with the same number of dimensions"
)
_LOST_METRICS: Final = Divergence(
    "they could not return the metrics of the next step", is_unverified=True
)


class _Totals(NamedTuple):
    """A metric in one batch. ``elements`` is 0 for a single number, which has no count to add.

    A row marks a lost value with NaN, so ``nans`` stands in for a ``total`` that is NaN.
    """

    total: float
    elements: float
    nans: float


_UNKNOWN: Final = _Totals(0.0, 0.0, 1.0)


class StepMetrics(NamedTuple):
    """The fields of ``greedw.Step`` with these names."""

    means: dict[str, float]
    sums: dict[str, float]


class LoopMetrics(StepValues):
    """Calls the script's loss function, and records its metrics."""

    needs_padding = True
    statistics_remedy = (
        f"return a statistic from the loss function, as in {METRICS_EXAMPLE}, and add up "
        'step.sums["correct"] in the loop'
    )
    whole_batch_remedy = (
        "return that metric's value for each sample or token, such as `predicted == labels` or "
        "`errors[mask]`, and compute the rest from step.means or step.sums"
    )

    def __init__(self, loss_function: Callable[[Batch], object]) -> None:
        self._loss_function: Final = loss_function
        self._has_metrics = False
        """Whether any call has returned metrics. Only then do they cost trials and room in rows."""

        self._columns: list[ValueColumn] = []

    def loss(self, batch: Batch, _position: BatchPosition) -> Loss:
        """Return the loss of a batch, and record its metrics; raises ProgramError."""
        loss, metrics = _parsed(self._loss_function(batch))
        self._record(metrics)
        return loss

    def _record(self, metrics: Mapping[str, Tensor]) -> None:
        self._has_metrics |= bool(metrics)
        keys = {_key_of(name, metric): metric for name, metric in metrics.items()}
        if self._has_metrics:
            record(f"{_NAMES}{sorted(keys)}", 0)
        for key, metric in keys.items():
            total = metric.detach().sum(dtype=torch.float32)
            is_nan = total.isnan()
            elements = total.new_full((), metric.numel() if metric.ndim else 0)
            record(key, torch.stack([total.masked_fill(is_nan, 0), elements, is_nan.float()]))

    def discover(self, recipe: Recipe) -> None:
        """Find out how each metric combines, after the first call; raises ProgramError."""
        if not self._has_metrics:
            return
        trial = run_trials(recipe, self._traced_loss, gets_index=False)[0]
        keys = [key for key in trial.whole.values if not key.startswith(_FORM)]
        is_split = recipe.orders.batch_size > 1
        columns = [_column_of(key, trial, is_split=is_split) for key in keys]
        if not is_within_limit(columns, recipe.settings.accumulate):
            raise ProgramError(
                f"a step has too many values for the other machines to return: {len(keys) - 1} "
                f"metrics for each of {recipe.settings.accumulate} batches",
                hint="return fewer metrics from the loss function",
            )
        self._columns = columns
        self.names = names_of(columns)

    def _traced_loss(self, batch: Batch, _position: BatchPosition) -> Loss:
        trace = MetricTrace(batch)
        with trace.watching():
            result = self._loss_function(batch)
        loss, metrics = _parsed(result)
        self._record(metrics)
        for name, metric in metrics.items():
            if (form := trace.form_of(metric)) is not None:
                numbers = torch.tensor([form.has_constant, *form.factors], device="cpu")
                record(_FORM + _key_of(name, metric), numbers)
        return loss

    def divergence(self, values: Mapping[str, float], batches: int) -> Divergence | None:
        """Return why a job's values lack the metrics of a step, if they do."""
        for batch in (BatchValues(values, index) for index in range(batches)):
            if batch.has_unexpected:
                return _OTHER_METRICS
            for column in self._columns:
                is_whole = column.combination is Combination.NEEDED_WHOLE
                was_split = is_whole and batch.has_row and batch.is_lost(column.key)
                if batch.numbers(column.key) is None and not was_split:
                    return _LOST_METRICS
        return None

    def returned(self, values: Mapping[str, float], batches: int) -> list[dict[str, Value]]:
        """Return what each batch of a job's step has recorded, if there is no ``divergence``."""
        recorded = [
            {one.key: BatchValues(values, index).numbers(one.key) for one in self._columns}
            for index in range(batches)
        ]
        self._report_missing(
            [subject_of(key) for batch in recorded for key in batch if batch[key] is None],
            "it needs a whole batch, and is NaN in the steps whose batches your options split. "
            f"To get it, {self.whole_batch_remedy}",
        )
        return recorded


def step_metrics(batches: Sequence[Mapping[str, Value]], samples: Sequence[int]) -> StepMetrics:
    """Combine what a step's batches have recorded. ``samples`` has the size of each batch."""
    sums: dict[str, float] = {}
    weighted: dict[str, float] = {}
    weights: dict[str, float] = {}
    for recorded, size in zip(batches, samples, strict=True):
        for key, value in recorded.items():
            if not key.startswith(_METRIC):
                continue
            name = key.removeprefix(_METRIC).removesuffix(_NUMBER)
            totals = _totals_of(value)
            total = math.nan if totals.nans else totals.total
            is_number = key.endswith(_NUMBER)
            sums[name] = sums.get(name, 0.0) + total
            weighted[name] = weighted.get(name, 0.0) + total * (size if is_number else 1)
            weights[name] = weights.get(name, 0.0) + (size if is_number else totals.elements)
    means = {name: weighted[name] / (weight or math.nan) for name, weight in weights.items()}
    return StepMetrics(means, sums)


def _totals_of(value: Value) -> _Totals:
    if value is None:
        return _UNKNOWN
    return _Totals(*(value.tolist() if isinstance(value, Tensor) else value))


def _key_of(name: str, metric: Tensor) -> str:
    return _METRIC + name + ("" if metric.ndim else _NUMBER)


def _parsed(result: Any) -> tuple[Loss, Mapping[str, Tensor]]:  # noqa: ANN401
    """Return the loss and the metrics in the result of a loss function; raises ProgramError."""
    metrics: Mapping[Any, Any] = {}
    if is_pair(result) and is_mapping(result[1]):
        result, metrics = result
    value: Any = result[0] if is_pair(result) else result
    if not isinstance(value, Tensor) or value.numel() != 1:
        raise ProgramError(
            f"the loss function returned {type(value).__name__}, not a tensor with one number",
            hint="return the mean over the batch, or (sum, weight). Metrics follow in a dict, as "
            f"in {METRICS_EXAMPLE}",
        )
    for name, metric in metrics.items():
        if not isinstance(name, str):
            raise ProgramError(f"the name of the metric {name!r} is no string", hint="use str()")
        if not isinstance(metric, Tensor) or metric.is_complex():
            kind = metric.dtype if isinstance(metric, Tensor) else type(metric).__name__
            raise ProgramError(
                f"the metric {name} has the type {kind}, and is no tensor of real numbers",
                hint=f"return a tensor, without item() or numpy(), as in {METRICS_EXAMPLE}",
            )
    return ((value, float(result[1])) if is_pair(result) else value), metrics


def _column_of(key: str, trial: ValueTrial, *, is_split: bool) -> ValueColumn:
    if key.startswith(_NAMES):
        return ValueColumn(Combination.SUM, 0, key)
    combination = _combination_of(key, trial) if is_split else Combination.SUM
    return ValueColumn(combination, len(_Totals._fields), key)


def _combination_of(key: str, trial: ValueTrial) -> Combination:
    calls = trial.whole, *trial.parts
    if not trial.parts or any(_FORM + key not in call.values for call in calls):
        return Combination.NEEDED_WHOLE
    forms = [numbers_of(call.values[_FORM + key]) for call in calls]
    factors = [form[1:] for form in forms]
    candidates: list[Combination] = []
    if _are_equal([one * call.samples for one, call in zip(factors, calls, strict=True)]):
        candidates.append(Combination.MEAN)
    # Each part would add the constant again.
    if _are_equal(factors) and not any(form[0] and form[1:].size for form in forms):
        candidates.append(Combination.SUM)
    whole, *parts = (_totals_of(call.values[key]) for call in calls)
    if whole.elements != sum(part.elements for part in parts):
        return Combination.NEEDED_WHOLE
    is_finite = math.isfinite(whole.total) and not whole.nans
    # If the samples interact, the loss is the obstacle, and the metric is not to blame.
    if is_finite and _has_separable_loss(trial):
        candidates = [one for one in candidates if fits(key, one, trial)]
    return next(iter(candidates), Combination.NEEDED_WHOLE)


def _are_equal(vectors: Sequence[Any]) -> bool:
    first = vectors[0]
    return all(one.shape == first.shape and np.allclose(one, first, atol=0) for one in vectors)


def _has_separable_loss(trial: ValueTrial) -> bool:
    """Return whether a trial's loss is the sum of its parts, or a mean over samples or labels."""
    whole, parts = trial
    combined = [sum(part.loss for part in parts)]
    for weights in ([one.samples for one in parts], [one.tokens or 0.0 for one in parts]):
        terms = (part.loss * weight for part, weight in zip(parts, weights, strict=True) if weight)
        combined.append(sum(terms) / (sum(weights) or 1))
    return any(math.isclose(one, whole.loss, rel_tol=whole.tolerance) for one in combined)
