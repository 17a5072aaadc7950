"""The values that Lightning's ``training_step`` logs, appends and returns."""

from collections.abc import Callable, Generator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import chain
from typing import Any

from greedw_p2p.adapters.recipe import (
    BatchPosition,
    Recipe,
)
from greedw_p2p.adapters.side_effects import assigned
from greedw_p2p.adapters.step_values import StepValues
from greedw_p2p.program_errors import ProgramError, format_names
from greedw_p2p.programs.batches import copy_batch
from greedw_p2p.programs.host import print_warning
from greedw_p2p.programs.program import Batch
from greedw_p2p.programs.type_guards import attributes_of, is_mapping
from greedw_p2p.pytorch.tensors import Module, Tensor, torch


class LightningValues(StepValues):
    """Repeats in the user's process what ``training_step`` records on the members."""

    def __init__(self, module: Module, own_step: Callable[[Batch, BatchPosition], object]) -> None:
        """``own_step`` calls the script's ``training_step`` at a position."""
        self._module, self._own_step = module, own_step
        self._repeats: list[Callable[[Tensor], object]] = []
        self._returns_mapping = False

    def replay(self, loss: Tensor, values: Mapping[str, float]) -> object:
        """Record one batch of a step that the job has computed, and return the step's output."""
        del values
        for repeat in self._repeats:
            repeat(loss.detach())
        return {"loss": loss} if self._returns_mapping else loss

    @contextmanager
    def recording(self) -> Generator[None]:
        """Discard what ``training_step`` records, because no end of an epoch would clear it."""
        lists = [(one, len(one)) for one in self._lists().values()]
        with ExitStack() as stack:
            stack.enter_context(assigned(self._module, log=_ignore, log_dict=_ignore))
            for metric in self._metrics().values():
                stack.enter_context(assigned(metric, forward=_zero, update=_ignore, compute=_zero))
            try:
                yield
            finally:
                for items, length in lists:
                    del items[length:]

    def _lists(self) -> dict[str, list[Any]]:
        return {name: one for name, one in attributes_of(self._module).items() if type(one) is list}

    def _metrics(self) -> dict[str, Module]:
        """Return the module's torchmetrics, except those that may be part of the loss."""
        named = self._module.named_modules()
        metrics = ((name, one) for name, one in named if hasattr(type(one), "is_differentiable"))  # pyright: ignore[reportUnknownArgumentType]
        return {name: one for name, one in metrics if not one.is_differentiable}

    def discover(self, recipe: Recipe, batch: Batch) -> None:
        """Call ``training_step`` until it has a loss, and find the places where it records that."""
        module, logged = self._module, list[tuple[str, object, tuple[Any, ...], dict[str, Any]]]()
        lengths = {name: len(items) for name, items in self._lists().items()}
        counts = {name: metric.update_count for name, metric in self._metrics().items()}

        def log(name: str, value: object, *args: object, **kwargs: object) -> None:
            logged.append((name, value, args, kwargs))

        batches = chain([(copy_batch(batch), BatchPosition(0, 0))], recipe.dry_run_batches())
        with recipe.dry_run(), assigned(module, log=log):
            output = None
            while output is None:
                logged.clear()
                tried, position = next(batches)
                output = self._own_step(tried, position)
            added = [
                (n, v) for n, items in self._lists().items() for v in items[lengths.get(n, 0) :]
            ]
            missing = [n for n, m in self._metrics().items() if m.update_count != counts.get(n)]
        loss = float(loss_in(output).detach())
        self._returns_mapping = is_mapping(output)

        def is_loss(value: Any) -> bool:  # noqa: ANN401
            if isinstance(value, torch.Tensor) and value.numel() == 1:
                value = float(value.detach())
            return isinstance(value, float) and value == loss

        for name, value, args, kwargs in logged:
            if is_loss(value):
                self._repeats.append(partial(_log_again, module, name, args, kwargs))
        for name, value in added:
            if is_loss(value):
                self._repeats.append(partial(_append_again, module, name, isinstance(value, float)))
        missing += (str(one[0]) for one in (*logged, *added) if not is_loss(one[1]))
        if missing:
            print_warning(
                "training_step runs on the members, and only its loss is available here. "
                f"{format_names(list(dict.fromkeys(missing)))} will not be recorded"
            )


def loss_in(output: Any) -> Tensor:  # noqa: ANN401
    """Return the loss in the output of ``training_step``; raises ProgramError."""
    loss = output.get("loss") if is_mapping(output) else output
    if not isinstance(loss, torch.Tensor):
        raise ProgramError(
            "training_step has returned no loss",
            hint='return a tensor, a dict with the key "loss", or None to skip the batch',
        )
    return loss


def _log_again(
    module: Module, name: str, args: tuple[Any, ...], kwargs: dict[str, Any], loss: Tensor
) -> None:
    module.log(name, loss, *args, **kwargs)


def _append_again(module: Module, name: str, is_float: bool, loss: Tensor) -> None:  # noqa: FBT001
    getattr(module, name).append(float(loss) if is_float else loss)


def _ignore(*_: object, **__: object) -> None:
    """Discard a value that would be logged."""


def _zero(*_: object, **__: object) -> Tensor:
    return torch.zeros(())
