"""Building a PyTorch model's ``ModelFile``, and restoring tensors from it and a job's state."""

import math
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from greedw_p2p.compute.programs.flat_layout import (
    ArrayLocation,
    FlatLayout,
    GroupSettings,
    TrainedArray,
)
from greedw_p2p.compute.programs.model_backend import FROZEN_TOLERANCE
from greedw_p2p.compute.programs.model_file import CONSTANT_BYTES_MAX, ModelFile, StoredTensor
from greedw_p2p.compute.programs.program import Program
from greedw_p2p.compute.pytorch.model.dry_run import listed_parameters
from greedw_p2p.compute.pytorch.model.replicated_slots import BATCH_COUNTER, is_statistic
from greedw_p2p.compute.pytorch.summaries import projection, summarize
from greedw_p2p.compute.pytorch.tensors import (
    Module,
    Role,
    Tensor,
    TensorSlot,
    is_lazy,
    slots_of,
    torch,
)
from greedw_p2p.compute.pytorch.variables import variables_of
from greedw_p2p.description.program_settings import WeightSummary
from greedw_p2p.errors import DataSetError
from greedw_p2p.kernels.arrays import Floats

_CHANGED_HINT: Final = (
    "the program has changed since the job started, or something that model() reads has changed"
)


def describe_model(
    model: Module,
    slots: Sequence[TensorSlot],
    locations: Mapping[TensorSlot, ArrayLocation],
    round_counters: Collection[TensorSlot],
    set_once: Mapping[str, object],
    frozen_stride: int = 1,
) -> ModelFile:
    """Build a model's ``ModelFile``. ``locations`` locates its tensors in the state."""
    keys, is_plain = _keys(model, slots)
    described = [
        s
        for s in slots
        if s in locations or s.name in set_once or (s.is_in_model and s.role is not Role.ATTRIBUTE)
    ]
    constant = [
        s for s in described if s not in locations and s not in round_counters and s.is_dense
    ]
    included: set[TensorSlot] = set()
    for role in Role:
        same_role = [slot for slot in constant if slot.role is role]
        if sum(slot.storage.nbytes for slot in same_role) <= CONSTANT_BYTES_MAX:
            included.update(same_role)
    tensors = tuple(
        StoredTensor(
            slot.name,
            str(slot.tensor.dtype).removeprefix("torch."),
            tuple(slot.storage.shape),
            locations[slot].start if slot in locations else None,
            _bytes_of(slot.storage) if slot in included else None,
            slot in locations and locations[slot].settings is not None,
            slot in round_counters,
        )
        for slot in described
    )
    needs_program = not is_plain or not all(tensor.is_stored for tensor in tensors)
    flags = {n: v for n, v in set_once.items() if isinstance(v, int | float) and abs(v) < 2**63}
    flags = {name: float(v) if isinstance(v, float) else v for name, v in flags.items()}
    frozen = _frozen_summary(slots, tensors, frozen_stride)
    return ModelFile(True, tensors, keys, needs_program, frozen.projection, flags, frozen=frozen)  # noqa: FBT003


def describe_model_0_2(program: Program, model: Module, checksum: int) -> ModelFile | None:
    """Describe a model in the layout of version 0.2.0, without calling it on any samples.

    Only a call would show which buffers change. Instead, two candidates are compared with the
    checksum: the batch normalization statistics, and all float buffers.
    """
    slots, settings = slots_of(program, model), listed_parameters(program, model)[1] or {}
    own = [slot for slot in slots if slot.is_in_model]
    trained = [s for s in reversed(own) if s.role is Role.PARAMETER and s.tensor.requires_grad]
    arrays = [
        TrainedArray(s.name, tuple(s.tensor.shape), settings.get(id(s.tensor), GroupSettings()))
        for s in trained
    ]
    floats = [slot for slot in own if slot.role is Role.BUFFER and slot.tensor.is_floating_point()]
    for buffers in (list(filter(is_statistic, floats)), floats):
        flat = FlatLayout.from_arrays(
            tuple((s.name, tuple(s.tensor.shape)) for s in buffers), arrays
        )
        if flat.checksum == checksum:
            locations = dict(zip((*buffers, *trained), flat.locations, strict=True))
            return describe_model(
                model, slots, locations, [s for s in own if s.key == BATCH_COUNTER], {}
            )
    return None


def _keys(model: Module, slots: Sequence[TensorSlot]) -> tuple[dict[str, str], bool]:
    """Map ``state_dict`` keys to tensor names, and return whether all keys were mapped."""
    names = {id(s.current): s.name for s in reversed(slots) if s.role is not Role.ATTRIBUTE}
    entries: dict[str, object] = {}
    with suppress(Exception):  # state_dict() may run user code that fails; export calls it again
        entries = model.state_dict(keep_vars=True)
    keys = {key: names[id(v)] for key, v in entries.items() if id(v) in names}
    if entries and len(keys) == len(entries):
        return keys, True
    own = (s.name for s in slots if s.is_in_model and s.role is not Role.ATTRIBUTE)
    listed = set(keys.values())
    return keys | {name: name for name in own if name not in listed}, False


def _frozen_summary(
    slots: Sequence[TensorSlot], tensors: Sequence[StoredTensor], stride: int
) -> WeightSummary:
    missing = {tensor.name for tensor in tensors if not tensor.is_stored}
    compared = (slot for slot in slots if slot.name in missing and slot.is_dense)
    real = (slot.tensor for slot in compared if not slot.tensor.is_complex())
    return summarize(real if stride == 1 else (one.detach().reshape(-1)[::stride] for one in real))


def _bytes_of(tensor: Tensor) -> bytes:
    flat = tensor.cpu().reshape(-1).contiguous()
    return bytes(flat.view(torch.uint8).numpy()) if flat.numel() else b""


def tensor_of(stored: StoredTensor, row: Floats, rounds: int) -> Tensor:
    """Return a tensor's values after ``rounds`` rounds, in its own dtype."""
    dtype = getattr(torch, stored.dtype)
    if stored.content is None:
        return torch.from_numpy(stored.values(row, rounds)).to(dtype)
    if not stored.content:
        return torch.empty(stored.shape, dtype=dtype)
    return torch.frombuffer(bytearray(stored.content), dtype=dtype).reshape(stored.shape)


def restore(
    program: Program,
    model: Module,
    file: ModelFile,
    row: Floats,
    rounds: int,
    frozen_stride: int = 1,
) -> None:
    """Load a job's trained values into a new model and the program's other modules.

    Raises:
        DataSetError: the model differs from the job's.
    """
    variables = {variable.name: variable for variable in variables_of(program, model)}
    owners = {name: variable.value for name, variable in variables.items()} | dict(
        model.named_modules()
    )

    def attribute(name: str) -> tuple[Any, str]:
        if name in variables:
            return variables[name].owner, variables[name].key
        path, _, key = name.rpartition(".")
        return owners.get(path), key

    for name, value in file.flags.items():
        if attribute(name)[0] is not None:
            setattr(*attribute(name), value)
    slot_names = {
        slot.name for slot in slots_of(program, model, listed_parameters(program, model)[0])
    }
    for stored in file.tensors:
        owner, key = attribute(stored.name)
        current: Any = getattr(owner, key, None)
        if is_lazy(current):
            current.materialize(stored.shape)
        elif (
            stored.name not in slot_names
            and owner is not None
            and stored.is_stored
            and _may_create(stored, owner, key)
        ):
            values = tensor_of(stored, row, rounds)  # the first batch created this tensor
            setattr(owner, key, torch.nn.Parameter(values) if stored.is_trained else values)
    slots = slots_of(program, model, listed_parameters(program, model)[0])
    by_name = {slot.name: slot for slot in slots}
    for stored in file.tensors:
        slot = by_name.pop(stored.name, None)
        has_same_shape = slot is not None and tuple(slot.tensor.shape) == stored.shape
        if slot is None or (slot.role is Role.PARAMETER and not has_same_shape):
            raise _mismatch_error(program, stored.name)
        if stored.is_stored:
            values = tensor_of(stored, row, rounds).to(slot.tensor.device)
            if has_same_shape and slot.tensor.is_contiguous():
                slot.set(values)
            else:
                slot.tensor.data = values
    for slot in by_name.values():
        if slot.is_in_model and slot.role is Role.PARAMETER:
            raise _mismatch_error(program, slot.name)
    frozen = _frozen_summary(slots, file.tensors, frozen_stride)
    is_same = math.isclose(frozen.projection, file.frozen_projection, abs_tol=FROZEN_TOLERANCE)
    if not (is_same or frozen.is_cast_of(file.frozen)):
        raise DataSetError(
            f"the frozen parameters of {program.name} are not those that the job was trained with",
            hint="load them from the same file or the same revision",
        )


def _may_create(stored: StoredTensor, owner: object, key: str) -> bool:
    """Return whether a missing tensor could have been created by a call of this model."""
    return not stored.is_trained or hasattr(owner, key)


def _mismatch_error(program: Program, name: str) -> DataSetError:
    return DataSetError(
        f"model() in {program.name} has different arrays than the job's, such as {name}",
        hint=_CHANGED_HINT,
    )


def signatures(model: Module, keys: Collection[str]) -> dict[str, float]:
    """Return a projection of each parameter among ``keys`` of the ``state_dict``."""
    entries = model.state_dict(keep_vars=True)
    parameters = (key for key in keys if isinstance(entries.get(key), torch.nn.Parameter))
    return {key: projection([entries[key]]) for key in parameters}


def matching_keys(model: Module, others: Mapping[str, float]) -> set[str]:
    """Return the keys of the parameters whose ``signatures`` equal those in ``others``."""
    return {key for key, found in signatures(model, others).items() if found == others[key]}
