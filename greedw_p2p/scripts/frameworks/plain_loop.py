"""The training loop of ``greedw.train``, alone and under ``greedw run``."""

import dis
import inspect
import warnings
from collections import deque
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from itertools import groupby
from types import FrameType
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

import msgspec

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.programs.batches import to_device
from greedw_p2p.compute.programs.host import print_note, print_warning
from greedw_p2p.compute.programs.program import Batch
from greedw_p2p.compute.programs.seeding import seed_of
from greedw_p2p.compute.pytorch.tensors import Module, Optimizer, Tensor, torch
from greedw_p2p.description.program_settings import ScriptSettings
from greedw_p2p.scripts.frameworks.loop_metrics import LoopMetrics, StepMetrics, step_metrics
from greedw_p2p.scripts.frameworks.order_start import resume_sampler
from greedw_p2p.scripts.frameworks.shared_variables import SharedVariables
from greedw_p2p.scripts.libraries.private_names import RunKind
from greedw_p2p.scripts.loaders.loader_layers import Loader, base_of
from greedw_p2p.scripts.loaders.sample_orders import SamplerOrders
from greedw_p2p.scripts.loaders.seeded_epochs import SeededEpoch
from greedw_p2p.scripts.recipes.optimization import (
    PeriodicScheduler,
    repeatable_schedulers,
    step_schedulers,
)
from greedw_p2p.scripts.recipes.own_steps import StepBatches, compute_gradient
from greedw_p2p.scripts.recipes.recipe import Recipe
from greedw_p2p.scripts.recipes.step_values import Value, collecting
from greedw_p2p.scripts.refusals.loop_observer import learning_rates
from greedw_p2p.scripts.refusals.remedies import scheduler_note
from greedw_p2p.scripts.restart.checkpoint import (
    RestartCheckpoint,
    optimizer_settings,
    restore_optimizer_settings,
)
from greedw_p2p.scripts.restart.loop_counters import LoopCounters
from greedw_p2p.scripts.restart.loop_variables import LoopVariables
from greedw_p2p.scripts.script_code.origins import call_stack
from greedw_p2p.scripts.script_process.remote_training import RemoteTraining
from greedw_p2p.scripts.session import SESSIONS, ScriptSession, TrainingRole

_VARIABLES: Final = "variables"
_OPTIMIZER: Final = "optimizer"
_COUNTERS: Final = "counters"
_LEFT: Final = "left"
"""The parts of a restart checkpoint. With the last, a restart skips the loop."""

_LOOP_EXITS: Final = frozenset({"POP_TOP", "POP_ITER"})

_EARLIER_TRAININGS: Final = WeakKeyDictionary[Module, int]()
"""The number of each model's trainings before its newest one. Each gets another sample order."""

_StepResult = tuple[float, list[dict[str, Value]]]
"""A step's loss, and what each of its batches has recorded."""


class TakenStep(NamedTuple):
    """The number of optimizer steps taken, and the results of the last one."""

    number: int
    loss: float
    metrics: StepMetrics


def take_steps(
    model: Module,
    loader: Loader,
    optimizer: Optimizer,
    loss_function: Any,  # noqa: ANN401
    schedulers: Sequence[PeriodicScheduler],
    settings: ScriptSettings,
    step_type: type[Any],
) -> Iterator[TakenStep]:
    """Train, and yield each optimizer step after it has been taken.

    ``step_type`` is the class in which the script gets them.
    """
    session = SESSIONS[0] if SESSIONS else None
    role = TrainingRole.OWN
    if session is not None:
        role = session.claim("greedw.train()", RunKind.PLAIN_LOOP)
    if role is TrainingRole.SKIPPED:
        return iter(())
    if schedulers != repeatable_schedulers(schedulers):
        name = type(schedulers[0].scheduler).__name__
        raise ProgramError(
            f"greedw.train cannot step {name}",
            hint="omit the argument, and call scheduler.step() in the loop when step.ends_epoch",
        )
    if not settings.first_step or model not in _EARLIER_TRAININGS:
        _EARLIER_TRAININGS[model] = _EARLIER_TRAININGS.get(model, -1) + 1
    if session is not None and role is TrainingRole.JOB:
        settings = _resumed(session, settings, schedulers)
    if not any(module.training for module in model.modules()):
        model.train()
    modes = [(module, module.training) for module in model.modules()]

    def restore_modes() -> None:  # the loop's body may have evaluated the model
        for module, is_training in modes:
            if module.training != is_training:
                module.training = is_training

    def call_loss_function(batch: Batch) -> object:
        restore_modes()
        torch.clear_autocast_cache()  # the loop's body may have changed or evaluated the model
        return loss_function(model, batch)

    def discover() -> None:
        with torch.random.fork_rng(devices=[]):
            _draw_loader_seed()
            recipe.initialize()
        if session is not None and not session.is_member:  # a member gets the result with its job
            metrics.discover(recipe)

    metrics = LoopMetrics(call_loss_function)
    recipe = Recipe(
        model,
        loader,
        SamplerOrders(loader, settings.batches_read),
        optimizer,
        schedulers,
        settings,
        metrics.loss,
        lambda batches: 1 / batches,
        {"the loss function": loss_function},
        lambda batch, _: to_device(batch, next(model.parameters()).device),
        values=metrics,
        is_movable=True,
        discover=discover,
    )
    optimizer.zero_grad()
    if session is None or role is TrainingRole.OWN:
        _observe_sampler(recipe, None)
        _ = recipe.orders.samples  # a sampler that no job could use is refused under python too
        return _steps(recipe, metrics)
    if (restart := session.restart_checkpoint) is not None and restart.has(_OPTIMIZER):
        restore_optimizer_settings(recipe.optimization, restart.read(_OPTIMIZER))
    if not session.is_member:
        _observe_sampler(recipe, restart)
    session.watch_optimizer(optimizer)
    remote_training = None
    with session.preparing():
        remote_training = session.follow(recipe)
    if not session.is_training:
        return _steps(recipe, metrics)
    if remote_training is None:  # the member suspends this step, so no more of the script runs
        batches = StepBatches(recipe, recipe.orders.batches).of(0)
        compute_gradient(recipe, 0, batches, observe=session.record_batch)
        optimizer.step()
        raise AssertionError("the member's thread stays suspended")
    steps = _steps(recipe, metrics, remote_training, restore_modes)
    return _follow(recipe, steps, remote_training, session, step_type)


def _observe_sampler(recipe: Recipe, restart: RestartCheckpoint | None) -> None:
    """Continue a restart's order, or else stand before the first epoch."""
    orders = recipe.orders
    if earlier := _EARLIER_TRAININGS[recipe.model]:
        orders.seed = seed_of(orders.seed, earlier) % 2**62
    orders.observe(orders.watch, recipe.settings.first_step // recipe.settings.steps_per_epoch)
    if not resume_sampler(restart, recipe):
        orders.watch.epoch = 0


def _open_epoch(recipe: Recipe, number: int) -> SeededEpoch:
    """Open an epoch. Any omitted ones are drawn first, because a sampler may have a state."""
    orders = recipe.orders
    length = recipe.settings.batches_read
    while True:
        if orders.watch.has_opened:
            orders.watch.advance_epoch()
        epoch = SeededEpoch(orders.watch, orders.seed, length, orders.reading)
        if orders.watch.epoch == number:
            return epoch
        epoch.skip_to(length)


def _steps(
    recipe: Recipe,
    metrics: LoopMetrics,
    remote_training: RemoteTraining | None = None,
    restore_modes: Callable[[], None] = lambda: None,
) -> Iterator[TakenStep]:
    """Take the steps. Those that the job does not compute are computed here."""
    settings = recipe.settings
    for step, batches in _positions(recipe, remote_training):
        result = None
        if remote_training is not None:
            restore_modes()
            result = _followed_step(metrics, remote_training, settings.batches_in(step))
        if result is None:
            result = _own_step(recipe, remote_training, batches, step)
        elif not step % settings.steps_per_epoch:
            _draw_loader_seed()
        recipe.optimizer.step()
        torch.clear_autocast_cache()  # an autocast around the loop would keep the old weights
        recipe.optimizer.zero_grad()
        step_schedulers(recipe.schedulers, step + 1)
        loss, recorded = result
        yield TakenStep(step + 1, loss, step_metrics(recorded, _batch_sizes(recipe, step)))


def _followed_step(
    metrics: LoopMetrics, remote_training: RemoteTraining, batches: int
) -> _StepResult | None:
    """Return the result of the current step; None unless a job provides all of it."""
    if (loss := remote_training.begin_batch()) is None:
        return None
    remote_training.check_values(partial(metrics.divergence, batches=batches))
    if not remote_training.is_following:
        return None
    return loss, metrics.returned(remote_training.values(), batches)


def _own_step(
    recipe: Recipe, remote_training: RemoteTraining | None, batches: StepBatches, step: int
) -> _StepResult:
    """Compute the gradient of a step, and return its result."""
    recorded: list[dict[str, Value]] = []

    @contextmanager
    def computing() -> Generator[None]:
        observing = nullcontext() if remote_training is None else remote_training.computing()
        with observing, collecting() as values:
            yield
        recorded.append(values)

    observe: Callable[[Batch], None] = (
        (lambda _: None) if remote_training is None else remote_training.note_batch
    )
    own = _own_batches(recipe, remote_training, batches, step)
    loss = compute_gradient(recipe, step, own, observe=observe, computing=computing)
    return loss, recorded


def _batch_sizes(recipe: Recipe, step: int) -> list[int]:
    """Return the number of samples in each batch of a step."""
    settings = recipe.settings
    size = recipe.orders.batch_size
    first = step % settings.steps_per_epoch * settings.accumulate
    indices = range(first, first + settings.batches_in(step))
    return [min(size, recipe.orders.samples - index * size) for index in indices]


def _positions(
    recipe: Recipe, remote_training: RemoteTraining | None
) -> Iterator[tuple[int, StepBatches]]:
    """Draw the samples of each step, and yield the step with the reader of its epoch."""
    settings = recipe.settings
    steps = range(settings.first_step, settings.steps)
    for number, epoch_steps in groupby(steps, lambda step: step // settings.steps_per_epoch):
        if remote_training is not None:
            remote_training.begin_epoch(number)
        epoch = _open_epoch(recipe, number)
        batches = StepBatches(recipe, epoch.batches)
        if remote_training is not None and recipe.orders.watch.reads.saved.seed is not None:
            seed = recipe.orders.watch.reads.begin(None)
            if not remote_training.is_following:
                earlier = range(number * settings.steps_per_epoch, steps.start)
                _repeat_reads(recipe.orders, batches, earlier, seed)
        for step in epoch_steps:
            first = step % settings.steps_per_epoch * settings.accumulate
            epoch.begin_step(range(first, first + settings.batches_in(step)))
            yield step, batches


def _own_batches(
    recipe: Recipe, remote_training: RemoteTraining | None, batches: StepBatches, step: int
) -> Iterator[Batch]:
    """Return the batches of one of the script's own steps, which may start the loader's workers."""
    if remote_training is None or not base_of(recipe.loader).num_workers:
        return batches.of(step)
    if not step % recipe.settings.steps_per_epoch:
        recipe.orders.watch.reads.begin(torch.get_rng_state())
        return batches.of(step)
    with remote_training.starting_workers(), recipe.orders.watch.starting_workers():
        return batches.of(step)


def _repeat_reads(
    orders: SamplerOrders, batches: StepBatches, steps: range, generator_state: Tensor
) -> None:
    """Advance the generators of a restart's loader workers through the epoch's earlier steps."""
    for step in steps:
        with torch.random.fork_rng(devices=[]), orders.watch.starting_workers():
            torch.set_rng_state(generator_state)
            earlier = batches.of(step)
        deque(earlier, maxlen=0)


def _draw_loader_seed() -> None:
    """Draw a seed as a loader does for each epoch, because later random numbers depend on that."""
    torch.empty((), dtype=torch.int64).random_()


def _resumed(
    session: ScriptSession, settings: ScriptSettings, schedulers: Sequence[PeriodicScheduler]
) -> ScriptSettings:
    """Skip the steps that an earlier process of this script has already yielded."""
    if session.is_member:  # it gets the state of a later first step with the job
        return msgspec.structs.replace(settings, first_step=0)
    if session.resume_point is None or session.resume_point.step <= settings.first_step:
        return settings
    if session.restart_checkpoint is None and SharedVariables(session).load() is None:
        print_warning(
            "the script's own variables, such as its best loss so far, start again from their "
            "initial values"
        )
    with warnings.catch_warnings(action="ignore"):  # the optimizer has taken no step
        for step in range(settings.first_step, session.resume_point.step):
            step_schedulers(schedulers, step + 1)
    return msgspec.structs.replace(settings, first_step=session.resume_point.step)


def _follow(
    recipe: Recipe,
    steps: Iterator[TakenStep],
    remote_training: RemoteTraining,
    session: ScriptSession,
    step_type: type[Any],
) -> Iterator[TakenStep]:
    frame = _loop_frame()
    assert frame is not None, "the script advances the loop"
    variables = LoopVariables(frame, recipe.model, step_type)
    counters = LoopCounters(frame)
    shared = SharedVariables(session)

    def script_state() -> dict[str, object]:
        state = variables.state(recipe.module, recipe.input_values)
        return {_VARIABLES: state, _COUNTERS: counters.state()}

    def parts() -> Mapping[str, object]:
        return {**script_state(), _OPTIMIZER: optimizer_settings(recipe.optimization)}

    try:
        if (restart := session.restart_checkpoint) is not None:
            variables.restore(restart.read(_VARIABLES))
            if restart.has(_LEFT):
                return
            if restart.has(_COUNTERS):
                counters.restore(restart.read(_COUNTERS))
        elif saved := shared.load():
            variables.restore(saved[_VARIABLES])
            counters.restore(saved[_COUNTERS])
        has_set_rate = False
        for step in steps:
            rates = learning_rates(recipe.optimizer)
            yield step
            if not has_set_rate and rates != learning_rates(recipe.optimizer)[: len(rates)]:
                has_set_rate = True
                _recommend_scheduler(recipe, step.number)
            if remote_training.save_restart(parts) is None:
                if remote_training.is_at_kept_step:
                    shared.add(step.number, script_state)
                remote_training.record_resume_point()
    except GeneratorExit:
        if _is_left_on_purpose():
            remote_training.save_restart(lambda: {**parts(), _LEFT: b""})
        raise
    finally:
        recipe.orders.watch.release()
        remote_training.finish()
        session.release()


def _recommend_scheduler(recipe: Recipe, steps_done: int) -> None:
    ends_epoch = steps_done % recipe.settings.steps_per_epoch == 0
    note = scheduler_note(recipe.optimizer, ends_epoch=ends_epoch, passed=recipe.schedulers)
    if note and steps_done < recipe.settings.steps:
        print_note(note)


def _is_left_on_purpose() -> bool:
    """Return whether ``break`` or ``return`` is closing the loop's generator.

    An exception in the loop's body closes it in the same way, but at another instruction.
    """
    frame = _loop_frame()
    return frame is not None and dis.opname[frame.f_code.co_code[frame.f_lasti]] in _LOOP_EXITS


def _loop_frame() -> FrameType | None:
    """Return the frame of the script that advances or closes the generator."""
    outside = (frame for frame in call_stack() if frame.f_globals is not globals())
    return next((one for one in outside if not one.f_code.co_flags & inspect.CO_GENERATOR), None)
