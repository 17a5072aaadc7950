"""The two kinds of optimizer of a PyTorch replica: greedw's own rules, and the program's."""

from dataclasses import dataclass
from functools import partial
from typing import Final, Protocol

import msgspec
import numpy as np
import xxhash

from greedw_p2p.compute.optim.optimizer import Step
from greedw_p2p.compute.programs.flat_layout import GroupSettings
from greedw_p2p.compute.programs.rounds.program_update import group_rate, group_settings
from greedw_p2p.compute.pytorch.state.model_state import ModelState
from greedw_p2p.compute.pytorch.state.program_optimizer import ProgramOptimizer
from greedw_p2p.compute.pytorch.tensor_io import array_of, read_tensor
from greedw_p2p.compute.pytorch.tensors import Tensor, torch
from greedw_p2p.compute.pytorch.torch_backend import TorchBackend
from greedw_p2p.compute.pytorch.training.tensor_updates import TensorUpdate, clip_factor
from greedw_p2p.compute.snapshot import OnPiece, Snapshot, SnapshotContent
from greedw_p2p.description.optimizer_settings import ADAPTIVE
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.reduction.parts import HeldOutLoss

_PROBE_ELEMENTS: Final = 2**16
_PROBE_STEPS: Final = 3


@dataclass(frozen=True, slots=True)
class StepPosition:
    """The position of an optimizer step within its job.

    ``number`` counts the earlier steps, and ``rate`` is the learning rate of the job's options.
    For a program's own optimizer, ``rate`` is the step scale of local SGD, or 1. ``job_step`` is
    set for a local SGD step, and counts the earlier steps of all machines.
    """

    number: int
    rate: float
    job_step: int | None = None


class ReplicaOptimizer(Protocol):
    """An update rule and its state, bound to a model."""

    @property
    def modifies_gradients(self) -> bool:
        """Whether ``step`` may write to the gradients that it is given."""
        ...

    @property
    def identity(self) -> bytes:
        """Bytes that distinguish this state from other ones with equal parameters."""
        ...

    def rounding_signature(self) -> int:
        """Probe the optimizer, and return the signature of the rounding. May reset the model."""
        ...

    def reset(self) -> None:
        """Set the initial state, for the model's current values."""
        ...

    def clear(self) -> None:
        """Discard the moments."""
        ...

    def observe(self, evaluation: HeldOutLoss | None) -> None:
        """Record the newest held-out loss."""
        ...

    def step(self, gradients: list[Tensor | None], position: StepPosition) -> None:
        """Update the model with one float32 mean gradient per parameter; None if it is unused."""
        ...

    def snapshot(self, *, with_moments: bool = True) -> SnapshotContent:
        """Describe the state."""
        ...

    def load(self, snapshot: Snapshot, on_piece: OnPiece) -> None:
        """Replace the state with a snapshot's. Absent moments start from zero."""
        ...


def optimizer_of(spec: JobSpec, backend: TorchBackend, steps: int) -> ReplicaOptimizer:
    """Return the optimizer of a job of ``steps`` steps in total."""
    if spec.has_optimizer:
        return OwnOptimizer(spec, backend, steps)
    has_findings = spec.program is not None and spec.program.findings is not None
    return BuiltInOptimizer(spec, backend.state, counts_steps=has_findings)


class OwnOptimizer:
    """The objects that the program's ``optimizer()`` returns."""

    modifies_gradients = True

    def __init__(self, spec: JobSpec, backend: TorchBackend, steps: int) -> None:
        self._backend, self._clip_norm = backend, spec.clip_norm
        self._parts: Final[ProgramOptimizer] = backend.program_optimizer(steps, spec.seed)
        program = None if spec.program is None else spec.program.digest
        self.job_identity: Final = msgspec.msgpack.encode((program, spec.seed, spec.batch, steps))
        """The program digest and the job options that ``optimizer()`` may depend on."""

        self.reset, self.clear = self._parts.reset, self._parts.clear
        self.observe, self.snapshot = self._parts.observe, self._parts.snapshot
        self.load, self.pass_evaluation = self._parts.load, self._parts.pass_evaluation
        self.advance_schedulers = self._parts.advance_schedulers

    @property
    def identity(self) -> bytes:
        """The job and its step count, as a step at learning rate 0 leaves the parameters equal."""
        return self.job_identity + self._parts.steps.to_bytes(8)

    def rounding_signature(self) -> int:
        """Probe the optimizer, and return the signature of the rounding."""
        probe = self._backend.optimizer_probe(self._parts)
        self._parts.placements = probe.placements
        return probe.rounding_signature

    def step(self, gradients: list[Tensor | None], position: StepPosition) -> None:
        """Step the program's optimizers, schedulers and weight averages."""
        self._parts.step(gradients, self._clip_norm, position.job_step, position.rate)


class BuiltInOptimizer:
    """The update rule that the job's options select. Its moments have the layout of the model.

    With ``counts_steps``, Adam's bias correction uses each array's own step count, as in PyTorch.
    Jobs of version 0.2.0 use the round number.
    """

    modifies_gradients = False

    def __init__(self, spec: JobSpec, state: ModelState, *, counts_steps: bool) -> None:
        self._spec, self._state = spec, state
        self._counts_steps = counts_steps and spec.rule.optimizer.kind in ADAPTIVE
        self._moments: list[Tensor] = []
        """One vector per ``OptimizerSettings.slots``; empty before the first step."""

        self._step_counts = [0] * len(state.slots)
        state.add_masters(lambda t: t.dtype is not torch.float32 or not t.is_contiguous())

    @property
    def identity(self) -> bytes:
        """The kind of the optimizer and its step counts."""
        return msgspec.msgpack.encode((self._spec.rule.optimizer.kind, self._step_counts))

    def rounding_signature(self) -> int:
        """Return 0 if this device rounds as the kernels do, and otherwise a hash of its result."""
        expected = self._probe_result("cpu")  # this also compiles the kernels
        found = expected if self._state.device.type == "cpu" else self._probe_result(None)
        return 0 if found == expected else xxhash.xxh3_64_intdigest(found) >> 2 | 1

    def reset(self) -> None:
        """Set the initial state."""
        self.clear()

    def clear(self) -> None:
        """Discard the moments and their step counts."""
        self._moments, self._step_counts = [], [0] * len(self._step_counts)

    def observe(self, evaluation: HeldOutLoss | None) -> None:
        """Do nothing: greedw's own schedules do not depend on the held-out loss."""

    def step(self, gradients: list[Tensor | None], position: StepPosition) -> None:
        """Update the parameters that have a gradient. The others do not decay either."""
        spec, state = self._spec, self._state
        flat = [None if gradient is None else gradient.reshape(-1) for gradient in gradients]
        scale = clip_factor(flat, spec.clip_norm)
        self._moments = self._moments or [self._zeros() for _ in spec.state_slots]
        updates: dict[tuple[GroupSettings, int], TensorUpdate] = {}
        for number, (location, gradient) in enumerate(zip(state.locations, flat, strict=True)):
            if gradient is None or location.settings is None:
                continue
            earlier = self._step_counts[number] if self._counts_steps else position.number
            if (key := (location.settings, earlier)) not in updates:
                step = Step(earlier + 1, group_rate(spec, location.settings, position.rate))
                settings = group_settings(spec, location.settings)
                updates[key] = TensorUpdate(settings, spec.rule.momentum, step, scale)
            moments = [vector[location.start : location.stop] for vector in self._moments]
            updates[key].apply(state.values(number), gradient, moments)
            self._step_counts[number] += self._counts_steps
        state.publish()

    def snapshot(self, *, with_moments: bool = True) -> SnapshotContent:
        """Describe the moments. Each array's step count is stored after its first moment."""
        if not self._moments or not with_moments:
            return SnapshotContent(())
        if self._counts_steps:
            counts = torch.tensor(self._step_counts, dtype=torch.float32)
            self._moments[0][self._count_indices()] = counts.to(self._state.device)
        pairs = zip(self._spec.state_slots, self._moments, strict=True)
        return SnapshotContent([array_of(name, vector) for name, vector in pairs])

    def load(self, snapshot: Snapshot, on_piece: OnPiece) -> None:
        """Replace the moments with a snapshot's; raises CheckpointError."""
        self.clear()
        names = self._spec.state_slots
        if not any(name in snapshot.arrays for name in names):
            return
        for name in names:
            snapshot.require_array(name, "F32", (self._state.flat.elements,))
        self._moments = [read_tensor(snapshot, n, on_piece, self._state.device) for n in names]
        if self._counts_steps:
            self._step_counts = list(map(int, self._moments[0][self._count_indices()].tolist()))

    def _zeros(self) -> Tensor:
        elements = self._state.flat.elements
        return torch.zeros(elements, dtype=torch.float32, device=self._state.device)

    def _count_indices(self) -> Tensor:
        return torch.tensor([p.stop for p in self._state.locations], device=self._state.device)

    def _probe_result(self, device: str | None) -> bytes:
        """Return the parameters after some steps on fixed values, on the CPU or the device."""
        spec, rng = self._spec, np.random.default_rng(0)
        place = partial(torch.tensor, dtype=torch.float32, device=device or self._state.device)

        def draw() -> Tensor:
            return place(rng.integers(-(2**23), 2**23, _PROBE_ELEMENTS) * 2.0**-23)

        parameters = draw()
        moments = [torch.zeros_like(parameters) for _ in spec.state_slots]
        for number in range(1, _PROBE_STEPS + 1):
            gradient = draw()
            scale = clip_factor([gradient], 1.0 if spec.clip_norm else 0.0)
            update = TensorUpdate(spec.rule.optimizer, spec.rule.momentum, Step(number, 0.1), scale)
            update.apply(parameters, gradient, moments)
        return bytes(parameters.cpu().numpy())
