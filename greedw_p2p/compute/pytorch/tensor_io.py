"""Streaming of tensors to and from snapshots, with constant host memory on any device."""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from typing import Final

from greedw_p2p.compute.pytorch.tensors import Tensor, torch
from greedw_p2p.compute.snapshot import PIECE_BYTES, OnPiece, Snapshot, SnapshotArray

DTYPE_NAMES: Final = {
    "bool": "BOOL", "uint8": "U8", "int8": "I8", "float8_e4m3fn": "F8_E4M3",
    "float8_e5m2": "F8_E5M2", "uint16": "U16", "int16": "I16", "float16": "F16",
    "bfloat16": "BF16", "uint32": "U32", "int32": "I32", "float32": "F32", "uint64": "U64",
    "int64": "I64", "float64": "F64",
}  # fmt: skip
"""The safetensors name of each PyTorch dtype."""

_TORCH_NAMES: Final = {stored: name for name, stored in DTYPE_NAMES.items()}


@dataclass(frozen=True, slots=True)
class Placement:
    """A tensor's device and memory format, which a snapshot does not store.

    Fused optimizers need their moments in the format of the parameter, such as ``channels_last``.
    """

    device: torch.device | str
    shape: tuple[int, ...] = ()
    strides: tuple[int, ...] = ()

    @classmethod
    def of(cls, tensor: Tensor) -> "Placement":
        """Return the placement of a tensor, without gaps between its elements."""
        strides = torch.empty_like(tensor, device="meta").stride()
        return cls(tensor.device, tuple(tensor.shape), strides)

    def arrange(self, tensor: Tensor) -> Tensor:
        """Return a tensor's values in this memory format, if it has this shape."""
        if tuple(tensor.shape) != self.shape or tensor.stride() == self.strides:
            return tensor
        return tensor.new_empty_strided(self.shape, self.strides).copy_(tensor)


def dtype_name(tensor: Tensor) -> str:
    """Return the name of a tensor's dtype in PyTorch, such as ``float32``."""
    return str(tensor.dtype).removeprefix("torch.")


def array_of(name: str, tensor: Tensor) -> SnapshotArray:
    """Describe a dense tensor, which must not change until the snapshot is written."""
    dtype = DTYPE_NAMES[dtype_name(tensor)]
    return SnapshotArray(name, dtype, tuple(tensor.shape), partial(pieces_of, tensor))


def pieces_of(tensor: Tensor) -> Iterator[memoryview]:
    """Yield a tensor's bytes in C order."""
    for piece in _split(tensor.detach().contiguous()):
        yield _bytes_of(piece.cpu())


def read_into(
    snapshot: Snapshot, name: str, on_piece: OnPiece, first_element: int, target: Tensor
) -> None:
    """Fill a contiguous tensor from an array of the same dtype; raises CheckpointError."""
    offset = first_element * target.element_size()
    for piece in _split(target):
        on_host = piece if piece.is_cpu else torch.empty_like(piece, device="cpu")
        snapshot.read_array(name, _bytes_of(on_host), offset)
        if on_host is not piece:
            piece.copy_(on_host)
        offset += piece.nbytes
        on_piece()


def read_tensor(
    snapshot: Snapshot, name: str, on_piece: OnPiece, device: torch.device | str
) -> Tensor:
    """Return an array as a new tensor on a device; raises CheckpointError."""
    entry = snapshot.arrays[name]
    dtype = getattr(torch, _TORCH_NAMES[entry.dtype])
    tensor = torch.empty(entry.shape, dtype=dtype, device=device)
    read_into(snapshot, name, on_piece, 0, tensor)
    return tensor


def _split(tensor: Tensor) -> tuple[Tensor, ...]:
    elements = PIECE_BYTES // tensor.element_size()
    return tuple(tensor.view(-1).split(elements)) if tensor.numel() else ()


def _bytes_of(piece: Tensor) -> memoryview:
    # A tensor of one element counts as contiguous with any stride, which ``view`` would reject.
    return piece.as_strided(piece.shape, (1,)).view(torch.uint8).numpy().data
