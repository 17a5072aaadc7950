"""The optimizers, schedulers and weight averages that a program's ``optimizer()`` returns.

Each of these *parts* has ``step``, ``state_dict`` and ``load_state_dict``. They are stepped in the
given order, as in a plain loop, with these exceptions:

- ``ReduceLROnPlateau`` is stepped with each agreed held-out loss instead.
- ``AveragedModel`` has no ``step``, and is updated from the model.
- With local SGD, schedulers advance by the total number of steps of all machines, and Adam's
  learning rate may be scaled for the duration of its step.
"""

import warnings
from collections.abc import Generator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
import xxhash

from greedw_p2p.compute.program_errors import ProgramError, UnsupportedError
from greedw_p2p.compute.programs.program import Program
from greedw_p2p.compute.programs.seeding import seed_of
from greedw_p2p.compute.programs.type_guards import is_list_or_tuple, is_mapping
from greedw_p2p.compute.pytorch.state.model_state import ModelState
from greedw_p2p.compute.pytorch.state.paged_state import clear_moments, load_moments, page_moments
from greedw_p2p.compute.pytorch.state.state_tree import decode_tree, encode_tree
from greedw_p2p.compute.pytorch.tensor_io import Placement, array_of, pieces_of, read_tensor
from greedw_p2p.compute.pytorch.tensors import Module, Optimizer, Tensor, torch
from greedw_p2p.compute.snapshot import OnPiece, Snapshot, SnapshotContent
from greedw_p2p.errors import CheckpointError
from greedw_p2p.reduction.parts import HeldOutLoss

OPTIMIZER: Final = "optimizer"
"""The header entry with the parts' state as JSON, and the prefix of the names of its tensors."""

_MACHINE_OPTIONS: Final = frozenset({"fused", "foreach", "capturable"})
"""Options of an optimizer that belong to a machine, and are not taken from a snapshot."""

_SCHEDULED_OPTIONS: Final = frozenset({"lr", "momentum", "betas"})
"""Options of an optimizer that schedulers change."""

_ADAM_TYPES: Final = (
    torch.optim.Adam, torch.optim.AdamW, torch.optim.Adamax, torch.optim.NAdam, torch.optim.RAdam,
    torch.optim.SparseAdam,
)  # fmt: skip

_LOCAL_SGD_OPTIMIZERS: Final = frozenset({
    "Adadelta", "Adafactor", "Adam", "Adamax", "AdamW", "Muon", "NAdam", "RAdam", "RMSprop", "SGD",
    "SparseAdam",
})  # fmt: skip
"""The optimizers of PyTorch and transformers that may continue from averaged weights. Others, such
as schedule-free ones, may keep their own copy of the weights, and would undo the averaging."""

_SEED_STREAM: Final = -2
"""Separates the seeds of optimizer steps from those of rounds (from 0) and evaluations (-1)."""

_PROBE_STEPS: Final = 2
_PROBE_RATE_MIN: Final = 1e-3
_PROBE_PATTERN_ELEMENTS: Final = 65_521
"""Length of the pseudo-random pattern that fills the probe's tensors. It is a prime, so that the
rows of a matrix differ."""


@dataclass(frozen=True, slots=True)
class OptimizerProbe:
    """The parts' state after some steps: its size, its rounding and its placement."""

    state_bytes: int
    rounding_signature: int
    placements: Mapping[str, Placement]
    """The placement of each tensor on this machine, by its name in a snapshot."""

    averaging_obstacle: str


def averaging_obstacle(parts: Sequence[object]) -> str:
    """Return why these parts may fail with local SGD; empty if they are known to work."""
    for kind in (type(part) for part in parts if not _is_scheduler(part)):
        is_stock = kind.__module__.startswith(("torch.optim.", "transformers."))
        if not is_stock or kind.__name__ not in _LOCAL_SGD_OPTIMIZERS:
            return f"the optimizer {kind.__name__[:60]} is not known to work with averaged weights"
    return ""


class ProgramOptimizer:
    """The parts of one job, bound to its model."""

    def __init__(
        self, program: Program, model: Module, state: ModelState, *, steps: int, seed: int
    ) -> None:
        """Prepare for a job of ``steps`` optimizer steps. ``reset`` creates the parts."""
        self._program, self._model, self._state = program, model, state
        self._total_steps, self._seed = steps, seed
        self._parts: list[Any] = []
        self.steps = 0
        """The number of steps taken. With local SGD, the number of scheduler steps."""

        self.placements: Mapping[str, Placement] = {}
        """Where ``load`` puts each tensor (``OptimizerProbe.placements``)."""

        self._last_evaluation = 0
        self._pending_evaluation: HeldOutLoss | None = None
        state.add_masters(lambda tensor: tensor.dtype is torch.float64)

    def reset(self) -> None:
        """Call ``optimizer()`` on the model's current values.

        Raises:
            ProgramError: the function failed or returned something that cannot be used.
        """
        self.clear()
        self._parts, program = [], self._program
        assert program.optimizer is not None, "the program defines optimizer()"
        program.seed(self._seed)
        with program.wrap_errors("optimizer()"):
            found = program.optimizer(self._model, self._total_steps)
        self._parts = list(found) if is_list_or_tuple(found) else [found]
        self.steps = program.first_step
        self._last_evaluation, self._pending_evaluation = 0, None
        self._check_parts()
        for optimizer in self._optimizers:  # a script may have resumed from a checkpoint
            page_moments(optimizer)

    def clear(self) -> None:
        """Discard the optimizers' moments, but not the schedulers' positions."""
        for optimizer in self._optimizers:
            clear_moments(optimizer)

    def observe(self, evaluation: HeldOutLoss | None) -> None:
        """Record the newest held-out loss, which the next step passes to the schedulers."""
        self._pending_evaluation = evaluation

    def pass_evaluation(self) -> None:
        """Step the schedulers that depend on the held-out loss, once for each evaluation."""
        evaluation = self._pending_evaluation
        if evaluation is not None and evaluation.rounds_done > self._last_evaluation:
            self._last_evaluation = evaluation.rounds_done
            for part in filter(_depends_on_loss, self._parts):
                part.step(evaluation.loss)

    def advance_schedulers(self, job_step: int) -> None:
        """Step the schedulers until they have counted ``job_step`` steps; raises ProgramError."""
        schedulers = [p for p in self._parts if _is_scheduler(p) and not _depends_on_loss(p)]
        while self.steps < job_step:
            self.steps += 1
            # The optimizer may have taken no step yet, which PyTorch warns about.
            with warnings.catch_warnings(action="ignore"), self._program.wrap_errors("a scheduler"):
                for scheduler in schedulers:
                    scheduler.step()

    def step(
        self,
        gradients: list[Tensor | None],
        clip_norm: float,
        job_step: int | None = None,
        scale: float = 1.0,
    ) -> None:
        """Step all parts with the mean gradients, which they may overwrite. Empties the list.

        ``job_step`` is given with local SGD: the number of earlier steps of all machines.
        ``scale`` multiplies the learning rates of Adam and its variants in this step.

        Raises:
            UnsupportedError: a part failed, so the state is no longer valid.
        """
        self._set_gradients(gradients, clip_norm)
        self._program.seed(seed_of(self._seed, _SEED_STREAM, job_step or self.steps))
        try:
            with self._program.wrap_errors("a step of optimizer()"):
                self.pass_evaluation()
                self.advance_schedulers(job_step or 0)
                self._step_parts(with_schedulers=job_step is None, scale=scale)
        except ProgramError as error:
            raise UnsupportedError(str(error), hint=error.hint) from error
        finally:
            for parameter in self._parameters:
                parameter.grad = None
        self.steps += job_step is None
        self._state.capture()

    # -- snapshots ------------------------------------------------------------------------------

    def snapshot(self, *, with_moments: bool = True) -> SnapshotContent:
        """Describe the parts' state; raises ProgramError."""
        text, tensors = self._encode(with_moments=with_moments)
        return SnapshotContent([array_of(*pair) for pair in tensors.items()], {OPTIMIZER: text})

    def _encode(self, *, with_moments: bool = True) -> tuple[str, dict[str, Tensor]]:
        with self._program.wrap_errors("state_dict() of optimizer()"):
            states = [part.state_dict() for part in self._parts]
        for part, state in zip(self._parts, states, strict=True):
            if not with_moments and isinstance(part, torch.optim.Optimizer):
                state["state"] = {}
        counters = {
            "steps": self.steps,
            "total_steps": self._total_steps,
            "last_evaluation": self._last_evaluation,
        }
        return encode_tree(counters | dict(enumerate(states)), OPTIMIZER)

    def load(self, snapshot: Snapshot, on_piece: OnPiece) -> None:
        """Replace the parts' state with a snapshot's; raises CheckpointError or ProgramError.

        If the snapshot is from a job of another length, new schedulers are advanced to its step,
        because the stored ones may contain the old length. That is not possible with a
        ``ReduceLROnPlateau``, whose past reductions are recorded only in the stored learning rates.
        """
        if OPTIMIZER not in snapshot.metadata:
            raise CheckpointError("the state file lacks the state of optimizer()")
        self.clear()  # two sets of moments may not fit on the device

        def read(name: str) -> Tensor:
            # Optimizers usually keep scalars, such as their step counters, on the host.
            default = Placement(self._state.device if snapshot.arrays[name].shape else "cpu")
            placement = self.placements.get(name, default)
            return placement.arrange(read_tensor(snapshot, name, on_piece, placement.device))

        states = decode_tree(snapshot.metadata[OPTIMIZER], read)
        steps, is_resized = states.pop("steps"), states.pop("total_steps") != self._total_steps
        if is_resized or not self._parts:
            self.reset()
        self._last_evaluation, self._pending_evaluation = states.pop("last_evaluation"), None
        if len(states) != len(self._parts):
            raise CheckpointError(
                f"optimizer() returns {len(self._parts)} objects on this machine, but the job's "
                f"state has {len(states)}"
            )
        schedulers = list(filter(_is_scheduler, self._parts))
        replayed = schedulers if is_resized and not any(map(_depends_on_loss, schedulers)) else []
        with self._program.wrap_errors("load_state_dict() of optimizer()"):
            for part, state in zip(self._parts, states.values(), strict=True):
                if isinstance(part, torch.optim.Optimizer):
                    is_replayed = any(scheduler.optimizer is part for scheduler in replayed)
                    load_optimizer(part, state, keeps_rates=is_replayed)
                    page_moments(part)
                elif part not in replayed:
                    part.load_state_dict(state)
            if replayed:
                self.advance_schedulers(steps)
        self.steps = steps

    # -- the probe ------------------------------------------------------------------------------

    def run_probe(self) -> OptimizerProbe:
        """Take steps on values that are the same on all machines, and restore the initial model.

        Raises:
            ProgramError: a part failed, writes to a frozen tensor, or has a state that cannot be
                stored.
        """
        state, rng = self._state, np.random.default_rng(0)
        integers = rng.integers(-(2**23), 2**23, _PROBE_PATTERN_ELEMENTS)
        pattern = torch.from_numpy((integers * 2.0**-26).astype(np.float32))

        def filled(first: int, count: int) -> Tensor:
            first %= len(pattern)
            return pattern.repeat(-(-(first + count) // len(pattern)))[first : first + count]

        state.assign(lambda first, target: target.copy_(filled(first, len(target))))
        self.reset()
        for group in (group for optimizer in self._optimizers for group in optimizer.param_groups):
            if isinstance(group.get("lr"), int | float):  # a warm-up may start at 0
                group["lr"] = max(group["lr"], _PROBE_RATE_MIN)
        for number in range(1, _PROBE_STEPS + 1):
            pairs = zip(state.locations, self._parameters, strict=True)
            self._probe_step([filled(at.start + number, one.numel()).to(one) for at, one in pairs])
        # Half-precision parameters may hide a difference that the moments show.
        signature = xxhash.xxh3_64(state.fingerprint())
        for optimizer in self._optimizers:
            for tensor in encode_tree(optimizer.state_dict(), OPTIMIZER)[1].values():
                signature.update(next(pieces_of(tensor), b""))
        placements = {name: Placement.of(tensor) for name, tensor in self._encode()[1].items()}
        rounding_signature, obstacle = (
            signature.intdigest() >> 2 | 1,
            averaging_obstacle(self._parts),
        )
        probe = OptimizerProbe(self.snapshot().nbytes, rounding_signature, placements, obstacle)
        self.clear()
        self._parts = []
        state.restore_initial()
        return probe

    def _probe_step(self, gradients: list[Tensor | None]) -> None:
        state, program = self._state, self._program
        state.publish()
        # The job may clip, and the rounding of the norm depends on the machine too.
        self._set_gradients(gradients, clip_norm=1.0)
        program.seed(0)
        hint = "step() is called without arguments, once per round"
        with program.wrap_errors("a step of optimizer()", hint):
            self._step_parts(with_schedulers=False)
        for parameter in self._parameters:
            parameter.grad = None
        for slot in (*state.guard.written(), *state.buffers.written()):
            if slot not in state.slots:
                raise ProgramError(
                    f"a step of optimizer() in {program.name} writes to {slot.name}, which is not "
                    "a trained parameter",
                    hint="keep an average of the weights outside the model, or update it in loss()",
                )
        state.capture()

    # -- the parts ------------------------------------------------------------------------------

    @property
    def _parameters(self) -> list[Tensor]:
        return [slot.tensor for slot in self._state.slots]

    @property
    def _optimizers(self) -> list[Any]:
        return [part for part in self._parts if isinstance(part, torch.optim.Optimizer)]

    def _set_gradients(self, gradients: list[Tensor | None], clip_norm: float) -> None:
        self._state.update_model()
        self._state.buffers.reset()
        for parameter in reversed(self._parameters):
            gradient = gradients.pop()
            if gradient is not None:
                if gradient.shape != parameter.shape:
                    gradient = gradient.reshape_as(parameter)
                if (gradient.dtype, gradient.stride()) != (parameter.dtype, parameter.stride()):
                    gradient = torch.empty_like(parameter).copy_(gradient)
            parameter.grad = gradient
        if clip_norm:  # in the model's order, which determines the rounding of the norm
            torch.nn.utils.clip_grad_norm_(self._parameters[::-1], clip_norm)
        for optimizer in self._optimizers:
            if isinstance(optimizer, torch.optim.SparseAdam):
                for parameter in _parameters_of(optimizer):
                    if parameter.grad is not None:
                        parameter.grad = parameter.grad.to_sparse(1)

    def _step_parts(self, *, with_schedulers: bool, scale: float = 1.0) -> None:
        for part in self._parts:
            if isinstance(part, torch.optim.swa_utils.AveragedModel):
                part.update_parameters(self._model)
            elif scale != 1 and isinstance(part, _ADAM_TYPES):
                with _scaled_rates(part, scale):
                    part.step()
            elif not _depends_on_loss(part) and (with_schedulers or not _is_scheduler(part)):
                part.step()

    def _check_parts(self) -> None:
        source = f"optimizer() in {self._program.name}"
        for part in self._parts or [None]:
            is_average = isinstance(part, torch.optim.swa_utils.AveragedModel)
            needed = ("state_dict", "load_state_dict", *["step"] * (not is_average))
            if not all(callable(getattr(part, name, None)) for name in needed):
                raise ProgramError(
                    f"{source} returned {type(part).__name__}",
                    hint="return optimizers, schedulers or other objects that have step(), "
                    "state_dict() and load_state_dict()",
                )
            if _depends_on_loss(part) and (part.mode != "min" or not len(self._program.held_out)):
                raise ProgramError(
                    f"{source} returned a ReduceLROnPlateau, which gets the held-out loss",
                    hint='use mode="min", and hold samples out in data()',
                )
            owner = getattr(part, "optimizer", None) if _is_scheduler(part) else None
            if owner is not None and not any(owner is other for other in self._parts):
                raise ProgramError(
                    f"{source} returned a scheduler without its optimizer",
                    hint="return both: optimizer, scheduler",
                )
        trained = set(map(id, self._parameters))
        for parameter in (p for optimizer in self._optimizers for p in _parameters_of(optimizer)):
            if parameter.requires_grad and id(parameter) not in trained:
                raise ProgramError(
                    f"{source} optimizes a parameter of shape {tuple(parameter.shape)} that is not "
                    "in the model",
                    hint="use the parameters of its argument, and add any others to the model",
                )


@contextmanager
def _scaled_rates(optimizer: Optimizer, scale: float) -> Generator[None]:
    """Multiply Adam's learning rates, without changing the decoupled weight decay per step."""
    originals: list[tuple[dict[str, Any], dict[str, Any]]] = []
    for group in optimizer.param_groups:
        scaled = {"lr": group["lr"] * scale}
        if isinstance(optimizer, torch.optim.AdamW) or group.get("decoupled_weight_decay"):
            scaled["weight_decay"] = group["weight_decay"] / scale
        originals.append((group, {name: group[name] for name in scaled}))
        group.update(scaled)
    try:
        yield
    finally:
        for group, values in originals:
            group.update(values)


def _is_scheduler(part: object) -> bool:
    return isinstance(part, torch.optim.lr_scheduler.LRScheduler)


def _depends_on_loss(part: object) -> bool:
    return isinstance(part, torch.optim.lr_scheduler.ReduceLROnPlateau)


def _parameters_of(optimizer: Optimizer) -> Sequence[Tensor]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def load_optimizer(optimizer: Optimizer, state: dict[str, Any], *, keeps_rates: bool) -> None:
    """Load a state, keeping this machine's options, callables and optionally learning rates."""
    groups: list[dict[str, Any]] = []
    for own, stored in zip(optimizer.param_groups, state["param_groups"], strict=True):
        kept = own.keys() & (_MACHINE_OPTIONS | (_SCHEDULED_OPTIONS if keeps_rates else set()))
        groups.append(own | stored | {name: own[name] for name in kept})
    numbers = [number for group in groups for number in group["params"]]
    load_moments(optimizer, state | {"param_groups": groups})
    for number, parameter in zip(numbers, _parameters_of(optimizer), strict=True):
        if number in state["state"]:
            _undo_casts(optimizer.state[parameter], state["state"][number])


def _undo_casts(loaded: object, stored: object) -> object:
    """Return a loaded value with the stored tensors; dicts are changed in place.

    ``load_state_dict`` casts each tensor to its parameter's dtype, which would round the float32
    state of a bfloat16 model.
    """
    if is_mapping(loaded) and is_mapping(stored):
        target: Any = loaded
        for key in loaded.keys() & stored.keys():
            target[key] = _undo_casts(loaded[key], stored[key])
        return loaded
    return stored if type(loaded) is type(stored) else loaded
