"""Calls a PyTorch program's ``loss()`` and ``correct()``, and checks what they return."""

import math
from collections.abc import Generator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, Final

from greedw_p2p.compute.program_errors import LossError, ProgramError, UnsupportedError
from greedw_p2p.compute.programs.batches import WeightedBatches, copy_batch
from greedw_p2p.compute.programs.named_metrics import named_metrics
from greedw_p2p.compute.programs.observations import TracedBatch
from greedw_p2p.compute.programs.program import Batch, Program, correct_count
from greedw_p2p.compute.programs.type_guards import is_list_or_tuple
from greedw_p2p.compute.pytorch.devices import device_hint
from greedw_p2p.compute.pytorch.model.loss_trace import traced_loss
from greedw_p2p.compute.pytorch.tensors import Module, Tensor, torch
from greedw_p2p.description.program_settings import LossKind, Precision


class LossFunction:
    """A program's loss function, bound to one model."""

    def __init__(
        self, program: Program, model: Module, device: torch.device, precision: Precision
    ) -> None:
        self._program: Final = program
        self._model: Final = model
        self._device: Final = device
        self.precision = precision if program.own_precision is None else Precision.FLOAT32
        """The precision of the autocast around the loss. A script has its own autocast."""

        self.kind = LossKind.MEAN
        self.returns_pair = False
        """Whether the loss returns two numbers."""

        self.second_has_gradient = False
        self.value_count = 0
        """Number of values that the loss returns; 0 before its first call."""

    def __call__(self, batch: Batch, seed: int) -> tuple[Tensor, float | None]:
        """Return the loss, and the second value if ``loss()`` returns a pair of numbers.

        Raises:
            ProgramError: ``loss()`` failed or returned an invalid result.
        """
        if isinstance(batch, WeightedBatches) and not self._program.batch_size:
            terms = (weight * self(one, seed)[0].reshape(()) for one, weight in batch.terms)
            return sum(terms, torch.zeros((), device=self._device)), None
        name = self._program.name
        self._program.seed(seed)
        # Pass a copy, because the loss may modify its batch and may be called on it again.
        with self._wrap_errors("loss()"), self._autocast():
            found = self._compute(copy_batch(batch))
        values: list[Any] = list(found) if is_list_or_tuple(found) and found else [found]
        if self.value_count and len(values) != self.value_count:
            raise UnsupportedError(
                f"loss() in {name} returned a weight for some batches only",
                hint="return (sum, weight) for all of them, or always the mean",
            )
        self.value_count, loss = len(values), values[0]
        if not isinstance(loss, torch.Tensor) or not loss.is_floating_point():
            raise ProgramError(
                f"loss() in {name} returned {type(loss).__name__}, not a number that PyTorch"
                " computed",
                hint="return the mean over the batch as a tensor, or (sum, weight)",
            )
        if loss.numel() != 1:
            raise ProgramError(
                f"loss() in {name} returned {loss.numel()} numbers, shape {tuple(loss.shape)}",
                hint="return their mean, or (sum, weight)",
            )
        second = _number(values[1]) if len(values) == 2 else None
        self.returns_pair = second is not None
        self.second_has_gradient = bool(getattr(values[-1], "requires_grad", False))
        if self.kind is LossKind.WEIGHTED and (second is None or not 0 <= second < math.inf):
            raise ProgramError(f"loss() in {name} returned the weight {second}")
        return loss, second

    @property
    def needs_scaling(self) -> bool:
        """Whether gradients could underflow without loss scaling on this machine."""
        return Precision.FLOAT16 in {self.precision, self._program.own_precision}

    def _compute(self, batch: Batch) -> Any:  # noqa: ANN401
        if isinstance(batch, TracedBatch):
            return traced_loss(self._program, self._compute, batch)
        return self._program.loss(self._model, batch)

    def for_training(self, batch: Batch, seed: int) -> tuple[Tensor, float | None]:
        """Call the loss and check that it has a gradient. A constant 0 needs none."""
        loss, second = self(batch, seed)
        if not loss.requires_grad and float(loss):
            self.check_gradient(loss)
        return loss, second

    def check_gradient(self, loss: Tensor) -> None:
        """Raise ProgramError if a loss has no gradient."""
        if not loss.requires_grad:
            raise LossError(
                f"the loss in {self._program.name} does not depend on the model's parameters",
                hint="compute it from model(...), without detach(), item() or torch.no_grad()",
            )

    def backward(self, loss: Tensor) -> None:
        """Compute the gradients of a loss."""
        with self._wrap_errors("the gradient of loss()"), self._program.guarding_step():
            if loss.requires_grad:
                loss.backward()

    def correct(self, batch: Batch, samples: int) -> int:
        """Return the number of correct predictions, or 0 if ``correct()`` is not defined."""
        if self._program.correct is None:
            return 0
        with self._wrap_errors("correct()"), self._autocast():
            return correct_count(self._program, self._program.correct(self._model, batch), samples)

    def metrics(self, batch: Batch, samples: int) -> dict[str, tuple[float, float]]:
        """Return the (sum, weight) of each value of ``metrics()``, if that is defined."""
        with self._autocast():
            return named_metrics(self._program, self._model, copy_batch(batch), samples)

    @contextmanager
    def _wrap_errors(self, operation: str) -> Generator[None]:
        """Convert the program's exceptions, with a hint if it was written for a CPU."""
        try:
            with self._program.wrap_errors(operation):
                yield
        except ProgramError as error:
            error.hint = error.hint or device_hint(error, self._device)
            raise

    def _autocast(self) -> AbstractContextManager[object]:
        if self.precision is Precision.FLOAT32:
            return nullcontext()
        kind = getattr(torch, self.precision.value)
        context: AbstractContextManager[object] = torch.autocast(self._device.type, kind)
        return context


def _number(value: Any) -> float | None:  # noqa: ANN401
    if isinstance(value, torch.Tensor):
        return float(value.detach()) if value.numel() == 1 else None
    is_number = hasattr(value, "__float__") and getattr(value, "size", 1) == 1
    return float(value) if is_number else None


def leaves_of(loss: Tensor) -> list[Tensor]:
    """Return the leaf tensors of a loss's autograd graph."""
    leaves: list[Tensor] = []
    pending, seen = [loss.grad_fn], {None, loss.grad_fn}
    while pending and pending[-1] is not None:
        node: Any = pending.pop()
        if hasattr(node, "variable"):
            leaves.append(node.variable)
        following = {after for after, _ in node.next_functions} - seen
        seen |= following
        pending += following
    return leaves
