"""Gradients and optimizer steps of a PyTorch program, without any copy of its state."""

import math
from collections.abc import Iterator, Sequence
from typing import Final, Protocol, runtime_checkable

import msgspec

from greedw_p2p.compute.program_errors import ProgramError, UnsupportedError, is_out_of_memory
from greedw_p2p.compute.programs.device_turn import DEVICE_TURN
from greedw_p2p.compute.programs.program import Program
from greedw_p2p.compute.programs.rounds.runner import ProgramRunner, SampleBatch
from greedw_p2p.compute.pytorch.devices import wait_for
from greedw_p2p.compute.pytorch.state.share_sums import BucketSink
from greedw_p2p.compute.pytorch.tensors import Tensor, torch
from greedw_p2p.compute.pytorch.torch_backend import MicroBatchLoss, TorchBackend
from greedw_p2p.compute.pytorch.training.optimizers import StepPosition, optimizer_of
from greedw_p2p.compute.pytorch.training.reductions import split_result
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.reduction.parts import MetricSums, add_rows


@runtime_checkable
class RecordingProgram(Protocol):
    """A program whose steps return values besides the loss, as ``MetricSums.step_values``."""

    def begin_values(self) -> None:
        """Discard the values of earlier calls of the loss."""
        ...

    @property
    def first_step(self) -> int:
        """The number of steps before the initial state."""
        ...

    def load_own_state(self) -> bool:
        """Write a script's own state into the model, and return whether there is one."""
        ...

    def checks_outcome(self, step: int) -> bool:
        """Return whether the step after this many needs ``add_outcome``."""
        ...

    def add_outcome(self, step: int) -> None:
        """Add a loss and a gradient norm of the agreed state after ``step`` steps to the values."""
        ...

    def loss_values(self) -> bytes:
        """Return the values of the calls of the loss since ``begin_values``."""
        ...

    def optimizer_values(self) -> bytes:
        """Return the values of the newest optimizer step."""
        ...


class _GradientOverflowError(Exception):
    """The loss scale was too large for a share."""


class Trainer:
    """A program's model, data and optimizer. Each round of ``spec`` is one optimizer step."""

    def __init__(self, spec: JobSpec, program: Program, backend: TorchBackend, steps: int) -> None:
        """Prepare for a job of ``steps`` optimizer steps in total."""
        self.program: Final = program
        self.backend: Final = backend
        self.state: Final = backend.state
        self.runner: Final = ProgramRunner(spec, program, backend)
        self.optimizer: Final = optimizer_of(spec, backend, steps)
        self.is_intact = True
        """False once the program has changed the state in an unknown way."""

        self.is_agreed = True
        """False while the parameters include local steps of this machine."""

        self._spec = spec
        self._recording = program if isinstance(program, RecordingProgram) else None
        self._pieces: list[range] = []

    def initialize(self) -> None:
        """Set the initial state."""
        self.begin()
        self.optimizer.clear()
        self.state.restore_initial()
        if self._recording is not None and self._recording.load_own_state():
            self.state.buffers.keep_current()
            self.state.capture()
            self.state.guard.accept()  # the script's state may include frozen tensors
        self.optimizer.reset()
        self.is_intact = True

    def _add_outcome(self, program: RecordingProgram, step: int) -> None:
        if self.is_agreed and program.checks_outcome(step):
            self.state.guard.check()
            self.state.buffers.reset()
            program.add_outcome(step)
            self.state.guard.accept()  # the program has undone its writes

    def begin(self) -> None:
        """Discard the sums, for a new share."""
        self.backend.sums.clear()
        self._pieces = []

    def accumulate(
        self, round_number: int, positions: range, sink: BucketSink | None
    ) -> MetricSums:
        """Add a piece of a share to the sums. If ``sink`` is given, write the sums to it.

        If a sample cannot be computed, the loss is NaN, and the sums are meaningless.

        Raises:
            ProgramError: this machine cannot continue the job (``ProgramRunner.fault_metrics``).
        """
        self._pieces.append(positions)
        self.backend.rounds_done = round_number
        try:
            return self._compute_within_memory(round_number, sink)
        except ProgramError as fault:
            self.is_intact &= not isinstance(fault, UnsupportedError)
            metrics = self.runner.fault_metrics(round_number, len(positions), fault)
        self.begin()
        if sink is not None:
            sink.abort()
        return metrics

    def train(self, round_number: int, positions: range, position: StepPosition) -> MetricSums:
        """Compute samples and take one step. If the loss is NaN, the state has not changed."""
        self.begin()
        metrics, sums = self.accumulate(round_number, positions, None), self.backend.sums
        gradients = sums.pop_means() if metrics.is_usable else []
        if not metrics.is_usable or not _are_finite([*gradients, change := sums.mean_change()]):
            self.begin()
            return msgspec.structs.replace(metrics, loss_sum=math.nan)
        self.step(None if sums.micro_batches == 1 else change, gradients, position)
        if self._recording is not None and metrics.step_values:
            row = add_rows(metrics.step_values, self._recording.optimizer_values())
            metrics = msgspec.structs.replace(metrics, step_values=row)
        return metrics

    def apply(self, buckets: Iterator[Tensor], position: StepPosition) -> None:
        """Take one step with the buckets of a mean gradient, without modifying them."""
        self.begin()
        must_copy, dtypes = self.optimizer.modifies_gradients, self.backend.sums.gradients.dtypes
        self.step(
            *split_result(self.state, self.state.flat, buckets, must_copy=must_copy, dtypes=dtypes),
            position,
        )

    def evaluate(self, rounds_done: int, start: int, count: int) -> MetricSums:
        """Evaluate held-out samples; raises ProgramError."""
        self.backend.rounds_done = rounds_done
        try:
            with self.backend.device_errors():
                self.state.guard.check()  # the evaluation renews the guard's reference
            with self.backend.scoring():
                return self.runner.evaluate(start, count)
        except UnsupportedError:
            self.is_intact = False
            raise

    def step(
        self, change: Tensor | None, gradients: list[Tensor | None], position: StepPosition
    ) -> None:
        """Update the buffers (None keeps the last micro-batch's values), then the parameters."""
        self.is_intact = False
        if change is None:
            self.state.buffers.keep_last()
        else:
            self.state.buffers.add(change)
        self.optimizer.step(gradients, position)
        self.is_intact = True
        DEVICE_TURN.note_worker_step()

    def _compute_within_memory(self, round_number: int, sink: BucketSink | None) -> MetricSums:
        """Compute the newest piece. Redo the share if memory runs out, or if float16 overflows.

        The failed backward pass has already changed some sums. Buckets that the sink has received
        are complete, and are not written again.
        """
        pieces = self._pieces[-1:]
        while True:
            lacks_room = False
            try:
                for piece in pieces[:-1]:
                    self._compute(round_number, piece, None)
                return self._compute(round_number, pieces[-1], sink)
            except _GradientOverflowError:
                pass
            except ProgramError as error:
                if not is_out_of_memory(error):
                    raise
                lacks_room = DEVICE_TURN.is_shared
                if not lacks_room and not self.runner.halve_micro_batches():
                    raise
            # Retry outside the ``except`` block, where the traceback cannot keep activations alive.
            self.backend.sums.clear()
            pieces = self._pieces
            if lacks_room:
                DEVICE_TURN.take_alone()

    def _compute(self, round_number: int, positions: range, sink: BucketSink | None) -> MetricSums:
        def gradient(batch: SampleBatch) -> MicroBatchLoss:
            with self.backend.device_errors():
                loss = self.backend.gradient(
                    batch.content,
                    batch.samples,
                    batch.seed,
                    batch.round_samples,
                    sink if batch.is_last else None,
                )
                if batch.is_timed:
                    wait_for(self.state.device)
            return loss

        if self._recording is not None:
            self._recording.begin_values()
            first, stop = self._spec.batch_range(round_number)
            # One of the two may be the script's worker thread, which adds no outcome.
            if positions and (positions.start == first or positions.stop == stop):
                self._add_outcome(self._recording, round_number)
        try:
            losses = self.runner.run(round_number, positions, gradient)
        except ProgramError as error:
            if not isinstance(error, UnsupportedError) and not self.backend.is_device_lost():
                self.state.guard.check()
            raise
        with self.backend.device_errors():
            total = self.backend.total_of(losses)
            self.state.guard.check()
            if self.backend.has_overflowed(total.loss_sum):
                raise _GradientOverflowError
            self.backend.check_buffers(losses, len(range(*self._spec.batch_range(round_number))))
            if sink is not None:
                self.backend.sums.flush(sink)
            row = b"" if self._recording is None else self._recording.loss_values()
        loss_sum = total.loss_sum
        if not loss_sum:
            loss_sum = self.program.zero_loss * sum(
                loss.samples for loss in losses if loss.has_gradient
            )
        deal = self.runner.deal_checksum if positions else 0
        return MetricSums(len(positions), loss_sum, 0, total.weight, step_values=row, deal=deal)


def _are_finite(tensors: Sequence[Tensor | None]) -> bool:
    """Return whether all elements are finite, waiting for the device only once."""
    used = [tensor for tensor in tensors if tensor is not None and tensor.numel()]
    # A GPU computes the norms of many tensors in one kernel. A test of each element is needed only
    # if the total overflows.
    if not used or torch.nn.utils.get_total_norm(used).isfinite():
        return True
    return all(bool(tensor.isfinite().all()) for tensor in used)
