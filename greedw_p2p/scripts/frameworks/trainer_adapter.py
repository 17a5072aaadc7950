"""The adapter for ``transformers.Trainer`` and its subclasses, such as those of TRL.

It wraps ``train``, adds a callback, and replaces ``training_step``. ``trainer_loss.py`` has the
recipe's loss.
"""

import math
import os
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial, wraps
from typing import Any, Final

from greedw_p2p.compute import patches
from greedw_p2p.compute.program_errors import NeedsRanksError, ProgramError
from greedw_p2p.compute.programs.program import Batch
from greedw_p2p.compute.pytorch.tensors import Module, Tensor, torch
from greedw_p2p.description.program_settings import Precision, ScriptSettings
from greedw_p2p.scripts.frameworks.hugging_face_restart import HuggingFaceTrainer, TrainerRestarts
from greedw_p2p.scripts.frameworks.order_start import observe_loader, resume_loader
from greedw_p2p.scripts.frameworks.trainer_loss import TrainerLoss
from greedw_p2p.scripts.frameworks.trainer_scaler import StoredScaler
from greedw_p2p.scripts.frameworks.trainer_values import TrainerValues
from greedw_p2p.scripts.guards.gradient_access import skipping_absent
from greedw_p2p.scripts.libraries.private_names import RunKind
from greedw_p2p.scripts.loaders.evaluations import Evaluations, EvaluationSeeds, SeedDraws
from greedw_p2p.scripts.loaders.loader_hooks import LoaderHooks
from greedw_p2p.scripts.loaders.loader_layers import Loader
from greedw_p2p.scripts.loaders.reading import check_loader
from greedw_p2p.scripts.loaders.sample_orders import SamplerOrders
from greedw_p2p.scripts.machine.debugging import without_breakpoints
from greedw_p2p.scripts.objects.contents import is_a
from greedw_p2p.scripts.recipes.loss_scale import LossScale
from greedw_p2p.scripts.recipes.optimization import PeriodicScheduler, repeatable_schedulers
from greedw_p2p.scripts.recipes.recipe import Recipe
from greedw_p2p.scripts.recipes.step_values import LATE_VALUE
from greedw_p2p.scripts.script_code.origins import class_names
from greedw_p2p.scripts.script_process.divergence import OTHER_COUNTERS
from greedw_p2p.scripts.script_process.model_traversals import (
    OperationCounter,
    ensure_training_mode,
)
from greedw_p2p.scripts.script_process.remote_training import RemoteTraining
from greedw_p2p.scripts.session import ScriptSession, TrainingRole

Package = Any

_ONLINE_TRAINERS: Final = frozenset(
    {
        "AsyncGRPOTrainer",
        "DistillationTrainer",
        "GKDTrainer",
        "GRPOTrainer",
        "OnlineDPOTrainer",
        "PPOTrainer",
        "RLOOTrainer",
    }
)
_UNSUPPORTED_ARGUMENTS: Final = ("auto_find_batch_size", "deepspeed", "ignore_data_skip")


def install(session: ScriptSession, module: Package) -> None:
    """Make ``Trainer.train`` run as a job."""
    train = module.Trainer.train

    @wraps(train)
    def train_as_job(
        trainer: HuggingFaceTrainer,
        resume_from_checkpoint: object = None,
        *args: object,
        **kwargs: object,
    ) -> object:
        role = session.claim("Trainer.train()", RunKind.TRAINER, partial(_check_supported, trainer))
        if role is TrainingRole.OWN:
            return train(trainer, resume_from_checkpoint, *args, **kwargs)
        if role is TrainingRole.SKIPPED:
            return module.TrainOutput(0, 0.0, {})
        if session.is_member:  # it gets the checkpoint's state with the job
            resume_from_checkpoint = None
        elif session.resume_point is not None:
            resume_from_checkpoint = session.resume_point.path
            trainer.args.restore_callback_states_from_checkpoint = True  # as for early stopping
        adapter = _TrainerAdapter(session, trainer, module.TrainerCallback)
        trainer.add_callback(adapter.callback)
        try:
            with adapter.replacements:
                with session.preparing(adapter.remove_hooks):
                    adapter.replace_methods()
                return train(trainer, resume_from_checkpoint, *args, **kwargs)
        finally:
            adapter.remove_callback()
            if adapter.remote_training is not None:
                adapter.remote_training.finish()
            adapter.use_own_scalers(are_used=True)
            session.release()

    patches.replace(module.Trainer, "train", train_as_job)


def _check_supported(trainer: HuggingFaceTrainer) -> None:
    if online := _ONLINE_TRAINERS & class_names(trainer):
        raise NeedsRanksError(
            f"the script uses {min(online)}: reinforcement learning needs --ranks, because its "
            "samples depend on the model"
        )
    if getattr(trainer.args, "fsdp", None):
        raise NeedsRanksError("the training argument fsdp needs --ranks")
    for name in _UNSUPPORTED_ARGUMENTS:
        if getattr(trainer.args, name, None):
            raise ProgramError(f"the training argument {name} is not supported", hint="omit it")
    if trainer.args.world_size > 1 or trainer.args.n_gpu > 1:
        raise ProgramError(
            "the trainer would use several GPUs of this machine, but a daemon uses one",
            hint="do not select several GPUs in the script: greedw uses each GPU by itself",
        )


class _TrainerAdapter:
    """The replaced methods of one trainer, and its recipe."""

    def __init__(self, session: ScriptSession, trainer: HuggingFaceTrainer, base: type) -> None:
        self._session, self._trainer = session, trainer
        self._own_step, self._values = trainer.training_step, TrainerValues(trainer)
        self._loss: Final = TrainerLoss(trainer, self._values)
        hooks = {
            "on_train_begin": self._on_train_begin,
            "on_epoch_begin": self._on_epoch_begin,
            "on_step_end": self._on_step_end,
            "on_save": self._on_save,
        }
        self.callback: Final = type("GreedwCallback", (base,), hooks)()
        self.remote_training: RemoteTraining | None = None
        self._recipe: Recipe | None = None
        self.replacements: Final = ExitStack()
        self._restarts: Final = TrainerRestarts(trainer, session)
        self._has_begun = False
        self._stored_scaler: Final = StoredScaler(trainer)
        self._scalers: list[tuple[Any, object]] = []
        self._batches_done = 0
        """The number of batches of the current step."""

        self._loss_error = 0.0
        """The true losses of the step's recomputed batches, minus their parts of the job's loss."""

        self._loader_hooks: Final = LoaderHooks(lambda: self._recipe and self._recipe.loader)

    def replace_methods(self) -> None:
        """Replace the trainer's methods until ``replacements`` is closed."""
        operations = OperationCounter(self._trainer, self._is_outdated)
        methods = {
            "training_step": self.training_step,
            "log": self._values.log,
            "floating_point_ops": operations.count,
            "_load_scaler": self._stored_scaler.load,
            "_save_scaler": self._stored_scaler.save,
        }
        for name, method in methods.items():
            self.replacements.enter_context(patches.replace(self._trainer, name, method))
        accelerator = self._trainer.accelerator
        clip = skipping_absent(accelerator.clip_grad_norm_, self._is_outdated)
        self.replacements.enter_context(patches.replace(accelerator, "clip_grad_norm_", clip))
        self._restarts.prepare(self.replacements)

    def remove_callback(self) -> None:
        """Remove greedw's callback, also while the trainer iterates over its callbacks."""
        handler = self._trainer.callback_handler
        handler.callbacks = [one for one in handler.callbacks if one is not self.callback]

    def remove_hooks(self) -> None:
        """Return the trainer to the script."""
        self.remove_callback()
        self.replacements.close()
        self.use_own_scalers(are_used=True)

    def _is_outdated(self) -> bool:
        return self.remote_training is not None and self.remote_training.is_outdated

    def use_own_scalers(self, *, are_used: bool) -> None:
        """Enable the script's loss scaling, or disable it because the members scale the loss."""
        for owner, scaler in self._scalers:
            owner.scaler = scaler if are_used else self._passive_scaler(scaler)

    def _passive_scaler(self, own: Any) -> object:  # noqa: ANN401
        """Return a scaler that skips no step, and whose saved state the script's own can load."""

        def scale(loss: Tensor) -> Tensor:
            return loss if self._recipe is None else self._recipe.scaled(loss)

        scaler = torch.amp.GradScaler(enabled=False)
        vars(scaler).update(
            scale=scale, state_dict=own.state_dict, load_state_dict=own.load_state_dict
        )
        return scaler

    def _follow(self, recipe: Recipe) -> None:
        recipe.model.train()
        self.remote_training = self._session.follow(recipe)
        if self.remote_training is not None:
            self._restarts.follow(
                recipe.settings.steps_per_epoch, self.remote_training, self.replacements
            )

    def _discover(self) -> None:
        if self._recipe is None or not self._has_begun:  # a restart begins before its first batch
            return
        self._loss.discover(self._recipe)
        if not self._session.is_member:
            self._values.discover(self._recipe)

    # -- hooks ------------------------------------------------------------------------------------

    def training_step(
        self, model: Module, inputs: Batch, num_items_in_batch: object = None
    ) -> Tensor:
        """Return a batch's part of the job's loss."""
        assert self._recipe is not None, "on_train_begin precedes the first step"
        settings = self._recipe.settings
        first = self._trainer.state.global_step % settings.steps_per_epoch * settings.accumulate
        self._loader_hooks.begin_batch(first, settings.accumulate)
        if not self._has_begun:
            self._has_begun = True
            model.train()
            if self.remote_training is None:
                with self._session.preparing(self.remove_hooks):
                    self._follow(self._recipe)
            else:
                with self._session.checking(), without_breakpoints():
                    self._discover()
                self.remote_training.accept_set_up()
        if self.remote_training is None:
            self._session.record_batch(inputs)
            return self._own_step(model, inputs, num_items_in_batch)
        ensure_training_mode(model)
        remote_training = self.remote_training
        step, arguments = remote_training.step, self._trainer.args
        if arguments.gradient_accumulation_steps != settings.accumulate or (
            max(arguments.max_grad_norm or 0, 0) != settings.clip_norm
        ):
            remote_training.diverge("changed the gradient accumulation or the clipping")
        index = step % settings.steps_per_epoch * settings.accumulate + self._batches_done
        needs_norm = self._values.logs_next_step(settings.steps_per_epoch)
        loss = remote_training.begin_batch(index, needs_norm=needs_norm)
        if loss is not None and self._loss.has_other_position(step):
            remote_training.diverge(OTHER_COUNTERS)
            loss = None
        elif loss is not None and self._values.is_late(remote_training.values()):
            remote_training.diverge(LATE_VALUE)
            loss = None
        remote_training.note_batch(inputs)
        batches = settings.batches_in(step)
        if self._scalers and not self._batches_done:
            self.use_own_scalers(are_used=loss is None)
        self._batches_done += 1
        own_step = partial(self._own_step, model, inputs, num_items_in_batch)
        if loss is None:
            self._values.note_own_step()
            with remote_training.computing():
                own_loss = own_step()
            correction = self._loss_error + self._restarts.pop_unlogged_loss()
            self._loss_error = 0.0
            return own_loss + correction
        self._values.replay(remote_training.values())
        remote_training.skip_backward(partial(self._recompute, own_step, loss / batches))
        if self._batches_done == batches:  # no hook runs before the trainer clips
            remote_training.skip_backward(self._recipe.clip)
        loss = loss / batches + self._restarts.pop_unlogged_loss()
        return torch.tensor(loss, device=arguments.device)

    def _recompute(self, own_step: Callable[[], Tensor], reported_loss: float) -> None:
        """Compute a batch after all, because the script leaves its job within the step."""
        if math.isfinite(error := float(own_step()) - reported_loss):
            self._loss_error += error

    def _on_train_begin(self, *_: object, train_dataloader: Loader, **__: object) -> None:
        with self._session.preparing(self.remove_hooks):
            self._create_recipe(train_dataloader)

    def _create_recipe(self, train_dataloader: Loader) -> None:
        trainer = self._trainer
        self._session.libraries.check_objects(trainer)  # train() has now set its counters
        check_loader(train_dataloader)
        owners = trainer.accelerator, trainer.optimizer
        self._scalers = [(one, one.scaler) for one in owners if getattr(one, "scaler", None)]
        self.use_own_scalers(are_used=False)
        optimizer = getattr(trainer.optimizer, "optimizer", trainer.optimizer)
        settings = self._settings(len(train_dataloader))
        recipe = Recipe(
            trainer.model,
            train_dataloader,
            SamplerOrders(train_dataloader, settings.batches_read),
            optimizer,
            repeatable_schedulers([PeriodicScheduler(trainer.lr_scheduler)]),
            settings,
            self._loss.compute,
            self._loss.batch_factor,
            {"the trainer": trainer},
            is_ending=lambda: trainer.control.should_training_stop,
            controls={"the trainer's control": trainer.control},
            values=self._values,
            owners=[trainer],
            script_schedulers=[trainer.lr_scheduler],
            loss_scale=LossScale(self._stored_scaler.scale),
            clips_model_only=True,
            discover=self._discover,
        )
        self._recipe = self._loss.bind(recipe)
        self._session.watch_optimizer(optimizer)
        self._restarts.start(self._recipe, self.replacements)
        if not self._session.is_member:
            self.replacements.enter_context(self._loader_hooks.installed())
            recipe.orders.evaluations = partial(self._evaluations, settings.steps_per_epoch)
            observe_loader(self._session, self._recipe, self._loader_hooks, prefetched=1)
            has_jumped = self._session.resume_point is not None
            resume_loader(self._session, self._recipe, has_jumped=has_jumped)
            self._loader_hooks.had_workers = has_jumped and self._recipe.settings.first_step > 0
        if self._session.restart_checkpoint is not None:  # no step may be left
            self._follow(self._recipe)

    def _on_epoch_begin(self, *_: object, **__: object) -> None:
        self._batches_done = 0
        self._restarts.begin_epoch()
        self._loader_hooks.begin_epoch()
        if self._recipe and self.remote_training and self._has_begun:
            step = self.remote_training.step
            self.remote_training.begin_epoch(-(-step // self._recipe.settings.steps_per_epoch))

    def _on_step_end(self, *_: object, **__: object) -> None:
        self._batches_done = 0
        self._loss_error = 0.0
        if self.remote_training is None:
            return
        self.remote_training.end_step(self._trainer.state.global_step)
        if not self.remote_training.needs_hooks:
            self.replacements.close()
        if self.remote_training.requested_checkpoint():
            self._trainer.control.should_save = True  # among the script's other checkpoints

    def _on_save(self, *_: object, **__: object) -> None:
        arguments = self._trainer.args
        if self.remote_training is not None and not arguments.save_only_model:
            path = os.path.join(arguments.output_dir, f"checkpoint-{self.remote_training.step}")
            self._restarts.note_full_checkpoint()
            self.remote_training.record_full_checkpoint(os.path.abspath(path))

    def _evaluations(self, epoch_steps: int) -> Evaluations:
        trainer = self._trainer
        arguments, delay = trainer.args, math.ceil(trainer.args.eval_delay or 0)
        if arguments.eval_strategy == "steps":
            period, first = int(trainer.state.eval_steps), delay
        elif arguments.eval_strategy == "epoch":
            period, first = epoch_steps, delay * epoch_steps
        else:
            return Evaluations()
        data: Any = trainer.eval_dataset
        draws = SeedDraws(len(data) if is_a(data, dict) else 1)
        if not arguments.dataloader_persistent_workers:
            seeds = EvaluationSeeds(each=draws)
        elif getattr(trainer, "_eval_dataloaders", None):  # their workers have started
            seeds = EvaluationSeeds()
        else:
            seeds = EvaluationSeeds(once=draws)
        passed = max(trainer.state.global_step, first - 1)
        return Evaluations(epoch_steps, period, passed, seeds=seeds)

    def _settings(self, batches: int) -> ScriptSettings:
        arguments, state = self._trainer.args, self._trainer.state
        accumulate = arguments.gradient_accumulation_steps
        epoch, periods = -(-batches // accumulate), set[int]()
        for strategy, steps in (
            (arguments.eval_strategy, state.eval_steps),
            (arguments.save_strategy, state.save_steps),
        ):
            periods |= {int(steps)} if strategy == "steps" else set()
            periods |= {epoch} if strategy == "epoch" else set()
        callbacks = self._trainer.callback_handler.callbacks
        for callback in (one for one in callbacks if one is not self.callback):
            hooks = (getattr(type(callback), n, None) for n in ("on_epoch_begin", "on_epoch_end"))
            if any(one and not one.__module__.startswith("transformers.") for one in hooks):
                periods.add(epoch)
        has_scaler = self._trainer.accelerator.scaler is not None
        return ScriptSettings(
            steps=state.max_steps,
            batches=batches,
            accumulate=accumulate,
            first_step=state.global_step,
            keep_every=tuple(sorted(periods)),
            clip_norm=float(max(arguments.max_grad_norm or 0, 0)),
            precision=Precision.FLOAT16 if has_scaler else Precision.FLOAT32,
        )
