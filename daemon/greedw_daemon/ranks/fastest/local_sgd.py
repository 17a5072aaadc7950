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


class LocalSgd:
    """Averages the trained weights of all models that take local steps."""

    def __init__(self, channel: SumChannel) -> None:
        self.period = 1
        self._channel, self._process = channel, os.getpid()
        self._weights: dict[Tensor, Tensor] = {}
        """Each trained parameter, with its value after the last average."""

        self._modules = WeakSet[Any]()
        self._steps = 0
        self._thread = threading.current_thread()

    def add(self, module: Any) -> None:
        """Include a model, at a time when its weights are equal on all ranks."""
        if not self._weights:
            self._install()
        for parameter in module.parameters():
            if parameter.requires_grad and parameter not in self._weights:
                self._weights[parameter] = parameter.detach().to(torch.float32, copy=True)
        self._modules.update(
            one
            for one in module.modules()
            if any(map(self._weights.__contains__, one.parameters()))
        )
        module.register_forward_pre_hook(_EvaluationHook(self._require_average))

    def after_step(self) -> None:
        """Count an optimizer step, and average if that is due."""
        self._steps, self._thread = self._steps + bool(self._weights), threading.current_thread()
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
        for (parameter, agreed), delta in zip(weights.items(), deltas, strict=True):
            delta.view(agreed.shape).copy_(parameter.to(agreed.device) - agreed)
        label = f"an average of {len(vector):,} weights"
        Collective(self._channel, label).all_reduce(vector, "avg", SumKind.INT8)
        for (parameter, agreed), delta in zip(weights.items(), deltas, strict=True):
            # Writing to ``data`` keeps the graph of a pending backward pass valid.
            parameter.data.copy_(agreed.add_(delta.view(agreed.shape).to(agreed.device)))

    def _install(self) -> None:
        self._channel.before_script_collective.append(self.meet)
        atexit.register(self._meet_at_exit)

        def is_trained(module: Any, *_: object, **_options: object) -> bool:
            return module in self._modules

        def ends_training(module: Any, mode: bool = True) -> bool:  # noqa: FBT001, FBT002
            return not mode and is_trained(module)

        module = torch.nn.Module
        for owner, name, applies in (
            (module, "state_dict", is_trained),
            (module, "_load_from_state_dict", is_trained),
            (module, "__getstate__", is_trained),
            (module, "train", ends_training),
            (torch, "save", lambda *_, **_options: True),
        ):
            setattr(owner, name, self._averaging_before(getattr(owner, name), applies))

    def _averaging_before(
        self, function: Callable[..., object], applies: Callable[..., bool]
    ) -> Callable[..., object]:
        @wraps(function)
        def call(*args: object, **kwargs: object) -> object:
            if not torch.compiler.is_compiling() and self._steps and applies(*args, **kwargs):
                self._require_average()
            return function(*args, **kwargs)

        return call

    def _meet_at_exit(self) -> None:
        if os.getpid() == self._process and not hasattr(sys, "last_value"):
            self.meet()
