"""Detects separate copies, and state that cannot survive the loss of a rank.

The guard adds no collective to a step: that would break scripts in which one rank takes extra
optimizer steps. Ranks count as training together after any collective that could carry gradients
or weights. That is one in a backward pass, or one that is too large for a metric. Broadcasts count
only after the first step, because separate copies may start from the same weights. Without
``torch.optim``, a step is a parameter's change between two backward passes.

State counts as sharded after a reduce-scatter, a gather into a parameter of DDP, or a collective
inside an optimizer's step but outside its closure.
"""

# PyTorch's annotations are incomplete. Each run checks the private names.
# pyright: reportPrivateUsage=false, reportUnknownArgumentType=false
# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false
# ruff: noqa: ANN401, SLF001

import atexit
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import wraps
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakKeyDictionary, WeakSet

import torch
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel
from torch.optim.optimizer import (
    Optimizer,
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from greedw_cli.scripts.rank_process.distributed.channel import SumChannel
from greedw_p2p.cluster.ranks.sums import SCALED_LABEL
from greedw_p2p.compute import patches
from greedw_p2p.scripts.libraries.library_checks import LibraryCheck
from greedw_p2p.scripts.refusals.backward_passes import (
    INITIAL_UPDATES_MAX,
    UpdateCounter,
    watch_backward,
)
from greedw_p2p.scripts.refusals.loop_observer import OBSERVED_STEPS, LoopObserver

if TYPE_CHECKING:
    from greedw_cli.scripts.rank_process.launching.parent import LaunchingProcess

_WARM_UP_STEPS: Final = 20
"""An optimizer may take these steps without a process group, as in a search for the batch size."""

_LOCAL_STEPS_MAX: Final = 1000
"""A script's own local SGD may take these steps before its first average. DiLoCo takes 500."""

_METRIC_VALUES_MAX: Final = 1024

_EQUAL_GRADIENTS: Final = 0.004
"""The relative rounding error of bfloat16."""

_RANK_HINT: Final = "divide data and seeds by RANK, because a tensor's device index is always 0"
_SEPARATE_HINT: Final = "compute the loss through DistributedDataParallel, as examples/ddp.py does"


@dataclass(slots=True)
class _Progress:
    """An optimizer's steps. ``collectives`` is the count that is expected at the end of a step."""

    parameter_values_max: int
    steps: int = 0
    collectives: int = 0


class TrainingGuard:
    """Watches the optimizers and collectives of a process, and sets ``SumChannel.is_sharded``."""

    def __init__(
        self, channel: SumChannel, libraries: LibraryCheck, parent: "LaunchingProcess | None" = None
    ) -> None:
        """``parent`` is given if the command may start its own ranks."""
        self._has_group = self._has_compared = self._scales_loss = False
        self._parent = parent
        self._is_parent = False
        self._channel = channel
        self._optimizers = WeakKeyDictionary[Optimizer, _Progress]()
        self._models = WeakSet[DistributedDataParallel]()
        self._replicated_memory: set[int] = set()
        self._has_ddp = self._trains_outside_ddp = self._has_exchanged_in_backward = False
        self._collectives = self._exchanged_values_max = self._steps = 0
        self._required_values = _METRIC_VALUES_MAX
        self._updates = UpdateCounter()
        self._loop: LoopObserver | None = None
        if channel.settings.world_size > 1:
            self._unwatch_backward = watch_backward(self._before_backward)
            register_optimizer_step_pre_hook(self._before_step)
            register_optimizer_step_post_hook(self._after_step)
            self._watch_ddp(libraries)
            self._watch_samplers()
            self._watch_scalers()
            channel.on_lost = self._check_survival
            atexit.register(self._check_at_exit)

    def before_group(self) -> None:
        """Restart a script that has missed torchrun's variables, and would ask for a wrong size."""
        if self._parent is not None:
            self._parent.abandon_launch()

    def note_group(self) -> None:
        """Record that the script has created its process group, which ends a warm-up."""
        self._has_group = True
        self._end_observation()

    def label_prefix(self) -> str:
        """Return the start of the next collective's label. Ranks must agree on loss scaling.

        Only the first gradient has one, because ``join`` later sends zeros outside a backward pass.
        """
        is_first = not self._has_exchanged_in_backward and torch._C._current_graph_task_id() != -1
        return SCALED_LABEL if is_first and self._scales_loss else ""

    def observe(self, name: str, outputs: Sequence[Tensor], inputs: Sequence[Tensor]) -> None:
        """Record a collective of the script among all ranks."""
        self._collectives += 1
        self._has_exchanged_in_backward |= torch._C._current_graph_task_id() != -1
        if name != "broadcast" or (self._steps and inputs[0].is_floating_point()):
            values = sum(one.numel() for one in inputs)
            self._exchanged_values_max = max(self._exchanged_values_max, values)
        if name == "reduce_scatter" or (name == "all_gather" and self._has_parameter(outputs)):
            self._channel.is_sharded = True

    def gradient_check(self, tensor: Tensor, op: str) -> Callable[[], None]:
        """Return a check for after an all-reduce: equal first gradients reveal equal samples."""
        is_gradient = torch._C._current_graph_task_id() != -1 and not tensor.is_sparse
        if self._has_compared or not is_gradient or tensor.numel() <= _METRIC_VALUES_MAX:
            return lambda: None
        self._has_compared, stride = True, tensor.numel() // _METRIC_VALUES_MAX
        factor = self._channel.settings.world_size if op == "sum" else 1
        expected = tensor.flatten()[::stride].float() * factor

        def check() -> None:
            difference = tensor.flatten()[::stride].float() - expected
            if difference.norm() < _EQUAL_GRADIENTS * expected.norm():
                self._channel.notify(
                    "warning: all ranks have computed the same gradient, so they probably train on "
                    f"the same samples. {_RANK_HINT}"
                )

        return check

    def _watch_samplers(self) -> None:
        construct, settings = torch.utils.data.DistributedSampler.__init__, self._channel.settings

        @wraps(construct)
        def construct_checked(
            sampler: "torch.utils.data.DistributedSampler[Any]", *args: Any, **kwargs: Any
        ) -> None:
            construct(sampler, *args, **kwargs)
            if settings.rank and (sampler.num_replicas, sampler.rank) == (settings.world_size, 0):
                text = "its DistributedSampler has rank=0, so it would repeat the samples of rank 0"
                self._channel.refuse(text, _RANK_HINT)

        patches.replace(torch.utils.data.DistributedSampler, "__init__", construct_checked)

    def _watch_scalers(self) -> None:
        # Each enabled scaler calls this, whereas subclasses replace ``scale``.
        initialize = torch.amp.GradScaler._lazy_init_scale_growth_tracker

        @wraps(initialize)
        def initialize_watched(*args: Any) -> None:
            self._scales_loss = True
            initialize(*args)

        patches.replace(torch.amp.GradScaler, "_lazy_init_scale_growth_tracker", initialize_watched)

    def _watch_ddp(self, libraries: LibraryCheck) -> None:
        construct = DistributedDataParallel.__init__

        @wraps(construct)
        def construct_watched(model: DistributedDataParallel, *args: Any, **kwargs: Any) -> None:
            self._has_ddp = True
            construct(model, *args, **kwargs)
            libraries.check_objects(model)
            self._models.add(model)
            self._replicated_memory.update(map(_memory_of, model.parameters()))

        patches.replace(DistributedDataParallel, "__init__", construct_watched)

    def _replicated(self) -> Iterator[Tensor]:
        for model in self._models:
            for name, parameter in model.module.named_parameters():
                if name not in model.parameters_to_ignore:
                    yield parameter

    def _has_parameter(self, tensors: Sequence[Tensor]) -> bool:
        # The set is only a fast filter, because the addresses of freed models are reused.
        found = self._replicated_memory.intersection(map(_memory_of, tensors))
        return bool(found) and not found.isdisjoint(map(_memory_of, self._replicated()))

    def _before_step(
        self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
        if torch.compiler.is_compiling():
            return None
        progress = self._optimizers.get(optimizer) or self._register(optimizer)
        progress.collectives = self._collectives

        def excluded(closure: Callable[..., object]) -> Callable[..., object]:
            @wraps(closure)
            def run(*args: object, **kwargs: object) -> object:
                before = self._collectives
                loss = closure(*args, **kwargs)
                progress.collectives += self._collectives - before
                return loss

            return run

        if callable(kwargs.get("closure")):
            return args, kwargs | {"closure": excluded(kwargs["closure"])}
        if len(args) == 2 and callable(args[1]) and not isinstance(args[1], torch.nn.Module):
            return (args[0], excluded(args[1])), kwargs
        return None

    def _register(self, optimizer: Optimizer) -> _Progress:
        # Other tensors are no model: each rank may optimize its own inputs or latent vectors.
        trained = [
            one
            for group in optimizer.param_groups
            for one in group["params"]
            if isinstance(one, torch.nn.Parameter) and one.requires_grad
        ]
        if self._has_ddp and not set(map(id, trained)) <= set(map(id, self._replicated())):
            self._trains_outside_ddp = True
        self._optimizers[optimizer] = _Progress(max((one.numel() for one in trained), default=0))
        return self._optimizers[optimizer]

    def _after_step(self, optimizer: Optimizer, *_: object) -> None:
        if torch.compiler.is_compiling() or (progress := self._optimizers.get(optimizer)) is None:
            return
        if self._collectives > progress.collectives:
            self._channel.is_sharded = True
        if self._channel.lost:
            self._check_survival()
        if not progress.parameter_values_max:
            return
        progress.steps += 1
        self._updates.reset()
        self._check_step(optimizer, progress.steps, progress.parameter_values_max)

    def _before_backward(self, parameters: list[Tensor]) -> None:
        if self._trains_together():
            self._unwatch_backward()
        elif (updates := self._updates.count(parameters)) > INITIAL_UPDATES_MAX:
            self._check_step(None, updates, max(one.numel() for one in parameters))

    def _check_step(
        self, optimizer: Optimizer | None, steps: int, parameter_values_max: int
    ) -> None:
        self._steps = max(self._steps, steps)
        self._required_values = min(self._required_values, parameter_values_max)
        if self._trains_together():
            return
        if not self._has_group:
            self._check_warm_up(optimizer, steps)
        elif steps > _LOCAL_STEPS_MAX:
            self._channel.refuse(self._separate_copies(), _SEPARATE_HINT)
        elif steps == _WARM_UP_STEPS + 1:
            self._channel.notify(
                f"the ranks have exchanged no gradients or weights in {_WARM_UP_STEPS} optimizer "
                f"steps. The run fails unless they do so within {_LOCAL_STEPS_MAX:,} steps"
            )

    def _check_warm_up(self, optimizer: Optimizer | None, steps: int) -> None:
        if steps == 1 and self._parent is not None:
            self._parent.before_lone_step()
        if steps <= _WARM_UP_STEPS - OBSERVED_STEPS or self._is_parent:
            return
        if self._loop is not None and self._loop.optimizer is optimizer:
            self._loop.end_step()
        else:
            self._end_observation()
            self._loop = LoopObserver(optimizer)
        if steps > _WARM_UP_STEPS and self._parent and self._parent.accepts_lone_training():
            self._is_parent = True
            self._end_observation()
        elif steps > _WARM_UP_STEPS:
            self._loop.stop()
            self._channel.refuse(self._separate_copies(), _single_process_hint(self._loop))

    def _end_observation(self) -> None:
        if self._loop is not None:
            self._loop.stop()
        self._loop = None

    def _trains_together(self) -> bool:
        has_exchanged = self._exchanged_values_max >= self._required_values
        return has_exchanged or self._has_exchanged_in_backward or self._channel.is_sharded

    def _check_at_exit(self) -> None:
        """Check a short training. The daemon reports a run that has had no process group."""
        has_failed = hasattr(sys, "last_value")
        if self._has_group and self._steps > 1 and not has_failed and not self._trains_together():
            self._channel.end_run(self._separate_copies(), _SEPARATE_HINT)

    def _separate_copies(self) -> str:
        missing = "exchanging gradients or weights" if self._has_group else "a process group"
        return (
            f"each rank trains a separate copy of the model: the script has taken {self._steps:,} "
            f"optimizer steps without {missing}"
        )

    def _check_survival(self) -> None:
        """Fail like a dead rank, and not by a refusal, because a restart can repair this."""
        if self._channel.is_sharded:
            reason = "it held a shard of the model or of the optimizer state"
        elif not self._has_ddp:
            reason = "the script has no DistributedDataParallel model"
        elif self._trains_outside_ddp:
            reason = "the script trains parameters outside DistributedDataParallel"
        else:
            return
        rank = self._channel.lost[0]
        raise RuntimeError(
            f"the run cannot continue without rank {rank} on "
            f"{self._channel.settings.machines[rank]}: {reason}. Use --max-restarts with the "
            "script's checkpoints instead of --min-ranks"
        )


def _single_process_hint(loop: LoopObserver) -> str:
    """Return the remedy for a script without a process group, as the default mode would."""
    from greedw_p2p.scripts.refusals import remedies  # noqa: PLC0415 - slow

    if loop.uses_greedw:
        return "The script uses greedw.train, so omit --ranks."
    if obstacle := remedies.loop_obstacle(loop):
        return f"The script {obstacle}. Run it on one machine, without greedw."
    return f"Omit --ranks. {remedies.conversion_hint(loop)}"


def _memory_of(tensor: Tensor) -> int:
    """Return a number that is equal for tensors with the same storage."""
    is_plain = type(tensor) in {torch.Tensor, torch.nn.Parameter} and tensor.layout == torch.strided
    return (tensor.untyped_storage().data_ptr() if is_plain else 0) or id(tensor)
