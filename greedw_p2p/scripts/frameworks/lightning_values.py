"""The values that Lightning's ``training_step`` logs, appends, returns and adds to metrics.

Each place that receives values is a *subject*: a logged name, a list, an entry of the returned dict
or a metric. A subject returns completely or not at all.
"""

import inspect
import math
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from greedw_p2p.compute import patches
from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.programs.program import Batch
from greedw_p2p.compute.programs.type_guards import attributes_of, is_list_or_tuple, is_mapping
from greedw_p2p.compute.pytorch.tensors import Tensor, torch
from greedw_p2p.scripts.recipes.recipe import BatchPosition, Recipe
from greedw_p2p.scripts.recipes.step_values import (
    BatchValues,
    Combination,
    StepValues,
    ValueColumn,
    names_of,
    numbers_of,
    record,
    subject_of,
)
from greedw_p2p.scripts.script_code.bytecode import instructions_of
from greedw_p2p.scripts.values.attribute_reads import AttributeReads, Function, called_functions
from greedw_p2p.scripts.values.metric_states import MetricStates, is_metric, is_small_dict
from greedw_p2p.scripts.values.value_trials import (
    MISSING_CAUSE,
    ValueTrial,
    columns_of,
    run_trials,
    scalar_or_none,
    within_limit,
)

LightningModule = Any

_LOGGED: Final = "the logged value "
_OUTPUT: Final = "the output "
_STEP_RESULT: Final = "training_step."
_UNAVAILABLE_CAUSE: Final = (
    "only numbers return, and metrics whose states are small tensors that add up"
)
_ITEMS_MAX: Final = 16
"""A longer list holds the values of samples, and does not return."""


class _Leaf(NamedTuple):
    """A value in a logged, appended or returned object, with an example that has its type.

    ``metric`` names the metric that the value is, or whose result it is.
    """

    key: str
    example: object
    metric: str = ""
    is_cumulative: bool = False


@dataclass
class _Site:
    """One call of ``log``, one appended item, or one returned entry.

    ``template`` has a ``_Leaf`` in place of each value. ``path`` leads from the module to a list.
    """

    subject: str
    template: Any
    leaves: list[_Leaf]
    path: tuple[str, ...] = ()
    arguments: tuple[Any, ...] = ()
    options: dict[str, Any] = field(default_factory=dict[str, Any])


class LightningValues(StepValues):
    """Repeats in the user's process what ``training_step`` records on the members."""

    gets_batch_index = True
    statistics_remedy = (
        "count a statistic with a torchmetrics metric that is an attribute of the LightningModule, "
        "such as Accuracy or SumMetric"
    )

    def __init__(
        self, module: LightningModule, own_step: Callable[[Batch, BatchPosition], object]
    ) -> None:
        """``own_step`` calls the script's ``training_step`` at a position."""
        self._module, self._own_step = module, own_step
        self.uses_batch_index = _uses_index(module.__class__.training_step)
        self._metrics = MetricStates(module)
        self._sites: dict[str, _Site] = {}
        self._columns: dict[str, ValueColumn] = {}
        self._is_discovering = self._returns_mapping = False
        self._accumulate = 1
        self._filled: list[str] = []
        """The metrics that the job fills."""

        self._unused = set[str]()
        """The subjects that the script never reads, whose absence needs no warning."""

        self._unavailable: list[str] = []
        """The subjects that can never return. The script has them until a job takes over."""

        self._removed = set[str]()
        self._replayed_epoch = -1
        self._incomplete = set[str]()
        """The logged names that lack a batch of ``_replayed_epoch``."""

    # -- greedw's own calls of the step -----------------------------------------------------------

    @contextmanager
    def recording(self) -> Generator[None]:
        """Record what ``training_step`` logs and appends, and keep it from the module."""
        lengths = {path: len(items) for path, items in self._lists()}
        counts: dict[str, int] = {}

        def log(name: str, value: object, *arguments: object, **options: object) -> None:
            counts[name] = counts.get(name, 0) + 1
            key = f"{_LOGGED}{name}\t{counts[name]}"
            self._record(key, value, arguments=arguments, options=options)
            if options.get("batch_size") is not None:
                record(f"{key} batch size", scalar_or_none(options["batch_size"]))

        with self._metrics.recording(), patches.replace(self._module, "log", log):
            try:
                yield
                for path, items in self._lists():
                    subject = f"self.{path[0]}" + "".join(f"[{key!r}]" for key in path[1:])
                    for index, item in enumerate(items[lengths.get(path, 0) :]):
                        self._record(f"{subject}\t{index}", item, path=path)
            finally:
                for path, items in list(self._lists()):
                    del items[lengths.get(path, 0) :]
                    if path not in lengths and len(path) > 1:
                        del getattr(self._module, path[0])[path[1]]

    def _lists(self) -> Iterator[tuple[tuple[str, ...], list[Any]]]:
        for name, value in attributes_of(self._module).items():
            if type(value) is list:
                yield (name,), value
            elif is_small_dict(value):
                lists: Any = ((k, one) for k, one in value.items() if type(one) is list)
                yield from (((name, key), one) for key, one in lists if isinstance(key, str))

    def _record(self, key: str, value: object, **site: Any) -> None:  # noqa: ANN401
        leaves: list[_Leaf] = []

        def leaf(leaf_key: str, one: object) -> _Leaf:
            _, metric, is_cumulative = self._metrics.results.get(id(one), (None, "", False))
            if is_metric(one):
                named = self._metrics.by_name.items()
                metric = next((name for name, known in named if known is one), "")
            record(leaf_key, 1.0 if metric and is_metric(one) else scalar_or_none(one))
            if isinstance(one, Tensor) and self._is_discovering:
                one = one.detach().clone() if one.numel() == 1 else None
            leaves.append(_Leaf(leaf_key, one, metric, is_cumulative))
            return leaves[-1]

        template = _map_leaves(key, value, leaf)
        if self._is_discovering:
            self._sites.setdefault(key, _Site(subject_of(key), template, leaves, **site))

    # -- before the submission --------------------------------------------------------------------

    def discover(self, recipe: Recipe) -> None:
        """Find the places where ``training_step`` records values, and how each can return.

        Raises:
            ProgramError: the script reads a value that cannot return.
        """
        self._accumulate, self._is_discovering = recipe.settings.accumulate, True
        try:
            with called_functions() as called:
                trials = self._run_trials(recipe)
        finally:
            hidden, self._metrics.hidden = self._metrics.hidden, set()
            self._is_discovering = False
        columns = within_limit(self._columns_of(trials, hidden), self._accumulate)
        subjects = [subject_of(key) for trial in trials for key in trial.whole.values]
        unknown = {subject_of(c.key) for c in columns if c.combination is Combination.UNKNOWN}
        unknown |= set(subjects) - {subject_of(column.key) for column in columns}
        for site in self._sites.values():
            if any(leaf.metric in unknown and _needs_state(leaf) for leaf in site.leaves):
                unknown.add(site.subject)
        needed = self._needed(list(dict.fromkeys(subjects)), called)
        for subject in (one for one in subjects if one in needed and one in unknown):
            raise _unavailable_error(subject, is_metric=subject in self._metrics.by_name)
        self._unused = {s for s in subjects if s not in needed and not s.startswith(_LOGGED)}
        self._unused -= {
            name  # the source does not show every use of a metric
            for name in self._metrics.by_name
            if not all(self._metrics.is_reset(name, trial.whole.values) for trial in trials)
        }
        self._unavailable = [one for one in subjects if one in unknown and one not in self._unused]
        tried = {column.key for column in columns}  # a failed trial may have added a site too
        self._sites = {
            key: site
            for key, site in self._sites.items()
            if site.subject not in unknown and all(leaf.key in tried for leaf in site.leaves)
        }
        self._filled = [n for n in self._metrics.by_name if n in subjects and n not in unknown]
        self._columns = {c.key: self._final(c, needed, unknown, trials) for c in columns}
        self.names = names_of(list(self._columns.values()))

    def _run_trials(self, recipe: Recipe) -> list[ValueTrial]:
        def loss(batch: Batch, position: BatchPosition) -> Tensor | None:
            with self.recording():
                output = self._own_step(batch, position)
            if is_mapping(output):
                self._returns_mapping = True
                for key, value in _entries_of(output):
                    self._record(key, value)
            return None if output is None else loss_in(output)

        trials, metrics = run_trials(recipe, loss), self._metrics
        # A member does not have a metric's earlier batches. NaN shows the values that need them.
        metrics.hidden |= {
            name
            for name in metrics.computed
            if not all(metrics.is_reset(name, trial.whole.values) for trial in trials)
        }
        if not metrics.hidden:
            return trials
        again = run_trials(recipe, loss)
        if any(math.isnan(trial.whole.loss) for trial in again):
            raise ProgramError(
                f"the loss depends on the earlier batches of {min(metrics.hidden)}, which the "
                "other machines do not have",
                hint="call the metric instead of its compute()",
            )
        return again

    def _columns_of(self, trials: Sequence[ValueTrial], hidden: set[str]) -> list[ValueColumn]:
        metrics, columns = self._metrics, list[ValueColumn]()
        leaves = {leaf.key: leaf for site in self._sites.values() for leaf in site.leaves}
        for column in columns_of(trials, lambda key: subject_of(key) in metrics.by_name):
            values = (t.whole.values[column.key] for t in trials if column.key in t.whole.values)
            leaf = leaves.get(column.key)
            if subject_of(column.key) in metrics.by_name:
                columns.append(metrics.checked(column))
            elif leaf and leaf.is_cumulative and leaf.metric not in hidden:
                self._forget_metric(leaf)  # the step resets the metric, so this is a batch's value
                columns.append(column)
            elif leaf and _needs_state(leaf):
                columns.append(ValueColumn(Combination.MEAN, 0, column.key))
            elif hidden and any(_is_nan(value) for value in values):
                columns.append(ValueColumn(Combination.UNKNOWN, 0, column.key))
            else:
                columns.append(column)
        return columns

    def _forget_metric(self, leaf: _Leaf) -> None:
        for site in self._sites.values():
            site.leaves = [
                one._replace(metric="", is_cumulative=False) if one is leaf else one
                for one in site.leaves
            ]

    def _needed(self, subjects: Sequence[str], called: set[Function]) -> set[str]:
        """Return the subjects on which the script's other code, or its checkpoints, depend."""
        monitored = self._monitored()
        reads = AttributeReads(self._module, self._module.trainer.callbacks, called)

        def is_needed(subject: str) -> bool:
            if subject.startswith(_LOGGED):
                return bool(monitored & _shown_names([subject.removeprefix(_LOGGED)]))
            if subject.startswith(_OUTPUT):
                return reads.reads_output(subject.removeprefix(_OUTPUT))
            if subject in self._metrics.by_name:
                return any(map(reads.reads_metric, subject.split(".")[1:]))
            return reads.reads_list(subject.removeprefix("self.").partition("[")[0])

        needed = set(filter(is_needed, subjects))
        sources = (leaf for s in self._sites.values() if s.subject in needed for leaf in s.leaves)
        return needed | {leaf.metric for leaf in sources if _needs_state(leaf)}

    def _monitored(self) -> set[str]:
        trainer = self._module.trainer
        watchers = *trainer.callbacks, *trainer.lr_scheduler_configs
        names = (getattr(watcher, "monitor", None) for watcher in watchers)
        return {name for name in names if isinstance(name, str)}

    def _final(
        self, column: ValueColumn, needed: set[str], unknown: set[str], trials: Sequence[ValueTrial]
    ) -> ValueColumn:
        """Return a column as the members get it."""
        subject = subject_of(column.key)
        if subject in unknown:
            return ValueColumn(Combination.UNKNOWN, 0, column.key)
        leaves = (leaf for site in self._sites.values() for leaf in site.leaves)
        metric = next((leaf.metric for leaf in leaves if leaf.key == column.key), "")
        calls = [trial.whole.values for trial in trials if column.key in trial.whole.values]
        is_derived = metric in self._filled and column.combination is not Combination.LOSS
        if is_derived and all(self._metrics.is_updated_once(metric, one) for one in calls):
            return ValueColumn(Combination.MEAN, 0, column.key)  # the batch's states give the value
        if subject in needed and column.combination is Combination.WHOLE:
            return column._replace(combination=Combination.NEEDED_WHOLE)
        return column

    # -- the job's steps --------------------------------------------------------------------------

    def missing_monitor(self, values: Mapping[str, float]) -> str:
        """Return a monitored name that no trial has logged, if the step's values are lost."""
        if BatchValues(values, 0).has_row:
            return ""
        known = _shown_names(site.subject.removeprefix(_LOGGED) for site in self._sites.values())
        return min((self._monitored() - known) & _shown_names(self._logged_names()), default="")

    def replay(self, loss: Tensor, values: Mapping[str, float]) -> object:
        """Record one batch of a step that the job has computed, and return the step's output."""
        index = self._module.trainer.fit_loop.epoch_loop.batch_idx % self._accumulate
        batch = BatchValues(values, index)
        self._report_missing(self._unavailable, _UNAVAILABLE_CAUSE)
        self._note_losses(batch)
        self._note_incomplete(batch)
        sites = [site for site in self._sites.values() if site.subject not in self._missing]
        forwarded = {
            leaf.metric
            for site in sites
            for leaf in site.leaves
            if self._is_derived(leaf) and not leaf.is_cumulative and self._is_shown(site, leaf)
        }
        self._metrics.apply([n for n in self._filled if n not in self._missing], batch, forwarded)
        output: dict[str, object] = {"loss": loss}
        for key, site in self._sites.items():
            found = {leaf.key: self._value_of(leaf, batch, loss) for leaf in site.leaves}
            if site.subject in self._missing or any(one is None for one in found.values()):
                continue
            self._deliver(key, site, _filled(key, site.template, found), batch, output)
        return output if self._returns_mapping else loss

    def _deliver(
        self, key: str, site: _Site, value: object, batch: BatchValues, output: dict[str, object]
    ) -> None:
        if site.path:
            items: Any = getattr(self._module, site.path[0])
            (items.setdefault(site.path[1], []) if site.path[1:] else items).append(value)
        elif site.subject.startswith(_OUTPUT):
            output[site.subject.removeprefix(_OUTPUT)] = value
        else:
            size = batch.numbers(f"{key} batch size")
            options = site.options | ({"batch_size": round(size[0])} if size else {})
            self._module.log(site.subject.removeprefix(_LOGGED), value, *site.arguments, **options)

    def _is_derived(self, leaf: _Leaf) -> bool:
        return bool(leaf.metric) and not self._columns[leaf.key].size

    @staticmethod
    def _is_shown(site: _Site, leaf: _Leaf) -> bool:
        """Return whether the value of a single batch is used."""
        return not is_metric(leaf.example) or site.options.get("on_step") is not False

    def _note_losses(self, batch: BatchValues) -> None:
        """Give up the subjects with a value that is lost, because their means would be wrong."""
        lost = [name for name in self._filled if self._metrics.is_lost(name, batch)]
        for site in self._sites.values():
            for leaf in site.leaves:
                is_loss = self._columns[leaf.key].combination is Combination.LOSS
                lacks_metric = self._is_derived(leaf) and leaf.metric in {*lost, *self._missing}
                if lacks_metric or (batch.is_lost(leaf.key) and not is_loss):
                    lost.append(site.subject)
        self._missing |= self._unused.intersection(lost)
        self._report_missing(lost, MISSING_CAUSE)

    def _note_incomplete(self, batch: BatchValues) -> None:
        """Remove what the script's own steps have logged, if this batch does not continue it."""
        if self._replayed_epoch != self._module.current_epoch:
            self._replayed_epoch = self._module.current_epoch
            self._incomplete.clear()
        names = {one.removeprefix(_LOGGED) for one in self._missing if one.startswith(_LOGGED)}
        for name in names - self._removed:  # a restart restores only the shown values
            self._remove_logged(name)
        if batch.may_have_unexpected:
            known = {site.subject for site in self._sites.values()}
            names |= {name for name in self._logged_names() if _LOGGED + name not in known}
        self._incomplete |= names
        self.remove_incomplete()

    def remove_incomplete(self) -> None:
        """Remove the logged values that lack a batch of this epoch, also after an own step."""
        if self._incomplete and self._replayed_epoch == self._module.current_epoch:
            for name in self._incomplete.intersection(self._logged_names()):
                self._remove_logged(name)

    @property
    def _results(self) -> dict[str, Any]:
        return self._module.trainer.fit_loop.epoch_loop._results  # noqa: SLF001

    def _logged_names(self) -> list[str]:
        return [k.removeprefix(_STEP_RESULT) for k in self._results if k.startswith(_STEP_RESULT)]

    def _remove_logged(self, name: str) -> None:
        trainer = self._module.trainer
        self._removed.add(name)
        if (result := self._results.pop(_STEP_RESULT + name, None)) is not None:
            result.reset()  # a metric would add its batches to those of a later epoch
        for shown in (
            trainer.callback_metrics,
            trainer.logged_metrics,
            trainer.progress_bar_metrics,
        ):
            for key in _shown_names([name]):
                shown.pop(key, None)

    def _value_of(self, leaf: _Leaf, batch: BatchValues, loss: Tensor) -> object:
        """Return a value with the type of its example; None if the batch does not have it."""
        numbers, example = batch.numbers(leaf.key), leaf.example
        if batch.is_lost(leaf.key) and self._columns[leaf.key].combination is Combination.LOSS:
            numbers = [float(loss.detach())]
        if numbers is None or (self._is_derived(leaf) and leaf.metric in self._missing):
            return None
        if self._is_derived(leaf):
            metric = self._metrics.by_name[leaf.metric]
            if is_metric(example):
                return metric
            return metric.compute() if leaf.is_cumulative else metric._forward_cache  # noqa: SLF001
        if isinstance(example, Tensor):
            number = numbers[0] if example.is_floating_point() else round(numbers[0])
            return torch.full_like(example, number)
        kind: Any = type(example)
        return kind(round(numbers[0]) if type(scalar_or_none(example)) is int else numbers[0])


def _uses_index(training_step: Callable[..., object]) -> bool:
    code = getattr(inspect.unwrap(training_step), "__code__", None)
    if code is None or code.co_flags & inspect.CO_VARARGS:
        return True
    indices = code.co_varnames[: code.co_argcount][2:3]
    return any(one.argval in indices for one in instructions_of(code))


def loss_in(output: Any) -> Tensor:  # noqa: ANN401
    """Return the loss in the output of ``training_step``, and record its other entries.

    Raises:
        ProgramError: it has no loss.
    """
    loss = output.get("loss") if is_mapping(output) else output
    if not isinstance(loss, Tensor):
        raise ProgramError(
            "training_step has returned no loss",
            hint='return a tensor, a dict with the key "loss", or None to skip the batch',
        )
    for key, value in _entries_of(output) if is_mapping(output) else ():
        _map_leaves(key, value, lambda name, one: record(name, scalar_or_none(one)))
    return loss


def _shown_names(logged: Iterable[str]) -> set[str]:
    """Return the keys under which Lightning may show some logged names."""
    return {name + suffix for name in logged for suffix in ("", "_step", "_epoch")}


def _entries_of(output: Mapping[Any, Any]) -> Iterator[tuple[str, object]]:
    return ((f"{_OUTPUT}{name}\t", value) for name, value in output.items() if name != "loss")


def _map_leaves(key: str, value: Any, convert: Callable[[str, Any], object]) -> Any:  # noqa: ANN401
    """Return a copy of nested dicts, lists and tuples with converted values. None stays."""
    if is_mapping(value):
        return {name: _map_leaves(f"{key}/{name}", one, convert) for name, one in value.items()}
    if is_list_or_tuple(value) and type(value) in {list, tuple} and len(value) <= _ITEMS_MAX:
        return type(value)(_map_leaves(f"{key}/{n}", one, convert) for n, one in enumerate(value))
    return None if value is None else convert(key, value)


def _filled(key: str, template: object, values: Mapping[str, object]) -> object:
    return _map_leaves(key, template, lambda name, _: values[name])


def _needs_state(leaf: _Leaf) -> bool:
    """Return whether a value is a metric or its cumulative result."""
    return bool(leaf.metric) and (leaf.is_cumulative or is_metric(leaf.example))


def _is_nan(value: Any) -> bool:  # noqa: ANN401
    return any(map(math.isnan, numbers_of(value)))


def _unavailable_error(subject: str, *, is_metric: bool) -> ProgramError:
    cause = "it has more than single numbers"
    change = "update a torchmetrics metric such as Accuracy or MeanMetric instead, and compute that"
    if is_metric:
        cause = "its state is a list, is too large, or does not add up over batches"
        change = "use a metric with small tensor states, such as AUROC(thresholds=100)"
    return ProgramError(
        f"training_step fills {subject}, and the script reads it, but the other machines cannot "
        f"return it: {cause}",
        hint=change,
    )
