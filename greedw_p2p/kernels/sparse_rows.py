"""Weighted sums of a few rows: the core of a convolution's backward pass after max-pooling.

Pooling routes a gradient to one position in four, and ReLU passes about half of those. Each channel
of a convolution therefore has a short list of positions whose windows contribute, and each position
has a short list of channels. A sum over such a list keeps 160 floats (one row of a 5x5 window over
32 channels) in registers while it iterates over the list.
"""

from collections.abc import Sequence
from functools import partial
from typing import Final

import numpy as np
from numpy.typing import NDArray

from greedw_p2p.kernels import simd
from greedw_p2p.kernels.arrays import Floats
from greedw_p2p.kernels.compiled import compiled
from greedw_p2p.kernels.simd import LANES, Builder, Value, number, shifted

Offsets = NDArray[np.int32]
"""Byte offsets from the start of an array, each a multiple of 4. Kernels do not check them."""

RUN_VECTORS: Final = 13
"""Number of vector accumulators, out of the 16 registers of AVX2. With fewer than 8, the latency of
dependent additions limits the throughput."""

_FLOAT_BYTES: Final = 4


def add_rows_reference(out: Floats, source: Floats, offsets: Offsets, factors: Floats) -> None:
    """Compute :func:`add_rows` with numpy only; each product is rounded before it is added."""
    for offset, factor in zip(offsets, factors, strict=True):
        first = int(offset) // _FLOAT_BYTES
        out += factor * source[first : first + len(out)]


def _emit_run(builder: Builder, arguments: Sequence[Value]) -> None:
    """Emit a switch on the row width: one case for a partial vector, one per vector count."""
    *rest, floats = arguments
    part = partial(_emit_sum, builder, rest, 1, simd.first_lanes(builder, floats))
    whole = [partial(_emit_sum, builder, rest, 1 + more, None) for more in range(RUN_VECTORS)]
    simd.emit_switch(builder, builder.udiv(floats, number(LANES)), [part, *whole])


def _emit_sum(builder: Builder, arguments: Sequence[Value], width: int, mask: Value | None) -> None:
    out, source, offsets, factors, count, accumulate = arguments
    out, source, offsets, factors = (
        simd.pointer(builder, address) for address in (out, source, offsets, factors)
    )

    def add_row(values: Sequence[Value]) -> Sequence[Value]:
        offset_pointer, factor_pointer, *sums = values
        row = shifted(builder, source, simd.load_offset(builder, offset_pointer))
        factor = simd.broadcast(builder, factor_pointer)
        return [
            shifted(builder, offset_pointer, number(4)),
            shifted(builder, factor_pointer, number(4)),
            *(
                simd.fma(
                    builder,
                    factor,
                    simd.load(builder, simd.vector_at(builder, row, position), mask),
                    total,
                )
                for position, total in enumerate(sums)
            ),
        ]

    cells = [simd.vector_at(builder, out, position) for position in range(width)]

    def store(sums: Sequence[Value]) -> None:
        for cell, total in zip(cells, sums, strict=True):
            simd.store(builder, total, cell, mask)

    first = simd.load_if(builder, accumulate, cells, mask)
    with builder.if_else(builder.icmp_signed(">", count, number(0))) as (some, none):
        with some:
            store(simd.emit_loop(builder, count, [offsets, factors, *first], add_row)[2:])
        with none:
            store(first)


_add_run: Final = simd.intrinsic(7, _emit_run)


def _add_rows_at(
    out: int,
    source: int,
    offsets: int,
    factors: int,
    count: int | np.int64,
    floats: int,
    accumulate: bool = True,  # noqa: FBT001, FBT002 - numba takes no keywords
) -> None:
    """Add ``count`` scaled rows of ``floats`` elements to ``out``.

    If ``accumulate`` is false, the sum starts at zero. The first four arguments are raw addresses.
    """
    first = 0
    while first < floats:
        whole = (floats - first) // LANES
        if whole > RUN_VECTORS:  # avoid a short last run
            whole = min(RUN_VECTORS, whole // 2)
        run_floats = whole * LANES if whole else floats - first
        byte_offset = first * _FLOAT_BYTES
        _add_run(
            out + byte_offset, source + byte_offset, offsets, factors, count, accumulate, run_floats
        )
        first += run_floats


add_rows_at: Final = compiled(_add_rows_at)
"""Compiled version of ``_add_rows_at``, for calls from other compiled functions. The caller's
arguments must keep the arrays alive."""


def _add_rows(out: Floats, source: Floats, offsets: Offsets, factors: Floats) -> None:
    if len(offsets):
        add_rows_at(
            out.ctypes.data,
            source.ctypes.data,
            offsets.ctypes.data,
            factors.ctypes.data,
            len(offsets),
            len(out),
        )


_compiled_add_rows: Final = compiled(_add_rows)


def add_rows(out: Floats, source: Floats, offsets: Offsets, factors: Floats) -> None:
    """Add factors[i] * source[offsets[i] / 4 :][: len(out)] to ``out``, in order of i.

    Each element is one chain of fused multiply-adds. All arrays are flat and contiguous; ``out``
    must not overlap ``source``.
    """
    assert out.dtype == source.dtype == factors.dtype == np.float32
    assert offsets.dtype == np.int32
    assert offsets.shape == factors.shape
    assert all(array.flags.c_contiguous for array in (out, source, offsets, factors))
    assert all(0 <= offset <= source.nbytes - out.nbytes for offset in offsets)
    if LANES:
        _compiled_add_rows(out, source, offsets, factors)
    else:
        add_rows_reference(out, source, offsets, factors)
