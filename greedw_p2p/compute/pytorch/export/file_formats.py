"""A ``state_dict`` in the file formats of ``export``. Only ``.pt`` holds every kind of entry."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, BinaryIO

import numpy as np
from numpy.typing import NDArray
from safetensors import SafetensorError
from safetensors import torch as _safetensors

from greedw_p2p.compute.pytorch.tensors import Tensor, torch

safetensors: Any = _safetensors


def save(named: Mapping[str, Any], file: BinaryIO) -> None:
    """Write a file for ``torch.load``."""
    torch.save({name: _converted(value) for name, value in named.items()}, file)


def safetensors_of(tensors: dict[str, Tensor]) -> bytes:
    """Serialize the result of ``tensors_of`` in the safetensors format."""
    return bytes(safetensors.save(tensors))


def tensors_of(named: Mapping[str, Any]) -> dict[str, Tensor]:
    """Return the entries that a safetensors file can hold, each in its own memory."""
    found: dict[str, Tensor] = {}
    for name, tensor in _dense(named).items():
        with suppress(KeyError, ValueError, TypeError, SafetensorError):
            safetensors_of({name: tensor.new_zeros(1)})
            found[name] = tensor.clone(memory_format=torch.contiguous_format)
    return found


def arrays_of(named: Mapping[str, Any]) -> dict[str, NDArray[Any]]:
    """Return the entries that numpy can hold. Unsupported float types become float32."""
    known = {torch.float16, torch.float32, torch.float64}
    return {
        name: (t.float() if t.is_floating_point() and t.dtype not in known else t).numpy()
        for name, t in _dense(named).items()
    }


def _dense(named: Mapping[str, Any]) -> dict[str, Tensor]:
    values = {name: _converted(value) for name, value in named.items()}
    tensors = {name: value for name, value in values.items() if isinstance(value, torch.Tensor)}
    return {name: t.detach().cpu().to_dense() for name, t in tensors.items() if not t.is_quantized}


def _converted(value: Any) -> Any:  # noqa: ANN401
    """Convert an optimizer state array to a tensor, and return other values unchanged."""
    is_state = type(value).__name__ == "ndarray" and value.dtype == np.float32
    return torch.tensor(value) if is_state else value
