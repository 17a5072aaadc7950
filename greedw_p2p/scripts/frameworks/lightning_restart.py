"""Restart checkpoints of Lightning's fit loop.

``ckpt_path`` is not used. It would call the script's checkpoint hooks without weights, start a new
log version, forget an early stop, and repeat or omit hooks depending on the release.
"""

# ruff: noqa: SLF001 - Lightning has no public access to this state

import os
import warnings
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from functools import partial
from importlib import import_module
from typing import Any, Final

from greedw_p2p.compute import patches
from greedw_p2p.compute.programs.type_guards import attributes_of
from greedw_p2p.scripts.frameworks.shared_variables import SharedVariables
from greedw_p2p.scripts.libraries.library_checks import LibraryCheck
from greedw_p2p.scripts.libraries.private_names import RunKind
from greedw_p2p.scripts.objects.side_effects import followed_by
from greedw_p2p.scripts.recipes.recipe import Recipe
from greedw_p2p.scripts.restart.checkpoint import (
    ChangedAttributes,
    RestartCheckpoint,
    optimizer_settings,
    restore_optimizer_settings,
    try_encode,
)
from greedw_p2p.scripts.restart.epoch_numbers import epoch_numbers, restore_epoch_numbers
from greedw_p2p.scripts.restart.script_variables import ScriptVariables
from greedw_p2p.scripts.restart.second_models import SecondModels
from greedw_p2p.scripts.script_code.origins import class_names
from greedw_p2p.scripts.script_process.remote_training import RemoteTraining
from greedw_p2p.scripts.session import ScriptSession

LightningTrainer = Any
Package = Any

_VERSIONS: Final = "log-versions"
_LOOP: Final = "loop"
"""The part with the loop's state. The checkpoint from before the first step lacks it."""

_SAVED_FILES: Final = "saved-files"
"""The script's checkpoint files since the restart checkpoint, which a restart writes again."""

_VERSIONED_LOGGERS: Final = frozenset({"CSVLogger", "TensorBoardLogger"})


def run_kind_of(package: Package) -> RunKind:
    """Return the kind of a run that uses ``lightning.pytorch`` or ``pytorch_lightning``."""
    is_standalone = package.__name__ == "pytorch_lightning"
    return RunKind.PYTORCH_LIGHTNING if is_standalone else RunKind.LIGHTNING


def reuse_log_versions(package: Package, checkpoint: RestartCheckpoint) -> None:
    """Make loggers choose the first process's versions, even before ``fit`` is called."""
    if not checkpoint.has(_VERSIONS):  # the script imports Lightning, but trains without it
        return
    LibraryCheck(run_kind_of(package)).check_imported()
    versions: dict[tuple[str, str], int] = checkpoint.read(_VERSIONS)
    for name in _VERSIONED_LOGGERS:
        kind = getattr(import_module(f"{package.__name__}.loggers"), name)

        def next_version(logger: Any, own: Any = kind._get_next_version) -> Any:  # noqa: ANN401
            return versions[key] if (key := _key_of(logger)) in versions else own(logger)

        patches.replace(kind, "_get_next_version", next_version)
    warnings.filterwarnings("ignore", "(Experiment logs|Checkpoint) directory .* is not empty")


class FitRestarts:
    """Writes the restart checkpoints of one ``fit`` call, and continues from one."""

    def __init__(self, trainer: LightningTrainer, package: Package, session: ScriptSession) -> None:
        checkpoint = session.restart_checkpoint
        self._shared: Final = SharedVariables(session)
        self._trainer, self._checkpoint = trainer, checkpoint
        self._framework_attributes = {
            *attributes_of(package.LightningModule()),
            "training_step",
            "__getstate__",
        }
        self._state: dict[str, Any] = {}
        if checkpoint is not None and checkpoint.has(_LOOP):
            self._state = checkpoint.read(_LOOP)
        self.step: Final[int] = self._state.get("step", 0)
        """The step after which the script continues; 0 if it starts as it did the first time."""

        self._attributes = ChangedAttributes(())
        self._models = SecondModels()
        self._epoch_means: dict[str, tuple[Any, Any]] = self._state.get("epoch_means", {})
        self._saved_position: tuple[int, int] | None = None
        self._replaceable: set[str] = set()
        if checkpoint is not None and checkpoint.has(_SAVED_FILES):
            names = os.fsdecode((checkpoint.path / _SAVED_FILES).read_bytes())
            self._replaceable = set(names.split("\0"))

        self._usable = [] if checkpoint is None else [checkpoint]
        """The checkpoints from which a restart may continue."""

    def start(self, recipe: Recipe, replacements: ExitStack) -> None:
        """Jump to the checkpoint's state, if any. Call it after all ``on_train_start`` hooks."""
        self._recipe = recipe
        trainer, state, module = self._trainer, self._state, recipe.model
        callbacks = [one for one in trainer.callbacks if "ProgressBar" not in class_names(one)]
        metrics = [one for one in module.modules() if "Metric" in class_names(one)]
        owners = [module, *metrics, *callbacks]
        self._attributes = ChangedAttributes(owners, {*self._framework_attributes, "file_exists"})
        self._models = SecondModels(callbacks, module)
        extended = [*owners, trainer.datamodule]
        self._variables = ScriptVariables(module, extended, covered=owners)
        replacements.enter_context(self._variables.import_hook)
        for callback in trainer.checkpoint_callbacks if self._replaceable else ():
            if hasattr(callback, "file_exists"):
                exists = partial(self._file_exists, callback.file_exists)
                replacements.enter_context(patches.replace(callback, "file_exists", exists))
        if shared := self._shared.load():
            self._models.restore(shared["models"])
            self._attributes.restore(shared["attributes"])
            self._variables.restore(shared["variables"])
        if not state:
            return
        restore_optimizer_settings(recipe.optimization, state["optimizer"])
        trainer.callback_metrics.update(state["callback_metrics"])
        trainer.logged_metrics.update(state["logged_metrics"])
        trainer.should_stop = state["should_stop"]
        if state.get("precision"):
            trainer.precision_plugin.load_state_dict(state["precision"])
        self._restore_progress()
        loop = trainer.fit_loop.epoch_loop
        replacements.enter_context(followed_by(loop, "on_run_start", self._enter_epoch))

    def follow(self, remote_training: RemoteTraining, replacements: ExitStack) -> None:
        """Write a checkpoint whenever the script has evaluated and saved a kept step."""
        loop = self._trainer.fit_loop
        # Until now, a restart's set-up could not overwrite files.
        for writer in self.csv_writers() if self._state else ():
            if stored := self._state["csv"].get(writer.metrics_file_path):
                _restore_csv(writer, *stored)

        # The record of the set-up precedes this, so that a further job gets these changes.
        self._restore_variables()

        def after_batch(*_: object) -> None:
            # With accumulation, a validation may follow any batch of the next step.
            position = remote_training.step, loop.epoch_loop.val_loop.batch_progress.total.completed
            is_new, self._saved_position = position != self._saved_position, position
            if is_new and remote_training.is_at_kept_step and not loop.epoch_loop.done:
                self._save(remote_training, partial(self._loop_state, is_in_epoch=True))

        def after_epoch() -> None:
            if remote_training.is_at_kept_step:
                self._save(remote_training, partial(self._loop_state, is_in_epoch=False))

        replacements.enter_context(followed_by(loop.epoch_loop, "on_advance_end", after_batch))
        replacements.enter_context(followed_by(loop, "on_advance_end", after_epoch))
        if self._checkpoint is None and not remote_training.is_at_kept_step:
            self._save(remote_training, dict)

    def record_file(self, path: str) -> None:
        """Record that the script is about to write one of its own checkpoints."""
        self._replaceable.discard(path)
        for checkpoint in self._usable:  # after a failure, a restart only chooses another name
            with suppress(OSError), (checkpoint.path / _SAVED_FILES).open("ab") as file:
                file.write(os.fsencode(path) + b"\0")

    def note_full_checkpoint(self) -> None:
        """Note that the script has saved the current step."""
        self._shared.add(self._trainer.global_step, self._script_state)

    def complete_epoch_means(self) -> None:
        """Add the batches from before the restart to the values that have been logged since."""
        results = self._trainer.fit_loop.epoch_loop._results
        for key in [key for key in self._epoch_means if key in results]:
            total, samples = self._epoch_means.pop(key)
            result = results[key]
            if result.meta.is_max_reduction or result.meta.is_min_reduction:
                result.value = result.meta.reduce_fx(result.value, total)
            else:
                result.value = result.value + total
            if result.meta.is_mean_reduction:
                result.cumulated_batch_size = result.cumulated_batch_size + samples

    def csv_writers(self) -> list[Any]:
        """Return the writers of the trainer's CSV loggers."""
        return [one.experiment for one in self._trainer.loggers if "CSVLogger" in class_names(one)]

    def _file_exists(self, own: Callable[..., bool], path: object, trainer: object) -> bool:
        return str(path) not in self._replaceable and own(path, trainer)

    def _save(
        self, remote_training: RemoteTraining, parts: Callable[[], dict[str, object]]
    ) -> None:
        self._shared.update(remote_training.step, self._script_state)
        loggers = (one for one in self._trainer.loggers if _VERSIONED_LOGGERS & class_names(one))
        versions = {_key_of(logger): logger.version for logger in loggers}
        saved = remote_training.save_restart(lambda: {_VERSIONS: versions, **parts()})
        if saved is not None:
            self._usable = [one for one in (*self._usable, saved) if one.path.exists()]

    def _script_state(self) -> dict[str, object]:
        recipe = self._recipe
        return {
            "attributes": self._attributes.state(),
            "models": self._models.state(recipe.input_values),
            "variables": self._variables.state(recipe.module, recipe.input_values),
        }

    def _loop_state(self, *, is_in_epoch: bool) -> dict[str, object]:
        trainer, recipe = self._trainer, self._recipe
        results = trainer.fit_loop.epoch_loop._results
        means = {
            key: (one.value, one.cumulated_batch_size if one.meta.is_mean_reduction else None)
            for key, one in results.items()
            if is_in_epoch and one.is_tensor and one.meta.on_epoch
        }
        declared = {key: owner.state_dict() for key, owner in self._stateful().items()}
        for logger in trainer.loggers:
            if "TensorBoardLogger" in class_names(logger):
                logger.experiment.flush()
        state = {
            "step": trainer.global_step,
            "is_in_epoch": is_in_epoch,
            "should_stop": trainer.should_stop,
            "precision": trainer.precision_plugin.state_dict(),
            "progress": {key: one.state_dict() for key, one in _trackers(trainer.fit_loop)},
            "log_step": trainer.fit_loop.epoch_loop._batches_that_stepped,
            "validation_log_steps": dict(_validation_log_steps(trainer)),
            "optimizer": optimizer_settings(recipe.optimization),
            "declared": {key: one for key, one in declared.items() if one and try_encode(one)},
            **self._script_state(),
            "epoch_numbers": epoch_numbers(recipe) if is_in_epoch else {},
            # The trainer's properties of these names would compute the epoch's means too early.
            "callback_metrics": dict(trainer._logger_connector._callback_metrics),
            "logged_metrics": dict(trainer._logger_connector._logged_metrics),
            "epoch_means": self._epoch_means | means,
            "csv": {one.metrics_file_path: _csv_state(one) for one in self.csv_writers()},
        }
        return {_LOOP: state}

    def _restore_progress(self) -> None:
        loop, state = self._trainer.fit_loop, self._state
        for key, tracker in _trackers(loop):
            tracker.load_state_dict(state["progress"][key])
        loop.epoch_loop._batches_that_stepped = state["log_step"]
        _validation_log_steps(self._trainer).update(state["validation_log_steps"])
        for key, owner in self._stateful().items():
            if key in state["declared"]:
                owner.load_state_dict(state["declared"][key])
        self._models.restore(state.get("models", {}))
        self._attributes.restore(state["attributes"])

    def _restore_variables(self) -> None:
        if "variables" in self._state:
            self._variables.restore(self._state["variables"])

    def _enter_epoch(self, fetcher: Iterator[object]) -> None:
        """Undo the start of an epoch that is partly done, and skip its finished batches."""
        if self._state.get("is_in_epoch"):
            self._restore_progress()
            self._restore_variables()
            restore_epoch_numbers(self._recipe, self._state.get("epoch_numbers", {}))
            for _ in range(self._trainer.fit_loop.epoch_loop.batch_progress.current.completed):
                next(fetcher)
        self._state = {}

    def _stateful(self) -> dict[str, Any]:
        owners = {callback.state_key: callback for callback in self._trainer.callbacks}
        data = self._trainer.datamodule
        return owners if data is None else owners | {"datamodule": data}


def _key_of(logger: Any) -> tuple[str, str]:  # noqa: ANN401
    return logger.__class__.__name__, str(logger.root_dir)


def _trackers(loop: object, prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the progress counters of a loop and of its inner loops."""
    for name, value in attributes_of(loop).items():
        if "_BaseProgress" in class_names(value):
            yield prefix + name, value
        elif "_Loop" in class_names(value):
            yield from _trackers(value, f"{prefix}{name}.")


def _validation_log_steps(trainer: LightningTrainer) -> Any:  # noqa: ANN401
    return trainer.fit_loop.epoch_loop.val_loop._seen_batches_per_dataloader


def _csv_state(writer: Any) -> tuple[bytes, list[str], list[object]]:  # noqa: ANN401
    """Return a CSV log's file, columns and unwritten rows. A new logger deletes the file."""
    path = writer.metrics_file_path
    content = writer._fs.cat_file(path) if writer._fs.isfile(path) else b""
    return content, writer.metrics_keys, writer.metrics


def _restore_csv(writer: Any, content: bytes, columns: list[str], rows: list[object]) -> None:  # noqa: ANN401
    if content:
        writer._fs.pipe_file(writer.metrics_file_path, content)
    writer.metrics_keys, writer.metrics = columns, rows
