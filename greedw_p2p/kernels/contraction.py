"""Sums of products, the work of every layer: one compiled loop for matrices and convolutions.

``out[b, p, q, :] = sum over r, s of windows[b, p, q, r, s] * weights[r, s, :]``

A convolution is a view of its padded input in which the windows overlap, a transposed matrix one
with its strides exchanged: nothing is copied into another order first. The loop goes over tiles: up
to 14 positions q times 32 channels, whose sums stay in registers while it walks over (r, s). Each
step loads the weights of the 32 channels once, and multiplies them with one float per position.

Source: K. Goto, R. van de Geijn, "Anatomy of High-Performance Matrix Multiplication", ACM TOMS 34
(2008): the tile in registers, the panel of weights in the first cache.
"""

from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import Final

import numpy as np

from greedw_p2p.kernels import vectors
from greedw_p2p.kernels.arrays import ALIGNED_FLOATS, Floats
from greedw_p2p.kernels.compiled import compiled, compiled_for
from greedw_p2p.kernels.vectors import LANES, Builder, Value, number, shifted

TILE_POSITIONS: Final = 14 if LANES == 16 else 6
"""AVX-512 has 32 registers: 14 x 2 sums, 2 vectors of weights, 1 or 2 factors. AVX2 has 16."""

TILE_VECTORS: Final = 2
TILE_CHANNELS: Final = TILE_VECTORS * LANES

PANEL_STEPS: Final = 160
"""Steps (r, s) that all positions take before the next: at most 20 KB of weights, which stay in the
first cache. A row of a 5x5 window over 32 channels is one panel."""

_SIGNATURE: Final = "void(float32[:,:,:,:,:], float32[:,:,:], float32[:,:,:,:], boolean)"
"""With strides of any kind, so that it is compiled once for all of them."""

_FLOAT32: Final = np.dtype(np.float32)  # comparing with the type itself takes 10 times as long

_POSITIONS_OF_A_POINTER: Final = 3
"""A processor adds an index times 1 or 2 to a pointer for nothing; one pointer for each position
would not leave registers enough for addresses."""


def contract_reference(windows: Floats, weights: Floats, out: Floats, *, adds: bool) -> None:
    """Do what :func:`contract` does, with numpy alone."""
    sums = np.tensordot(windows, weights, axes=2)
    if adds:
        sums += out
    out[...] = sums


class _Tile:
    """Writes the code of a tile of one size: so many positions, and one or more vectors."""

    def __init__(
        self, builder: Builder, arguments: Sequence[Value], positions: int, lanes: Value | None
    ) -> None:
        """``lanes``: how many channels there are, if that is at most one vector."""
        self._builder = builder
        (
            self._window, self._position_bytes, self._window_row_bytes, self._window_step_bytes,
            self._weights, self._weights_row_bytes, self._weights_step_bytes,
            self._out, self._out_position_bytes,
            self._rows, self._steps, self._adds,
        ) = arguments  # fmt: skip
        self._positions = positions
        self._vectors = TILE_VECTORS if lanes is None else 1
        self._mask = None if lanes is None else vectors.first_lanes(builder, lanes)
        self._pointers = -(-positions // _POSITIONS_OF_A_POINTER)

    def write(self) -> None:
        """Write all of it: load or zero the sums, add to them, store them."""
        builder = self._builder
        out = vectors.pointer(builder, self._out)
        cells = [
            vectors.vector_at(builder, self._at(out, self._out_position_bytes, position), vector)
            for position in range(self._positions)
            for vector in range(self._vectors)
        ]
        # Not a choice after loading: what is written for the first time may be far from any cache.
        first_sums = vectors.load_if(builder, self._adds, cells, self._mask)
        window = vectors.pointer(builder, self._window)
        pointers = [
            self._at(window, self._position_bytes, group * _POSITIONS_OF_A_POINTER)
            for group in range(self._pointers)
        ]
        weights = vectors.pointer(builder, self._weights)
        values = vectors.repeat(
            builder, self._rows, [weights, *pointers, *first_sums], self._add_row
        )
        for cell, total in zip(cells, values[1 + self._pointers :], strict=True):
            vectors.store(builder, total, cell, self._mask)

    def _add_row(self, values: Sequence[Value]) -> Sequence[Value]:
        """Add the products of one r; values are the weights' pointer, the windows', the sums."""
        after = vectors.repeat(self._builder, self._steps, values, self._add_step)
        pointers = values[: 1 + self._pointers]
        return [
            *self._moved(pointers, self._weights_row_bytes, self._window_row_bytes),
            *after[1 + self._pointers :],
        ]

    def _add_step(self, values: Sequence[Value]) -> Sequence[Value]:
        """Add the products of one (r, s)."""
        builder = self._builder
        weights, *pointers = values[: 1 + self._pointers]
        pointers = [vectors.opaque(builder, place) for place in pointers]
        sums = values[1 + self._pointers :]
        loaded = [
            vectors.load(builder, vectors.vector_at(builder, weights, vector), self._mask)
            for vector in range(self._vectors)
        ]
        new_sums: list[Value] = []
        for position in range(self._positions):
            group, index = divmod(position, _POSITIONS_OF_A_POINTER)
            place = self._at(pointers[group], self._position_bytes, index)
            factor = vectors.broadcast(builder, place)
            for vector in range(self._vectors):
                total = sums[position * self._vectors + vector]
                new_sums.append(vectors.fused(builder, factor, loaded[vector], total))
        return [
            *self._moved([weights, *pointers], self._weights_step_bytes, self._window_step_bytes),
            *new_sums,
        ]

    def _moved(
        self, pointers: Sequence[Value], weights_bytes: Value, window_bytes: Value
    ) -> list[Value]:
        """Return the weights' pointer and those of the windows, each moved on."""
        weights, *windows = pointers
        return [
            shifted(self._builder, weights, weights_bytes),
            *(shifted(self._builder, window, window_bytes) for window in windows),
        ]

    def _at(self, place: Value, nbytes: Value, count: int) -> Value:
        return shifted(self._builder, place, self._builder.mul(nbytes, number(count)))


def _write_tiles(builder: Builder, arguments: Sequence[Value]) -> None:
    """Write the tiles of all sizes, and the choice between them."""
    positions, channels, *rest = arguments

    def write(count: int, lanes: Value | None) -> None:
        _Tile(builder, rest, count, lanes).write()

    def choose_positions(lanes: Value | None) -> None:
        cases = [partial(write, count, lanes) for count in range(1, TILE_POSITIONS + 1)]
        vectors.choose(builder, builder.sub(positions, number(1)), cases)

    is_narrow = builder.icmp_signed("<", channels, number(TILE_CHANNELS))
    with builder.if_else(is_narrow) as (narrow, wide):
        with narrow:
            choose_positions(channels)
        with wide:
            choose_positions(None)


_add_tile: Final = vectors.instruction(14, _write_tiles)


def _contract(windows: Floats, weights: Floats, out: Floats, adds: bool) -> None:  # noqa: FBT001
    images, lines, positions, rows, steps = windows.shape
    image_bytes, line_bytes, position_bytes, row_bytes, step_bytes = windows.strides
    weights_row_bytes, weights_step_bytes, _ = weights.strides
    out_image_bytes, out_line_bytes, out_position_bytes, _ = out.strides
    channels = weights.shape[2]
    rows_at_once = min(rows, max(1, PANEL_STEPS // steps))
    tiles = -(-positions // TILE_POSITIONS)
    for image in range(images):
        window_of_image = windows.ctypes.data + image * image_bytes
        out_of_image = out.ctypes.data + image * out_image_bytes
        for row in range(0, rows, rows_at_once):
            for step in range(0, steps, PANEL_STEPS):
                panel = weights.ctypes.data + row * weights_row_bytes + step * weights_step_bytes
                window = window_of_image + row * row_bytes + step * step_bytes
                channel = 0
                while channel < channels:
                    left = channels - channel
                    width = TILE_CHANNELS if left >= TILE_CHANNELS else min(left, LANES)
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
                                min(rows_at_once, rows - row),
                                min(PANEL_STEPS, steps - step),
                                adds or row > 0 or step > 0,
                            )
                            position += count
                    channel += width


def _contract_plainly(windows: Floats, weights: Floats, out: Floats, adds: bool) -> None:  # noqa: FBT001
    contract_reference(windows, weights, out, adds=adds)


contract_by_place: Final = compiled(_contract) if LANES else _contract_plainly
"""What :func:`contract` does, for other compiled functions: nothing is checked."""


@cache
def _compiled_contract() -> Callable[[Floats, Floats, Floats, bool], None]:
    return compiled_for(_SIGNATURE, _contract)


def contract(windows: Floats, weights: Floats, out: Floats, *, adds: bool = False) -> None:
    """Write the sums of products over the last two axes of ``windows``, or add them.

    Each element of ``out`` is one chain of fused operations in the order of (r, s), whatever the
    tiles: so its bits are equal on all processors that have such operations. The others take the
    plain version, whose bits are those of their BLAS.

    Args:
        windows: shape (b, p, q, r, s), any strides; elements may overlap. It must be writeable,
            though it is not written: the loops are compiled for no other arrays.
        weights: shape (r, s, channels), channels contiguous.
        out: shape (b, p, q, channels), channels contiguous; must overlap neither of the others.
        adds: whether the chains begin with what ``out`` holds.
    """
    assert windows.shape[3:] == weights.shape[:2]
    assert windows.shape[:3] + weights.shape[2:] == out.shape
    _contract_checked(windows, weights, out, adds)


def multiply(left: Floats, right: Floats, out: Floats, *, adds: bool = False) -> None:
    """Write the product of two matrices, or add it: (n, k) times (k, m) to (n, m).

    ``left`` may have any strides, so a transposed view costs nothing. The rows of ``right`` and
    ``out`` must be contiguous.
    """
    (rows, steps), (steps_of_right, columns) = left.shape, right.shape
    assert steps == steps_of_right
    assert out.shape == (rows, columns)
    _contract_checked(left[None, None, :, None], right[None], out[None, None], adds)


def _contract_checked(windows: Floats, weights: Floats, out: Floats, adds: bool) -> None:  # noqa: FBT001
    """Check all but the shapes, and take the version that suits the processor."""
    assert windows.dtype == weights.dtype == out.dtype == _FLOAT32
    assert weights.strides[2] == out.strides[3] == out.itemsize
    assert windows.size > 0
    if LANES:
        _compiled_contract()(windows, weights, out, adds)
    else:
        contract_reference(windows, weights, out, adds=adds)


_ANY_MATRIX: Final = "float64(float32[:,:])"
"""With strides of any kind: threads take columns of a matrix, or all of it."""


def _fetch(values: Floats) -> float:
    total = 0.0
    for row in range(values.shape[0]):
        for column in range(0, values.shape[1], ALIGNED_FLOATS):
            total += values[row, column]
    return total


@cache
def _compiled_fetch() -> Callable[[Floats], float]:
    return compiled_for(_ANY_MATRIX, _fetch)


def fetch(values: Floats) -> None:
    """Read a matrix from its beginning to its end, one float of each cache line.

    A tile's loop reads or writes a few lines of each row, then goes through the rows again for the
    next ones. Processors foresee only steady streams, so from far memory that took up to half as
    long again as reading all of it first. It pays for a megabyte at most, which the second cache
    holds. Of what is in a cache already it costs next to nothing.
    """
    _compiled_fetch()(values)
