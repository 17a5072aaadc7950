"""The description of a script's training that an adapter builds."""

import re
import sys
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import cached_property
from itertools import starmap
from typing import Any, Final, NamedTuple

from greedw_p2p.adapters.debugging import without_breakpoints
from greedw_p2p.adapters.loaders import Loader, collate_of, dataset_of
from greedw_p2p.adapters.sample_orders import SamplerOrders
from greedw_p2p.adapters.side_effects import preserved, seeded
from greedw_p2p.adapters.step_values import StepValues
from greedw_p2p.description.program_settings import ScriptSettings
from greedw_p2p.program_errors import ProgramError
from greedw_p2p.programs.generators import ProgramGenerators
from greedw_p2p.programs.program import Batch
from greedw_p2p.programs.seeding import seed_global_generators
from greedw_p2p.programs.type_guards import is_pair
from greedw_p2p.pytorch.state.program_optimizer import averaging_obstacle
from greedw_p2p.pytorch.tensors import Module, Tensor, are_same, flatten_arguments, torch

Optimizer = Any
Scheduler = Any
Loss = Tensor | tuple[Tensor, float]
"""A batch's loss, or ``(sum, weight)`` if a step divides all its sums by all its weights."""

_TRIED_BATCHES_MAX: Final = 64
"""Batches in which a check looks for a loss. The second half is placed in the next epoch."""

_READING_TOLERANCE: Final = 1e-5
_PLATEAU_SCHEDULERS: Final = frozenset({"ReduceLROnPlateau", "GreedyLR"})

_NORMALIZATION_BUFFERS: Final = ("running_mean", "running_var", "num_batches_tracked")


class BatchPosition(NamedTuple):
    """The number of earlier optimizer steps, and the index of a batch within its epoch."""

    step: int
    batch: int


class PeriodicScheduler(NamedTuple):
    """A learning rate scheduler, which is stepped after every ``period`` optimizer steps."""

    scheduler: Scheduler
    period: int = 1


class FirstProbe(NamedTuple):
    """The first samples' loss, and the buffers that it changes apart from running statistics."""

    loss: float
    changed_buffers: Sequence[str]


@dataclass(frozen=True)
class Recipe:
    """A training run. ``loss`` may be called for any position, any number of times."""

    model: Module
    loader: Loader
    orders: SamplerOrders
    optimizer: Optimizer
    schedulers: Sequence[PeriodicScheduler]
    settings: ScriptSettings
    loss: Callable[[Batch, BatchPosition], Loss | None]
    """Returns None if the script skips the batch, which then adds nothing to the gradient."""

    batch_factor: Callable[[int], float]
    """Returns the factor on each batch's loss in a step of that many batches."""

    prepare: Callable[[Batch, BatchPosition], Batch] = lambda batch, _: batch
    """Converts a batch of the loader to the argument of ``loss``."""

    values: StepValues = field(default_factory=StepValues)
    owners: Sequence[object] = ()
    """The objects other than the model in which ``loss`` may record metrics."""

    clips_model_only: bool = False
    """Whether clipping ignores the optimizer's parameters outside the model."""

    find_obstacle: Callable[[], str] = lambda: ""
    """Returns a reason against splitting batches that a test of the first samples may not show."""

    has_read_step: Callable[[], bool] = lambda: False
    """Returns whether any call of ``prepare`` or ``loss`` has used its position's step."""

    def __post_init__(self) -> None:
        for scheduler, _ in self.schedulers:
            name = type(scheduler).__name__
            if _PLATEAU_SCHEDULERS & class_names(scheduler):
                raise ProgramError(
                    f"{name} is not supported: the members do not wait for the script's evaluation",
                    hint="use a schedule that depends only on the step, such as CosineAnnealingLR; "
                    "or use greedw train, which supports ReduceLROnPlateau",
                )
            if not isinstance(scheduler, torch.optim.lr_scheduler.LRScheduler):
                raise ProgramError(
                    f"the scheduler {name} is not supported: it is not a PyTorch LRScheduler",
                    hint="express the schedule as torch.optim.lr_scheduler.LambdaLR",
                )

    @cached_property
    def dataset(self) -> Any:  # noqa: ANN401
        """The data set, for greedw's own reads."""
        return dataset_of(self.loader)

    @cached_property
    def collate(self) -> Callable[[list[Any]], Batch]:
        """Turns samples into a batch of the loader."""
        return collate_of(self.loader)

    @cached_property
    def averages(self) -> list[Any]:
        """The weight averages that members update after each step."""
        return []

    @cached_property
    def trained(self) -> list[Tensor]:
        """The parameters that the optimizer updates."""
        return [parameter for parameter in self.optimized if parameter.requires_grad]

    @cached_property
    def generators(self) -> ProgramGenerators:
        """The script's own random number generators."""
        generators, script = ProgramGenerators(), vars(sys.modules["__main__"]).values()
        generators.search([self.module, self.loss, self.loader.dataset, self.loader.collate_fn])
        generators.search(script)
        return generators

    def seed(self, seed: int) -> None:
        """Seed the global generators and the script's own."""
        seed_global_generators(seed)
        self.generators.seed(seed)

    def clip(self) -> None:
        """Clip the gradient of a step."""
        if self.settings.clip_norm:
            parameters = self.model.parameters() if self.clips_model_only else self.optimized
            torch.nn.utils.clip_grad_norm_(parameters, self.settings.clip_norm)

    def probe(
        self,
        step: int = 0,
        data_seed: int = 0,
        *,
        batched: bool = False,
        observe: Callable[[], None] = lambda: None,
    ) -> float:
        """Return the first samples' loss after ``step`` steps, seeded and without side effects.

        ``batched`` reads the samples with ``__getitems__``, as a loader does where it exists.
        ``observe`` is called before the side effects are undone.
        """

        def compute() -> float:
            with self.dry_run():
                found = self._first_loss(self.dry_run_batches(step, data_seed, batched=batched))
                observe()
            loss: Tensor = found[0] if is_pair(found) else found
            return float(loss.detach())

        try:
            with torch.no_grad():
                return compute()
        except RuntimeError:  # the loss may differentiate the model itself
            with torch.enable_grad():
                return compute()

    @cached_property
    def first_probe(self) -> FirstProbe:
        """The result of ``probe`` before the training, which several checks share."""
        buffers = self.module.named_buffers
        before = {n: b.clone() for n, b in buffers() if not n.endswith(_NORMALIZATION_BUFFERS)}
        changed: list[str] = []

        def is_changed(name: str, now: Tensor) -> bool:
            is_comparable = name in before and now.layout == torch.strided and not now.is_meta
            return is_comparable and not are_same(now, before[name].to(now.device))

        loss = self.probe(
            observe=lambda: changed.extend(name for name, now in buffers() if is_changed(name, now))
        )
        return FirstProbe(loss, changed)

    @contextmanager
    def dry_run(self) -> Generator[None]:
        """Return a seeded context for greedw's own calls of the loss, and undo their effects."""
        with (
            without_breakpoints(),
            seeded(0),
            self.generators.restoring(),
            preserved(self.module, self.owners),
        ):
            yield

    def dry_run_batches(
        self, step: int = 0, data_seed: int = 0, *, batched: bool = False
    ) -> Iterator[tuple[Batch, BatchPosition]]:
        """Yield the first samples, and then other batches for as long as the script skips them.

        Raises:
            ProgramError: the caller has found no batch with a loss.
        """
        data, settings = self.dataset, self.settings
        size = min(self.orders.batch_size, len(data))
        for index in range(_TRIED_BATCHES_MAX):
            numbers = [(index * size + offset) % len(data) for offset in range(size)]
            later = index if 2 * index < _TRIED_BATCHES_MAX else settings.steps_per_epoch + index
            position = BatchPosition((step + later) % settings.steps, index % settings.batches)
            self.seed(data_seed)
            samples = data.__getitems__(numbers) if batched else [data[n] for n in numbers]
            self.seed(index)
            yield self.prepare(self.collate(samples), position), position
        raise ProgramError(
            f"training_step has returned None for all {_TRIED_BATCHES_MAX} batches that were tried",
            hint="return the loss, and remove the samples that are always skipped",
        )

    def substitute_loss(self) -> Loss:
        """Return the loss that a check uses in place of a batch that the script skips."""
        return self._first_loss(self.dry_run_batches())

    def _first_loss(self, batches: Iterator[tuple[Batch, BatchPosition]]) -> Loss:
        return next(loss for loss in starmap(self.loss, batches) if loss is not None)

    def check_batched_reading(self) -> None:
        """Raise ProgramError if the loader gets other samples than a member, which reads singly.

        Random samples cannot be compared, because the two methods may draw in different orders.
        """
        if not getattr(self.dataset, "__getitems__", None):
            return
        single = self.first_probe.loss
        differs = abs(self.probe(batched=True) - single) > _READING_TOLERANCE * abs(single)
        if differs and self.probe(data_seed=1) == single:
            raise ProgramError(
                "the data set's __getitems__ returns other samples than its __getitem__",
                hint="move the code that depends on the whole batch into collate_fn",
            )

    def splitting_obstacle(self) -> str:
        """Return why batches must stay whole although the first samples allow parts, or else ""."""
        data, collate = self.dataset, self.collate
        # The weight of a part would depend on the samples that the other parts have dropped.
        with self.dry_run(), suppress(Exception):
            plain, padded = (collate([data[0], *extra]) for extra in ([], [None]))
            if _count_nones(padded) == _count_nones(plain):
                return "collate_fn drops samples that are None"
        return self.find_obstacle()

    def local_sgd_obstacle(self) -> str:
        """Return why the script cannot train with local SGD, or else ""."""
        if obstacle := averaging_obstacle([self.optimizer]):
            return obstacle
        changed = self.first_probe.changed_buffers
        # A buffer that counts steps would advance by one machine's steps only.
        return f"each step changes the buffer {changed[0]}" if changed else ""

    @property
    def optimized(self) -> list[Tensor]:
        """The optimizer's parameters, frozen ones included."""
        return [p for group in self.optimizer.param_groups for p in group["params"]]

    @cached_property
    def module(self) -> Module:
        """The model, together with the optimizer's other parameters, such as those of a loss."""
        known = set(map(id, self.model.parameters()))
        others = [parameter for parameter in self.trained if id(parameter) not in known]
        if not all(isinstance(parameter, torch.nn.Parameter) for parameter in others):
            raise ProgramError(
                "the optimizer updates a tensor that is not a parameter",
                hint="wrap it in torch.nn.Parameter",
            )
        if not others:
            return self.model
        return torch.nn.ModuleDict({"model": self.model, "loss": torch.nn.ParameterList(others)})


def _count_nones(batch: Batch) -> int:
    return sum(value is None for value in flatten_arguments(batch))


def step_schedulers(schedulers: Sequence[PeriodicScheduler], steps_done: int) -> None:
    """Step the schedulers that are due after this number of optimizer steps."""
    for scheduler, period in schedulers:
        if steps_done % period == 0:
            scheduler.step()


def class_names(value: object) -> set[str]:
    """Return the names of an object's class and of its base classes."""
    return {kind.__name__ for kind in type(value).__mro__}


def check_release(package: str, oldest: tuple[int, int]) -> None:
    """Raise ProgramError if an imported framework is older than its adapter supports."""
    release = str(sys.modules[package].__version__)
    if tuple(map(int, re.findall(r"\d+", release)[:2])) < oldest:
        raise ProgramError(
            f"{package} {release} is not supported",
            hint=f"upgrade it to {oldest[0]}.{oldest[1]} or newer",
        )


def adversarial_error(reason: str) -> ProgramError:
    """Return the refusal of a training run with alternating updates."""
    return ProgramError(
        f"{reason}: alternating updates, as in a GAN, are not supported",
        hint="greedw applies one gradient per step. Combine the losses into one, with one "
        "optimizer, or run this script with python",
    )


def reinforcement_error(reason: str) -> ProgramError:
    """Return the refusal of a training run that generates its own samples."""
    return ProgramError(
        f"{reason}: reinforcement learning is not supported, because its samples depend on the "
        "model",
        hint="train on a fixed data set, as SFTTrainer and DPOTrainer do, or run this script with "
        "python",
    )
