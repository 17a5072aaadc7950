"""The tensors that a program writes itself, such as running statistics, as a vector on the device.

Every micro-batch starts from the agreed values, and only its changes are summed. ``buffers.py``
describes the encoding.
"""

from collections.abc import Callable, Sequence
from typing import Final

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.programs.buffers import (
    HUGE_MIN,
    INFINITY_SENTINEL,
    NAN_SENTINEL,
    ZERO_SENTINEL,
)
from greedw_p2p.compute.programs.flat_layout import ArrayLocation
from greedw_p2p.compute.programs.program import AccumulatedBatch
from greedw_p2p.compute.pytorch.model.dry_run import ModelDryRun
from greedw_p2p.compute.pytorch.model.replicated_slots import (
    BATCH_COUNTER,
    is_normalization,
    is_statistic,
    resize_error,
)
from greedw_p2p.compute.pytorch.tensors import Tensor, TensorSlot, torch
from greedw_p2p.errors import Cause

_EXACT_INTEGER_MAX: Final = 2**24
"""float32 represents every integer up to this value, and rounds the next one to it."""


class ReplicatedTensors:
    """The agreed values of the replicated tensors, and the changes that the program makes."""

    def __init__(
        self, dry_run: ModelDryRun, locations: Sequence[ArrayLocation], elements: int
    ) -> None:
        """Take the tensors' current values as the agreed ones."""
        self._slots: Final = dry_run.replicated
        self._spans: Final = {
            slot: slice(location.start, location.stop)
            for slot, location in zip(self._slots, locations, strict=True)
        }
        self._parameters: Final = set(self._slots) & set(dry_run.trained)
        self.stored: Final = torch.zeros(elements, dtype=torch.float32, device=dry_run.device)
        """The encoded values. For a trained parameter that the program writes, this is its master
        copy."""

        self._decoded, self._current = self.stored.clone(), self.stored.clone()
        self._decoded_views, self._current_views = (
            [vector[span].view(slot.storage.shape) for slot, span in self._spans.items()]
            for vector in (self._decoded, self._current)
        )
        self.stored.copy_(_encoded(self._read()))
        is_huge = (self.stored.abs() >= HUGE_MIN).cpu()
        self._has_huge = self._mask(lambda slot: bool(is_huge[self._spans[slot]].any()))
        self._is_integer = self._mask(lambda slot: not slot.tensor.is_floating_point())
        self._halves = [
            slot
            for slot in self._slots
            if slot.tensor.is_floating_point() and slot.tensor.element_size() < 4
        ]
        written = dry_run.writes.written
        # The dry run may bypass a normalization layer, but not all of them.
        normalizes = any(map(is_statistic, written))
        self._is_unexpected = self._mask(
            lambda slot: slot not in written and not (normalizes and is_statistic(slot))
        )
        self._findings: Final = self.stored.new_zeros((2, elements), dtype=torch.bool)
        """The elements that have become too large integers, and those written unexpectedly."""

        self._statistics: Final[dict[torch.nn.BatchNorm1d, dict[str, slice]]] = {}
        for slot, span in self._spans.items():
            if is_statistic(slot) and is_normalization(slot.owner):
                self._statistics.setdefault(slot.owner, {})[slot.key] = span
        self.refresh()

    def master_of(self, slot: TensorSlot) -> Tensor | None:
        """Return the master copy of a trained parameter that the program writes, or None."""
        return self.stored[self._spans[slot]] if slot in self._parameters else None

    def without_parameters(self) -> Tensor:
        """Return the values for a snapshot, with zeros for the trained parameters among them."""
        values = self.stored.clone() if self._parameters else self.stored
        for slot in self._parameters:
            values[self._spans[slot]].zero_()
        return values

    def refresh(self) -> None:
        """Decode ``stored`` after it has changed."""
        if not self._slots:
            return
        values = self.stored
        if self._has_huge is not None:
            values = torch.where(self._has_huge, _decoded(values), values)
        if self._is_integer is not None:
            values = torch.where(self._is_integer, values.round(), values)
        self._decoded.copy_(values)

    def reset(self) -> None:
        """Write the agreed values into the tensors, before a call of the program."""
        for slot, values in zip(self._slots, self._decoded_views, strict=True):
            slot.set(values)

    def change(self) -> Tensor:
        """Return the update to send for the writes since ``reset``.

        Raises:
            UnsupportedError: a tensor's shape has changed.
        """
        if not self._slots:
            return self.stored
        values = self._read()
        for slot in self._halves:  # the rounding in ``reset`` is not a change
            found, agreed = values[self._spans[slot]], self._decoded[self._spans[slot]]
            found.copy_(torch.where(found == agreed.to(slot.tensor.dtype), agreed, found))
        change = values - self._decoded
        if self._has_huge is not None:
            change = torch.where(self._has_huge, _change_of_huge(self.stored, values), change)
        if self._is_integer is not None:
            is_large = values.abs() >= _EXACT_INTEGER_MAX
            self._findings[0] |= self._is_integer & is_large & (change != 0)
        if self._is_unexpected is not None:
            self._findings[1] |= self._is_unexpected & (change != 0)
        return change

    def weight_statistics(self, change: Tensor, batch: AccumulatedBatch) -> None:
        """Scale a batch's change, so that a step's mean change equals its batches' in sequence.

        Each later update of a running statistic multiplies an earlier one by 1 - momentum.
        """
        for layer, spans in self._statistics.items():
            counter = spans[BATCH_COUNTER]
            calls = change[counter].clamp(min=1)  # instance normalization counts none
            if layer.momentum is None:  # a cumulative mean
                earlier = self._decoded[counter]
                factor = (earlier + calls) / (earlier + calls * batch.batches)
            else:
                factor = (1.0 - layer.momentum) ** (calls * (batch.batches - 1 - batch.position))
            for span in spans.values():
                change[span].mul_((1 if span is counter else factor) / batch.fraction)

    def written(self) -> list[TensorSlot]:
        """Return the tensors that have changed since ``reset``."""
        is_changed = (self.change() != 0).cpu()
        return [slot for slot, span in self._spans.items() if is_changed[span].any()]

    def add(self, mean_change: Tensor) -> None:
        """Apply a round's mean change to ``stored``. The addition is exactly reproducible."""
        if not self._slots:
            return
        is_replaced = (self.stored.abs() >= HUGE_MIN) & (mean_change != 0)
        replacement = mean_change.masked_fill(mean_change.abs() <= 2 * ZERO_SENTINEL, 0)
        self.stored.copy_(torch.where(is_replaced, replacement, self.stored + mean_change))

    def keep_last(self) -> None:
        """Store the values that the last ``change`` read, bit for bit as in a plain loop."""
        if self._slots:
            self.stored.copy_(_encoded(self._current))

    def keep_current(self) -> None:
        """Store the values that the tensors have now."""
        self._read()
        self.keep_last()

    def check(self, *, allows_late_writes: bool) -> None:
        """Check the writes since the previous check.

        Raises:
            ProgramError: an integer is too large for float32, or the loss has written a tensor
                that it did not write in the dry run, although that is not allowed.
        """
        is_relevant = self._is_unexpected is not None or self._is_integer is not None
        if not is_relevant or not self._findings.any():
            return
        has_overflowed, is_written_late = self._findings.cpu().clone()
        self._findings.zero_()
        for slot, span in self._spans.items():
            if has_overflowed[span].any():
                raise ProgramError(
                    f"the integer buffer {slot.name} has reached 2**24, above which float32 would "
                    "round it. Count in larger units, or use floats"
                )
            if is_written_late[span].any() and not allows_late_writes:
                raise ProgramError(
                    f"loss() writes to {slot.name}, although it did not on the first batch. To "
                    "keep batches whole, set --micro-batch to the batch size",
                    cause=Cause.WROTE_TENSOR,
                    subject=slot.name,
                )

    def _mask(self, is_selected: Callable[[TensorSlot], bool]) -> Tensor | None:
        """Return a mask of the selected tensors' elements, or None if there are none."""
        spans = [span for slot, span in self._spans.items() if is_selected(slot)]
        mask = torch.zeros_like(self.stored, dtype=torch.bool)
        for span in spans:
            mask[span].fill_(1)
        return mask if spans else None

    def _read(self) -> Tensor:
        for slot, view in zip(self._slots, self._current_views, strict=True):
            if not slot.has_original_shape:
                raise resize_error(slot)
            view.copy_(slot.current.detach())
        return self._current


def _encoded(values: Tensor) -> Tensor:
    return values.nan_to_num(NAN_SENTINEL, INFINITY_SENTINEL, -INFINITY_SENTINEL)


def _decoded(stored: Tensor) -> Tensor:
    values = stored.masked_fill(stored == NAN_SENTINEL, torch.nan)
    return torch.where(stored.abs() == INFINITY_SENTINEL, stored * torch.inf, values)


def _change_of_huge(stored: Tensor, values: Tensor) -> Tensor:
    """Return the update to send: new values for huge elements, differences for others."""
    new = _encoded(values)
    replacement = new.masked_fill(new == 0, ZERO_SENTINEL).masked_fill(new == stored, 0)
    return torch.where(stored.abs() >= HUGE_MIN, replacement, new - stored)
