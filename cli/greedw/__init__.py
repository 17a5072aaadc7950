"""The training loop for scripts that use neither ``transformers.Trainer`` nor Lightning.

Under ``python``, ``train`` computes the steps itself. Under ``greedw run``, the cluster computes
the same steps. It seeds the sampler for each epoch, so ``shuffle=True`` gives another order than in
a plain loop. Importing this module does not import PyTorch.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal, SupportsFloat, TypeVar

if TYPE_CHECKING:
    from torch import Tensor
    from torch.nn import Module
    from torch.optim import Optimizer
    from torch.optim.lr_scheduler import LRScheduler

__all__ = ["Step", "train"]

_ModelT = TypeVar("_ModelT", bound="Module")
_BatchT = TypeVar("_BatchT")
_Loss = SupportsFloat | tuple[SupportsFloat, SupportsFloat]


@dataclass(frozen=True, slots=True)
class Step:
    """An optimizer step that has been taken. ``number`` and ``epoch`` count from 1."""

    number: int
    epoch: int
    loss: float
    """The loss of the step's samples, before the update."""

    ends_epoch: bool
    """Whether this is the last step of an epoch or of the whole training."""

    means: dict[str, float] = field(default_factory=dict[str, float], hash=False)
    """The mean of each metric's elements over the step; NaN if it has none. A metric that is a
    single number counts once for each sample of its batch."""

    sums: dict[str, float] = field(default_factory=dict[str, float], hash=False)
    """The sum of each metric's elements over the step."""


def train(
    model: _ModelT,
    loader: Iterable[_BatchT],
    optimizer: "Optimizer",
    loss_fn: Callable[[_ModelT, _BatchT], _Loss | tuple[_Loss, Mapping[str, "Tensor"]]],
    *,
    epochs: int | None = None,
    steps: int | None = None,
    scheduler: "LRScheduler | None" = None,
    scheduler_interval: Literal["step", "epoch"] = "step",
    accumulate: int = 1,
    clip_norm: float = 0.0,
    keep_every: int = 0,
    first_step: int = 0,
) -> Iterator[Step]:
    """Train a model, and yield each optimizer step after it has been taken.

    The model and the optimizer are up to date after each epoch, after every ``keep_every`` steps,
    and at the end. Under ``greedw run``, using them after any other step interrupts the job.

    Args:
        model: a ``torch.nn.Module``. Each step uses the training modes that it has now.
        loader: a ``DataLoader`` of a map-style data set.
        optimizer: any PyTorch optimizer whose step needs no closure.
        loss_fn: returns the loss of a batch, which is already on the model's device. With
            ``(sum, weight)``, a step divides the total of its sums by that of its weights. With
            ``(loss, metrics)``, it also returns tensors by name, whose means and sums are in
            ``Step``. They should have a value per sample or token, as ``predicted == labels`` has.
        epochs: the number of passes over the loader.
        steps: the number of optimizer steps, instead of ``epochs``.
        scheduler: a learning rate scheduler. Step one that needs a metric in the loop instead.
        scheduler_interval: whether the scheduler advances after each step or after each epoch.
        accumulate: the number of batches per optimizer step.
        clip_norm: the maximum norm of a step's gradient; 0 disables clipping.
        keep_every: the interval, in steps, at which the script also evaluates or saves.
        first_step: the number of steps already taken, if the script has loaded a checkpoint.

    Raises:
        ValueError: an argument is out of range.
        greedw_p2p.GreedwError: the training is not supported, or its job has failed.
    """
    from greedw_p2p.description.program_settings import ScriptSettings  # noqa: PLC0415
    from greedw_p2p.scripts.frameworks.plain_loop import take_steps  # noqa: PLC0415
    from greedw_p2p.scripts.loaders.reading import check_loader  # noqa: PLC0415
    from greedw_p2p.scripts.recipes.optimization import PeriodicScheduler  # noqa: PLC0415

    if (epochs is None) == (steps is None):
        raise ValueError("give either epochs or steps")
    if scheduler_interval not in {"step", "epoch"}:
        raise ValueError(f"scheduler_interval is {scheduler_interval!r}, not 'step' or 'epoch'")
    sized: Any = loader
    check_loader(sized)
    if min(epochs or steps or 0, accumulate, len(sized)) < 1:
        raise ValueError("epochs, steps, accumulate and the loader's length must be at least 1")
    per_epoch = -(-len(sized) // accumulate)
    total = steps or per_epoch * (epochs or 0)
    if min(clip_norm, keep_every, first_step, total - first_step) < 0:
        raise ValueError(
            f"clip_norm and keep_every must be at least 0, and first_step from 0 to {total}"
        )
    periods = tuple(sorted({per_epoch, keep_every} - {0}))
    settings = ScriptSettings(
        total, len(sized), accumulate, first_step, periods, 0, float(clip_norm)
    )
    period = per_epoch if scheduler_interval == "epoch" else 1
    schedulers = [] if scheduler is None else [PeriodicScheduler(scheduler, period)]
    taken = take_steps(model, loader, optimizer, loss_fn, schedulers, settings, Step)
    return (
        Step(
            number,
            epoch=-(-number // per_epoch),
            loss=loss,
            ends_epoch=number % per_epoch == 0 or number == total,
            means=metrics.means,
            sums=metrics.sums,
        )
        for number, loss, metrics in taken
    )
