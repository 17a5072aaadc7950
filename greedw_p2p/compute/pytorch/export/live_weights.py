"""A snapshot of a live model that no worker has analyzed, together with its ``ModelFile``."""

from collections.abc import Container, Mapping
from functools import partial
from typing import Final

from msgspec.structs import replace

from greedw_p2p.compute.programs.flat_layout import FlatLayout, GroupSettings, TrainedArray
from greedw_p2p.compute.programs.model_file import ModelFile
from greedw_p2p.compute.pytorch.export.saving import describe_model
from greedw_p2p.compute.pytorch.tensor_io import pieces_of
from greedw_p2p.compute.pytorch.tensors import Module, Role, Tensor, TensorSlot, module_slots
from greedw_p2p.compute.snapshot import Snapshot, SnapshotArray
from greedw_p2p.record import pack, unpack

FROZEN_STRIDE: Final = 101
"""Distance of the compared elements of large frozen parameters. Reading all could take minutes."""

_MODEL_FILE: Final = "model file"
_PREFIX: Final = "model."


def arrays_of_model(
    model: Module, trained: Container[int], written: Mapping[str, Tensor]
) -> list[SnapshotArray]:
    """Return the arrays of a snapshot, without copying the trained tensors.

    ``trained`` has the ids of parameters. ``written`` has the tensors that a step changes, by name.
    """
    slots = _slots_of(model, written)
    buffers = [
        slot
        for slot in slots
        if slot.is_dense and id(slot.tensor) not in trained
        if slot.role is not Role.PARAMETER or slot.name in written
    ]
    parameters = [slot for slot in slots if id(slot.tensor) in trained]
    layout = FlatLayout.from_arrays(
        tuple((slot.name, tuple(slot.storage.shape)) for slot in buffers),
        [TrainedArray(s.name, tuple(s.storage.shape), GroupSettings()) for s in parameters],
    )
    locations = dict(zip((*buffers, *parameters), layout.locations, strict=True))
    file = pack(describe_model(model, slots, locations, (), {}, FROZEN_STRIDE))
    arrays = [
        SnapshotArray(_PREFIX + s.name, "U8", (s.storage.nbytes,), partial(pieces_of, s.storage))
        for s in locations
    ]
    return [*arrays, SnapshotArray(_MODEL_FILE, "U8", (len(file),), lambda: [memoryview(file)])]


def read_model(snapshot: Snapshot) -> ModelFile:
    """Return a model file that contains the snapshot's values; raises CheckpointError."""

    def read(name: str) -> bytes:
        content = bytearray(snapshot.arrays[name].nbytes)
        snapshot.read_array(name, memoryview(content))
        return bytes(content)

    file = unpack(read(_MODEL_FILE), ModelFile)
    tensors = (
        one if one.start is None else replace(one, content=read(_PREFIX + one.name))
        for one in file.tensors
    )
    return replace(file, tensors=tuple(tensors))


def _slots_of(model: Module, written: Mapping[str, Tensor]) -> list[TensorSlot]:
    """Return the model's tensors under the names that ``slots_of`` gives them."""
    declared = [slot for slot in module_slots(model, "") if slot.role is not Role.ATTRIBUTE]
    others = [TensorSlot(name, Role.ATTRIBUTE, None, "", one) for name, one in written.items()]
    slots: list[TensorSlot] = []
    seen: set[int] = set()
    for slot in (*declared, *others):
        if id(slot.tensor) not in seen or slot.role is Role.BUFFER:
            seen.add(id(slot.tensor))
            slots.append(slot)
    return slots
