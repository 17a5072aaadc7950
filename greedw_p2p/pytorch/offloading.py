"""Moves a process's parameters and optimizer state to the host between its turns on a device.

As in FSDP, a tensor's storage is resized to 0. The tensor keeps its device, shape and views,
so a framework sees the same model. A tensor that is used meanwhile returns by itself, without the
turn: a script may need a frozen encoder for each of its batches.
"""

import gc
from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

from greedw_p2p.programs.device_turn import DEVICE_TURN
from greedw_p2p.programs.type_guards import attributes_of
from greedw_p2p.pytorch.devices import Device
from greedw_p2p.pytorch.tensor_watch import unwatch, watch
from greedw_p2p.pytorch.tensors import Tensor, flatten_arguments, torch


def claim_device(device: Device) -> None:
    """Wait for this process's turn on a device, unless that is the CPU."""
    if device.type not in {"cpu", "meta"}:
        describe = getattr(torch.get_device_module(device), "get_device_properties", None)
        # The index of a GPU depends on a process's CUDA_VISIBLE_DEVICES.
        identity = getattr(describe and describe(device.index), "uuid", device)
        DEVICE_TURN.claim(str(identity), OffloadedTensors(device))


class _Offloaded(NamedTuple):
    storage: Any
    content: Tensor
    tensors: list[Tensor]


class OffloadedTensors:
    """Implements :class:`greedw_p2p.programs.device_turn.DeviceContents`."""

    def __init__(self, device: Device) -> None:
        self._device, self._has_searched = device, False
        self._offloaded: Final[dict[int, _Offloaded]] = {}

    def offload(self, on_progress: Callable[[], None]) -> None:
        """Move the tensors to the host, and return the free memory to the driver."""
        module = torch.get_device_module(self._device)
        module.synchronize()  # another stream may still read the memory
        on_progress()
        with torch._C.DisableTorchFunction():  # noqa: SLF001
            for key, tensors in self._search().items():
                storage = tensors[0].untyped_storage()
                content = self._bytes_of(storage).to("cpu", copy=True)
                self._offloaded[key] = _Offloaded(storage, content, tensors)
                for tensor in tensors:
                    watch(tensor, self._restore_storage_of)
                storage.resize_(0)
                on_progress()
        if hasattr(module, "empty_cache"):
            module.empty_cache()

    def restore(self, on_progress: Callable[[], None]) -> None:
        """Move the tensors back."""
        while self._offloaded:
            self._restore_storage_of(next(iter(self._offloaded.values())).tensors[0])
            on_progress()

    def _restore_storage_of(self, used: Tensor) -> None:
        with torch._C.DisableTorchFunction():  # noqa: SLF001
            storage, content, tensors = self._offloaded[key := self._key_of(used)]
            storage.resize_(len(content))
            self._bytes_of(storage).copy_(content)
        del self._offloaded[key]
        for tensor in tensors:
            unwatch(tensor, self._restore_storage_of)

    def _search(self) -> dict[int, list[Tensor]]:
        """Return all tensors in the storages of parameters and of optimizer states, by storage."""
        if not self._has_searched:  # the set-up and its checks leave tensors in reference cycles
            self._has_searched = True
            gc.collect()
        tensors, state = dict[int, list[Tensor]](), list[Tensor]()
        bases, resident = (torch.Tensor, torch.optim.Optimizer, torch.jit.ScriptModule), {0}
        kinds = {kind for base in bases for kind in _with_subclasses(base)}
        for one in [one for one in gc.get_objects() if type(one) in kinds]:
            if torch.is_tensor(one):
                tensors.setdefault(self._key_of(one), []).append(one)
                if isinstance(one, torch.nn.Parameter):  # with the scales of bitsandbytes
                    state += one, getattr(attributes_of(one).get("quant_state"), "absmax", None)
            elif isinstance(one, torch.jit.ScriptModule):  # its uses cannot be watched
                resident.update(map(self._key_of, one.parameters()))
            else:
                state += flatten_arguments(attributes_of(one).get("state"))
        keys = {self._key_of(one) for one in state if torch.is_tensor(one)}
        keys -= resident | self._offloaded.keys()
        return {key: found for key, found in tensors.items() if key in keys}

    def _key_of(self, tensor: Tensor) -> int:
        """Return the identity of a tensor's storage; 0 if it cannot be offloaded."""
        is_wrapper = tensor.__class__.__torch_dispatch__ is not torch.Tensor.__torch_dispatch__
        if is_wrapper or tensor.device != self._device or tensor.layout != torch.strided:
            return 0
        try:
            storage = tensor.untyped_storage()
        except RuntimeError:  # a tensor of torch.func has none
            return 0
        return int(storage._cdata) if storage.resizable() else 0  # noqa: SLF001

    def _bytes_of(self, storage: object) -> Tensor:
        return torch.empty(0, dtype=torch.uint8, device=self._device).set_(storage)


def _with_subclasses(kind: type) -> Iterator[type]:
    yield kind
    subclasses: list[type] = kind.__subclasses__()
    for subclass in subclasses:
        yield from _with_subclasses(subclass)
