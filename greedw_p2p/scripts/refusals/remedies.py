"""The remedy for an observed loop that cannot run as ranks. This module imports PyTorch."""

import gc
import math
import os
import sys
from collections.abc import Sequence
from typing import Any, Final

from greedw_p2p.compute.notebook_cells import cell_at
from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.programs.type_guards import attributes_of
from greedw_p2p.compute.pytorch.tensors import torch
from greedw_p2p.scripts.loaders.loader_layers import layers_of
from greedw_p2p.scripts.loaders.reading import check_loader
from greedw_p2p.scripts.recipes.optimization import is_plateau_scheduler
from greedw_p2p.scripts.recipes.step_values import METRICS_EXAMPLE
from greedw_p2p.scripts.refusals.loop_observer import LoopObserver, schedulers_of
from greedw_p2p.scripts.script_code.origins import live_objects, module_name, package_name
from greedw_p2p.scripts.script_code.own_code import is_own_module

_ENVIRONMENT_PACKAGES: Final = ("gym", "gymnasium", "torchrl", "stable_baselines3", "pettingzoo")
"""Packages of reinforcement learning."""

_LAMBDA: Final = "torch.optim.lr_scheduler.LambdaLR"


def loop_obstacle(loop: LoopObserver) -> str:
    """Return why ``greedw.train`` cannot replace a loop, as a predicate of the script; or ""."""
    if package := next((one for one in _ENVIRONMENT_PACKAGES if one in sys.modules), ""):
        return (
            f"uses {package}: reinforcement learning is not supported, because its samples depend "
            "on the model"
        )
    if loop.frames and not is_own_module(module_name(loop.frames[0])):
        return f"trains with {package_name(loop.frames[0])}, which greedw cannot distribute"
    gc.collect()  # a notebook may have replaced its optimizer
    optimizers = live_objects(torch.optim.Optimizer)
    # A wrapper shares the groups of its optimizer.
    count = len({id(getattr(one, "param_groups", None)) for one in optimizers})
    if count > 1:
        return f"has {count} optimizers: alternating updates, as in a GAN, are not supported"
    if isinstance(loop.optimizer, torch.optim.LBFGS):
        return "uses LBFGS, whose repeated evaluations of the loss greedw cannot distribute"
    return ""


def conversion_hint(loop: LoopObserver) -> str:
    """Return the call of ``greedw.train`` that replaces a loop, and the other necessary changes."""
    return _Conversion(loop).text()


def scheduler_note(optimizer: object, *, ends_epoch: bool, passed: Sequence[object] = ()) -> str:
    """Return the remedy for a learning rate that the body of ``greedw.train`` has set, or ""."""
    schedulers = schedulers_of(optimizer)
    if any(map(is_plateau_scheduler, schedulers)):  # it belongs there
        return ""
    interval = ', scheduler_interval="epoch"' if ends_epoch else ""
    if passed:
        remedy = (
            "leave all changes to the scheduler of greedw.train, which also calls its step(). "
            "torch.optim.lr_scheduler.ChainedScheduler combines several schedules"
        )
    else:
        change = "remove scheduler.step()" if schedulers else f"express the schedule as {_LAMBDA}"
        remedy = f"{change}, and pass scheduler=scheduler{interval} to greedw.train"
    return (
        "the loop's body changes the learning rate, which interrupts the training on the cluster. "
        f"To avoid that, {remedy}"
    )


class _Conversion:
    def __init__(self, loop: LoopObserver) -> None:
        self._loop = loop
        self._arguments = ["model", "loader", "optimizer", "loss_fn", "epochs=epochs"]
        self._changes: list[str] = []

    def text(self) -> str:
        self._add_loader()
        if self._loop.optimizer is None:
            self._changes.append(
                "Replace the update of the parameters with an optimizer, such as "
                "torch.optim.SGD(model.parameters(), lr)."
            )
        else:
            self._add_schedulers()
        self._add_gradient_options()
        if device := self._loop.autocast_device:
            self._changes.append(f'Use torch.autocast("{device}", torch.bfloat16) inside loss_fn.')
        call = (
            f"To use the other machines, replace its loops over epochs and batches{self._place()} "
            f"with `for step in greedw.train({', '.join(self._arguments)})`, where "
            f"loss_fn(model, batch) returns the loss. For a metric, end it with {METRICS_EXAMPLE}, "
            "and read step.means or step.sums."
        )
        return "\n".join([call, *self._changes])

    def _place(self) -> str:
        if not self._loop.frames:
            return ""
        frame = self._loop.frames[0]
        file = frame.f_code.co_filename
        place = cell_at(file, frame.f_lineno) or f"{os.path.basename(file)}, line {frame.f_lineno}"
        return f" ({place})"

    def _name(self, value: object, default: str) -> str:
        """Return the script's variable for an object, near the loop over epochs."""
        frames = (one for one in reversed(self._loop.frames) if is_own_module(module_name(one)))
        variables = (item for frame in frames for item in tuple(frame.f_locals.items()))
        return next((name for name, one in variables if one is value), default)

    def _add_loader(self) -> None:
        batches = [batch for step in self._loop.steps for batch in step.batches]
        loaders = live_objects(torch.utils.data.DataLoader)
        if not batches:
            if self._loop.steps or not loaders:
                self._changes.append("loader must be a DataLoader, for example of a TensorDataset.")
            return
        # An iterator has no reference to its loader, but shares the sampler with it.
        iterators = min(batches, key=len)
        parts = {id(part) for one in iterators for part in attributes_of(one).values()}
        used = [one for one in loaders if id(_sampler_of(one)) in parts]
        if len(used) > 1:
            self._changes.append("Use one DataLoader, whose data set returns a sample of each one.")
        elif used:
            self._arguments[1] = self._name(used[0], "loader")
            try:
                if not layers_of(used[0]):  # their check would run the script's code
                    check_loader(used[0])
            except ProgramError as error:
                self._changes.append(f"Change the loader, since {error}: {error.hint}.")

    def _add_schedulers(self) -> None:
        steps = self._loop.steps
        self._arguments[2] = self._name(self._loop.optimizer, "optimizer")
        if any(step.changes_rate and not step.schedulers for step in steps):
            self._arguments.append("scheduler=scheduler")
            self._changes.append(f"Express the learning rate of each step as {_LAMBDA}.")
            return
        schedulers = schedulers_of(self._loop.optimizer)
        regular = [one for one in schedulers if not is_plateau_scheduler(one)]
        per_step = [one for one in regular if all(id(one) in step.schedulers for step in steps)]
        if passed := per_step or regular:
            names = ", ".join(self._name(one, "scheduler") for one in passed)
            chain = f"torch.optim.lr_scheduler.ChainedScheduler([{names}])"
            self._arguments.append(f"scheduler={chain if len(passed) > 1 else names}")
            if not per_step:
                self._arguments.append('scheduler_interval="epoch"')
            self._changes.append(f"greedw.train steps {names}, so remove your own call.")
        self._changes += (
            f"Keep the step of {type(one).__name__} in the loop's body, under step.ends_epoch."
            for one in schedulers
            if one not in passed
        )

    def _add_gradient_options(self) -> None:
        loop = self._loop
        counts = (
            (len(step.batches) or step.backward_passes) // max(step.scaler_steps, 1)
            for step in loop.steps
        )
        if (batches := max(counts, default=1)) > 1:
            self._arguments.append(f"accumulate={batches}")
            self._changes.append(f"greedw.train divides the loss by {batches}; loss_fn must not.")
        if 0 < loop.clip_norm < math.inf:
            self._arguments.append(f"clip_norm={loop.clip_norm}")
        if loop.has_other_clipping:
            self._changes.append(
                "greedw.train clips only by the 2-norm, with clip_norm, which changes the result."
            )
        if any(step.scaler_steps for step in loop.steps):
            self._changes.append("Remove the GradScaler: bfloat16 and float32 need no scaling.")


def _sampler_of(loader: object) -> Any:  # noqa: ANN401
    attributes = attributes_of(loader)
    batch_sampler = attributes.get("batch_sampler")
    return attributes.get("sampler", loader) if batch_sampler is None else batch_sampler
