"""A script's optimizer, with its schedulers and the model that names its parameters."""

from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.pytorch.tensors import Module, Optimizer, Tensor, torch
from greedw_p2p.scripts.objects.contents import is_a
from greedw_p2p.scripts.script_code.origins import class_names

Scheduler = torch.optim.lr_scheduler.LRScheduler

_PLATEAU_SCHEDULERS: Final = frozenset({"ReduceLROnPlateau", "GreedyLR"})


class PeriodicScheduler(NamedTuple):
    """A learning rate scheduler, which is stepped after every ``period`` optimizer steps."""

    scheduler: Scheduler
    period: int = 1


class Optimization(NamedTuple):
    """The fields of a recipe that turn gradients into steps."""

    model: Module
    optimizer: Optimizer
    schedulers: Sequence[PeriodicScheduler]
    script_schedulers: Sequence[Scheduler] = ()

    @property
    def optimized(self) -> list[Tensor]:
        """The optimizer's parameters, frozen ones included."""
        return [p for group in self.optimizer.param_groups for p in group["params"]]


def repeatable_schedulers(schedulers: Iterable[PeriodicScheduler]) -> list[PeriodicScheduler]:
    """Return the schedulers that members step. The others count as changes by the script.

    Raises:
        ProgramError: one of the others would change the training in every step.
    """
    repeatable: list[PeriodicScheduler] = []
    for one in schedulers:
        if is_plateau_scheduler(one.scheduler):
            continue
        if is_a(one.scheduler, Scheduler):  # a script may pass any object
            repeatable.append(one)
        elif one.period == 1:
            raise ProgramError(
                f"the scheduler {type(one.scheduler).__name__} is not supported: it is not a "
                "PyTorch LRScheduler",
                hint="express the schedule as torch.optim.lr_scheduler.LambdaLR",
            )
    return repeatable


def is_plateau_scheduler(scheduler: Scheduler) -> bool:
    """Return whether a scheduler is stepped with a metric."""
    return bool(_PLATEAU_SCHEDULERS & class_names(scheduler))


def step_schedulers(schedulers: Sequence[PeriodicScheduler], steps_done: int) -> None:
    """Step the schedulers that are due after this number of optimizer steps."""
    for scheduler, period in schedulers:
        if steps_done % period == 0:
            scheduler.step()


def group_names(optimization: Optimization) -> list[list[str | None]]:
    """Return the names of each group's parameters. None stands for one outside the model."""
    names = {id(one): name for name, one in optimization.model.named_parameters()}
    return [
        [names.get(id(p)) for p in group["params"]] for group in optimization.optimizer.param_groups
    ]


def regroup(optimization: Optimization, groups: list[list[str | None]]) -> None:
    """Give the optimizer the parameters of ``group_names``; raises ProgramError."""
    named, optimizer = dict(optimization.model.named_parameters()), optimization.optimizer
    inside = set(map(id, named.values()))
    outside = iter([one for one in optimization.optimized if id(one) not in inside])
    try:
        members = [[named[name] if name else next(outside) for name in one] for one in groups]
    except (KeyError, StopIteration) as error:
        raise ProgramError("the script has added a parameter that this process lacks") from error
    del optimizer.param_groups[len(members) :]
    optimizer.param_groups += [
        dict(optimizer.defaults) for _ in members[len(optimizer.param_groups) :]
    ]
    for group, parameters in zip(optimizer.param_groups, members, strict=True):
        group["params"] = parameters
