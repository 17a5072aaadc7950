"""Summaries of tensors for comparisons. Each tensor is reduced on its own device."""

import hashlib
import math
import zlib
from collections.abc import Iterable
from functools import cache
from typing import Final

import numpy as np
import xxhash
from numpy.typing import NDArray

from greedw_p2p.compute.pytorch.tensors import Tensor, torch, widest_float
from greedw_p2p.description.program_settings import WEIGHT_SUMS, WeightSummary

_PIECE_ELEMENTS: Final = 2**19
"""Elements that are reduced at once, because a 64-bit copy of a tensor may not fit on a device."""

_CACHED_ELEMENTS: Final = 2**16
"""A 64-bit copy of this many elements stays in the cache of a CPU."""

_MAGNITUDE_MIN: Final = 2.0**-14
"""Below this magnitude, the rounding error of float16 no longer shrinks with the value."""

_ROW_ELEMENTS: Final = 2048
_ROW_FACTORS: Final = np.frombuffer(hashlib.shake_128().digest(8 * _ROW_ELEMENTS), np.int64) | 1
"""Odd pseudorandom factors. Plain sums would miss a permutation."""

_Reduction = tuple[NDArray[np.float64], float]

_KNOWN_MAX: Final = 4096
_KNOWN: Final[dict[tuple[object, bytes], _Reduction]] = {}
"""Reductions by dtype and content. A worker summarizes its frozen weights for its admission, for
the job and for exports, and a CPU hashes them several times as fast."""


def summarize(tensors: Iterable[Tensor]) -> WeightSummary:
    """Summarize tensors in one pass. A tensor with a value that is not finite is omitted."""
    total = squares = rounding = 0.0
    sketch = np.zeros(WEIGHT_SUMS)
    dtypes: list[str] = []
    for tensor in tensors:
        sums, norm = _reduction_of(tensor)
        if not math.isfinite(norm):
            continue
        total += float(sums.sum())
        squares += norm**2
        sketch += sums / max(norm, _MAGNITUDE_MIN * math.sqrt(tensor.numel() or 1))
        dtypes.append(str(tensor.dtype))
        if tensor.dtype in {torch.float16, torch.bfloat16}:
            rounding = max(rounding, torch.finfo(tensor.dtype).eps / 2)
    if not squares:
        return WeightSummary()
    sketch /= math.sqrt(len(dtypes))
    return WeightSummary(
        total / math.sqrt(squares),
        zlib.crc32(" ".join(dtypes).encode()),
        rounding,
        sketch.astype("<f4").tobytes(),
    )


def projection(tensors: Iterable[Tensor]) -> float:
    """Return the alternating sum of the tensors' elements, divided by their norm."""
    return summarize(tensors).projection


def checksum(tensor: Tensor) -> int:
    """Return a hash of a dense tensor's shape, dtype and bits that is equal on all devices."""
    state = xxhash.xxh3_64(f"{tensor.dtype} {tensor.shape}".encode())
    bits = _bits_of(tensor)
    reduced = len(bits) - len(bits) % _ROW_ELEMENTS
    if reduced:
        factors = _row_factors_on(bits.device)
        pieces = torch.split(bits[:reduced], _PIECE_ELEMENTS)
        sums = [(piece.view(-1, _ROW_ELEMENTS) * factors).sum(1) for piece in pieces]
        state.update(torch.cat(sums).cpu().numpy().tobytes())
    state.update(bits[reduced:].cpu().numpy().tobytes())
    return state.intdigest()


@cache
def _row_factors_on(device: torch.device) -> Tensor:
    """A check of a model would otherwise upload the factors for each of its tensors."""
    return torch.from_numpy(_ROW_FACTORS).to(device)


def _reduction_of(tensor: Tensor) -> _Reduction:
    is_frozen = type(tensor) is torch.nn.Parameter and not tensor.requires_grad
    if not (is_frozen and tensor.is_cpu and tensor.numel() >= _CACHED_ELEMENTS):
        return _sums_and_norm(tensor)
    key = tensor.dtype, xxhash.xxh3_128_digest(_bits_of(tensor).numpy().data)
    reduction = _KNOWN.get(key) or _sums_and_norm(tensor)
    if len(_KNOWN) < _KNOWN_MAX:
        _KNOWN[key] = reduction
    return reduction


def _sums_and_norm(tensor: Tensor) -> _Reduction:
    """Return the interleaved parts of a tensor's alternating sum, and the tensor's norm."""
    width = 2 * WEIGHT_SUMS
    has_float64 = widest_float(tensor.device) is torch.float64
    rows: list[Tensor] = []
    elements = _CACHED_ELEMENTS if tensor.is_cpu else _PIECE_ELEMENTS
    for piece in torch.split(tensor.detach().reshape(-1), elements // width * width):
        values = (piece if has_float64 else piece.cpu()).double()
        whole_rows, rest = divmod(len(values), width)
        columns = values[: whole_rows * width].reshape(whole_rows, width).sum(0)
        columns[:rest] += values[whole_rows * width :]
        if piece.dtype is torch.float64:  # stored projections omit tensors that overflow float32
            values = values.float().double()
        norm = torch.linalg.vector_norm(values, keepdim=True)
        rows.append(torch.cat([columns[::2] - columns[1::2], norm.square()]))
    *sums, squares = torch.stack(rows).sum(0).cpu().tolist()
    return np.array(sums), math.sqrt(squares)


def _bits_of(tensor: Tensor) -> Tensor:
    """Return a tensor's content as flat integers of at most 32 bits."""
    flat = tensor.detach().resolve_conj().resolve_neg().reshape(-1)
    if flat.stride() != (1,):
        flat = flat.clone(memory_format=torch.contiguous_format)
    return flat.view({1: torch.uint8, 2: torch.int16}.get(flat.element_size(), torch.int32))
