"""The order in which an epoch visits the samples.

This module uses only integer arithmetic and no library's random generator. The order must be the
same on every node, regardless of the numpy version, and must never change.
"""

from typing import Final, Self

import numpy as np
from numpy.typing import NDArray

_WORD: Final = (1 << 64) - 1
_GAMMA: Final = 0x9E3779B97F4A7C15
_FIRST_FACTOR: Final = 0xBF58476D1CE4E5B9
_SECOND_FACTOR: Final = 0x94D049BB133111EB
_FEISTEL_ROUNDS: Final = 6

SORTED_SAMPLES_MAX: Final = 2**22
"""Maximum number of samples for which a program's data set is shuffled by sorting. At this size,
the sort takes 100 MB and 0.5 s. Larger data sets use ``permuted``."""


def epoch_permutation(seed: int, epoch: int, samples: int) -> NDArray[np.int64]:
    """Return the sample indices in one epoch's order, a permutation of range(samples).

    Each position gets a key from a SplitMix64 stream selected by the seed and the epoch, and the
    samples are sorted by key. The generator is a bijection of its counter, so all keys are
    distinct.

    Source: G. L. Steele, D. Lea, C. H. Flood, OOPSLA 2014, doi 10.1145/2660193.2660195.
    """
    keys = hashed(np.arange(1, samples + 1, dtype=np.uint64), _stream(seed, epoch))
    return np.argsort(keys, kind="stable")


def permuted(seed: int, epoch: int, samples: int, positions: range) -> NDArray[np.int64]:
    """Return the samples at ``positions`` of an epoch, without building the whole permutation.

    The order differs from the one that ``epoch_permutation`` returns. A Feistel network permutes
    the integers below the next power of four. It is applied again to out-of-range results until
    they are in range.

    Source: J. Black, P. Rogaway, CT-RSA 2002, doi 10.1007/3-540-45760-7_9 (cycle walking).
    """
    bits = np.uint64(max(-(-(samples - 1).bit_length() // 2), 1))
    mask = (np.uint64(1) << bits) - np.uint64(1)
    keys = [
        _splitmix64(_stream(seed, epoch) ^ feistel_round)
        for feistel_round in range(_FEISTEL_ROUNDS)
    ]
    numbers = np.arange(positions.start, positions.stop, dtype=np.uint64)
    outside = np.ones(len(numbers), np.bool_)
    while outside.any():
        left, right = numbers[outside] >> bits, numbers[outside] & mask
        for key in keys:
            left, right = right, left ^ (hashed(right, key) & mask)
        numbers[outside] = (left << bits) | right
        outside = numbers >= samples
    return numbers.astype(np.int64)


def hashed(counters: NDArray[np.uint64], stream: int) -> NDArray[np.uint64]:
    """Return the outputs of a SplitMix64 stream at ``counters``."""
    keys: NDArray[np.uint64] = counters * np.uint64(_GAMMA) + np.uint64(stream)
    keys = (keys ^ (keys >> np.uint64(30))) * np.uint64(_FIRST_FACTOR)
    keys = (keys ^ (keys >> np.uint64(27))) * np.uint64(_SECOND_FACTOR)
    keys ^= keys >> np.uint64(31)
    return keys


class EpochOrders:
    """The sample orders of a job's epochs; the most recently requested one is cached."""

    def __init__(self, seed: int, samples: int, *, shuffles_by_sorting: bool = True) -> None:
        self._seed, self._samples, self._shuffles_by_sorting = seed, samples, shuffles_by_sorting
        self._epoch = -1
        self._order = np.empty(0, np.int64)

    @classmethod
    def of_program(cls, seed: int, samples: int) -> Self:
        """Return the orders for a program, whose data set may have billions of samples."""
        return cls(seed, samples, shuffles_by_sorting=samples <= SORTED_SAMPLES_MAX)

    def at(self, epoch: int, positions: range) -> list[int]:
        """Return the samples at the given positions of an epoch."""
        if self._shuffles_by_sorting:
            return list(self.of(epoch)[positions.start : positions.stop].tolist())
        return list(permuted(self._seed, epoch, self._samples, positions).tolist())

    def of(self, epoch: int) -> NDArray[np.int64]:
        """Return the epoch's permutation."""
        assert self._shuffles_by_sorting
        if epoch != self._epoch:
            self._order = epoch_permutation(self._seed, epoch, self._samples)
            self._epoch = epoch
        return self._order


def _stream(seed: int, epoch: int) -> int:
    return _splitmix64(_splitmix64(seed & _WORD) ^ (epoch & _WORD))


def _splitmix64(word: int) -> int:
    """Return the first output of SplitMix64 seeded with ``word``."""
    word = (word + _GAMMA) & _WORD
    word = ((word ^ (word >> 30)) * _FIRST_FACTOR) & _WORD
    word = ((word ^ (word >> 27)) * _SECOND_FACTOR) & _WORD
    return word ^ (word >> 31)
