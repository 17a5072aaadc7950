"""A PyTorch model's parameters and buffers on their device, as the job's float32 vector.

The model's own tensors are the only live copy. A parameter has a separate float32 master copy only
if the optimizer cannot work on the tensor itself, or if ``loss()`` writes to it.
"""

import os
import tempfile
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import xxhash

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.programs.flat_layout import PARAMETERS, FlatLayout
from greedw_p2p.compute.pytorch.model.dry_run import ModelDryRun
from greedw_p2p.compute.pytorch.state.replicated_tensors import ReplicatedTensors
from greedw_p2p.compute.pytorch.state.write_guard import WriteGuard
from greedw_p2p.compute.pytorch.tensor_io import pieces_of, read_into
from greedw_p2p.compute.pytorch.tensors import Tensor, torch
from greedw_p2p.compute.snapshot import (
    OnPiece,
    Snapshot,
    SnapshotArray,
    SnapshotContent,
    no_progress,
    write_snapshot,
)
from greedw_p2p.disk_limit import require_room
from greedw_p2p.ids import NO_STATE
from greedw_p2p.reduction.layout import ELEMENT_BYTES

_FINGERPRINT_COLUMNS: Final = 1024
"""Width of the table whose row and column sums form a large tensor's fingerprint."""

_SUMMED_ELEMENTS_MIN: Final = 8 * _FINGERPRINT_COLUMNS
"""A smaller tensor is hashed whole, which is faster than two reductions."""

FillTensor = Callable[[int, Tensor], object]
"""Fills a flat float32 tensor with the elements of a vector, from the given element on."""


class _HashedBits(NamedTuple):
    """The bits of a contiguous vector, divided for its fingerprint."""

    table: Tensor | None
    rest: Tensor

    @staticmethod
    def of(values: Tensor) -> "_HashedBits":
        bits = values.view(torch.int32)
        if len(bits) < _SUMMED_ELEMENTS_MIN:
            return _HashedBits(None, bits)
        summed = len(bits) - len(bits) % _FINGERPRINT_COLUMNS
        return _HashedBits(bits[:summed].view(-1, _FINGERPRINT_COLUMNS), bits[summed:])

    def parts(self) -> list[Tensor]:
        if self.table is None:
            return [self.rest]
        return [*(self.table.sum(axis, dtype=torch.int32) for axis in (0, 1)), self.rest]


class ModelState:
    """The tensors of a model that has passed its dry run, in the layout ``flat``."""

    def __init__(self, dry_run: ModelDryRun, flat: FlatLayout, directory: Path) -> None:
        """Record the model's values as the initial state, in an unnamed file in ``directory``.

        Raises:
            ProgramError: no directory has room for that file.
        """
        count = len(dry_run.replicated)
        self.flat: Final = flat
        self.device: Final = dry_run.device
        self.slots: Final = dry_run.trained
        self.locations: Final = flat.locations[count:]
        """The location of each trained parameter in the vector."""

        self.buffers: Final = ReplicatedTensors(
            dry_run, flat.locations[:count], flat.buffer_elements
        )
        self.guard: Final = WriteGuard(dry_run.guarded, set(dry_run.trained))
        self._masters: list[Tensor | None] = [self.buffers.master_of(slot) for slot in self.slots]
        self._memory_order: Final = sorted(
            range(len(self.slots)), key=lambda number: self.locations[number].start
        )
        self._hashed_views: Final[dict[int, _HashedBits]] = {}
        """Views of the parameters that hold their own values. Creating them takes longer than
        hashing a small tensor."""

        self._initial: Final = _temporary_snapshot(SnapshotContent([self.array()]), directory)

    def add_masters(self, needs_master: Callable[[Tensor], bool]) -> None:
        """Give parameters a master copy, which has their current values."""
        for number, slot in enumerate(self.slots):
            if self._masters[number] is None and needs_master(slot.storage):
                self._masters[number] = self.values(number).clone()
                self._hashed_views.pop(number, None)

    def values(self, number: int) -> Tensor:
        """Return a parameter as flat float32: a view if possible, and otherwise a copy."""
        master = self._masters[number]
        return self.slots[number].storage.reshape(-1).float() if master is None else master

    # -- changing the state ---------------------------------------------------------------------

    def publish(self) -> None:
        """Update the model from the master copies, after ``values`` or the buffers changed."""
        self.update_model()
        self.guard.accept()

    def update_model(self) -> None:
        """Do what ``publish`` does, but leave the guard's reference to a later ``capture``."""
        for slot, master in zip(self.slots, self._masters, strict=True):
            if master is not None:
                slot.set(master.view(slot.storage.shape))
        self.buffers.refresh()

    def capture(self) -> None:
        """Update the master copies after an optimizer has changed the model's own tensors."""
        for slot, master in zip(self.slots, self._masters, strict=True):
            if not slot.is_original:  # the optimizer has assigned to ``data``
                slot.set(slot.tensor.detach())
            if master is not None:
                master.view(slot.storage.shape).copy_(slot.storage)
        self.update_model()
        self.guard.accept_step()

    def assign(self, fill: FillTensor) -> None:
        """Replace all parameters and buffers with the elements of a vector."""
        fill(0, self.buffers.stored)
        for number, (slot, location) in enumerate(zip(self.slots, self.locations, strict=True)):
            values = self.values(number)
            fill(location.start, values)
            if self._masters[number] is None:
                is_view = values.data_ptr() == slot.storage.data_ptr()
                slot.set(slot.storage if is_view else values.view(location.shape))
        self.publish()

    def load(self, snapshot: Snapshot, on_piece: OnPiece = no_progress) -> None:
        """Replace all parameters and buffers with a snapshot's; raises CheckpointError."""
        snapshot.require_array(PARAMETERS, "F32", (self.flat.elements,))
        self.assign(partial(read_into, snapshot, PARAMETERS, on_piece))

    def restore_initial(self) -> None:
        """Return to the values that the model had after its dry run."""
        self.load(self._initial)
        self.buffers.reset()  # a script's model may get another backend, which reads them

    # -- reading the state ----------------------------------------------------------------------

    def segments(self) -> Iterator[tuple[int, Tensor]]:
        """Yield each part of the vector with its first element. The gaps between them are zero."""
        yield 0, self.buffers.without_parameters()
        for number in self._memory_order:
            yield self.locations[number].start, self.values(number)

    def array(self) -> SnapshotArray:
        """Describe the vector for a snapshot."""
        return SnapshotArray(PARAMETERS, "F32", (self.flat.elements,), self._pieces)

    def fingerprint(self) -> bytes:
        """Return a hash of the vector's bits that is the same on every device.

        A large tensor is reduced on its device to the row and column sums of its bits, so that
        about 0.2 % of it is copied to the host. Any change of up to three elements changes a sum.
        """
        parts = _HashedBits.of(self.buffers.without_parameters()).parts()
        for number in self._memory_order:
            if (bits := self._hashed_views.get(number)) is None:
                bits = _HashedBits.of(values := self.values(number).contiguous())
                if values.data_ptr() == self.slots[number].storage.data_ptr():
                    self._hashed_views[number] = bits
                else:  # a view would keep the whole copy in memory
                    bits = bits._replace(rest=bits.rest.clone())
            parts += bits.parts()
        return xxhash.xxh3_128_digest(torch.cat(parts).cpu().numpy().data)

    def _pieces(self) -> Iterator[memoryview]:
        position = 0
        for start, values in self.segments():
            yield memoryview(bytes(ELEMENT_BYTES * (start - position)))
            yield from pieces_of(values)
            position = start + len(values)
        yield memoryview(bytes(ELEMENT_BYTES * (self.flat.elements - position)))


def _temporary_snapshot(content: SnapshotContent, directory: Path) -> Snapshot:
    """Write a snapshot to an unnamed file: on the program's disk, or in memory if that fails."""
    reasons: list[str] = []
    for place in (directory, None, Path("/dev/shm")):  # noqa: S108 - the file has no name
        try:
            with tempfile.TemporaryFile(dir=place) as file:
                if directory.exists() and os.fstat(file.fileno()).st_dev == directory.stat().st_dev:
                    require_room(directory, content.nbytes)
                write_snapshot(file.fileno(), content, NO_STATE)
                return Snapshot(os.dup(file.fileno()))
        except OSError as error:
            reasons.append(f"{place or 'the temporary directory'}: {error.strerror}")
    raise ProgramError(
        f"the model's initial values cannot be stored ({'; '.join(reasons)})",
        hint="free up disk space",
    )
