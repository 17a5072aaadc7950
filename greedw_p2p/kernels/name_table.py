"""Compiled hash table that interns node names, assigning ids in order of first occurrence.

An edge list has millions of names, most of them repeats, and a Python ``dict`` needs an object for
each. On 2 million edges, reading with ``numpy.loadtxt``, ``csv`` and a ``dict`` takes about 1.4 to
1.5 times as long as with this table and ``edge_text.py``. In addition, ``loadtxt`` rounds 17-digit
weights differently, which would change graph digests.
"""

from itertools import pairwise
from typing import Final, TypeVar

import numpy as np
from numpy.typing import NDArray

from greedw_p2p.kernels.compiled import compiled
from greedw_p2p.kernels.edge_text import Text

Numbers = NDArray[np.int64]
ElementT = TypeVar("ElementT", bound=np.generic)

_NAMES: Final = 1024
_LETTERS: Final = 16 * _NAMES
"""Initial capacities, in names and in bytes."""

_FREE: Final = -1
_SEED: Final = -3750763034362895579
_FACTOR: Final = 1099511628211
"""The offset basis and prime of 64-bit FNV-1a, as signed integers."""


def _place(slots: Numbers, hashes: Numbers, number: int) -> None:
    """Insert the id of a name that is not in the table yet, using linear probing."""
    at = hashes[number] & (slots.shape[0] - 1)
    while slots[at] != _FREE:
        at = (at + 1) & (slots.shape[0] - 1)
    slots[at] = number


_place = compiled(_place)


def _place_all(slots: Numbers, hashes: Numbers, count: int) -> None:
    for number in range(count):
        _place(slots, hashes, number)


_compiled_place_all = compiled(_place_all)


def _number_names(
    text: Text,
    ends: Numbers,
    stops: Numbers,
    slots: Numbers,
    hashes: Numbers,
    begins: Numbers,
    letters: NDArray[np.uint8],
    count: int,
) -> tuple[int, int]:
    """Intern names until the table is full; return the rows processed and the name count."""
    for row in range(ends.shape[0]):
        size = stops[row, 0] - ends[row, 0] + stops[row, 1] - ends[row, 1]
        if count + 2 > hashes.shape[0] or begins[count] + size > letters.shape[0]:
            return row, count
        for side in range(2):
            first, stop = ends[row, side], stops[row, side]
            value = np.int64(_SEED)
            for i in range(first, stop):
                value = (value ^ np.int64(text[i])) * _FACTOR
            value ^= value >> 32  # the slot index uses the low bits, which FNV mixes poorly
            at = value & (slots.shape[0] - 1)
            while slots[at] != _FREE:
                number = slots[at]
                begin = begins[number]
                if hashes[number] == value and begins[number + 1] - begin == stop - first:
                    same = 0
                    while same < stop - first and letters[begin + same] == text[first + same]:
                        same += 1
                    if same == stop - first:
                        break
                at = (at + 1) & (slots.shape[0] - 1)
            if slots[at] == _FREE:
                slots[at], hashes[count] = count, value
                begin = begins[count]
                for i in range(first, stop):
                    letters[begin + i - first] = text[i]
                count += 1
                begins[count] = begin + stop - first
            ends[row, side] = slots[at]
    return ends.shape[0], count


_compiled_number_names = compiled(_number_names)


class NameTable:
    """A growable mapping from names to consecutive integer ids."""

    def __init__(self) -> None:
        self._count = 0
        # A load factor of at most 0.5, so that most lookups succeed on the first probe.
        self._slots = np.full(2 * _NAMES, _FREE, np.int64)
        self._hashes = np.empty(_NAMES, np.int64)
        self._begins = np.zeros(_NAMES + 1, np.int64)
        self._letters = np.empty(_LETTERS, np.uint8)

    def number(self, text: Text, ends: Numbers, stops: Numbers) -> None:
        """Intern names, replacing their start offsets in ``ends`` with their ids.

        Args:
            text: the bytes that contain the names.
            ends: shape (n, 2), the start offset of each name; overwritten.
            stops: shape (n, 2), the end offset of each name.
        """
        assert ends.shape == stops.shape
        done = 0
        while done < len(ends):
            known = self._slots, self._hashes, self._begins, self._letters
            rows, self._count = _compiled_number_names(
                text, ends[done:], stops[done:], *known, self._count
            )
            done += rows
            if done < len(ends):
                self._grow(int((stops[done] - ends[done]).sum()))

    def names(self) -> list[bytes]:
        """Return all names, indexed by id."""
        begins = self._begins[: self._count + 1].tolist()
        letters = self._letters[: begins[-1]].tobytes()
        return [letters[first:stop] for first, stop in pairwise(begins)]

    def _grow(self, letters: int) -> None:
        """Grow the table to fit two more names with a total of ``letters`` bytes."""
        used = int(self._begins[self._count])
        if used + letters > len(self._letters):
            self._letters = _grown(self._letters, used, 2 * (used + letters))
        if self._count + 2 > len(self._hashes):
            size = 2 * len(self._hashes)
            self._hashes = _grown(self._hashes, self._count, size)
            self._begins = _grown(self._begins, self._count + 1, size + 1)
            self._slots = np.full(2 * size, _FREE, np.int64)
            _compiled_place_all(self._slots, self._hashes, self._count)


def _grown(array: NDArray[ElementT], used: int, size: int) -> NDArray[ElementT]:
    grown = np.empty(size, array.dtype)
    grown[:used] = array[:used]
    return grown
