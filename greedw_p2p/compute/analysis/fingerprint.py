"""Data fingerprints, which check that two machines read the same samples of a program.

Samples are drawn from across the data set: all of a small set, and as many of a large set as can be
read within ``_READ_LIMITS``. Integers, text and shapes must be equal. Floats and pixels are
compared by random projections, because processors may round them differently.
"""

import dataclasses
import math
import time
import zlib
from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from typing import Any, Final

import msgspec
import numpy as np
from numpy.typing import NDArray

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.programs.type_guards import is_list_or_tuple, is_mapping
from greedw_p2p.compute.shipping.relocation import original_text
from greedw_p2p.data.permutation import hashed
from greedw_p2p.description.program_settings import SKETCH_BYTES_MAX, UNREADABLE_MAX, Fingerprint

ROUNDING_TOLERANCE: Final = 1e-4
"""Relative difference up to which samples count as equal."""

_GROUPS: Final = SKETCH_BYTES_MAX // 4 - 1
"""Number of sample groups. The sketch (the fingerprint's random projections) has one float per
group, and a last one for the data's magnitude."""

_SAMPLES_PER_READ: Final = 8
"""Samples per read."""

_READ_LIMITS: Final = ((16_384, 0.0), (64, 0.3), (_SAMPLES_PER_READ, 5.0))
"""Pairs of (samples, seconds). Reading stops once both values of any pair are reached."""

_COLUMNS_MAX: Final = 32
"""An array up to this size is treated as a table row, and each column is scaled separately."""

_MAGNITUDE_MIN: Final = 1e-4
"""Columns of smaller magnitude are not scaled up, since they may hold only rounding errors."""

_RELATIVE_STD_MIN: Final = 3e-3
_PIXEL_RELATIVE_STD_MIN: Final = 0.1
"""Minimum standard deviation, relative to the mean. Dividing by a smaller one would magnify
rounding and decoding errors."""

ReadSamples = Callable[[Sequence[int]], list[Any]]


def fingerprint_of(read: ReadSamples, size: int) -> Fingerprint:
    """Return the fingerprint of a set of ``size`` samples.

    If floats or pixels differ between reads, as with augmentation by a generator that greedw cannot
    seed, the sketch is empty. If integers, text or shapes differ too, the count is 0.
    """
    first, again = (_FingerprintBuilder(read, size).up_to(_SAMPLES_PER_READ * 2) for _ in range(2))
    if first.checksum != again.checksum:
        return Fingerprint()
    builder, started = _FingerprintBuilder(read, size), time.perf_counter()
    while builder.count < size and not any(
        builder.count >= count and time.perf_counter() - started >= seconds
        for count, seconds in _READ_LIMITS
    ):
        builder.add_chunk()
    found = builder.up_to(0)
    return found if first == again else msgspec.structs.replace(found, sketch=b"")


def difference(expected: Fingerprint, read: ReadSamples, size: int) -> float:
    """Return how much the local samples differ from a fingerprint, relative to their scale.

    The result is infinite if integers, text or shapes differ.
    """
    found = _FingerprintBuilder(read, size, expected.unreadable).up_to(expected.count)
    if found.checksum != expected.checksum:
        return math.inf
    if len(found.sketch) != len(expected.sketch):
        return 0.0
    delta = np.frombuffer(found.sketch, "<f4") - np.frombuffer(expected.sketch, "<f4")
    return max(float(np.sqrt(np.mean(delta[:-1] ** 2))), abs(float(delta[-1])))


def _spread_indices(size: int) -> Iterator[int]:
    """Yield each sample index once, the last one first. Every prefix covers the set evenly."""
    stride = max(round(size * (math.sqrt(5) - 1) / 2), 1)
    while math.gcd(stride, size) != 1:
        stride += 1
    return ((position * stride - 1) % size for position in range(size))


class _FingerprintBuilder:
    """Accumulates the fingerprint of a set."""

    def __init__(self, read: ReadSamples, size: int, unreadable: Sequence[int] = ()) -> None:
        self.count = 0
        self._unreadable = list(unreadable)
        self._read, self._size, self._indices = read, size, _spread_indices(size)
        self._checksum = 0
        self._columns: dict[tuple[int, int], _Columns] = {}
        """Keyed by the array's position in the sample and its size."""

        self._random_factors = np.empty(0)

    def up_to(self, count: int) -> Fingerprint:
        """Read until ``count`` samples are covered, and return their fingerprint."""
        while self.count < min(count, self._size):
            self.add_chunk()
        unreadable = tuple(self._unreadable[:UNREADABLE_MAX])
        return Fingerprint(self.count, self._checksum, self._sketch(), unreadable)

    def add_chunk(self) -> None:
        """Read the next samples."""
        numbers = list(islice(self._indices, _SAMPLES_PER_READ))
        samples: list[Any] = ["unreadable"] * len(numbers)
        if self.count not in self._unreadable:
            try:
                samples = self._read(numbers)
            except ProgramError:  # the error is reported when training reaches these samples
                self._unreadable.append(self.count)
        factors = _random_factors(np.array(numbers, np.uint64))
        for sample, factor in zip(samples, factors.tolist(), strict=True):
            for position, leaf in enumerate(_leaves(sample)):
                self._add(position, leaf, factor)
            self.count += 1

    def _add(self, position: int, leaf: str | NDArray[Any], factor: float) -> None:
        if isinstance(leaf, str):
            self._checksum = zlib.crc32(f"{leaf}\n".encode(errors="surrogatepass"), self._checksum)
            return
        self._checksum = zlib.crc32(str(leaf.shape).encode(), self._checksum)
        is_pixels = leaf.dtype == np.uint8 and leaf.size > _COLUMNS_MAX
        if leaf.dtype.kind != "f" and not is_pixels:
            self._checksum = zlib.crc32(leaf.astype("<i8").tobytes(), self._checksum)
            return
        values = leaf.astype(np.float64).ravel()
        if not math.isfinite(values @ values):
            self._checksum = zlib.crc32(np.isfinite(values).tobytes(), self._checksum)
            values = np.nan_to_num(values, nan=0, posinf=0, neginf=0).clip(-1e100, 1e100)
        is_table = values.size <= _COLUMNS_MAX
        if (key := (position, values.size if is_table else -1)) not in self._columns:
            self._columns[key] = _Columns(values.size if is_table else 1, is_table=is_table)
        group = self.count % _GROUPS
        if is_table:
            self._columns[key].add(group, (factor * values, factor), (values, values * values, 1))
            return
        if len(self._random_factors) < values.size:
            self._random_factors = _random_factors(np.arange(values.size, dtype=np.uint64))
        factors = self._random_factors[: values.size]
        projected = factor * float(factors @ values), factor * float(factors.sum())
        self._columns[key].add(group, projected, (values.sum(), values @ values, values.size))

    def _sketch(self) -> bytes:
        """Return the sketch. Columns are standardized, so a label weighs as much as an image."""
        parts = (columns.rows() for columns in self._columns.values())
        rows = np.concatenate([np.zeros((_GROUPS + 1, 0)), *parts], axis=1)
        factors = _random_factors(np.arange(rows.shape[1], dtype=np.uint64))
        sketch: NDArray[np.float64] = rows @ factors / math.sqrt(max(len(factors), 1))
        return sketch.astype("<f4").tobytes()


class _Columns:
    """Running sums for one of the arrays that each sample has.

    A small array has one column per element, and a large array is a single column.
    """

    def __init__(self, count: int, *, is_table: bool) -> None:
        self._projections, self._factors = np.zeros((_GROUPS, count)), np.zeros((_GROUPS, 1))
        self._sums, self._squares, self._value_count = np.zeros(count), np.zeros(count), 0
        self._relative_std_min = _RELATIVE_STD_MIN if is_table else _PIXEL_RELATIVE_STD_MIN

    def add(self, group: int, projected: tuple[Any, float], moments: tuple[Any, Any, int]) -> None:
        """Add one sample's array.

        ``projected`` is its random projection and the sum of the projection's factors. ``moments``
        is the sum, the sum of squares and the number of its values.
        """
        self._projections[group] += projected[0]
        self._factors[group] += projected[1]
        self._sums += moments[0]
        self._squares += moments[1]
        self._value_count += moments[2]

    def rows(self) -> NDArray[np.float64]:
        """Return the projections of the standardized values, and the log of their magnitude."""
        means, squares = (
            self._sums / self._value_count,
            self._squares / self._value_count + _MAGNITUDE_MIN**2,
        )
        variances = squares - means**2 * (1 - self._relative_std_min**2)
        scales = np.sqrt(variances * self._value_count / _GROUPS)
        return np.vstack(
            [(self._projections - self._factors * means) / scales, np.log(squares) / 2]
        )


def _random_factors(numbers: NDArray[np.uint64]) -> NDArray[np.float64]:
    """Return a pseudo-random factor for each number, with mean 0 and variance 1."""
    uniform = (hashed(numbers, 1) >> np.uint64(11)).astype(np.float64) * 2.0**-52 - 1
    return uniform * math.sqrt(3)


def _leaves(sample: Any) -> Iterator[str | NDArray[Any]]:  # noqa: ANN401 - samples have any type
    """Yield the text and the arrays of numbers that a sample consists of."""
    if isinstance(sample, str | int):
        yield original_text(str(sample))
    elif isinstance(sample, bytes):
        yield np.frombuffer(sample, np.uint8)
    elif is_mapping(sample):
        for key in sample:
            yield original_text(str(key))
            yield from _leaves(sample[key])
    elif is_list_or_tuple(sample):
        if len(sample) > _COLUMNS_MAX and set(map(type, sample)) in ({int}, {float}):
            yield from _array_leaves(np.asarray(sample))
        else:
            yield from (leaf for part in sample for leaf in _leaves(part))
    elif hasattr(sample, "detach") and hasattr(sample, "layout"):  # a PyTorch tensor
        dense = sample.detach().to_dense().cpu()
        yield from _array_leaves((dense.float() if dense.is_floating_point() else dense).numpy())
    elif isinstance(sample, float) or any(hasattr(sample, name) for name in _ARRAY_PROTOCOLS):
        yield from _array_leaves(np.asarray(sample))
    elif dataclasses.is_dataclass(sample):
        yield from _leaves([getattr(sample, field.name) for field in dataclasses.fields(sample)])
    elif hasattr(sample, "to_dict"):  # graphs of PyTorch Geometric
        yield from _leaves(sample.to_dict())


_ARRAY_PROTOCOLS: Final = ("__array__", "__array_interface__")


def _array_leaves(array: NDArray[Any]) -> Iterator[str | NDArray[Any]]:
    if array.dtype.kind in "biuf":
        yield array
    elif array.dtype.kind == "c":
        yield np.array(array, np.complex128).reshape(-1).view(np.float64)
    else:
        yield from (leaf for part in array.ravel().tolist() for leaf in _leaves(part))
