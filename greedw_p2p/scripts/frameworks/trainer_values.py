"""The values that ``transformers.Trainer`` and its subclasses log besides the loss.

TRL's trainers append each batch's metrics to lists, which their ``log`` averages, and count tokens.
"""

from collections import defaultdict
from collections.abc import Generator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

from greedw_p2p.compute import patches
from greedw_p2p.compute.programs.program import Batch
from greedw_p2p.compute.programs.type_guards import attributes_of, is_mapping
from greedw_p2p.compute.pytorch.tensors import Tensor, torch
from greedw_p2p.scripts.checks.failed_checks import Unknown, attempt
from greedw_p2p.scripts.frameworks.hugging_face_restart import HuggingFaceTrainer
from greedw_p2p.scripts.objects.side_effects import assigned
from greedw_p2p.scripts.recipes.recipe import Recipe
from greedw_p2p.scripts.recipes.step_values import (
    GRADIENT_NORM,
    BatchValues,
    StepValues,
    names_of,
    record,
    subject_of,
)
from greedw_p2p.scripts.values.value_trials import (
    MISSING_CAUSE,
    ValueTrial,
    columns_of,
    run_trials,
    scalar_or_none,
    within_limit,
)

_STORES: Final = ("_metrics", "_stored_metrics")
"""The attributes with the lists of metrics by mode and name, in newer and older releases of TRL."""

_TOKEN_COUNTER: Final = "_total_train_tokens"  # noqa: S105
_TOKENS: Final = "num_tokens"
_LOG: Final = "the trainer's log"
_IGNORED_LABEL: Final = -100
_LOGGED_CAUSE: Final = "the step calls the trainer's log, which is skipped while a job computes it"


class TrainerValues(StepValues):
    """Repeats in the user's process what ``training_step`` records on the members."""

    statistics_remedy = "compute a statistic in the evaluation, as with compute_metrics"

    def __init__(self, trainer: HuggingFaceTrainer) -> None:
        self._trainer, self._own_log = trainer, trainer.log
        self._keys: list[str] = []
        self._replayed: Mapping[str, float] | None = None
        """The values of the newest step, unless the script has computed that step itself."""

        self._skipped_logs: Final = set[str]()
        """The names that a step passes to the trainer's ``log``, with values of some samples."""

        self._step, self._batch = -1, 0
        self._incomplete = set[str]()
        """The metrics that lack a batch since the last log entry of the training."""

        self._lacks_unexpected = False
        """Whether that may also apply to the metrics that no trial has shown."""

    @property
    def _store_name(self) -> str | None:
        attributes = attributes_of(self._trainer)
        return next((name for name in _STORES if is_mapping(attributes.get(name))), None)

    @contextmanager
    def recording(self) -> Generator[None]:
        """Return the context for greedw's own calls of ``training_step``, which log nothing."""
        with patches.replace(self._trainer, "log", self._skip_log), self._recording_metrics():
            yield

    def _skip_log(self, logs: Mapping[str, float], *_: object, **__: object) -> None:
        self._skipped_logs.update(logs)
        record(_LOG, None)

    def is_late(self, values: Mapping[str, float]) -> bool:
        """Return whether a job's step has a value of which no warning has told."""
        return BatchValues(values, 0).has_unexpected and not self._skipped_logs

    @contextmanager
    def _recording_metrics(self) -> Generator[None]:
        if (name := self._store_name) is None:
            yield
            return
        store = defaultdict[str, dict[str, list[object]]](lambda: defaultdict(list))
        counters = dict.fromkeys({_TOKEN_COUNTER} & attributes_of(self._trainer).keys(), 0)
        with assigned(self._trainer, **{name: store}, **counters):
            yield
            if counters and _TOKENS in store["train"]:
                del store["train"][_TOKENS]
                record(f"{_TOKENS}\t", getattr(self._trainer, _TOKEN_COUNTER))
        for metric, values in store["train"].items():
            for index, value in enumerate(values):
                record(f"{metric}\t{index}", scalar_or_none(value))

    def count_tokens(self, batch: Batch) -> Tensor | None:
        """Return the number of predicted tokens, over which TRL averages."""
        fields: Mapping[str, Any] = batch if self._store_name and is_mapping(batch) else {}
        for name, first, ignored in (
            ("shift_labels", 0, _IGNORED_LABEL),
            ("labels", 1, _IGNORED_LABEL),
            ("completion_mask", 1, 0),
        ):
            field: Any = fields.get(name)
            if torch.is_tensor(field) and field.ndim == 2:
                return (field[:, first:] != ignored).sum()
        return None

    def discover(self, recipe: Recipe) -> None:
        """Find out what a step records, before the job is submitted."""
        self.names = names_of(())
        if self._store_name is None:
            return
        with torch.no_grad():
            trials = self._run_trials(recipe)
        columns = [one for one in columns_of(trials, lambda _: False) if one.key != _LOG]
        self._keys = [column.key for column in columns]
        self.names = names_of(within_limit(columns, recipe.settings.accumulate))

    def _run_trials(self, recipe: Recipe) -> list[ValueTrial]:
        """Prefer trials without autocast, whose rounding can hide whether a value is a mean."""
        model = self._trainer.model
        run = partial(run_trials, recipe, recipe.loss, gets_index=False)
        exact = attributes_of(model).get("_original_forward")
        if exact is None:
            return run()
        with patches.replace(model, "forward", exact):
            trials = attempt(run)
        # Kernels such as FlashAttention reject float32.
        return run() if isinstance(trials, Unknown) else trials

    def replay(self, values: Mapping[str, float]) -> None:
        """Record one batch of a step that the job has computed."""
        trainer, step = self._trainer, self._trainer.state.global_step
        self._step, self._batch = step, self._batch + 1 if step == self._step else 0
        self._replayed, batch = values, BatchValues(values, self._batch)
        self._report_missing(sorted(self._skipped_logs), _LOGGED_CAUSE)
        if (name := self._store_name) is None:
            return
        store = getattr(trainer, name)["train"]
        self._report_missing([subject_of(k) for k in self._keys if batch.is_lost(k)], MISSING_CAUSE)
        self._incomplete |= self._missing
        self._lacks_unexpected |= batch.may_have_unexpected
        for key in self._keys:
            if (metric := subject_of(key)) in self._missing:
                continue
            if (numbers := batch.numbers(key)) and key == f"{_TOKENS}\t":
                total = getattr(trainer, _TOKEN_COUNTER) + round(numbers[0])
                setattr(trainer, _TOKEN_COUNTER, total)
                store[metric] = [total]
            elif numbers:
                store.setdefault(metric, []).append(numbers[0])

    def logs_next_step(self, steps_per_epoch: int) -> bool:
        """Return whether the trainer's arguments ask for a log entry after the next step."""
        arguments = self._trainer.args
        state = self._trainer.state
        step: int = state.global_step + 1
        if step == 1 and arguments.logging_first_step:
            return True
        if arguments.logging_strategy == "steps":
            return not step % state.logging_steps
        return bool(arguments.logging_strategy == "epoch" and not step % steps_per_epoch)

    def note_own_step(self) -> None:
        """Note that the script computes the current batch itself."""
        self._replayed = None

    def log(self, logs: dict[str, float], *args: object, **kwargs: object) -> None:
        """Log with the job's gradient norm, or without any. This process has no gradient."""
        if self._replayed is not None and "grad_norm" in logs:
            if (norm := self._replayed.get(GRADIENT_NORM)) is None:
                del logs["grad_norm"]
            else:
                logs["grad_norm"] = norm
        if logs.keys() & {"loss", "train_loss"} and (name := self._store_name) is not None:
            self._remove_incomplete(getattr(self._trainer, name)["train"])
        self._own_log(logs, *args, **kwargs)

    def _remove_incomplete(self, store: dict[str, object]) -> None:
        """Remove the metrics that have only the batches of the script's own steps."""
        if self._lacks_unexpected:
            self._incomplete |= store.keys() - set(map(subject_of, self._keys))
        for metric in self._incomplete:
            store.pop(metric, None)
        self._incomplete &= {_TOKENS}  # a total never recovers
        self._lacks_unexpected = False
