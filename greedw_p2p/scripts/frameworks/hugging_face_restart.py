"""Restart checkpoints of ``transformers.Trainer``.

The trainer resumes from the checkpoint's directory, in which it finds only its position. The rest
is restored after the ``on_train_begin`` hooks.
"""

import dataclasses
import json
from contextlib import ExitStack
from types import SimpleNamespace
from typing import Any, Final

from greedw_p2p.compute import patches
from greedw_p2p.compute.programs.type_guards import attributes_of
from greedw_p2p.compute.pytorch.tensors import Tensor
from greedw_p2p.scripts.frameworks.shared_variables import SharedVariables
from greedw_p2p.scripts.objects.side_effects import assigned, followed_by
from greedw_p2p.scripts.recipes.recipe import Recipe
from greedw_p2p.scripts.restart.checkpoint import (
    ChangedAttributes,
    optimizer_settings,
    restore_optimizer_settings,
)
from greedw_p2p.scripts.restart.epoch_numbers import epoch_numbers, restore_epoch_numbers
from greedw_p2p.scripts.restart.script_variables import ScriptVariables
from greedw_p2p.scripts.restart.second_models import SecondModels
from greedw_p2p.scripts.script_code.origins import class_names
from greedw_p2p.scripts.script_process.remote_training import RemoteTraining
from greedw_p2p.scripts.session import ScriptSession

HuggingFaceTrainer = Any

_LOOP: Final = "loop"
_POSITION: Final = "trainer_state.json"
_POSITION_FIELDS: Final = (
    "epoch", "eval_steps", "global_step", "logging_steps", "save_steps", "train_batch_size",
)  # fmt: skip
_COUNTERS: Final = (
    "_globalstep_last_logged", "_initial_global_step", "_total_loss_scalar", "current_flos",
    "_total_train_tokens",
)  # fmt: skip
"""The trainer's attributes from which it computes the logged means and totals."""


class TrainerRestarts:
    """Writes the restart checkpoints of one ``train`` call, and continues from one."""

    def __init__(self, trainer: HuggingFaceTrainer, session: ScriptSession) -> None:
        self._trainer, checkpoint = trainer, session.restart_checkpoint
        self._shared: Final = SharedVariables(session)
        self._state: dict[str, Any] = {} if checkpoint is None else checkpoint.read(_LOOP)
        self._attributes = ChangedAttributes(())
        self._models = SecondModels()
        self._has_epoch_ended = False

    def prepare(self, replacements: ExitStack) -> None:
        """Keep a restarted trainer from loading weights, and from training after its end."""
        trainer, plan = self._trainer, self._trainer.set_initial_training_values

        def no_epochs(*args: object, **kwargs: object) -> tuple[object, ...]:
            return 0, *plan(*args, **kwargs)[1:]

        if not self._state:
            return
        arguments = {"eval_on_start": False, "restore_callback_states_from_checkpoint": False}
        replacements.enter_context(assigned(trainer.args, **arguments))
        replacements.enter_context(
            patches.replace(trainer, "_load_from_checkpoint", patches.do_nothing)
        )
        if self._state["is_finished"]:
            replacements.enter_context(
                patches.replace(trainer, "set_initial_training_values", no_epochs)
            )
        for name, owner in self._log_owners().items():  # the default is named after the time
            owner.logging_dir = self._state["log_directories"].get(name, owner.logging_dir)

    def start(self, recipe: Recipe, replacements: ExitStack) -> None:
        """Jump to the checkpoint's state, if any. Call it after all ``on_train_begin`` hooks."""
        self._recipe = recipe
        trainer, state = self._trainer, self._state
        callbacks = [
            callback
            for callback in trainer.callback_handler.callbacks
            if "ExportableState" in class_names(callback)
            or not callback.__module__.startswith("transformers.")
        ]
        self._attributes = ChangedAttributes([*callbacks, SimpleNamespace(model=recipe.model)])
        self._models = SecondModels(callbacks, recipe.model)
        self._variables = ScriptVariables(recipe.model, [trainer, *callbacks], covered=callbacks)
        replacements.enter_context(self._variables.import_hook)
        if shared := self._shared.load():
            self._restore_script(shared)
        if state:
            restore_optimizer_settings(recipe.optimization, state["optimizer"])
            self._models.restore(state.get("models", {}))
            self._attributes.restore(state["attributes"])
            attributes_of(trainer.state).update(state["trainer_state"])
            attributes_of(trainer).update(state["counters"])
            if state.get("scaler") and trainer.accelerator.scaler is not None:
                trainer.accelerator.scaler.load_state_dict(state["scaler"])
            if state["is_finished"]:
                attributes_of(trainer)["_total_loss_scalar"] += self.pop_unlogged_loss()

    def begin_epoch(self) -> None:
        """Undo the start hooks of an epoch that is partly done. Call it after them."""
        if (numbers := self._state.pop("epoch_numbers", None)) is not None:
            self._restore_script(self._state)
            restore_epoch_numbers(self._recipe, numbers)

    def note_full_checkpoint(self) -> None:
        """Note that the trainer has saved the current step, after the script's hooks."""
        self._shared.add(self._trainer.state.global_step, self._script_state)

    def _script_state(self) -> dict[str, object]:
        recipe = self._recipe
        return {
            "attributes": self._attributes.state(),
            "models": self._models.state(recipe.input_values),
            "variables": self._variables.state(recipe.module, recipe.input_values),
        }

    def _restore_script(self, state: dict[str, Any]) -> None:
        self._models.restore(state["models"])
        self._attributes.restore(state["attributes"])
        self._variables.restore(state["variables"])

    def pop_unlogged_loss(self) -> float:
        """Return the total loss between the last log entry and the restart, and 0 afterward."""
        return float(self._state.pop("unlogged_loss", 0))

    def follow(
        self, steps_per_epoch: int, remote_training: RemoteTraining, replacements: ExitStack
    ) -> None:
        """Write a checkpoint whenever the trainer has evaluated and saved a kept step."""
        trainer = self._trainer

        def after_epoch(*_: object, **__: object) -> None:
            self._has_epoch_ended = True

        def after_saving(unlogged_loss: Tensor, *_: object, **__: object) -> None:
            has_ended, self._has_epoch_ended = self._has_epoch_ended, False
            is_last = not remote_training.step % steps_per_epoch
            if is_last or trainer.control.should_training_stop:
                is_complete = has_ended  # the end of the epoch may evaluate and save too
            else:
                is_complete = not trainer.control.should_epoch_stop
            self._shared.update(remote_training.step, self._script_state)
            if is_complete and remote_training.is_at_kept_step:
                remote_training.save_restart(lambda: self._parts(float(unlogged_loss)))
            if has_ended and trainer.control.should_training_stop:
                remote_training.save_result()  # the trainer may load its best checkpoint next

        # The record of the set-up precedes this, so that a further job gets these changes.
        if "variables" in self._state:
            self._variables.restore(self._state["variables"])
        if self._state.get("is_finished"):
            remote_training.save_result()
        handler = trainer.callback_handler
        replacements.enter_context(followed_by(handler, "on_epoch_end", after_epoch))
        replacements.enter_context(followed_by(trainer, "_maybe_log_save_evaluate", after_saving))

    def _parts(self, unlogged_loss: float) -> dict[str, object]:
        trainer, own, recipe = self._trainer, self._trainer.state, self._recipe
        is_in_epoch = own.global_step % recipe.settings.steps_per_epoch > 0
        state = {
            "is_finished": trainer.control.should_training_stop,
            "trainer_state": {one.name: getattr(own, one.name) for one in dataclasses.fields(own)},
            "counters": {
                name: one for name, one in attributes_of(trainer).items() if name in _COUNTERS
            },
            "unlogged_loss": unlogged_loss,
            "scaler": trainer.accelerator.scaler and trainer.accelerator.scaler.state_dict(),
            "optimizer": optimizer_settings(recipe.optimization),
            **self._script_state(),
            "epoch_numbers": epoch_numbers(recipe) if is_in_epoch else None,
            "log_directories": {name: one.logging_dir for name, one in self._log_owners().items()},
        }
        position = {name: getattr(own, name) for name in _POSITION_FIELDS}
        return {_LOOP: state, _POSITION: json.dumps(position).encode()}

    def _log_owners(self) -> dict[str, Any]:
        owners = self._trainer.args, *self._trainer.callback_handler.callbacks
        return {
            one.__class__.__name__: one for one in owners if "logging_dir" in attributes_of(one)
        }
