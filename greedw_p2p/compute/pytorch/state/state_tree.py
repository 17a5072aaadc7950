"""Conversion between nested ``state_dict`` values and a snapshot: JSON text and named tensors.

Unlike ``pickle``, reading this format cannot run code.
"""

import json
from collections import Counter
from collections.abc import Callable
from typing import Any, Final, cast

import numpy as np

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.programs.type_guards import is_mapping
from greedw_p2p.compute.pytorch.tensor_io import DTYPE_NAMES, dtype_name
from greedw_p2p.compute.pytorch.tensors import Tensor, torch

_SEQUENCES: Final[dict[str, Any]] = {"list": list, "tuple": tuple, "set": set}


def encode_tree(value: object, prefix: str) -> tuple[str, dict[str, Tensor]]:
    """Return a value as JSON, and its tensors, named by their path after ``prefix``.

    Functions in dicts are omitted: each machine keeps its own.

    Raises:
        ProgramError: the value contains an object that cannot be stored.
    """
    text, tensors = split_tree(value, prefix)
    for path, tensor in tensors.items():
        is_plain = type(tensor.data) is torch.Tensor and tensor.layout == torch.strided
        if not is_plain or dtype_name(tensor) not in DTYPE_NAMES:
            raise _unsupported(path, f"{type(tensor).__name__} of {dtype_name(tensor)}")
    return text, tensors


def split_tree(value: object, prefix: str) -> tuple[str, dict[str, Tensor]]:
    """Return ``encode_tree`` for a file that can hold any tensor, such as a sparse one."""
    tensors: dict[str, Tensor] = {}
    return json.dumps(_encode(value, prefix, tensors), separators=(",", ":")), tensors


def decode_tree(text: str, read: Callable[[str], Tensor]) -> Any:  # noqa: ANN401
    """Invert ``encode_tree``. ``read`` returns a tensor by name."""
    return _decode(json.loads(text), read)


def _encode(value: Any, path: str, tensors: dict[str, Tensor]) -> object:  # noqa: ANN401
    if value is None or isinstance(value, int | float | str | np.generic):
        return cast("Any", value).item() if isinstance(value, np.generic) else value
    if isinstance(value, torch.dtype):
        return {"dtype": str(value).removeprefix("torch.")}
    if isinstance(value, np.ndarray):
        return {"numpy": _add_tensor(torch.from_numpy(value), path, tensors)}
    if isinstance(value, torch.Tensor):
        return {"tensor": _add_tensor(value, path, tensors)}
    if is_mapping(value):
        pairs = [
            (_encode(key, path, tensors), _encode(item, f"{path}.{key}", tensors))
            for key, item in value.items()
            if not callable(item) or isinstance(item, torch.nn.Module)
        ]
        return {"counter" if isinstance(value, Counter) else "dict": pairs}
    for name, kind in _SEQUENCES.items():
        if isinstance(value, kind):
            items: list[Any] = list(value)
            return {name: [_encode(item, f"{path}.{n}", tensors) for n, item in enumerate(items)]}
    raise _unsupported(path, type(value).__name__)


def _add_tensor(tensor: Tensor, path: str, tensors: dict[str, Tensor]) -> str:
    while path in tensors:
        path += "_"
    tensors[path] = tensor
    return path


def _unsupported(path: str, kind: str) -> ProgramError:
    return ProgramError(
        f"the state of optimizer() cannot be stored: {path} is a {kind}",
        hint="state_dict() may return dense tensors, numbers and strings, in lists and dicts",
    )


def _decode(node: Any, read: Callable[[str], Tensor]) -> Any:  # noqa: ANN401
    if not is_mapping(node):
        return node
    [(kind, value)] = node.items()
    match kind:
        case "dtype":
            return getattr(torch, value)
        case "tensor":
            return read(value)
        case "numpy":
            return read(value).cpu().numpy()
        case "dict" | "counter":
            found = {_decode(key, read): _decode(item, read) for key, item in value}
            return Counter(found) if kind == "counter" else found
        case _:
            return _SEQUENCES[kind](_decode(item, read) for item in value)
