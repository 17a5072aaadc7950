"""The model backend for a PyTorch module, which computes on a job's flat vectors.

Rules:

1. Every micro-batch starts from the job's state, so its effect does not depend on the machine.
2. Gradients are summed over the micro-batches of a share. During the last one, each is sent as soon
   as it is final.
3. The program's own writes to tensors are sent as changes (``replicated_tensors.py``).
"""

from collections.abc import Generator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Final

import numpy as np

from greedw_p2p.kernels.arrays import Floats
from greedw_p2p.models.layout import Shapes
from greedw_p2p.programs.batches import to_device
from greedw_p2p.programs.buffers import CHANGE_SUFFIX
from greedw_p2p.programs.errors import ProgramError
from greedw_p2p.programs.flat_layout import WEIGHT_UNIT, ArrayLocation, GradientWriter, TrainedArray
from greedw_p2p.programs.model_backend import BatchScore, Observer
from greedw_p2p.programs.model_file import ModelFile
from greedw_p2p.programs.program import Batch, Program
from greedw_p2p.programs.pytorch.fixed_draws import DrawRecording, FixedDraws, uncompiled
from greedw_p2p.programs.pytorch.gradient_sums import GradientSums
from greedw_p2p.programs.pytorch.replicated_tensors import (
    ReplicatedTensor,
    WriteGuard,
    is_statistic,
)
from greedw_p2p.programs.pytorch.saving import describe_model
from greedw_p2p.programs.pytorch.tensors import Module, Tensor, floats_of, torch
from greedw_p2p.programs.pytorch.trial import ModelTrial
from greedw_p2p.programs.settings import LossKind, Precision
from greedw_p2p.programs.splitting import LossCall, Observation, perturbed, subsample


class TorchBackend:
    """The PyTorch model backend.

    Implements :class:`greedw_p2p.programs.model_backend.ModelBackend`.
    """

    def __init__(
        self,
        program: Program,
        module: Module,
        samples: list[object],
        seed: int,
        *,
        precision: Precision,
        is_from_0_2: bool,
    ) -> None:
        """Validate the result of ``model()`` and run a trial on ``samples``.

        Raises:
            ProgramError: the model cannot be trained as it is.
            DataSetError: this machine does not have the configured device.
        """
        trial = self._trial = ModelTrial(program, module, samples, seed, precision, is_from_0_2)
        self._loss: Final = trial.loss
        self.trained: Final[Sequence[TrainedArray]] = trial.arrays
        self.frozen_projection: Final = trial.frozen_projection
        self.notes: Final = trial.notes
        self.declared_kind: Final = LossKind.WEIGHTED if trial.loss.returns_pair else LossKind.MEAN
        self.initialises: Final = trial.writes.initialises
        self.has_global_state: Final = trial.has_global_state
        self._parameters: Final = [slot.tensor for slot in trial.trained]
        self._replicated: Final = [
            ReplicatedTensor(slot, is_expected=slot in trial.writes.written)
            for slot in trial.replicated
        ]
        numbers = {slot: len(trial.replicated) + n for n, slot in enumerate(trial.trained)}
        self._source_indices: Final = [
            numbers.get(slot, n) for n, slot in enumerate(trial.replicated)
        ]
        """For each replicated tensor, the index of the state array that holds its values."""

        self.buffers: Final[Shapes] = tuple(
            (slot.name + CHANGE_SUFFIX * (slot in numbers), tuple(slot.storage.shape))
            for slot in trial.replicated
        )
        self.initial: Final[list[Floats]] = [
            *(
                np.zeros_like(c.initial) if c.slot in numbers else c.initial
                for c in self._replicated
            ),
            *map(floats_of, self._parameters),
        ]
        self._guard: Final = WriteGuard(trial.guarded)
        self._sums: Final = GradientSums(self._parameters)
        self._state: Sequence[Floats] = ()
        self._rounds = 0
        self._accumulation_counts = [0] * len(self._parameters)
        self._multi_part_gradients: set[int] = set()
        self._backward_target: tuple[float, GradientWriter | None] | None = None
        """The gradients' scale factor and destination, set only during greedw's own backward pass.
        """

        self._scores_with_gradients = False
        for number, parameter in enumerate(self._parameters):
            parameter.register_post_accumulate_grad_hook(partial(self._on_grad_accumulated, number))
        self._find_multi_part_gradients(trial.batch, seed)
        del trial.batch

    def _find_multi_part_gradients(self, batch: Batch, seed: int) -> None:
        """Run one backward pass to find the gradients that are accumulated in several parts."""
        self.bind_state(self.initial, 0)
        self._backward(self._forward(batch, seed)[0], 1.0, None)
        self._guard.check()
        self.bind_state(self.initial, 0)

    def set_loss_kind(self, kind: LossKind) -> None:
        """Set how the loss is scaled."""
        self._loss.kind = kind

    def bind_state(self, arrays: Sequence[Floats], rounds: int) -> None:
        """Switch to this state. Parameters are copied, so the program cannot write to the state."""
        self._state, self._rounds = arrays, rounds
        self._sums.clear()
        for slot, values in zip(self._trial.trained, arrays[len(self._replicated) :], strict=True):
            slot.set(torch.from_numpy(values))
            self._guard.accept(slot)

    # -- training ----------------------------------------------------------------------------------

    def collate(self, samples: list[object]) -> Batch:
        """Collate samples as a DataLoader does by default."""
        return torch.utils.data.default_collate(samples)

    def dry_run(self, batch: Batch, seed: int) -> None:
        """Compute the loss of a batch as a trial."""
        self._forward(to_device(batch, self._trial.device), seed)

    def gradient(
        self, batch: Batch, samples: int, seed: int, out: GradientWriter, round_samples: int
    ) -> BatchScore:
        """Add a batch's part of the round's gradient to ``out``, and return its loss."""
        batch = to_device(batch, self._trial.device)
        loss, second = self._forward(batch, seed)
        changes = self._changes()
        scored = self._batch_score(loss, second, samples)
        # The root of the all-reduce divides by the round's sample count.
        factors = {LossKind.MEAN: samples, LossKind.SUM: round_samples}
        # Gradient hooks must see the gradient of sum / weight, as in a plain loop.
        divisor = scored.weight or 1.0
        factor = factors.get(self._loss.kind, WEIGHT_UNIT * divisor)
        loss = loss / divisor if scored.weight else loss
        self._sums.add_all(factor)  # gradients from a backward pass inside the loss
        out.record_forward(samples, scored.weight)
        if out.is_last:
            self._guard.check()
        if not self._trial.writes.in_backward:
            out.add_changes(changes, samples)
        if self._loss.precision is Precision.FLOAT16:
            recompute = lambda: self._forward(batch, seed)[0] * (factor / divisor)  # noqa: E731
            self._sums.add_scaled(loss * factor, self._loss.backward, recompute)
        else:
            self._backward(loss, factor, out)
        if self._trial.writes.in_backward:
            out.add_changes(self._changes(), samples)
        for number in range(len(self._parameters)) if out.is_last else ():
            if not out.is_submitted(len(self._replicated) + number):
                self._send(number, out)
        return scored

    def _forward(self, batch: Batch, seed: int) -> tuple[Tensor, float | None]:
        self._reset()
        return self._loss.for_training(batch, seed)

    def _reset(self) -> None:
        """Reset the tensors that the program may write to the state's values."""
        for replicated, source in zip(self._replicated, self._source_indices, strict=True):
            replicated.set(self._state[source])
        for counter in self._trial.round_counters:
            counter.tensor.fill_(self._rounds)

    def _changes(self) -> list[Floats]:
        pairs = zip(self._replicated, self._source_indices, strict=True)
        return [replicated.change(self._state[source]) for replicated, source in pairs]

    def _batch_score(self, loss: Tensor, second: float | None, samples: int) -> BatchScore:
        value, kind = float(loss.detach()), self._loss.kind
        if kind is LossKind.WEIGHTED:
            return BatchScore(value, weight=second or 0.0)
        return BatchScore(value * samples if kind is LossKind.MEAN else value)

    def _backward(self, loss: Tensor, factor: float, out: GradientWriter | None) -> None:
        self._backward_target, self._accumulation_counts = (
            (factor, out),
            [0] * len(self._parameters),
        )
        try:
            self._loss.backward(loss)
        finally:
            self._backward_target = None

    def _on_grad_accumulated(self, number: int, _parameter: Tensor) -> None:
        """Add a gradient to its sum, and send the sum if it is final.

        A gradient that is accumulated in several parts is sent only after the backward pass.
        """
        if self._backward_target is None:
            return
        factor, out = self._backward_target
        self._sums.add(number, factor)
        self._accumulation_counts[number] += 1
        if self._accumulation_counts[number] > 1 and number not in self._multi_part_gradients:
            self._multi_part_gradients.add(number)
            if out is not None and out.is_last:
                raise ProgramError(
                    f"the gradient of {self.trained[number].name} came in parts for the first time",
                    hint="torch.utils.checkpoint does that unless it has use_reentrant=False",
                )
        if out is not None and out.is_last and number not in self._multi_part_gradients:
            self._send(number, out)

    def _send(self, number: int, out: GradientWriter) -> None:
        out.submit(len(self._replicated) + number, self._sums.pop(number))

    # -- evaluation --------------------------------------------------------------------------------

    def score(self, batch: Batch, samples: int, seed: int) -> BatchScore:
        """Evaluate held-out samples. The program's writes during evaluation are discarded."""
        batch = to_device(batch, self._trial.device)
        try:
            return self._score(batch, samples, seed)
        except ProgramError as error:
            if self._scores_with_gradients or "require grad" not in str(error):
                raise
            self._scores_with_gradients = True  # the loss differentiates the model itself
            return self._score(batch, samples, seed)
        finally:
            self._guard.accept_all()

    def _score(self, batch: Batch, samples: int, seed: int) -> BatchScore:
        self._reset()
        with self._trial.modes.evaluating(), torch.set_grad_enabled(self._scores_with_gradients):
            scored = self._batch_score(*self._loss(batch, seed), samples)
            return BatchScore(scored.loss_sum, self._loss.correct(batch, samples), scored.weight)

    # -- inspection and export ---------------------------------------------------------------------

    @contextmanager
    def observing(self) -> Generator[Observer]:
        """Yield a function that computes losses at a perturbed initial state, with fixed draws."""
        first = len(self._replicated)
        perturbed_state = [*self.initial[:first], *perturbed(self.initial[first:])]
        precision = self._loss.precision
        if all(
            slot.tensor.dtype not in {torch.float16, torch.bfloat16} for slot in self._trial.slots
        ):
            self._loss.precision = Precision.FLOAT32
        try:
            with uncompiled():
                yield partial(self._observe, perturbed_state, DrawRecording())
        finally:
            self._loss.precision = precision
            self.bind_state(self.initial, 0)

    def _observe(
        self,
        perturbed_state: Sequence[Floats],
        recording: DrawRecording,
        batch: Batch,
        samples: int,
        call: LossCall,
    ) -> Observation:
        first, seed, state = (
            len(self._replicated),
            call.seed,
            list(self.initial if call.is_initial else perturbed_state),
        )
        if call.is_negated:
            state[first:] = (np.asarray(-array) for array in perturbed_state[first:])
        for number, replicated in enumerate(self._replicated):
            if replicated.slot in self._trial.writes.step_counters:
                state[number] = np.asarray(perturbed_state[number] + np.float32(call.step_offset))
        if call.part is None:
            recording.samples, recording.draws, recording.is_usable = samples, [], True
        draws = FixedDraws(self._trial.model, recording, call.part)
        self.bind_state(state, 0)
        self._reset()
        for slot, values in self._trial.writes.pre_saturation_values.items():
            slot.set(values)
        before = [floats_of(replicated.slot.current) for replicated in self._replicated]
        with draws.active():
            loss, second = self._loss.for_training(to_device(batch, self._trial.device), seed)
            self._backward(loss, 1.0, None)
        self._sums.add_all(1.0)
        self._guard.check()
        gradients: list[Floats] = []
        for number, array in enumerate(self.trained):
            total = np.zeros(array.shape, np.float32)
            if (write := self._sums.pop(number)) is not None:
                write(total)
            gradients.append(subsample(total))
        writes = {
            replicated.slot.name: (values, floats_of(replicated.slot.current))
            for replicated, values in zip(self._replicated, before, strict=True)
            if replicated.slot.has_original_shape and not is_statistic(replicated.slot)
        }
        # GPUs may multiply float32 as TF32, which has a 10-bit mantissa.
        tolerance = 3e-2 if draws.has_half_precision else 1e-3 if loss.is_cpu else 1e-2
        uses = draws.has_batch_norm, draws.has_class_weights, self._loss.value_count > 1
        return Observation(
            float(loss.detach()),
            np.concatenate(gradients),
            second,
            writes,
            tolerance,
            *uses,
            self._loss.second_has_gradient,
        )

    def model_file(self, locations: Sequence[ArrayLocation]) -> ModelFile:
        """Describe the model. ``locations`` are the locations of its arrays in the state."""
        trial = self._trial
        arrays = dict(zip((*trial.replicated, *trial.trained), locations, strict=True))
        return describe_model(
            trial.model, trial.slots, arrays, trial.round_counters, trial.writes.set_once
        )
