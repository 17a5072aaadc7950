"""The model backend for a PyTorch module, whose own tensors hold the job's state.

Rules:

1. Every micro-batch starts from the agreed buffers, so its effect does not depend on the machine.
2. Gradients are summed on the device over the micro-batches of a share. During the last one, each
   bucket is written as soon as it is final.
3. The program's own writes to tensors are summed as changes (``replicated_tensors.py``).
"""

import math
from collections.abc import Generator, Hashable, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Final

import numpy as np

from greedw_p2p.compute.models.layout import Shapes
from greedw_p2p.compute.program_errors import ProgramError, UnsupportedError, is_out_of_memory
from greedw_p2p.compute.programs.batches import to_device
from greedw_p2p.compute.programs.buffers import CHANGE_SUFFIX
from greedw_p2p.compute.programs.flat_layout import (
    WEIGHT_UNIT,
    ArrayLocation,
    FlatLayout,
    TrainedArray,
)
from greedw_p2p.compute.programs.host import ProgramHost
from greedw_p2p.compute.programs.model_backend import BatchScore, Observer
from greedw_p2p.compute.programs.model_file import ModelFile
from greedw_p2p.compute.programs.observations import (
    LossCall,
    Observation,
    TracedBatch,
    observed_stride,
    subsample,
)
from greedw_p2p.compute.programs.program import Batch, Program
from greedw_p2p.compute.pytorch.devices import (
    disable_cuda_graphs,
    is_lost,
    wait_for_failed_backward,
)
from greedw_p2p.compute.pytorch.export.saving import describe_model
from greedw_p2p.compute.pytorch.model.compiled import compiled_graphs, compiling_parts, uncompiled
from greedw_p2p.compute.pytorch.model.dry_run import ModelDryRun
from greedw_p2p.compute.pytorch.model.fixed_draws import DrawRecording, FixedDraws
from greedw_p2p.compute.pytorch.model.loss_terms import LossTerms
from greedw_p2p.compute.pytorch.model.perturbation import perturb
from greedw_p2p.compute.pytorch.model.replicated_slots import is_of_batch_norm, is_statistic
from greedw_p2p.compute.pytorch.state.embedding_rows import EmbeddingRows, embedding_weights
from greedw_p2p.compute.pytorch.state.gradient_sums import INITIAL_SCALE
from greedw_p2p.compute.pytorch.state.model_state import ModelState
from greedw_p2p.compute.pytorch.state.program_optimizer import OptimizerProbe, ProgramOptimizer
from greedw_p2p.compute.pytorch.state.python_variables import influential_variable
from greedw_p2p.compute.pytorch.state.share_sums import BucketSink, ShareSums
from greedw_p2p.compute.pytorch.tensors import Module, Tensor, TensorSlot, floats_of, torch
from greedw_p2p.compute.pytorch.variables import variables_of
from greedw_p2p.description.program_settings import LossKind, Precision
from greedw_p2p.kernels.arrays import Floats


@dataclass(frozen=True, slots=True)
class MicroBatchLoss:
    """A micro-batch's loss, still on the device. ``second`` is the other value of a pair."""

    value: Tensor
    second: float | None
    samples: int
    has_gradient: bool = False


class TorchBackend:
    """The PyTorch model backend.

    Implements :class:`greedw_p2p.compute.programs.model_backend.ModelBackend`.
    """

    def __init__(
        self,
        program: Program,
        module: Module,
        samples: list[object],
        seed: int,
        host: ProgramHost,
        *,
        precision: Precision,
        is_from_0_2: bool,
    ) -> None:
        """Validate the result of ``model()`` and perform a dry run on ``samples``.

        Raises:
            ProgramError: the model cannot be trained as it is.
            DataSetError: this machine does not have the configured device.
        """
        disable_cuda_graphs()
        dry_run = self._dry_run = ModelDryRun(
            program, module, samples, seed, host, precision, is_from_0_2
        )
        self.host: Final = host
        self._loss: Final = dry_run.loss
        self.trained: Final[Sequence[TrainedArray]] = dry_run.arrays
        self.frozen: Final = dry_run.frozen
        self.notes: Final = dry_run.notes
        self.declared_kind: Final = (
            LossKind.WEIGHTED if dry_run.loss.returns_pair else LossKind.MEAN
        )
        self.initialises: Final = dry_run.writes.initialises
        self.has_global_state: Final = dry_run.has_global_state
        is_repeatable = dry_run.writes.is_repeatable and not dry_run.writes.unreplicated
        self.allows_any_size: Final = is_repeatable and all(
            map(is_of_batch_norm, dry_run.writes.written)
        )
        self.has_loss_state: Final = not is_repeatable or bool(dry_run.writes.written)
        self.buffers: Final[Shapes] = tuple(
            (slot.name + CHANGE_SUFFIX * (slot in dry_run.trained), tuple(slot.storage.shape))
            for slot in dry_run.replicated
        )
        flat = FlatLayout.from_arrays(self.buffers, self.trained)
        self.state: Final = ModelState(dry_run, flat, program.directory)
        self.sums: Final = ShareSums(self.state, keeps_bfloat16=program.own_precision is not None)
        self._initial_scale: Final[float] = getattr(program, "initial_loss_scale", INITIAL_SCALE)
        self.sums.gradients.reset_scale(self._initial_scale)
        self.rounds_done = 0
        """The value of the batch counters in a job of version 0.2.0."""

        self._program = program
        self._optimizer_probe: OptimizerProbe | None = None
        self._accumulation_counts = [0] * len(self.trained)
        self._multi_part_gradients: set[int] = set()
        self._backward_target: tuple[float, BucketSink | None] | None = None
        """The gradients' scale factor and destination, set only during greedw's own backward pass.
        """

        self._observed_variant: tuple[bool, bool] | None = None
        """Whether ``observing`` has perturbed and negated the parameters, once it has set them."""

        self._scores_with_gradients = False
        self._written_by_scoring: set[TensorSlot] = set()
        self._hooks: Final = ExitStack()
        for number, slot in enumerate(dry_run.trained):
            hook = partial(self._on_grad_accumulated, number)
            self._hooks.enter_context(slot.tensor.register_post_accumulate_grad_hook(hook))
        if self._needs_training_pass():
            self._backward(self._forward(dry_run.batch, seed)[0], 1.0, None)
        self.state.guard.check()
        rows = EmbeddingRows(dry_run.model, dry_run.trained, self.sums.gradients, len(samples))
        self.untouched_bytes: Final = rows.untouched_bytes
        self.sums.clear()
        del dry_run.batch

    @property
    def replicated_tensors(self) -> list[Tensor]:
        """The tensors that the job's state sets besides the trained parameters."""
        return [slot.tensor for slot in self._dry_run.replicated]

    def remove_hooks(self) -> None:
        """Return the parameters to their program. No further gradient may be computed."""
        self._hooks.close()

    def _needs_training_pass(self) -> bool:
        """Return whether a pass as in the job can show more than the dry run has.

        It finds the gradients that come in several parts, the used rows of embeddings, and writes
        that begin with a later call. A script's own checks have already repeated its loss.
        """
        dry_run = self._dry_run
        if self._program.creates_models or self.has_loss_state or compiled_graphs():
            return True
        weights = embedding_weights(dry_run.model)
        return dry_run.has_gradient_parts or any(id(s.tensor) in weights for s in dry_run.trained)

    def set_loss_kind(self, kind: LossKind) -> None:
        """Set how the loss is scaled."""
        self._loss.kind = kind

    def reset(self) -> None:
        """Return to the state after the dry run, for another job."""
        self._loss.kind, self.rounds_done = LossKind.MEAN, 0
        self.sums.clear()
        self.sums.gradients.reset_scale(self._initial_scale)
        self.state.restore_initial()
        self._reset()

    def compiled_graphs(self) -> int:
        """Return the number of graphs so far. Each new shape of the inputs may add one."""
        return compiled_graphs()

    def is_device_lost(self) -> bool:
        """Return whether a fault has made the device unusable for this process."""
        return is_lost(self.state.device)

    @contextmanager
    def device_errors(self) -> Generator[None]:
        """Convert the device's errors, which may surface after the program's call has returned."""
        try:
            yield
        except RuntimeError as error:
            if not is_out_of_memory(error) and not self.is_device_lost():
                raise
            with self._program.wrap_errors("loss()"):
                raise

    # -- the program's optimizer -------------------------------------------------------------------

    def program_optimizer(self, steps: int, seed: int) -> ProgramOptimizer:
        """Return the program's ``optimizer()`` for a job of ``steps`` steps."""
        return ProgramOptimizer(
            self._program, self._dry_run.model, self.state, steps=steps, seed=seed
        )

    def optimizer_probe(self, optimizer: ProgramOptimizer) -> OptimizerProbe:
        """Return the result of the optimizer's probe, which runs once per model."""
        self._optimizer_probe = self._optimizer_probe or optimizer.run_probe()
        return self._optimizer_probe

    def inspect_optimizer(self, steps: int, seed: int) -> tuple[int, str]:
        """Try the program's ``optimizer()``; return its state's size and ``averaging_obstacle``."""
        probe = self.optimizer_probe(self.program_optimizer(steps, seed))
        return probe.state_bytes, probe.averaging_obstacle

    # -- training ----------------------------------------------------------------------------------

    def collate(self, samples: list[object]) -> Batch:
        """Collate samples as a DataLoader does by default."""
        return torch.utils.data.default_collate(samples)

    def dry_run(self, batch: Batch, seed: int) -> None:
        """Compute the loss of a batch as a dry run."""
        self._forward(to_device(batch, self._dry_run.device), seed)

    def gradient(
        self, batch: Batch, samples: int, seed: int, round_samples: int, sink: BucketSink | None
    ) -> MicroBatchLoss:
        """Add a micro-batch to ``sums``. The last one has a sink for the final buckets."""
        batch, sums = to_device(batch, self._dry_run.device), self.sums
        loss, second = self._forward(batch, seed)
        result = MicroBatchLoss(loss.detach(), second, samples, loss.requires_grad)
        weight = (second or 0.0) if self._loss.kind is LossKind.WEIGHTED else 0.0
        # The root of the all-reduce divides by the round's sample count.
        factors = {LossKind.MEAN: samples, LossKind.SUM: round_samples}
        # Gradient hooks must see the gradient of sum / weight, as in a plain loop.
        divisor = weight or 1.0
        factor = factors.get(self._loss.kind, WEIGHT_UNIT * divisor)
        loss = loss / divisor if weight else loss
        sums.gradients.add_all(factor)  # gradients from a backward pass inside the loss
        sums.add_forward(samples, weight)
        if not self._dry_run.writes.in_backward:
            sums.add_changes(samples, self._program.accumulated, sink)
        self._backward(loss, factor, sink)
        if self._dry_run.writes.in_backward:
            sums.add_changes(samples, self._program.accumulated, sink)
        return result

    def check_buffers(self, losses: Sequence[MicroBatchLoss], round_samples: int) -> None:
        """Raise ProgramError if these micro-batches' writes would not give a plain loop's buffers.

        The batches of a loss that is known to write are split only on request.
        """
        is_split = any(one.samples < round_samples for one in losses)
        self.state.buffers.check(allows_late_writes=not (is_split and self.allows_any_size))

    def has_overflowed(self, loss: float) -> bool:
        """Return whether the sums must be computed again, with the loss scale that is now set."""
        # A loss that is not finite has no finite gradient at any scale.
        return (
            self._loss.needs_scaling
            and math.isfinite(loss)
            and self.sums.gradients.has_overflowed()
        )

    def total_of(self, losses: Sequence[MicroBatchLoss]) -> BatchScore:
        """Return the sum of the losses, which takes one copy from the device."""
        scalars = [one.value.reshape(()) for one in losses]
        values: list[float] = torch.stack(scalars).tolist() if scalars else []
        kind, total, weight = self._loss.kind, 0.0, 0.0
        for value, one in zip(values, losses, strict=True):
            total += value * one.samples if kind is LossKind.MEAN else value
            weight += (one.second or 0.0) if kind is LossKind.WEIGHTED else 0.0
        return BatchScore(total, weight=weight)

    def _forward(self, batch: Batch, seed: int) -> tuple[Tensor, float | None]:
        self._reset()
        with compiling_parts():
            return self._loss.for_training(batch, seed)

    def _reset(self) -> None:
        """Reset the tensors that the program may write to the agreed values."""
        self.state.buffers.reset()
        for counter in self._dry_run.round_counters:
            counter.tensor.fill_(self.rounds_done)

    def _backward(self, loss: Tensor, factor: float, sink: BucketSink | None) -> None:
        if self._loss.needs_scaling:  # no bucket is final before the check for an overflow
            scale = self.sums.gradients.scale
            loss, factor, sink = loss.float() * scale, factor / scale, None
        self._backward_target, self._accumulation_counts = (factor, sink), [0] * len(self.trained)
        try:
            self._loss.backward(loss)
        except Exception:
            wait_for_failed_backward(self.state.device)
            raise
        finally:
            self._backward_target = None

    def _on_grad_accumulated(self, number: int, _parameter: Tensor) -> None:
        """Add a gradient to its sum, and mark the sum as final if it is.

        A gradient that is accumulated in several parts is final only after the backward pass.
        """
        if self._backward_target is None:
            return
        factor, sink = self._backward_target
        self.sums.gradients.add(number, factor)
        self._accumulation_counts[number] += 1
        if self._accumulation_counts[number] > 1 and number not in self._multi_part_gradients:
            self._multi_part_gradients.add(number)
            if sink is not None:
                raise ProgramError(
                    f"the gradient of {self.trained[number].name} came in parts for the first time",
                    hint="torch.utils.checkpoint does that unless it has use_reentrant=False",
                )
        if sink is not None and number not in self._multi_part_gradients:
            self.sums.mark_final(number, sink)

    # -- evaluation --------------------------------------------------------------------------------

    @contextmanager
    def scoring(self, *, is_dry_run: bool = False) -> Generator[None]:
        """Return a context for calls of ``score``, which discards the program's writes.

        Only the trained parameters that a dry-run evaluation (``is_dry_run``) has written are
        backed up. If the dry run itself writes any, the initial state is restored.

        Raises:
            UnsupportedError: the program has written another trained parameter.
        """
        backups = {slot: slot.storage.clone() for slot in self._written_by_scoring}
        try:
            yield
        except ProgramError:
            if not self.is_device_lost():
                self._discard_writes(backups, is_dry_run=is_dry_run)
            raise
        self._discard_writes(backups, is_dry_run=is_dry_run)

    def _discard_writes(self, backups: dict[TensorSlot, Tensor], *, is_dry_run: bool) -> None:
        written = set(self.state.guard.written()) & set(self.state.slots)
        if is_dry_run and written:
            self._written_by_scoring |= written
            self.state.restore_initial()
        elif unexpected := sorted(slot.name for slot in written - backups.keys()):
            raise UnsupportedError(
                f"the evaluation writes to {unexpected[0]}, although it did not on the first batch",
                hint="evaluate a copy of the parameter",
            )
        for slot, values in backups.items():
            slot.set(values)
        self.state.guard.accept()

    def score(self, batch: Batch, samples: int, seed: int) -> BatchScore:
        """Evaluate held-out samples."""
        batch = to_device(batch, self._dry_run.device)
        try:
            return self._score(batch, samples, seed)
        except ProgramError as error:
            if self._scores_with_gradients or "require grad" not in str(error):
                raise
            self._scores_with_gradients = True  # the loss differentiates the model itself
            return self._score(batch, samples, seed)

    def _score(self, batch: Batch, samples: int, seed: int) -> BatchScore:
        self._reset()
        with self._dry_run.modes.evaluating(), torch.set_grad_enabled(self._scores_with_gradients):
            loss, second = self._loss(batch, seed)
            total = self.total_of([MicroBatchLoss(loss.detach(), second, samples)])
            named = self._loss.metrics(batch, samples)
            return BatchScore(
                total.loss_sum, self._loss.correct(batch, samples), total.weight, named
            )

    # -- inspection and export ---------------------------------------------------------------------

    @contextmanager
    def observing(self) -> Generator[Observer]:
        """Yield a function that computes losses at a perturbed initial state, with fixed draws."""
        precision = self._loss.precision
        if all(
            slot.tensor.dtype not in {torch.float16, torch.bfloat16} for slot in self._dry_run.slots
        ):
            self._loss.precision = Precision.FLOAT32
        self.sums.gradients.reset_scale(INITIAL_SCALE)  # a checkpoint's scale may underflow here
        try:
            with uncompiled():
                yield partial(self._observe, DrawRecording())
        finally:
            self._loss.precision = precision
            self._observed_variant = None
            self.sums.gradients.reset_scale(self._initial_scale)
            self.sums.clear()
            self.state.restore_initial()

    def influential_variable(self, batch: Batch, samples: int) -> str:
        """Return a Python variable that the loss changes and depends on; empty if there is none."""
        if not (names := self._dry_run.writes.unreplicated):
            return ""
        variables = variables_of(self._program, self._dry_run.model)
        with self.observing() as observer:
            observe = partial(observer, batch, samples, LossCall(0))
            return influential_variable([one for one in variables if one.name in names], observe)

    def _set_observed_state(self, call: LossCall) -> None:
        """Set the parameters and the step counters for a call."""
        state = self.state
        is_perturbed = call.is_negated or not call.is_initial
        variant = is_perturbed, call.is_negated
        writes_parameters = not set(state.slots).isdisjoint(self._dry_run.replicated)
        if variant == self._observed_variant and not writes_parameters:
            self._reset()
        else:
            self._observed_variant = None  # the device may run out of memory here
            state.restore_initial()
            self._reset()
            if is_perturbed:
                perturb(state.slots, negates=call.is_negated)
            self._observed_variant = variant
        for slot in self._dry_run.writes.step_counters & set(self._dry_run.replicated):
            slot.set(slot.storage + call.step_offset)
        for slot, values in self._dry_run.writes.pre_saturation_values.items():
            slot.set(values)
        state.guard.accept()

    def _observe(
        self,
        recording: DrawRecording,
        batch: Batch,
        samples: int,
        call: LossCall,
    ) -> Observation:
        if call.part is None:
            recording.samples, recording.draws, recording.is_usable = samples, [], True
        draws, replicated = (
            FixedDraws(self._dry_run.model, recording, call.part, rerounds=call.rerounds),
            self._dry_run.replicated,
        )
        self.sums.clear()
        self._set_observed_state(call)
        before = [floats_of(slot.current) for slot in replicated]
        with draws.active():
            loss, second, terms = self._observed_loss(to_device(batch, self._dry_run.device), call)
            if not call.is_forward_only:
                self._backward(loss, 1.0, None)
        self.sums.gradients.add_all(1.0)
        self.state.guard.check()
        if self.has_overflowed(float(loss.detach())):
            return self._observe(recording, batch, samples, call)
        gradients: list[Floats] = []
        for number, array in enumerate(self.trained):
            total, factor = self.sums.gradients.pop(number)
            if total is None:
                values = subsample(np.zeros(array.shape, np.float32))
            else:
                values = floats_of(total.reshape(-1)[:: observed_stride(total.numel())])
            gradients.append(values * np.float32(factor))
        writes = {
            slot.name: (values, floats_of(slot.current))
            for slot, values in zip(replicated, before, strict=True)
            if slot.has_original_shape and not is_statistic(slot)
        }
        # GPUs may multiply float32 as TF32, which has a 10-bit mantissa.
        tolerance = 3e-2 if draws.has_half_precision else 1e-3 if loss.is_cpu else 1e-2
        return Observation(
            float(loss.detach()),
            np.concatenate(gradients),
            second,
            writes,
            tolerance,
            draws.has_batch_norm,
            self._loss.value_count > 1,
            self._loss.second_has_gradient,
            draws.has_half_precision,
            terms,
            draws.has_drawn,
        )

    def _observed_loss(
        self, batch: Batch, call: LossCall
    ) -> tuple[Tensor, float | None, tuple[Hashable, ...]]:
        """Return the loss, its second value, and its terms if the analysis needs them."""
        if call.term is None and not isinstance(batch, TracedBatch):
            return *self._loss.for_training(batch, call.seed), ()
        terms = LossTerms()
        with terms.recording():
            loss, second = self._loss.for_training(batch, call.seed)
        return loss, second, terms.select(loss, call.term)

    def model_file(self, locations: Sequence[ArrayLocation]) -> ModelFile:
        """Describe the model. ``locations`` are the locations of its arrays in the state."""
        dry_run = self._dry_run
        arrays = dict(zip((*dry_run.replicated, *dry_run.trained), locations, strict=True))
        return describe_model(
            dry_run.model, dry_run.slots, arrays, dry_run.round_counters, dry_run.writes.set_once
        )
