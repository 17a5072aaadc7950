"""The training loop of ``greedw.train``, alone and under ``greedw run``."""

import dis
import inspect
import warnings
from collections.abc import Iterator, Sequence
from itertools import islice
from types import FrameType
from typing import Any, Final

import msgspec

from greedw_p2p.adapters.loaders import Loader, read_batches
from greedw_p2p.adapters.loop_variables import LoopVariables
from greedw_p2p.adapters.recipe import (
    BatchPosition,
    Loss,
    Optimizer,
    PeriodicScheduler,
    Recipe,
    step_schedulers,
)
from greedw_p2p.adapters.remote_training import RemoteTraining
from greedw_p2p.adapters.restart import RestartCheckpoint
from greedw_p2p.adapters.sample_orders import SamplerOrders
from greedw_p2p.adapters.session import SESSIONS, ScriptSession
from greedw_p2p.description.program_settings import ScriptSettings
from greedw_p2p.program_errors import ProgramError
from greedw_p2p.programs.batches import to_device
from greedw_p2p.programs.host import print_warning
from greedw_p2p.programs.program import Batch
from greedw_p2p.programs.type_guards import is_pair
from greedw_p2p.pytorch.tensors import Module, torch

_VARIABLES: Final = "variables"
_LEFT: Final = "left"
"""The parts of a restart checkpoint. With the second, a restart skips the loop."""

_LOOP_EXITS: Final = frozenset({"POP_TOP", "POP_ITER"})


def step_losses(
    model: Module,
    loader: Loader,
    optimizer: Optimizer,
    loss_function: Any,  # noqa: ANN401
    schedulers: Sequence[PeriodicScheduler],
    settings: ScriptSettings,
    step_type: type[Any],
) -> Iterator[tuple[int, float]]:
    """Train, and yield the number of steps taken and the loss after each optimizer step.

    ``step_type`` is the class in which the script gets them.
    """
    session = SESSIONS[0] if SESSIONS else None
    if session is not None:
        session.claim("greedw.train()")
        settings = _resumed(session, settings, schedulers)
    if not any(module.training for module in model.modules()):
        model.train()
    modes = [(module, module.training) for module in model.modules()]

    def loss(batch: Batch, _: BatchPosition) -> Loss:
        for module, is_training in modes:  # the loop's body may have evaluated the model
            if module.training != is_training:
                module.training = is_training
        return _checked(loss_function(model, batch))

    recipe = Recipe(
        model,
        loader,
        SamplerOrders(loader, settings.batches_read),
        optimizer,
        schedulers,
        settings,
        loss,
        lambda batches: 1 / batches,
        lambda batch, _: to_device(batch, next(model.parameters()).device),
    )
    optimizer.zero_grad()
    if session is None:
        return _train_locally(recipe, None)
    session.watch_optimizer(optimizer)
    remote_training = session.follow(recipe)
    if remote_training is None:  # the member suspends this step, so no more of the script runs
        return iter([next(_train_locally(recipe, session))])
    return _follow(recipe, remote_training, session.restart_checkpoint, step_type)


def _resumed(
    session: ScriptSession, settings: ScriptSettings, schedulers: Sequence[PeriodicScheduler]
) -> ScriptSettings:
    """Skip the steps that an earlier process of this script has already yielded."""
    if session.is_member:  # it gets the state of a later first step with the job
        return msgspec.structs.replace(settings, first_step=0)
    if session.resume_point is None or session.resume_point.step <= settings.first_step:
        return settings
    if session.restart_checkpoint is None:
        print_warning(
            "the script's own variables, such as its best loss so far, start again from their "
            "initial values"
        )
    with warnings.catch_warnings(action="ignore"):  # the optimizer has taken no step
        for step in range(settings.first_step, session.resume_point.step):
            step_schedulers(schedulers, step + 1)
    return msgspec.structs.replace(settings, first_step=session.resume_point.step)


def _checked(loss: Any) -> Loss:  # noqa: ANN401
    value: Any = loss[0] if is_pair(loss) else loss
    if not isinstance(value, torch.Tensor) or value.numel() != 1:
        raise ProgramError(
            f"the loss function returned {type(value).__name__}, not a tensor with one number",
            hint="return the mean over the batch, or (sum, weight)",
        )
    return (value, float(loss[1])) if is_pair(loss) else value


def _follow(
    recipe: Recipe,
    remote_training: RemoteTraining,
    restart: RestartCheckpoint | None,
    step_type: type[Any],
) -> Iterator[tuple[int, float]]:
    frame = _loop_frame()
    assert frame is not None, "the script advances the loop"
    variables = LoopVariables(frame, recipe.module, step_type)
    try:
        if restart is not None:
            variables.restore(restart.read(_VARIABLES))
            if restart.has(_LEFT):
                return
        while remote_training.step < recipe.settings.steps:
            loss = remote_training.loss()
            recipe.optimizer.step()
            step_schedulers(recipe.schedulers, remote_training.step)
            yield remote_training.step, loss
            if remote_training.save_restart(lambda: {_VARIABLES: variables.state()}) is None:
                remote_training.record_resume_point()
    except GeneratorExit:
        if _is_left_on_purpose():
            remote_training.save_restart(lambda: {_VARIABLES: variables.state(), _LEFT: b""})
        raise
    finally:
        remote_training.finish()


def _is_left_on_purpose() -> bool:
    """Return whether ``break`` or ``return`` is closing the loop's generator.

    An exception in the loop's body closes it in the same way, but at another instruction.
    """
    frame = _loop_frame()
    return frame is not None and dis.opname[frame.f_code.co_code[frame.f_lasti]] in _LOOP_EXITS


def _loop_frame() -> FrameType | None:
    """Return the frame of the script that advances or closes the generator."""
    frame = inspect.currentframe()
    while frame is not None and (
        frame.f_globals is globals() or frame.f_code.co_flags & inspect.CO_GENERATOR
    ):
        frame = frame.f_back
    return frame


def _train_locally(recipe: Recipe, session: ScriptSession | None) -> Iterator[tuple[int, float]]:
    settings = recipe.settings
    batches: Iterator[Batch] = iter(())
    for step in range(settings.first_step, settings.steps):
        epoch, offset = divmod(step, settings.steps_per_epoch)
        first = offset * settings.accumulate
        if step == settings.first_step or not offset:
            batches = _read_epoch(recipe, epoch, first)
        count, total, weight = settings.batches_in(step), 0.0, 0.0
        for index, loaded in enumerate(islice(batches, count), first):
            batch = recipe.prepare(loaded, position := BatchPosition(step, index))
            if session is not None:
                session.record_batch(batch)
            found: Any = recipe.loss(batch, position)
            if is_pair(found):  # keep the gradient equal to the weighted mean so far
                factor = weight / ((weight := weight + found[1]) or 1.0)
                _scale_gradients(recipe, factor)
                loss, total = found[0] / (weight or 1.0), total * factor
            else:
                loss = found / count
            loss.backward()
            total += float(loss.detach())
        recipe.clip()
        recipe.optimizer.step()
        recipe.optimizer.zero_grad()
        step_schedulers(recipe.schedulers, step + 1)
        yield step + 1, total


def _scale_gradients(recipe: Recipe, factor: float) -> None:
    for parameter in recipe.optimized:
        if parameter.grad is not None:
            parameter.grad *= factor


def _read_epoch(recipe: Recipe, epoch: int, first: int) -> Iterator[Batch]:
    """Read an epoch's batches with the loader's settings, in the order that a job would use."""
    return read_batches(recipe.loader, list(recipe.orders.batches(epoch, first)))
