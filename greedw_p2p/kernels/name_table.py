"""Compiled hash table that interns node names, assigning ids in order of first occurrence.

An edge list has millions of names, most of them repeats, and a Python ``dict`` needs an object for
each. On 2 million edges, reading with ``numpy.loadtxt``, ``csv`` and a ``dict`` takes about 1.4 to
1.5 times as long as with this table and ``edge_parser.py``. In addition, ``loadtxt`` rounds
17-digit weights differently, which would change graph digests.
"""

from itertools import pairwise
from typing import Final, TypeVar

import numpy as np
from numpy.typing import NDArray

from greedw_p2p.kernels.compiled import compiled
from greedw_p2p.kernels.edge_parser import Text

Numbers = NDArray[np.int64]
ElementT = TypeVar("ElementT", bound=np.generic)

_INITIAL_NAMES: Final = 1024
_INITIAL_BYTES: Final = 16 * _INITIAL_NAMES
"""Initial capacities, in names and in bytes."""

_FREE: Final = -1
_FNV_OFFSET_BASIS: Final = -3750763034362895579
_FNV_PRIME: Final = 1099511628211
"""The offset basis and prime of 64-bit FNV-1a, as signed integers."""


def _insert(slots: Numbers, hashes: Numbers, name_id: int) -> None:
    """Insert the id of a name that is not in the table yet, using linear probing."""
    slot = hashes[name_id] & (slots.shape[0] - 1)
    while slots[slot] != _FREE:
        slot = (slot + 1) & (slots.shape[0] - 1)
    slots[slot] = name_id


_insert = compiled(_insert)


def _insert_all(slots: Numbers, hashes: Numbers, count: int) -> None:
    for name_id in range(count):
        _insert(slots, hashes, name_id)


_compiled_insert_all = compiled(_insert_all)


def _intern_names(
    text: Text,
    endpoints: Numbers,
    name_ends: Numbers,
    slots: Numbers,
    hashes: Numbers,
    offsets: Numbers,
    name_bytes: NDArray[np.uint8],
    count: int,
) -> tuple[int, int]:
    """Intern names until the table is full; return the rows processed and the name count."""
    for row in range(endpoints.shape[0]):
        size = name_ends[row, 0] - endpoints[row, 0] + name_ends[row, 1] - endpoints[row, 1]
        if count + 2 > hashes.shape[0] or offsets[count] + size > name_bytes.shape[0]:
            return row, count
        for side in range(2):
            first, stop = endpoints[row, side], name_ends[row, side]
            value = np.int64(_FNV_OFFSET_BASIS)
            for i in range(first, stop):
                value = (value ^ np.int64(text[i])) * _FNV_PRIME
            value ^= value >> 32  # the slot index uses the low bits, which FNV mixes poorly
            slot = value & (slots.shape[0] - 1)
            while slots[slot] != _FREE:
                name_id = slots[slot]
                begin = offsets[name_id]
                if hashes[name_id] == value and offsets[name_id + 1] - begin == stop - first:
                    same = 0
                    while same < stop - first and name_bytes[begin + same] == text[first + same]:
                        same += 1
                    if same == stop - first:
                        break
                slot = (slot + 1) & (slots.shape[0] - 1)
            if slots[slot] == _FREE:
                slots[slot], hashes[count] = count, value
                begin = offsets[count]
                for i in range(first, stop):
                    name_bytes[begin + i - first] = text[i]
                count += 1
                offsets[count] = begin + stop - first
            endpoints[row, side] = slots[slot]
    return endpoints.shape[0], count


_compiled_intern_names = compiled(_intern_names)


class NameTable:
    """A growable mapping from names to consecutive integer ids."""

    def __init__(self) -> None:
        self._count = 0
        # A load factor of at most 0.5, so that most lookups succeed on the first probe.
        self._slots = np.full(2 * _INITIAL_NAMES, _FREE, np.int64)
        self._hashes = np.empty(_INITIAL_NAMES, np.int64)
        self._offsets = np.zeros(_INITIAL_NAMES + 1, np.int64)
        self._name_bytes = np.empty(_INITIAL_BYTES, np.uint8)

    def intern(self, text: Text, endpoints: Numbers, name_ends: Numbers) -> None:
        """Intern names, replacing their start offsets in ``endpoints`` with their ids.

        Args:
            text: the bytes that contain the names.
            endpoints: shape (n, 2), the start offset of each name; overwritten.
            name_ends: shape (n, 2), the end offset of each name.
        """
        assert endpoints.shape == name_ends.shape
        done = 0
        while done < len(endpoints):
            arrays = self._slots, self._hashes, self._offsets, self._name_bytes
            rows, self._count = _compiled_intern_names(
                text, endpoints[done:], name_ends[done:], *arrays, self._count
            )
            done += rows
            if done < len(endpoints):
                self._grow(int((name_ends[done] - endpoints[done]).sum()))

    def names(self) -> list[bytes]:
        """Return all names, indexed by id."""
        offsets = self._offsets[: self._count + 1].tolist()
        name_bytes = self._name_bytes[: offsets[-1]].tobytes()
        return [name_bytes[first:stop] for first, stop in pairwise(offsets)]

    def _grow(self, extra_bytes: int) -> None:
        """Grow the table to fit two more names with a total of ``extra_bytes`` bytes."""
        used = int(self._offsets[self._count])
        if used + extra_bytes > len(self._name_bytes):
            self._name_bytes = _grown(self._name_bytes, used, 2 * (used + extra_bytes))
        if self._count + 2 > len(self._hashes):
            size = 2 * len(self._hashes)
            self._hashes = _grown(self._hashes, self._count, size)
            self._offsets = _grown(self._offsets, self._count + 1, size + 1)
            self._slots = np.full(2 * size, _FREE, np.int64)
            _compiled_insert_all(self._slots, self._hashes, self._count)


def _grown(array: NDArray[ElementT], used: int, size: int) -> NDArray[ElementT]:
    grown = np.empty(size, array.dtype)
    grown[:used] = array[:used]
    return grown
