"""The torchmetrics objects of a model, whose states return as the changes of single batches."""

import math
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager
from functools import cached_property
from typing import Any, Final, cast

from greedw_p2p.compute.programs.type_guards import attributes_of
from greedw_p2p.compute.pytorch.tensors import Module, Tensor, torch
from greedw_p2p.scripts.inputs.metric_watch import RETURNS_UPDATES
from greedw_p2p.scripts.objects.side_effects import assigned, set_items
from greedw_p2p.scripts.recipes.step_values import BatchValues, Combination, ValueColumn, record
from greedw_p2p.scripts.script_code.origins import class_names

_UPDATES: Final = "_update_count"
_RESET: Final = "reset"
_KEYS_MAX: Final = 256
_EXTREMES: Final[Mapping[str, Callable[[Tensor, Tensor], Tensor]]] = {
    "dim_zero_max": torch.maximum,
    "dim_zero_min": torch.minimum,
}


class MetricStates:
    """Records the metrics' changes in greedw's calls of a step, and applies those of the job."""

    def __init__(self, module: Module) -> None:
        self._module = module
        self.results: dict[int, tuple[object, str, bool]] = {}
        """By its id, each result of the current call, its metric, and whether it is cumulative."""

        self.computed, self.hidden = set[str](), set[str]()
        """The metrics whose ``compute`` a step has called, and those for which it returns NaN."""

        self._examples: dict[str, Tensor] = {}
        self._remainders: dict[str, Tensor] = {}
        self._depth = 0

    @cached_property
    def by_name(self) -> dict[str, Any]:
        """The metrics by their paths, such as ``self.accuracy``."""
        return {name: one for name, one in self._modules.items() if is_metric(one)}

    @cached_property
    def _modules(self) -> dict[str, Any]:
        roots = {"self": self._module}
        for name, value in attributes_of(self._module).items():  # plain dicts are not registered
            if is_small_dict(value) and not name.startswith("_"):
                roots |= {f"self.{name}.{k}": one for k, one in value.items() if is_metric(one)}
        found = (pair for name, root in roots.items() for pair in root.named_modules(prefix=name))
        return dict({id(one): (name, one) for name, one in reversed(list(found))}.values())

    @cached_property
    def _collections(self) -> list[Any]:
        return [one for one in self._modules.values() if "MetricCollection" in class_names(one)]

    @contextmanager
    def recording(self) -> Generator[None]:
        """Start all metrics from their initial states, record their changes, and undo them."""
        saved = [
            (one, dict(attributes_of(one))) for one in (*self.by_name.values(), *self._collections)
        ]
        try:
            for name, metric in self.by_name.items():
                attributes_of(metric).update(_initial_state(metric), **self._methods(name, metric))
                attributes_of(metric)[RETURNS_UPDATES] = True
            for collection in self._collections:  # a few samples would group unrelated metrics
                attributes_of(collection).update(
                    _groups={}, _groups_checked=False, _enable_compute_groups=False
                )
            yield
            for name, metric in self.by_name.items():
                if getattr(metric, _UPDATES):
                    self._record(name, metric)
        finally:
            self.results.clear()
            for one, attributes in saved:
                set_items(attributes_of(one), attributes)

    def checked(self, column: ValueColumn) -> ValueColumn:
        """Return a state's column, given the way in which the state accumulates over batches."""
        name, _, state = column.key.partition("\t")
        reduction = _reduction_of(self.by_name[name], state)
        if column.combination is Combination.UNKNOWN or state == _UPDATES:
            return column
        if reduction in _EXTREMES:
            return column._replace(combination=Combination.WHOLE)
        is_added = reduction == "dim_zero_sum" or column.combination is Combination.SUM
        return column if is_added else ValueColumn(Combination.UNKNOWN, 0, column.key)

    def is_reset(self, name: str, values: Mapping[str, object]) -> bool:
        """Return whether the call that has recorded some values has reset a metric."""
        return f"{name}\t{_RESET}" in values

    def is_updated_once(self, name: str, values: Mapping[str, object]) -> bool:
        """Return whether the call that has recorded some values has updated a metric once."""
        return values.get(f"{name}\t{_UPDATES}") == 1

    def is_lost(self, name: str, batch: BatchValues) -> bool:
        """Return whether a batch may have changed a metric in an unknown way."""
        states = _UPDATES, *self.by_name[name]._defaults  # noqa: SLF001
        return any(batch.is_lost(f"{name}\t{state}") for state in states)

    def apply(self, names: list[str], batch: BatchValues, forwarded: set[str]) -> None:
        """Add a batch to some metrics. The ``forwarded`` ones also get that batch's own value."""
        updates: list[tuple[Any, dict[str, object]]] = []
        for name in names:
            metric, changes = self.by_name[name], self._changes(name, batch)
            if changes is None:
                continue
            # The metrics of a collection may share their tensors, so none is changed in place.
            update: dict[str, object] = {_UPDATES: getattr(metric, _UPDATES) + 1, "_computed": None}
            alone: dict[str, Any] = {**_initial_state(metric), _UPDATES: 1}
            for state, change in changes.items():
                merge = _EXTREMES.get(_reduction_of(metric, state), torch.add)
                own = getattr(metric, state)
                update[state] = merge(own, self._rounded(f"{name}\t{state}", change).to(own.device))
                alone[state] = merge(alone[state], self._converted(f"{name}\t{state}", change, own))
            if name in forwarded:
                with assigned(metric, **alone):
                    update["_forward_cache"] = metric.compute()
            updates.append((metric, update))
        for metric, update in updates:
            attributes_of(metric).update(update)

    def _changes(self, name: str, batch: BatchValues) -> dict[str, Tensor] | None:
        if batch.numbers(f"{name}\t{_UPDATES}") is None:
            return None
        return {
            state: torch.tensor(numbers, dtype=torch.float64, device="cpu")
            for state in self.by_name[name]._defaults  # noqa: SLF001
            if (numbers := batch.numbers(f"{name}\t{state}"))
        }

    def _rounded(self, key: str, change: Tensor) -> Tensor:
        """Return a change with its state's type. With local SGD, a step has fractions of counts."""
        example = self._examples[key]
        if not example.is_floating_point():
            exact = change + self._remainders.get(key, 0)
            change = exact.round()
            self._remainders[key] = exact - change
        return change.to(example.dtype).view(example.shape)

    def _converted(self, key: str, change: Tensor, own: Tensor) -> Tensor:
        example = self._examples[key]
        change = change if example.is_floating_point() else change.round()
        return change.to(own.device, example.dtype).view(example.shape)

    def _record(self, name: str, metric: Any) -> None:  # noqa: ANN401
        record(f"{name}\t{_UPDATES}", getattr(metric, _UPDATES))
        for state, initial in metric._defaults.items():  # noqa: SLF001
            key, value = f"{name}\t{state}", getattr(metric, state)
            is_array = torch.is_tensor(value) and torch.is_tensor(initial) and initial.numel()
            if not is_array or value.is_complex() or value.dtype is torch.bool:
                record(key, None)
            else:
                is_extreme = _reduction_of(metric, state) in _EXTREMES
                record(key, value if is_extreme else value.detach() - initial.to(value.device))
                if key not in self._examples:
                    self._examples[key] = torch.empty_like(value, device="meta")

    def _methods(self, name: str, metric: Any) -> dict[str, object]:  # noqa: ANN401
        """Return replacements that note the step's own calls, but not a metric's inner ones."""
        forward, compute, reset = metric.forward, metric.compute, metric.reset

        def call(method: Callable[..., Any], *args: object, **kwargs: object) -> Any:  # noqa: ANN401
            self._depth += 1
            try:
                return method(*args, **kwargs)
            finally:
                self._depth -= 1

        def noted_forward(*args: object, **kwargs: object) -> object:
            try:
                result = call(forward, *args, **kwargs)
            except ValueError as error:
                if "at least two samples" not in str(error):
                    raise
                # A part of a batch may have one sample. The states are updated at this point.
                result = torch.tensor(math.nan, device=metric.device)
            self.results[id(result)] = result, name, False
            return result

        def noted_compute() -> object:
            result = call(compute)
            if not self._depth:
                self.computed.add(name)
                if name in self.hidden and torch.is_tensor(result):
                    result = result * math.nan
                self.results[id(result)] = result, name, True
            return result

        def noted_reset() -> None:
            if not self._depth:
                record(f"{name}\t{_RESET}", None)
            call(reset)

        return {"forward": noted_forward, "compute": noted_compute, "reset": noted_reset}


def is_metric(value: object) -> bool:
    """Return whether a value is a ``torchmetrics.Metric``."""
    return hasattr(type(value), "is_differentiable") and hasattr(value, "_defaults")


def is_small_dict(value: object) -> bool:
    """Return whether an attribute may hold a step's lists or metrics, and is no table of data."""
    return isinstance(value, dict) and len(cast("Any", value)) <= _KEYS_MAX


def _initial_state(metric: Any) -> dict[str, Any]:  # noqa: ANN401
    states: dict[str, Any] = {
        name: initial.to(metric.device, copy=True) if torch.is_tensor(initial) else []
        for name, initial in metric._defaults.items()  # noqa: SLF001
    }
    return states | {_UPDATES: 0, "_computed": None, "_forward_cache": None}


def _reduction_of(metric: Any, state: str) -> str:  # noqa: ANN401
    return getattr(metric._reductions.get(state), "__name__", "")  # noqa: SLF001
