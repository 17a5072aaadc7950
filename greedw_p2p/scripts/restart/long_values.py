"""A form of long values, such as a list of losses, that ``torch.save`` stores quickly.

``torch.save`` and ``torch.load(weights_only=True)`` run Python code for every item, and each tensor
is a file in the archive. Here, the native pickler writes the *skeleton*: numbers, text and built-in
containers. All other objects are *leaves*, which PyTorch still stores and checks. Scalar tensors
and numpy scalars are stacked into one array per type.

The skeleton's unpickler imports nothing, so it executes no code from a file.
"""

import io
import pickle
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Hashable, Mapping
from typing import Any, Final

import numpy as np

from greedw_p2p.compute.pytorch.tensors import Tensor, torch
from greedw_p2p.scripts.objects.contents import is_a, memory_of

_SKELETON: Final = "greedw-skeleton"
_SKELETON_BYTES_MIN: Final = 2048
"""A shorter value is stored as it is."""

_PROTOCOL: Final = 5
_NUMPY_SCALARS: Final[Any] = {np.float64, np.float32, np.float16, np.int64, np.int32, np.bool_}
_STACKED_DTYPES: Final = {torch.float64, torch.float32, torch.float16, torch.bfloat16, torch.int64}


def condense(value: object) -> object:
    """Return the object to store for a value."""
    buffer = io.BytesIO()
    writer = _SkeletonWriter(buffer)
    writer.dump(value)
    if buffer.tell() < _SKELETON_BYTES_MIN:
        return value
    leaves = dict(enumerate(writer.leaves))
    columns: list[tuple[Tensor, Tensor, bool]] = []
    for numbers in _scalars_by_type(leaves):
        scalars = list(map(leaves.pop, numbers))
        is_numpy = is_a(scalars[0], np.generic)
        stacked = torch.as_tensor(np.array(scalars)) if is_numpy else torch.stack(scalars)
        columns.append((torch.tensor(numbers, device="cpu"), stacked, is_numpy))
    skeleton = torch.frombuffer(bytearray(buffer.getbuffer()), dtype=torch.uint8)
    return {_SKELETON: skeleton, "leaves": leaves, "columns": columns}


def expand(stored: Any) -> Any:  # noqa: ANN401
    """Return the value for a result of ``condense``."""
    if not is_a(stored, dict) or _SKELETON not in stored:
        return stored
    leaves = dict(stored["leaves"])
    for numbers, stacked, is_numpy in stored["columns"]:
        scalars = stacked.numpy(force=True) if is_numpy else map(torch.clone, stacked)
        leaves.update(zip(numbers.tolist(), scalars, strict=True))
    return _SkeletonReader(stored[_SKELETON].numpy(force=True).tobytes(), leaves).load()


def _scalars_by_type(leaves: Mapping[int, Any]) -> list[list[int]]:
    """Return the numbers of the leaves that can be stacked without losing a property."""
    addresses = {n: memory_of(leaf) for n, leaf in leaves.items() if is_a(leaf, torch.Tensor)}
    views = Counter(addresses.values())
    groups = defaultdict[Hashable, list[int]](list)
    for number, leaf in leaves.items():
        if type(leaf) in _NUMPY_SCALARS:
            groups[leaf.dtype, None].append(number)
        elif addresses.get(number) and views[addresses[number]] == 1 and _is_scalar(leaf):
            groups[leaf.dtype, leaf.device].append(number)
    return list(groups.values())


def _is_scalar(tensor: Tensor) -> bool:
    is_plain = type(tensor) is torch.Tensor and not tensor.requires_grad and not vars(tensor)
    return is_plain and not tensor.ndim and tensor.dtype in _STACKED_DTYPES


class _Leaf:
    """Stands for a leaf in a skeleton. Stored files contain this name."""


class _SkeletonWriter(pickle.Pickler):
    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file, _PROTOCOL)
        self.leaves: Final[list[Any]] = []

    def reducer_override(self, obj: object) -> Any:  # noqa: ANN401
        """Replace an object by its number. The native pickler skips this for built-in types."""
        if obj is _Leaf or obj is OrderedDict or type(obj) is OrderedDict:
            return NotImplemented
        self.leaves.append(obj)
        return _Leaf, (len(self.leaves) - 1,)


class _SkeletonReader(pickle.Unpickler):
    def __init__(self, skeleton: bytes, leaves: Mapping[int, object]) -> None:
        super().__init__(io.BytesIO(skeleton))
        self._known: dict[str, object] = {"_Leaf": leaves.__getitem__, "OrderedDict": OrderedDict}

    def find_class(self, module: str, name: str, /) -> Any:  # noqa: ANN401
        if name not in self._known:
            raise pickle.UnpicklingError(f"{module}.{name} is not plain data")
        return self._known[name]
