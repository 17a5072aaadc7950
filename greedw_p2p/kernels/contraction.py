"""Tensor contraction: one compiled loop for matrix products and convolutions.

``out[b, p, q, :] = sum over r, s of windows[b, p, q, r, s] * weights[r, s, :]``

A convolution uses a view of its padded input with overlapping windows, and a transposed matrix is a
view with swapped strides, so no operand is repacked. The loop processes tiles of up to 14 positions
q by 32 channels, whose accumulators stay in registers during the loop over (r, s). Each step loads
the weights of the 32 channels once and multiplies them by one float per position.

Source: K. Goto, R. van de Geijn, "Anatomy of High-Performance Matrix Multiplication", ACM TOMS 34
(2008), for the register tile and the panel of weights in the L1 cache.
"""

from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import Final

import numpy as np

from greedw_p2p.kernels import simd
from greedw_p2p.kernels.arrays import ALIGNED_FLOATS, Floats
from greedw_p2p.kernels.compiled import compiled, compiled_for
from greedw_p2p.kernels.simd import LANES, Builder, Value, number, shifted

TILE_POSITIONS: Final = 14 if LANES == 16 else 6
"""Positions per tile. The 32 registers of AVX-512 hold 14 x 2 accumulators, 2 weight vectors and 1
or 2 broadcast factors. AVX2 has 16 registers."""

TILE_VECTORS: Final = 2
TILE_CHANNELS: Final = TILE_VECTORS * LANES

PANEL_STEPS: Final = 160
"""Number of steps (r, s) per panel. All positions are processed for one panel before the next, so
its weights (at most 20 KB) stay in the L1 cache. One row of a 5x5 window over 32 channels is one
panel."""

_SIGNATURE: Final = "void(float32[:,:,:,:,:], float32[:,:,:], float32[:,:,:,:], boolean)"
"""Signature with arbitrary strides, so that one specialization serves all layouts."""

_FLOAT32: Final = np.dtype(np.float32)  # comparing with np.float32 is 10 times slower

_POSITIONS_PER_POINTER: Final = 3
"""Positions that share one base pointer. Adding an index scaled by 1 or 2 is free in the CPU's
addressing modes, and one pointer per position would use too many address registers."""


def contract_reference(windows: Floats, weights: Floats, out: Floats, *, accumulate: bool) -> None:
    """Compute :func:`contract` with numpy only."""
    sums = np.tensordot(windows, weights, axes=2)
    if accumulate:
        sums += out
    out[...] = sums


class _Tile:
    """Code generator for one tile size: a number of positions by one or more SIMD vectors."""

    def __init__(
        self, builder: Builder, arguments: Sequence[Value], positions: int, lanes: Value | None
    ) -> None:
        """Set up a tile; ``lanes`` is the channel count if it fits one vector, else None."""
        self._builder = builder
        (
            self._window, self._position_bytes, self._window_row_bytes, self._window_step_bytes,
            self._weights, self._weights_row_bytes, self._weights_step_bytes,
            self._out, self._out_position_bytes,
            self._rows, self._steps, self._accumulate,
        ) = arguments  # fmt: skip
        self._positions = positions
        self._vectors = TILE_VECTORS if lanes is None else 1
        self._mask = None if lanes is None else simd.first_lanes(builder, lanes)
        self._pointers = -(-positions // _POSITIONS_PER_POINTER)

    def emit(self) -> None:
        """Emit the tile: load or zero the accumulators, add the products, and store them."""
        builder = self._builder
        out = simd.pointer(builder, self._out)
        cells = [
            simd.vector_at(builder, self._at(out, self._out_position_bytes, position), vector)
            for position in range(self._positions)
            for vector in range(self._vectors)
        ]
        # Branch instead of loading and then selecting: output that is written for the first time
        # may not be in any cache.
        first_sums = simd.load_if(builder, self._accumulate, cells, self._mask)
        window = simd.pointer(builder, self._window)
        pointers = [
            self._at(window, self._position_bytes, group * _POSITIONS_PER_POINTER)
            for group in range(self._pointers)
        ]
        weights = simd.pointer(builder, self._weights)
        values = simd.emit_loop(
            builder, self._rows, [weights, *pointers, *first_sums], self._add_row
        )
        for cell, total in zip(cells, values[1 + self._pointers :], strict=True):
            simd.store(builder, total, cell, self._mask)

    def _add_row(self, values: Sequence[Value]) -> Sequence[Value]:
        """Emit the products for one value of the index r.

        ``values`` holds the weight pointer, the window pointers and the accumulators.
        """
        after = simd.emit_loop(self._builder, self._steps, values, self._add_step)
        pointers = values[: 1 + self._pointers]
        return [
            *self._advanced(pointers, self._weights_row_bytes, self._window_row_bytes),
            *after[1 + self._pointers :],
        ]

    def _add_step(self, values: Sequence[Value]) -> Sequence[Value]:
        """Emit the products for one pair of indices (r, s)."""
        builder = self._builder
        weights, *pointers = values[: 1 + self._pointers]
        pointers = [simd.opaque(builder, address) for address in pointers]
        sums = values[1 + self._pointers :]
        loaded = [
            simd.load(builder, simd.vector_at(builder, weights, vector), self._mask)
            for vector in range(self._vectors)
        ]
        new_sums: list[Value] = []
        for position in range(self._positions):
            group, index = divmod(position, _POSITIONS_PER_POINTER)
            address = self._at(pointers[group], self._position_bytes, index)
            factor = simd.broadcast(builder, address)
            for vector in range(self._vectors):
                total = sums[position * self._vectors + vector]
                new_sums.append(simd.fma(builder, factor, loaded[vector], total))
        return [
            *self._advanced(
                [weights, *pointers], self._weights_step_bytes, self._window_step_bytes
            ),
            *new_sums,
        ]

    def _advanced(
        self, pointers: Sequence[Value], weights_bytes: Value, window_bytes: Value
    ) -> list[Value]:
        """Return the weight pointer and the window pointers, advanced by the given strides."""
        weights, *windows = pointers
        return [
            shifted(self._builder, weights, weights_bytes),
            *(shifted(self._builder, window, window_bytes) for window in windows),
        ]

    def _at(self, address: Value, nbytes: Value, count: int) -> Value:
        return shifted(self._builder, address, self._builder.mul(nbytes, number(count)))


def _emit_tiles(builder: Builder, arguments: Sequence[Value]) -> None:
    """Emit a tile of every size, and the dispatch between them."""
    positions, channels, *rest = arguments

    def write(count: int, lanes: Value | None) -> None:
        _Tile(builder, rest, count, lanes).emit()

    def choose_positions(lanes: Value | None) -> None:
        cases = [partial(write, count, lanes) for count in range(1, TILE_POSITIONS + 1)]
        simd.emit_switch(builder, builder.sub(positions, number(1)), cases)

    is_narrow = builder.icmp_signed("<", channels, number(TILE_CHANNELS))
    with builder.if_else(is_narrow) as (narrow, wide):
        with narrow:
            choose_positions(channels)
        with wide:
            choose_positions(None)


_add_tile: Final = simd.intrinsic(14, _emit_tiles)


def _contract(windows: Floats, weights: Floats, out: Floats, accumulate: bool) -> None:  # noqa: FBT001
    images, lines, positions, rows, steps = windows.shape
    image_bytes, line_bytes, position_bytes, row_bytes, step_bytes = windows.strides
    weights_row_bytes, weights_step_bytes, _ = weights.strides
    out_image_bytes, out_line_bytes, out_position_bytes, _ = out.strides
    channels = weights.shape[2]
    rows_per_panel = min(rows, max(1, PANEL_STEPS // steps))
    tiles = -(-positions // TILE_POSITIONS)
    for image in range(images):
        window_of_image = windows.ctypes.data + image * image_bytes
        out_of_image = out.ctypes.data + image * out_image_bytes
        for row in range(0, rows, rows_per_panel):
            for step in range(0, steps, PANEL_STEPS):
                panel = weights.ctypes.data + row * weights_row_bytes + step * weights_step_bytes
                window = window_of_image + row * row_bytes + step * step_bytes
                channel = 0
                while channel < channels:
                    channels_left = channels - channel
                    width = (
                        TILE_CHANNELS
                        if channels_left >= TILE_CHANNELS
                        else min(channels_left, LANES)
                    )
                    for line in range(lines):
                        position = 0
                        for tiles_left in range(tiles, 0, -1):
                            count = -(-(positions - position) // tiles_left)
                            _add_tile(
                                count,
                                width,
                                window + line * line_bytes + position * position_bytes,
                                position_bytes,
                                row_bytes,
                                step_bytes,
                                panel + channel * 4,
                                weights_row_bytes,
                                weights_step_bytes,
                                out_of_image
                                + line * out_line_bytes
                                + position * out_position_bytes
                                + channel * 4,
                                out_position_bytes,
                                min(rows_per_panel, rows - row),
                                min(PANEL_STEPS, steps - step),
                                accumulate or row > 0 or step > 0,
                            )
                            position += count
                    channel += width


def _contract_numpy(windows: Floats, weights: Floats, out: Floats, accumulate: bool) -> None:  # noqa: FBT001
    contract_reference(windows, weights, out, accumulate=accumulate)


contract_unchecked: Final = compiled(_contract) if LANES else _contract_numpy
"""Unchecked version of :func:`contract`, for calls from other compiled functions."""


@cache
def _compiled_contract() -> Callable[[Floats, Floats, Floats, bool], None]:
    return compiled_for(_SIGNATURE, _contract)


def contract(windows: Floats, weights: Floats, out: Floats, *, accumulate: bool = False) -> None:
    """Contract the last two axes of ``windows`` with ``weights`` into ``out``.

    Each element of ``out`` is one chain of fused multiply-adds in (r, s) order, regardless of the
    tiling. The result is therefore bit-identical on all CPUs with FMA. Other CPUs use the numpy
    reference, whose rounding depends on their BLAS.

    Args:
        windows: shape (b, p, q, r, s), any strides; elements may overlap. It is not modified, but
            must be writeable because the kernel is compiled only for writeable arrays.
        weights: shape (r, s, channels), channels contiguous.
        out: shape (b, p, q, channels), channels contiguous; must not overlap the other arrays.
        accumulate: whether to accumulate into ``out`` instead of overwriting it.
    """
    assert windows.shape[3:] == weights.shape[:2]
    assert windows.shape[:3] + weights.shape[2:] == out.shape
    _contract_checked(windows, weights, out, accumulate)


def multiply(left: Floats, right: Floats, out: Floats, *, accumulate: bool = False) -> None:
    """Write or add the matrix product of shapes (n, k) and (k, m) to ``out``, (n, m).

    ``left`` may have any strides, so a transposed view needs no copy. The rows of ``right`` and
    ``out`` must be contiguous.
    """
    (rows, steps), (steps_of_right, columns) = left.shape, right.shape
    assert steps == steps_of_right
    assert out.shape == (rows, columns)
    _contract_checked(left[None, None, :, None], right[None], out[None, None], accumulate)


def _contract_checked(windows: Floats, weights: Floats, out: Floats, accumulate: bool) -> None:  # noqa: FBT001
    """Check types and strides (not shapes), then run the version that suits the CPU."""
    assert windows.dtype == weights.dtype == out.dtype == _FLOAT32
    assert weights.strides[2] == out.strides[3] == out.itemsize
    assert windows.size > 0
    if LANES:
        _compiled_contract()(windows, weights, out, accumulate)
    else:
        contract_reference(windows, weights, out, accumulate=accumulate)


_ANY_MATRIX: Final = "float64(float32[:,:])"
"""Signature with arbitrary strides: a thread passes a column range or the whole matrix."""


def _prefetch(values: Floats) -> float:
    total = 0.0
    for row in range(values.shape[0]):
        for column in range(0, values.shape[1], ALIGNED_FLOATS):
            total += values[row, column]
    return total


@cache
def _compiled_prefetch() -> Callable[[Floats], float]:
    return compiled_for(_ANY_MATRIX, _prefetch)


def prefetch(values: Floats) -> None:
    """Prefetch a matrix by reading one float of each cache line, in order.

    The tile loop accesses a few cache lines of each row, then passes over the rows again for the
    next lines. Hardware prefetchers predict only sequential streams, so on uncached data that
    pattern was measured to take up to 50% longer than prefetching first. Prefetching is worthwhile
    up to 1 MB, which fits in the L2 cache, and costs almost nothing for cached data.
    """
    _compiled_prefetch()(values)
