"""Moves a process's parameters and optimizer state to the host between its turns on a device.

As in FSDP, a tensor's storage is resized to 0. The tensor keeps its device, shape and views,
so a framework sees the same model. A tensor that is used meanwhile returns by itself, without the
turn: a script may need a frozen encoder for each of its batches.

Frozen weights go to the machine's ``WEIGHT_FILE``. They are read from the device at every turn,
because no version counter shows a write through ``data``.
"""

import gc
import time
from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

from greedw_p2p.compute.program_errors import is_out_of_memory
from greedw_p2p.compute.programs.device_turn import DEVICE_TURN, POLL_S, DeviceMemory
from greedw_p2p.compute.programs.gpu_memory import free_and_total_bytes
from greedw_p2p.compute.programs.type_guards import attributes_of
from greedw_p2p.compute.programs.weight_file import WEIGHT_FILE, StoredPiece
from greedw_p2p.compute.pytorch.devices import Device
from greedw_p2p.compute.pytorch.tensor_watch import unwatch, watch
from greedw_p2p.compute.pytorch.tensors import Tensor, flatten_arguments, private_torch, torch
from greedw_p2p.compute.snapshot import PIECE_BYTES, no_progress

_EXIT_WAIT_S: Final = 5.0
"""An ending process loses its turn before the driver has freed its memory."""


def claim_device(device: Device) -> None:
    """Wait for this process's turn on a device, unless that is the CPU."""
    if device.type not in {"cpu", "meta"}:
        describe = getattr(torch.get_device_module(device), "get_device_properties", None)
        # The index of a GPU depends on a process's CUDA_VISIBLE_DEVICES.
        identity = getattr(describe and describe(device.index), "uuid", device)
        DEVICE_TURN.claim(str(identity), OffloadedTensors(device), _MemoryMeter(device).measure)


class _MemoryMeter:
    """Keeps its own peak, because a script may reset that of PyTorch."""

    def __init__(self, device: Device) -> None:
        self._device = device
        self._peak_bytes = self._needed_bytes = 0

    def measure(self) -> DeviceMemory | None:
        module = torch.get_device_module(self._device)
        try:
            self._peak_bytes = max(self._peak_bytes, module.max_memory_reserved(self._device))
            self._needed_bytes = max(self._needed_bytes, module.max_memory_allocated(self._device))
            own_bytes = module.memory_reserved(self._device)
            free_bytes, total_bytes = free_and_total_bytes(module, self._device)
        except (AttributeError, RuntimeError):  # not every device or allocator has statistics
            return None
        return DeviceMemory(
            own_bytes, self._peak_bytes, free_bytes, total_bytes, self._needed_bytes
        )


class _Offloaded(NamedTuple):
    storage: Any
    nbytes: int
    content: Tensor | list[Tensor | StoredPiece]
    tensors: list[Tensor]


class OffloadedTensors:
    """Implements :class:`greedw_p2p.compute.programs.device_turn.DeviceContents`."""

    def __init__(self, device: Device) -> None:
        self._device, self._has_searched = device, False
        self._offloaded: Final[dict[int, _Offloaded]] = {}

    def offload(self, on_progress: Callable[[], None]) -> None:
        """Move the tensors to the host, and return the free memory to the driver."""
        module = torch.get_device_module(self._device)
        module.synchronize()  # another stream may still read the memory
        on_progress()
        with private_torch._C.DisableTorchFunction():  # noqa: SLF001
            found, frozen = self._search()
            frozen_bytes = sum(found[key][0].untyped_storage().nbytes() for key in frozen)
            for key, tensors in found.items():
                storage = tensors[0].untyped_storage()
                values = self._bytes_of(storage)
                content = (
                    _store(values, frozen_bytes, on_progress)
                    if key in frozen
                    else values.to("cpu", copy=True)
                )
                self._offloaded[key] = _Offloaded(storage, len(values), content, tensors)
                for tensor in tensors:
                    watch(tensor, self._restore_storage_of)
                storage.resize_(0)
                on_progress()
        if hasattr(module, "empty_cache"):
            module.empty_cache()

    def restore(self, on_progress: Callable[[], None]) -> None:
        """Move the tensors back."""
        while self._offloaded:
            self._restore_storage_of(next(iter(self._offloaded.values())).tensors[0], on_progress)
            on_progress()

    def _restore_storage_of(
        self, used: Tensor, on_progress: Callable[[], None] = no_progress
    ) -> None:
        with private_torch._C.DisableTorchFunction():  # noqa: SLF001
            key = self._key_of(used)
            storage, nbytes, content, tensors = self._offloaded[key]
            _allocate(storage, nbytes, on_progress)
            if isinstance(content, list):
                _load(self._bytes_of(storage), content, on_progress)
            else:
                self._bytes_of(storage).copy_(content)
        del self._offloaded[key]
        for tensor in tensors:
            unwatch(tensor, self._restore_storage_of)

    def _search(self) -> tuple[dict[int, list[Tensor]], set[int]]:
        """Return all tensors in the storages of parameters and of optimizer states, by storage.

        Also return the storages of frozen parameters.
        """
        if not self._has_searched:  # the set-up and its checks leave tensors in reference cycles
            self._has_searched = True
            gc.collect()
        tensors, state, frozen = dict[int, list[Tensor]](), list[Any](), list[Any]()
        bases, resident = (torch.Tensor, torch.optim.Optimizer, torch.jit.ScriptModule), {0}
        kinds = {kind for base in bases for kind in _with_subclasses(base)}
        for one in [one for one in gc.get_objects() if type(one) in kinds]:
            if torch.is_tensor(one):
                tensors.setdefault(self._key_of(one), []).append(one)
                if isinstance(one, torch.nn.Parameter):  # with the scales of bitsandbytes
                    group = state if one.requires_grad else frozen
                    group += one, getattr(attributes_of(one).get("quant_state"), "absmax", None)
            elif isinstance(one, torch.jit.ScriptModule):  # its uses cannot be watched
                resident.update(map(self._key_of, one.parameters()))
            else:
                state += flatten_arguments(attributes_of(one).get("state"))
        changing = {self._key_of(one) for one in state if torch.is_tensor(one)}
        keys = changing | {self._key_of(one) for one in frozen if torch.is_tensor(one)}
        keys -= resident | self._offloaded.keys()
        found = {key: views for key, views in tensors.items() if key in keys}
        return found, found.keys() - changing

    def _key_of(self, tensor: Tensor) -> int:
        """Return the identity of a tensor's storage; 0 if it cannot be offloaded."""
        kind: Any = type(tensor)
        is_wrapper = kind.__torch_dispatch__ is not private_torch.Tensor.__torch_dispatch__
        if is_wrapper or tensor.device != self._device or tensor.layout != torch.strided:
            return 0
        try:
            storage = tensor.untyped_storage()
        except RuntimeError:  # a tensor of torch.func has none
            return 0
        return int(storage._cdata) if storage.resizable() else 0  # noqa: SLF001

    def _bytes_of(self, storage: torch.UntypedStorage) -> Tensor:
        return torch.empty(0, dtype=torch.uint8, device=self._device).set_(storage)


def _allocate(storage: Any, nbytes: int, on_progress: Callable[[], None]) -> None:  # noqa: ANN401
    deadline_s = time.monotonic() + _EXIT_WAIT_S
    while True:
        try:
            storage.resize_(nbytes)
        except RuntimeError as error:
            if not is_out_of_memory(error) or time.monotonic() > deadline_s:
                raise
        else:
            return
        on_progress()
        time.sleep(POLL_S)


def _store(
    values: Tensor, frozen_bytes: int, on_progress: Callable[[], None]
) -> list[Tensor | StoredPiece]:
    pieces: list[Tensor | StoredPiece] = []
    for first in range(0, len(values), PIECE_BYTES):
        on_host = values[first : first + PIECE_BYTES].to("cpu", copy=True)
        stored = WEIGHT_FILE.store(on_host.numpy().data, frozen_bytes)
        pieces.append(on_host if stored is None else stored)
        on_progress()
    return pieces


def _load(
    values: Tensor, pieces: list[Tensor | StoredPiece], on_progress: Callable[[], None]
) -> None:
    for first, piece in zip(range(0, len(values), PIECE_BYTES), pieces, strict=True):
        target = values[first : first + PIECE_BYTES]
        if isinstance(piece, StoredPiece):
            on_host = torch.empty_like(target, device="cpu")
            WEIGHT_FILE.read(piece, on_host.numpy().data)
            target.copy_(on_host)
        else:
            target.copy_(piece)
        on_progress()


def _with_subclasses(kind: type) -> Iterator[type]:
    yield kind
    subclasses: list[type] = kind.__subclasses__()
    for subclass in subclasses:
        yield from _with_subclasses(subclass)
