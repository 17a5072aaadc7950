"""Transfer of a batch from a loader process to the worker through shared memory.

A batch comes from the same program in a fork of this process, over an anonymous socket. Unpickling
it is therefore safe, and it may be any object, as without loaders. Large arrays are written once
and used in place. They stay mapped as long as any object refers to them, including the program's
tensors.
"""

import copyreg
import io
import mmap
import os
import struct
import sys
from collections.abc import Callable
from multiprocessing.reduction import ForkingPickler
from typing import TYPE_CHECKING, Any, Final, cast

from greedw_daemon.system.system_calls import MAP_PREFAULT, MFD_CLOEXEC, memfd_create
from greedw_p2p.compute.programs.program import Batch

if TYPE_CHECKING:
    import torch


_ALIGNMENT: Final = 64
"""Array alignment in bytes, as in PyTorch and numpy. Kernels may take another path without it."""

_COUNT: Final = struct.Struct("<Q")
_FLAGS: Final = mmap.MAP_SHARED | MAP_PREFAULT


def write(batch: Batch) -> int:
    """Write a batch to new shared memory, and return the descriptor.

    Raises:
        Exception: any error from an object that cannot be pickled.
    """
    buffers: list[Any] = []
    stream = io.BytesIO()
    pickler: Any = ForkingPickler(stream, 5, True, buffers.append)  # noqa: FBT003 - positional only
    pickler.dispatch_table = copyreg.dispatch_table | _tensor_reducers()
    pickler.dump(batch)
    parts = [stream.getbuffer(), *(buffer.raw() for buffer in buffers)]
    starts, total = _offsets([part.nbytes for part in parts])
    descriptor = memfd_create("greedw-batch", MFD_CLOEXEC)
    try:
        os.ftruncate(descriptor, total)
        with mmap.mmap(descriptor, total, _FLAGS) as memory:
            _COUNT.pack_into(memory, 0, len(parts))
            for number, (start, part) in enumerate(zip(starts, parts, strict=True), 1):
                _COUNT.pack_into(memory, _COUNT.size * number, part.nbytes)
                memory[start : start + part.nbytes] = part
    except BaseException:
        os.close(descriptor)
        raise
    return descriptor


def read(descriptor: int) -> Batch:
    """Return the batch in the given shared memory, and close the descriptor."""
    try:
        memory = memoryview(mmap.mmap(descriptor, os.fstat(descriptor).st_size, _FLAGS))
    finally:
        os.close(descriptor)
    (count,) = _COUNT.unpack_from(memory, 0)
    sizes = [_COUNT.unpack_from(memory, _COUNT.size * number)[0] for number in range(1, count + 1)]
    starts, _ = _offsets(sizes)
    first, *buffers = (memory[a : a + size] for a, size in zip(starts, sizes, strict=True))
    loads: Callable[..., Batch] = cast("Any", ForkingPickler).loads
    return loads(first, buffers=buffers)


def _offsets(sizes: list[int]) -> tuple[list[int], int]:
    """Return the start offsets of parts with these sizes, and the total size."""
    starts: list[int] = []
    end = _COUNT.size * (1 + len(sizes))
    for size in sizes:
        starts.append(-(-end // _ALIGNMENT) * _ALIGNMENT)
        end = starts[-1] + size
    return starts, end


def _tensor_reducers() -> dict[Any, Callable[[Any], Any]]:
    """Return the pickle reducer for tensors. PyTorch's own reducer copies them several times."""
    if sys.modules.get("torch") is None:
        return {}
    import torch  # noqa: PLC0415 - optional

    return {torch.Tensor: _reduce_tensor}


def _reduce_tensor(tensor: "torch.Tensor") -> object:
    is_plain = tensor.device.type == "cpu" and not tensor.requires_grad and not tensor.is_sparse
    if is_plain and tensor.is_contiguous():
        try:
            return _tensor, (tensor.numpy(),)
        except (RuntimeError, TypeError):
            pass  # numpy does not support this dtype
    return tensor.__reduce_ex__(5)  # pyright: ignore[reportUnknownMemberType, reportUnknownVariableType]


def _tensor(array: Any) -> "torch.Tensor":  # noqa: ANN401
    import torch  # noqa: PLC0415 - optional

    return torch.from_numpy(array)  # pyright: ignore[reportUnknownMemberType]
