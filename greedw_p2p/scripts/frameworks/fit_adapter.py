"""The adapter for Lightning's ``Trainer.fit`` with automatic optimization.

It wraps ``fit``, adds a callback, and replaces the module's ``training_step``. While a job computes
the steps, that method returns the job's loss and repeats what the original logs.
"""

import inspect
import math
import signal
import sys
from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager
from functools import partial, wraps
from importlib import import_module
from typing import Any, Final

from greedw_p2p.compute import patches
from greedw_p2p.compute.program_errors import NeedsRanksError, ProgramError
from greedw_p2p.compute.programs.host import print_warning
from greedw_p2p.compute.programs.program import Batch
from greedw_p2p.compute.pytorch.tensors import Tensor, flatten_arguments, torch
from greedw_p2p.description.program_settings import Precision, ScriptSettings
from greedw_p2p.scripts.frameworks.lightning_restart import (
    FitRestarts,
    LightningTrainer,
    Package,
    reuse_log_versions,
    run_kind_of,
)
from greedw_p2p.scripts.frameworks.lightning_values import (
    LightningModule,
    LightningValues,
    loss_in,
)
from greedw_p2p.scripts.frameworks.member_outputs import dummy_loggers, silence_lightning
from greedw_p2p.scripts.frameworks.order_start import observe_loader, resume_loader
from greedw_p2p.scripts.inputs.framework_counters import CounterWatch
from greedw_p2p.scripts.loaders.evaluations import Evaluations, EvaluationSeeds, SeedDraws
from greedw_p2p.scripts.loaders.loader_hooks import LoaderHooks
from greedw_p2p.scripts.loaders.loader_layers import base_of
from greedw_p2p.scripts.loaders.reading import check_loader
from greedw_p2p.scripts.loaders.sample_orders import SamplerOrders
from greedw_p2p.scripts.objects.contents import version_of
from greedw_p2p.scripts.objects.side_effects import assigned, followed_by
from greedw_p2p.scripts.recipes.loss_scale import LossScale
from greedw_p2p.scripts.recipes.optimization import PeriodicScheduler, repeatable_schedulers
from greedw_p2p.scripts.recipes.recipe import BatchPosition, Recipe
from greedw_p2p.scripts.recipes.step_values import LATE_VALUE, BatchValues
from greedw_p2p.scripts.script_code.origins import class_names
from greedw_p2p.scripts.script_process.divergence import OTHER_COUNTERS
from greedw_p2p.scripts.script_process.remote_training import RemoteTraining
from greedw_p2p.scripts.session import ScriptSession, TrainingRole
from greedw_p2p.scripts.values.none_returns import may_return_none

_CALLBACK_CLASS: Final = "GreedwCallback"
_COUNTERS: Final = ("global_step", "current_epoch", "is_last_batch")
_UNSUPPORTED_CALLBACKS: Final = frozenset(
    {"BatchSizeFinder", "GradientAccumulationScheduler", "LearningRateFinder"}
)
"""Callbacks that change the length of the training."""


def install(session: ScriptSession, package: Package) -> None:
    """Make ``Trainer.fit`` run as a job."""
    fit, checkpoint = package.Trainer.fit, session.restart_checkpoint
    if checkpoint is not None:
        reuse_log_versions(package, checkpoint)

    @wraps(fit)
    def fit_as_job(*args: object, **kwargs: object) -> None:
        call = inspect.signature(fit).bind(*args, **kwargs)
        trainer, model = call.arguments["self"], call.arguments["model"]
        module = getattr(model, "_orig_mod", model)  # the argument of torch.compile

        def check() -> None:
            session.libraries.check_objects(trainer, model, *trainer.loggers)
            _check_supported(trainer, module)

        role = session.claim("Trainer.fit()", run_kind_of(package), check)
        if role is TrainingRole.OWN:
            fit(*args, **kwargs)
        if role is not TrainingRole.JOB:
            return
        if session.is_silent:
            silence_lightning(trainer, package)
        if session.is_member:  # it gets the checkpoint's state with the job
            call.arguments["ckpt_path"] = None
        elif session.resume_point is not None and checkpoint is None:
            call.arguments["ckpt_path"] = session.resume_point.path
        adapter = _FitAdapter(session, trainer, module, package)
        if adapter.restarts.step:
            call.arguments["ckpt_path"], trainer.num_sanity_val_steps = None, 0
        trainer.callbacks.insert(0, adapter.callback)
        try:
            with adapter.replacements:
                if not session.is_member:  # the first epoch's iterator precedes on_train_start
                    adapter.replacements.enter_context(adapter.loader_hooks.installed())
                fit(*call.args, **call.kwargs)
        finally:
            adapter.remove_hooks()
            if adapter.remote_training is not None:
                adapter.remote_training.finish()
            session.release()

    patches.replace(package.Trainer, "fit", fit_as_job)


def _check_supported(trainer: LightningTrainer, module: LightningModule) -> None:
    if not module.automatic_optimization:
        raise NeedsRanksError(
            "the module uses manual optimization, as in a GAN, which needs --ranks",
            hint='With several optimizers, set strategy="ddp_find_unused_parameters_true".',
        )
    for callback in trainer.callbacks:
        if _UNSUPPORTED_CALLBACKS & class_names(callback):
            raise ProgramError(
                f"{type(callback).__name__} is not supported: it changes the number of steps",
                hint="remove it",
            )
    if trainer.world_size > 1:
        raise ProgramError(
            "the trainer would use several devices, but a daemon uses one",
            hint="give it devices=1: greedw uses each GPU by itself",
        )
    if any(isinstance(one, torch.optim.LBFGS) for one in trainer.optimizers):
        raise ProgramError(
            "LBFGS is not supported: it evaluates the loss several times in a step",
            hint="use another optimizer",
        )
    if "dataloader_iter" in inspect.signature(module.training_step).parameters:
        raise ProgramError("training_step(dataloader_iter) is not supported", hint="take a batch")
    if trainer.reload_dataloaders_every_n_epochs:
        raise ProgramError("reload_dataloaders_every_n_epochs is not supported", hint="omit it")
    if trainer.gradient_clip_val and trainer.gradient_clip_algorithm == "value":
        raise ProgramError("clipping by value is not supported", hint="clip by norm")


class _Callbacks(list[Any]):
    """A trainer's callbacks. greedw's own runs first, but does not shift the others' indices."""

    def __getitem__(self, index: Any) -> Any:  # noqa: ANN401
        return [one for one in self if type(one).__name__ != _CALLBACK_CLASS][index]


class _FitAdapter:
    """The replaced methods of one module and its trainer, and their recipe."""

    def __init__(
        self,
        session: ScriptSession,
        trainer: LightningTrainer,
        module: LightningModule,
        package: Package,
    ) -> None:
        self._session, self._trainer, self._module = session, trainer, module
        self._own_step, self._own_save = module.training_step, trainer.save_checkpoint
        self._takes_index = len(inspect.signature(module.training_step).parameters) > 1
        self._is_overridden = import_module(
            f"{package.__name__}.utilities.model_helpers"
        ).is_overridden
        hooks = {
            "on_train_start": self._on_train_start,
            "on_train_batch_start": self._on_batch_start,
            "on_train_batch_end": self._on_batch_end,
            "on_validation_end": self._save_if_requested,
            "on_train_epoch_end": self._save_if_requested,
            "on_exception": self._on_exception,
        }
        self.callback: Final = type(_CALLBACK_CLASS, (package.Callback,), hooks)()
        self.replacements: Final = ExitStack()
        self.restarts: Final = FitRestarts(trainer, package, session)
        self.remote_training: RemoteTraining | None = None
        self.loader_hooks: Final = LoaderHooks(lambda: trainer.train_dataloader)
        self._recipe: Recipe | None = None
        self._no_loggers, self._has_begun = dummy_loggers(package), False
        self._batch_stamp: object = None
        self._awaits_backward = False
        self._scaler: Any = None
        self._position, self._read_counters = BatchPosition(0, 0), set[str]()
        self._clocked_class = self._with_clock(type(trainer))
        self._values: Final = LightningValues(module, self._step_at)
        self._sigterm_handler: Final = signal.getsignal(signal.SIGTERM)
        self._restore_signal: Callable[[], object] = lambda: None
        self._exception: BaseException | None = None

    def remove_hooks(self) -> None:
        """Return the trainer and the module to the script."""
        trainer = self._trainer
        trainer.callbacks = [one for one in trainer.callbacks if one is not self.callback]
        self.replacements.close()

    def _leave_training(self) -> None:
        self.remove_hooks()
        self._restore_signal()

    # -- hooks ------------------------------------------------------------------------------------

    def _on_train_start(self, *_: object) -> None:
        with self._session.preparing(self._leave_training):
            self._create_recipe()

    def _create_recipe(self) -> None:
        trainer = self._trainer
        _check_supported(trainer, self._module)  # the module may have added callbacks
        self._session.libraries.check_objects(*trainer.callbacks)
        trainer.callbacks = _Callbacks(trainer.callbacks)
        loader, (optimizer,) = trainer.train_dataloader, trainer.optimizers
        check_loader(loader)
        settings = self._settings()
        self._scaler = getattr(trainer.precision_plugin, "scaler", None)
        if self._scaler is not None:  # the members scale the loss
            plugin = trainer.precision_plugin
            self.replacements.enter_context(assigned(plugin, scaler=None))
            for name in "state_dict", "load_state_dict":
                stored = getattr(self._scaler, name)
                self.replacements.enter_context(patches.replace(plugin, name, stored))
        for owner in (self._module, trainer.datamodule):
            getattr(owner, "hparams", None)  # its first use, as for a checkpoint, creates it
        epoch = settings.steps_per_epoch
        self._recipe = Recipe(
            self._module,
            loader,
            SamplerOrders(loader, settings.batches_read, is_started=True),
            optimizer,
            repeatable_schedulers(
                PeriodicScheduler(
                    c.scheduler, c.frequency * (epoch if c.interval == "epoch" else 1)
                )
                for c in trainer.lr_scheduler_configs
                if not c.reduce_on_plateau
            ),
            settings,
            self._loss,
            lambda _: 1 / settings.accumulate,
            {"the data module": trainer.datamodule},
            self._prepare,
            is_ending=self._is_ending,
            controls={"the trainer": trainer},
            framework_averages=self._averaging_rules,
            values=self._values,
            loss_scale=LossScale(self._scaler and self._scaler.state_dict().get("scale")),
            repeats_lists=True,
            discover=self._discover,
            script_schedulers=[config.scheduler for config in trainer.lr_scheduler_configs],
            find_obstacle=self._find_obstacle,
            has_read_step=lambda: bool(self._read_counters),
            counters=[CounterWatch(trainer, _COUNTERS)],
        )
        # Lightning turns SIGTERM into exit code 0, so a reboot would stop the job as if complete.
        if signal.getsignal(signal.SIGTERM) is not self._sigterm_handler:
            own = signal.signal(signal.SIGTERM, self._sigterm_handler or signal.SIG_DFL)
            self._restore_signal = partial(signal.signal, signal.SIGTERM, own)
        self._session.watch_optimizer(optimizer)
        methods = {"training_step": self._training_step, "__getstate__": self._state_of_module}
        for name, method in methods.items():
            self.replacements.enter_context(patches.replace(self._module, name, method))
        self.replacements.enter_context(
            patches.replace(trainer, "save_checkpoint", self._save_checkpoint)
        )
        if not self._session.is_member:  # the strategy's hook is the last one
            start = partial(self._after_train_start, self._recipe)
            self.replacements.enter_context(followed_by(trainer.strategy, "on_train_start", start))

    def _is_ending(self) -> bool:
        trainer = self._trainer
        may_stop = not (trainer.min_epochs or trainer.min_steps)
        return self._exception is not None or (trainer.should_stop and may_stop)

    def _state_of_module(self) -> dict[str, object]:
        """Return the module's state for a copy or a pickle, without the replaced methods."""
        state = self._module.__class__.__getstate__(self._module)
        return {
            name: state[name] for name in state if name not in {"training_step", "__getstate__"}
        }

    def _after_train_start(self, recipe: Recipe) -> None:
        with self._session.preparing(self._leave_training):
            # Before the trainer's set-up, asking for a writer would create its directory.
            self._session.libraries.check_objects(*self.restarts.csv_writers())
            self._observe_loader(recipe)  # a restart skips batches after the hook that this adds
            self.restarts.start(recipe, self.replacements)
        if self.restarts.step:  # the next hooks need the weights, and no step may be left
            self._follow(recipe)

    def _observe_loader(self, recipe: Recipe) -> None:
        session = self._session
        hooks = self.loader_hooks
        loop = self._trainer.fit_loop
        recipe.orders.evaluations = partial(self._evaluations, recipe)
        observe_loader(session, recipe, hooks, prefetched=0)
        is_full = session.resume_point is not None and session.restart_checkpoint is None
        has_jumped = is_full or self.restarts.step > 0
        others = flatten_arguments(self._trainer.val_dataloaders)
        is_resumed = resume_loader(session, recipe, has_jumped=has_jumped, other_loaders=others)

        def enter_first_epoch(fetcher: Any) -> None:  # noqa: ANN401
            done = 0 if self.restarts.step else loop.epoch_loop.batch_progress.current.ready
            if self._has_begun or done >= recipe.settings.batches:
                return
            hooks.first_position = done
            if not is_resumed:
                hooks.watch.shift = done
            elif not hooks.watch.has_opened:  # the fetcher's iterator is from before the jump
                with assigned(fetcher, fetched=fetcher.fetched):
                    iter(fetcher)

        for hook in (
            followed_by(loop, "on_advance_start", hooks.begin_epoch),
            followed_by(loop.epoch_loop, "on_run_start", enter_first_epoch),
        ):
            self.replacements.enter_context(hook)

    def _evaluations(self, recipe: Recipe) -> Evaluations:
        trainer = self._trainer
        if not (trainer.enable_validation and trainer.val_check_batch):
            return Evaluations()
        if trainer.val_dataloaders is None:  # Lightning creates them for the first validation
            seeds = EvaluationSeeds(each=SeedDraws(1))
        else:
            loaders = flatten_arguments(trainer.val_dataloaders)
            seeds = EvaluationSeeds.of(loaders, base_of(recipe.loader).generator)
        return Evaluations(
            recipe.settings.batches,
            int(trainer.val_check_batch),
            trainer.fit_loop.epoch_loop.batch_progress.total.completed,
            trainer.check_val_every_n_epoch or 0,
            seeds,
        )

    def _follow(self, recipe: Recipe) -> None:
        self.remote_training = self._session.follow(recipe)
        if self.remote_training is not None:
            self.restarts.follow(self.remote_training, self.replacements)
            loop, begin_epoch = self._trainer.fit_loop, self.remote_training.begin_epoch
            after_hooks = followed_by(
                loop, "on_advance_start", lambda: begin_epoch(loop.trainer.current_epoch)
            )
            self.replacements.enter_context(after_hooks)
            after_backward = followed_by(self._trainer.strategy, "backward", self._after_backward)
            self.replacements.enter_context(after_backward)

    def _after_backward(self, *_: object, **__: object) -> None:
        if self._awaits_backward and self.remote_training is not None:
            self._awaits_backward = False
            self.remote_training.diverge("omitted a backward pass")

    def _averaging_rules(self) -> dict[int, Callable[[int], bool]]:
        return {
            id(one._average_model): partial(_is_update_due, one)  # noqa: SLF001 - it has no property
            for one in _averaging_callbacks(self._trainer)
        }

    def _on_batch_start(self, _trainer: object, _module: object, batch: Batch, index: int) -> None:
        self.loader_hooks.begin_batch(index, self._trainer.accumulate_grad_batches)
        self._batch_stamp = _stamp_of(batch)
        is_first = not index % self._trainer.accumulate_grad_batches
        if is_first and self._scaler is not None and not self._session.is_member:
            # Lightning reads the scaler before training_step, in which a job may take over.
            is_following = self.remote_training is not None and self.remote_training.is_following
            self._trainer.precision_plugin.scaler = None if is_following else self._scaler

    def _discover(self) -> None:
        # A restart begins before its first batch.
        if self._recipe is not None and self._has_begun and not self._session.is_member:
            self._values.discover(self._recipe)

    def _on_batch_end(self, *_: object) -> None:
        if self.remote_training is not None:
            self.remote_training.end_step(self._trainer.global_step)
            if not self.remote_training.needs_hooks:
                self.replacements.close()
        self.restarts.complete_epoch_means()
        self._values.remove_incomplete()
        if not self._trainer.is_last_batch:  # a restart would end the epoch a second time
            self._save_if_requested()

    def _save_if_requested(self, *_: object) -> None:
        if self.remote_training is not None and (
            path := self.remote_training.requested_checkpoint()
        ):
            self._save_checkpoint(path, weights_only=False)

    def _on_exception(self, _trainer: object, _module: object, exception: BaseException) -> None:
        self._exception = exception
        if self.remote_training is not None:
            if isinstance(exception, KeyboardInterrupt) and self.remote_training.is_outdated:
                self.remote_training.diverge("been interrupted")  # callbacks may save the weights
            self.remote_training.allow_cleanup()

    def _training_step(self, batch: Batch, batch_idx: int) -> object:
        assert self._recipe is not None, "on_train_start precedes the first step"
        if not self._has_begun:
            self._has_begun = True
            if self.remote_training is None:
                with self._session.preparing(self._leave_training):
                    self._check_first_batch(batch)
                    self._follow(self._recipe)
            else:
                with self._session.checking():
                    self._discover()
                self.remote_training.accept_set_up()
        if not self._session.is_training:
            return self._call_own_step(batch, batch_idx)
        if self.remote_training is None:
            self._session.record_batch(batch)
            output = self._call_own_step(batch, batch_idx)
            return self._scaled(self._recipe.substitute_loss() if output is None else output)
        return self._followed_step(self._recipe, self.remote_training, batch, batch_idx)

    def _check_first_batch(self, batch: Batch) -> None:
        if _stamp_of(batch) != self._batch_stamp:
            raise ProgramError(
                "on_train_batch_start changes the batch, which the other machines do not repeat",
                hint="move that code to on_after_batch_transfer or training_step",
            )

    def _followed_step(
        self, recipe: Recipe, remote_training: RemoteTraining, batch: Batch, index: int
    ) -> object:
        trainer, settings, step = self._trainer, recipe.settings, remote_training.step
        if _stamp_of(batch) != self._batch_stamp:
            remote_training.diverge("changed a batch in on_train_batch_start")
        if (
            trainer.accumulate_grad_batches != settings.accumulate
            or max(trainer.gradient_clip_val or 0, 0) != settings.clip_norm
            or trainer.optimizers != [recipe.optimizer]
        ):
            remote_training.diverge("changed the optimizer, the accumulation or the clipping")
        total = remote_training.begin_batch(index)
        remote_training.note_batch(batch)
        counters = self._counters_at(BatchPosition(step, index))
        if total is not None and any(
            getattr(trainer, n) != counters[n] for n in self._read_counters
        ):
            remote_training.diverge(OTHER_COUNTERS)
        elif total is not None and BatchValues(remote_training.values(), 0).has_unexpected:
            remote_training.diverge(LATE_VALUE)
        elif total is not None and (name := self._values.missing_monitor(remote_training.values())):
            remote_training.diverge(f"logged the monitored value {name} in only some batches")
        if total is None or not remote_training.is_following:
            with remote_training.computing():
                output = self._call_own_step(batch, index)
            return self._scaled(output)
        if self._scaler is not None and trainer.precision_plugin.scaler is self._scaler:
            trainer.precision_plugin.scaler = torch.amp.GradScaler(enabled=False)
        if remote_training.is_skipped:
            is_last = index % settings.accumulate == settings.batches_in(step) - 1
            if is_last and getattr(trainer.precision_plugin, "scaler", None) is not None:
                recipe.optimizer.zero_grad()
                recipe.optimizer.step()  # with a scaler, Lightning omits this empty step
            return None

        def backward(factor: float) -> None:
            with torch.enable_grad():
                if (own := self._loss(batch, BatchPosition(step, index))) is not None:
                    recipe.scaled(own * factor).backward()

        def skip_backward(gradient: Tensor) -> None:
            factor, self._awaits_backward = float(gradient), False
            if not math.isclose(factor, 1 / settings.accumulate, rel_tol=1e-6):
                remote_training.diverge("scaled the loss in its backward pass")
            remote_training.skip_backward(partial(backward, factor))

        mean = total * settings.accumulate / settings.batches_in(step)
        loss = torch.tensor(mean, device=self._module.device, requires_grad=True)
        loss.register_hook(skip_backward)
        self._awaits_backward = True
        return self._values.replay(loss, remote_training.values())

    def _scaled(self, output: object) -> object:
        """Scale a step's loss while the script's own scaler is disabled."""
        is_disabled = (
            self._scaler is not None and self._trainer.precision_plugin.scaler is not self._scaler
        )
        if is_disabled and output is not None and self._recipe is not None:
            self._recipe.scaled(loss_in(output))
        return output

    def _save_checkpoint(
        self, filepath: object, weights_only: object = None, **more: object
    ) -> None:
        if (
            self._exception is not None
            and self.remote_training
            and self.remote_training.is_outdated
        ):
            print_warning(
                f"{filepath} is not written, because the job has not kept the weights of step "
                f"{self.remote_training.step:,}"
            )
            raise self._exception  # after a return, the callback would delete an older checkpoint
        self.restarts.record_file(str(filepath))
        self._own_save(filepath, weights_only, **more)
        if self.remote_training is not None and not weights_only:
            self.restarts.note_full_checkpoint()
            self.remote_training.record_full_checkpoint(str(filepath))

    def _settings(self) -> ScriptSettings:
        trainer = self._trainer
        if not math.isfinite(steps := trainer.estimated_stepping_batches):
            raise ProgramError("the training has no end", hint="set max_epochs or max_steps")
        batches, accumulate = int(trainer.num_training_batches), trainer.accumulate_grad_batches
        periods, in_epoch = {-(-batches // accumulate)}, 0
        # ModelCheckpoint has no public attribute for its every_n_train_steps argument.
        periods |= {getattr(one, "_every_n_train_steps", 0) for one in trainer.checkpoint_callbacks}
        interval = trainer.val_check_batch if trainer.enable_validation else None
        if interval and trainer.check_val_every_n_epoch is not None:
            in_epoch = int(interval)
        elif interval:
            periods.add(int(interval) // accumulate)
        has_scaler = getattr(trainer.precision_plugin, "scaler", None) is not None
        return ScriptSettings(
            steps=int(steps),
            batches=batches,
            accumulate=accumulate,
            first_step=self.restarts.step or trainer.global_step,
            keep_every=tuple(sorted(periods - {0})),
            keep_every_batches=in_epoch,
            clip_norm=float(max(trainer.gradient_clip_val or 0, 0)),
            precision=Precision.FLOAT16 if has_scaler else Precision.FLOAT32,
        )

    # -- the loss ---------------------------------------------------------------------------------

    def _prepare(self, batch: Batch, position: BatchPosition) -> Batch:
        trainer, hook = self._trainer, "on_before_batch_transfer"
        is_in_data = trainer.datamodule is not None and self._is_overridden(
            hook, trainer.datamodule
        )
        with self._at(position):
            batch = trainer.precision_plugin.convert_input(batch)
            batch = getattr(trainer.datamodule if is_in_data else self._module, hook)(batch, 0)
            return trainer.strategy.batch_to_device(batch, dataloader_idx=0)

    def _loss(self, batch: Batch, position: BatchPosition) -> Tensor | None:
        output = self._output(batch, position)
        return None if output is None else loss_in(output)

    def _find_obstacle(self) -> str:
        assert self._recipe is not None
        with self._recipe.dry_run():
            may_skip = may_return_none(partial(self._output, *next(self._recipe.dry_run_batches())))
        return "training_step may skip a batch by returning None" if may_skip else ""

    def _output(self, batch: Batch, position: BatchPosition) -> object:
        precision = self._trainer.precision_plugin.train_step_context()
        with self._at(position), precision, self._values.recording():
            return self._call_own_step(batch, position.batch)

    def _step_at(self, batch: Batch, position: BatchPosition) -> object:
        with self._at(position):
            return self._call_own_step(batch, position.batch)

    def _call_own_step(self, batch: Batch, index: int) -> object:
        return self._own_step(batch, index) if self._takes_index else self._own_step(batch)

    @contextmanager
    def _at(self, position: BatchPosition) -> Generator[None]:
        """Make the trainer report a position, and log nothing."""
        trainer, self._position = self._trainer, position
        own_class, own_loggers = trainer.__class__, trainer.loggers
        trainer.__class__, trainer.loggers = self._clocked_class, self._no_loggers
        try:
            with _closing_figures():
                yield
        finally:
            trainer.__class__, trainer.loggers = own_class, own_loggers

    def _with_clock(self, own_class: type) -> type:
        def read(name: str, _: object) -> int:
            self._read_counters.add(name)
            return self._counters_at(self._position)[name]

        members = {name: property(partial(read, name)) for name in _COUNTERS}
        return type(own_class.__name__, (own_class,), members)

    def _counters_at(self, position: BatchPosition) -> dict[str, int]:
        assert self._recipe is not None
        settings = self._recipe.settings
        epoch = position.step // settings.steps_per_epoch
        is_last = position.batch == settings.batches - 1
        return dict(zip(_COUNTERS, (position.step, epoch, is_last), strict=True))


@contextmanager
def _closing_figures() -> Generator[None]:
    """Close the figures that a step draws for its logger, as a real logger would."""
    pyplot = sys.modules.get("matplotlib.pyplot")
    before = set[int]() if pyplot is None else set(pyplot.get_fignums())
    yield
    if (pyplot := sys.modules.get("matplotlib.pyplot")) is not None:
        for number in set(pyplot.get_fignums()) - before:
            pyplot.close(number)


def _stamp_of(batch: Batch) -> list[tuple[int, int]]:
    """Return a value that changes when a part of a batch is replaced or modified."""
    parts: Any = flatten_arguments(batch)
    return [(id(one), version_of(one) if torch.is_tensor(one) else 0) for one in parts]


def _averaging_callbacks(trainer: LightningTrainer) -> list[Any]:
    return [one for one in trainer.callbacks if "WeightAveraging" in class_names(one)]


def _is_update_due(callback: Any, steps_done: int) -> bool:  # noqa: ANN401
    return bool(callback.should_update(step_idx=steps_done - 1))
