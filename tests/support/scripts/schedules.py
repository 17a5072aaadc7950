"""Learning-rate schedules that keep their state in unusual places. It needs PyTorch."""

import contextlib
import enum
import functools
import itertools
import logging
import pprint
import random
import sys

import numpy as np
import torch
from torch.optim import lr_scheduler

Phase = enum.Enum("Phase", ["FLAT", "FALLING"])
calls = 0


class Delayed(lr_scheduler.LRScheduler):
    def __init__(self, optimizer):
        self.phase = Phase.FLAT
        self.stages = {"last": lr_scheduler.CosineAnnealingLR(optimizer, 20)}
        super().__init__(optimizer)

    def step(self):
        self.last_epoch += 1
        if self.phase is Phase.FALLING:
            self.stages["last"].step()
        elif self.last_epoch == 2:
            self.phase = Phase.FALLING


class Forgetful(Delayed):
    def state_dict(self):
        return {"last_epoch": self.last_epoch}


class Shaped(lr_scheduler.LRScheduler):
    def __init__(self, optimizer, shape):
        self.shape = shape
        super().__init__(optimizer)

    def get_lr(self):
        return [rate * self.shape(self.last_epoch) for rate in self.base_lrs]


class Switching(Shaped):
    def get_lr(self):
        if self.last_epoch == 3:
            self.shape = lambda _: 0.5
        return super().get_lr()


class GrowingDecay(lr_scheduler.LRScheduler):
    def get_lr(self):
        for group in self.optimizer.param_groups:
            group["weight_decay"] += 0.01
        return self.base_lrs


class Decay:
    def __init__(self):
        self.factor = torch.ones(())

    def __call__(self, _step):
        return float(self.factor.mul_(0.9))


class Counting(torch.nn.Module):
    total = 0

    def __init__(self):
        super().__init__()
        Counting.total = self.count = 0

    def by_attribute(self, _step):
        self.count += 1
        return 1 / self.count

    def by_class(self, _step):
        type(self).total += 1
        return 1 / self.total


def by_closure():
    factor = 1.0

    def shape(_step):
        nonlocal factor
        factor *= 0.9
        return factor

    return shape


def by_global(step):
    global calls  # noqa: PLW0603
    calls = calls + 1 if step else 1
    return 1 / calls


def logging_shape(step):
    logging.getLogger("rates").warning("step %d", step)
    print(step, file=sys.stderr)  # noqa: T201
    return 1.0


def reporting_shape(step):
    with contextlib.suppress(Exception):
        pprint.pprint(step)  # noqa: T203
    return 1.0


def from_function(create):
    return lambda optimizer: lr_scheduler.LambdaLR(optimizer, create())


def sequence(optimizer):
    parts = [lr_scheduler.MultiStepLR(optimizer, [1]), lr_scheduler.LambdaLR(optimizer, Decay())]
    return lr_scheduler.SequentialLR(optimizer, parts, [3])


REPEATABLE = {
    "nested": Delayed,
    "nested without a state_dict": Forgetful,
    "function": lambda optimizer: Shaped(optimizer, lambda step: 1 / (step + 1)),
    "callable": lambda optimizer: Shaped(optimizer, Decay()),
    "callable in LambdaLR": from_function(Decay),
    "sequence": sequence,
    "one cycle": lambda optimizer: lr_scheduler.OneCycleLR(optimizer, 1.0, 20),
    "cyclic": lambda optimizer: lr_scheduler.CyclicLR(optimizer, 0.1, 1.0, 3, mode="exp_range"),
    "optimizer in a closure": lambda one: Shaped(one, lambda _: one.param_groups[0]["lr"] / 2),
    "reporting": from_function(lambda: reporting_shape),
    "weight decay": GrowingDecay,
    "logging": from_function(lambda: logging_shape),
    "library": from_function(lambda: lambda step: np.interp(step, [0, 9], [1, 0]).item()),
    "printing": from_function(lambda: lambda step: print(step) or 1.0),  # noqa: T201
}
UNREPEATABLE = {
    "factor": from_function(by_closure),
    "calls": from_function(lambda: by_global),
    "count": from_function(lambda: Counting().by_attribute),
    "total": from_function(lambda: Counting().by_class),
    "args": from_function(lambda: functools.partial(lambda rest, _: rest.pop(), [*range(999)])),
    "reads": from_function(lambda: lambda _, steps=itertools.count(1): 1 / next(steps)),  # noqa: B008
    "writes": from_function(lambda: lambda _, own=np.random.default_rng(0): own.random()),  # noqa: B008
    "replaces shape": lambda optimizer: Switching(optimizer, lambda _: 1.0),
}
"""Schedules by a word of their obstacle or change."""

RANDOM = {
    "draws": from_function(lambda: lambda _: random.random()),  # noqa: S311
    "random": from_function(lambda: lambda _: np.random.rand()),  # noqa: NPY002
    "numbers": from_function(lambda: lambda _: float(torch.rand(()))),
}


def rates_of(recipe, guard=None):
    rates = []
    for step in range(1, 7):
        if guard is not None:
            guard.end_own_step(step)
        recipe.schedulers[0].scheduler.step()
        rates.append(recipe.optimizer.param_groups[0]["lr"])
    return rates
