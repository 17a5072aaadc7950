"""Local SGD for a script's own loop, in which any rank may evaluate or save at any time.

A rank that needs averaged weights cannot interrupt the others. All ranks therefore *vote*, in a
sum of a few bytes, at the points that they have in common: each backward pass, each collective of
the script, and the exit. A rank that needs an average votes for it at once. That vote meets the
others' next one, all ranks average, and the others vote again. The regular averages are requested
in the same way, so a step that a gradient scaler skips on one rank does no harm.
"""

# ruff: noqa: ANN401

import atexit
import os
import sys
import threading
from collections.abc import Callable
from functools import wraps
from inspect import getattr_static, isfunction
from itertools import product
from typing import Any, Final
from weakref import WeakSet

from greedw_daemon.ranks.distributed.channel import SumChannel, Tensor, torch
from greedw_daemon.ranks.distributed.collectives import Collective
from greedw_daemon.ranks.fastest.compression import block_vector
from greedw_p2p.ranks.sums import SumKind

_VOTE_TIMEOUT_S: Final = 7 * 86_400.0
"""A finished rank waits for the others' last evaluation. The daemons detect dead ranks."""


class _EvaluationHook:
    """A forward pre-hook that notices a pass without gradients."""

    def __init__(self, on_evaluation: Callable[[], None]) -> None:
        self._on_evaluation = on_evaluation

    def __call__(self, *_: object) -> None:
        if not torch.compiler.is_compiling() and not torch.is_grad_enabled():
            self._on_evaluation()

    def __reduce__(self) -> tuple[Any, ...]:
        """Give a copied or saved model a hook that returns its arguments and needs no greedw."""
        return getattr, ({}, "get")


class _Weight:
    """A trained parameter. Between two steps, a script may swap in other values, such as an EMA.

    Those stay out of the average and are left alone. The average then follows after the next step.
    """

    def __init__(self, parameter: Tensor) -> None:
        self._parameter, self._trained = parameter, parameter.detach().clone()
        self._agreed = self._trained.to(torch.float32, copy=True)
        self._correction: Tensor | None = None

    def after_step(self) -> None:
        if self._correction is not None:
            self._parameter.data.add_(self._correction)
        self._correction = None
        self._trained.copy_(self._parameter.data)

    def write_delta(self, out: Tensor) -> None:
        if self._correction is None:
            out.copy_((self._trained - self._agreed).flatten())

    def apply(self, mean: Tensor) -> None:
        self._agreed.add_(mean.view(self._agreed.shape).to(self._agreed.device))
        if torch.equal(self._parameter.data.to(self._trained), self._trained):
            # Writing to ``data`` keeps the graph of a pending backward pass valid.
            self._parameter.data.copy_(self._trained.copy_(self._agreed))
            self._correction = None
        else:
            self._correction = self._agreed - self._trained


class WeightAverager:
    """Averages the trained weights of all models that take local steps."""

    def __init__(self, channel: SumChannel) -> None:
        self.period = 1
        self._channel, self._process = channel, os.getpid()
        self._weights: dict[Tensor, _Weight] = {}
        self._modules = WeakSet[Any]()
        self._steps = 0
        self._thread = threading.current_thread()

    def add(self, module: Any) -> None:
        """Include a model, at a time when its weights are equal on all ranks."""
        if not self._weights:
            self._install()
        for parameter in module.parameters():
            if parameter.requires_grad and parameter not in self._weights:
                self._weights[parameter] = _Weight(parameter)
        self._modules.update(
            one
            for one in module.modules()
            if any(map(self._weights.__contains__, one.parameters()))
        )
        module.register_forward_pre_hook(_EvaluationHook(self._require_average))
        kinds: set[type] = {one.__class__ for one in self._modules}
        for kind, name in product(kinds, ("merge", "generate")):
            if isfunction(getattr_static(kind, name, None)):
                self._average_before(kind, name, self._is_trained)

    def after_step(self) -> None:
        """Count an optimizer step, and average if that is due."""
        self._steps, self._thread = self._steps + bool(self._weights), threading.current_thread()
        for weight in self._weights.values():
            weight.after_step()
        if self._steps >= self.period:
            self._require_average()

    def meet(self) -> None:
        """Pass a point that all ranks have in common."""
        while self._weights and self._vote(wants_average=False):
            pass

    def _require_average(self) -> None:
        # A background thread or a forked process saves copies, and has no place among the votes.
        is_training = os.getpid() == self._process and threading.current_thread() is self._thread
        if self._steps and is_training:
            self._vote(wants_average=True)

    def _vote(self, *, wants_average: bool) -> bool:
        """Return whether the ranks have averaged."""
        votes = torch.tensor([float(wants_average)], dtype=torch.float32, device="cpu")
        collective = Collective(self._channel, "a step of local SGD", _VOTE_TIMEOUT_S)
        self._channel.submit(lambda: collective.all_reduce(votes, "sum"), [votes]).wait()
        if votes.item():
            self._steps = 0
            self._channel.submit(self._average, inputs=list(self._weights)).wait()
        return bool(votes.item())

    def _average(self) -> None:
        weights = self._weights
        vector, deltas = block_vector([one.numel() for one in weights], next(iter(weights)).device)
        for weight, delta in zip(weights.values(), deltas, strict=True):
            weight.write_delta(delta)
        label = f"an average of {len(vector):,} weights"
        Collective(self._channel, label).all_reduce(vector, "avg", SumKind.INT8)
        for weight, mean in zip(weights.values(), deltas, strict=True):
            weight.apply(mean)

    def _install(self) -> None:
        self._channel.before_script_collective.append(self.meet)
        atexit.register(self._meet_at_exit)
        for name in ("state_dict", "_load_from_state_dict", "__getstate__"):
            self._average_before(torch.nn.Module, name, self._is_trained)
        self._average_before(torch.nn.Module, "train", self._ends_training)
        self._average_before(torch, "save", lambda *_, **_options: True)

    def _is_trained(self, module: Any, /, *_: object, **_options: object) -> bool:
        return module in self._modules

    def _ends_training(self, module: Any, mode: object = True) -> bool:  # noqa: FBT002
        return not mode and self._is_trained(module)

    def _average_before(self, owner: object, name: str, applies: Callable[..., bool]) -> None:
        function = getattr(owner, name)

        @wraps(function)
        def call(*args: object, **kwargs: object) -> object:
            if not torch.compiler.is_compiling() and self._steps and applies(*args, **kwargs):
                self._require_average()
            return function(*args, **kwargs)

        setattr(owner, name, call)

    def _meet_at_exit(self) -> None:
        if os.getpid() == self._process and not hasattr(sys, "last_value"):
            self.meet()
