"""Dropout with probability 0.5, driven by a stateless random number generator.

The mask depends only on a per-sample key and the unit index, not on the node that computes it or
the order of computation. The generator uses only integers, so the mask is the same on every host
and must stay the same across versions.

Sources: N. Srivastava et al., JMLR 15 (2014), in the inverted form, which scales during training.
Keys are mixed with SplitMix64 (G. L. Steele, D. Lea, C. H. Flood, OOPSLA 2014).
"""

from typing import Final

import numpy as np
from numpy.typing import NDArray

from greedw_p2p.kernels.arrays import Floats
from greedw_p2p.kernels.compiled import compiled

Keys = NDArray[np.uint64]

_GAMMA: Final = np.uint64(0x9E3779B97F4A7C15)
_FIRST_FACTOR: Final = np.uint64(0xBF58476D1CE4E5B9)
_SECOND_FACTOR: Final = np.uint64(0x94D049BB133111EB)
_WORD_BITS: Final = 64


def splitmix64(words: Keys) -> Keys:
    """Return the first output of SplitMix64 seeded with each word."""
    words = words + _GAMMA
    words = (words ^ (words >> np.uint64(30))) * _FIRST_FACTOR
    words = (words ^ (words >> np.uint64(27))) * _SECOND_FACTOR
    return words ^ (words >> np.uint64(31))


def sample_keys(seed: int, round_number: int, samples: NDArray[np.int64]) -> Keys:
    """Return the dropout key of each sample, shape (n,), for a job's seed and round."""
    stream = splitmix64(splitmix64(np.array([seed], np.uint64)) ^ np.uint64(round_number))
    return splitmix64(stream ^ samples.astype(np.uint64))


def drop_half_reference(values: Floats, keys: Keys) -> None:
    """Double the kept units and zero the dropped ones; ``values`` has shape (n, units).

    Unit 64 * w + b of a sample is kept if bit b of the w-th output of the sample's stream is set.
    """
    samples, units = values.shape
    steps: Keys = np.arange(-(-units // _WORD_BITS), dtype=np.uint64) * _GAMMA
    bits = splitmix64(np.add.outer(keys, steps))
    bit_indices = np.arange(_WORD_BITS, dtype=np.uint64)
    keep_mask = (bits[:, :, None] >> bit_indices) & np.uint64(1)
    values *= 2 * keep_mask.reshape(samples, -1)[:, :units].astype(np.float32)


def _drop_half(values: Floats, keys: Keys) -> None:
    factors = np.empty(_WORD_BITS, np.float32)
    for sample in range(values.shape[0]):
        state = keys[sample]
        for first in range(0, values.shape[1], _WORD_BITS):
            state += _GAMMA
            bits = (state ^ (state >> np.uint64(30))) * _FIRST_FACTOR
            bits = (bits ^ (bits >> np.uint64(27))) * _SECOND_FACTOR
            bits = bits ^ (bits >> np.uint64(31))
            count = min(_WORD_BITS, values.shape[1] - first)
            for bit in range(_WORD_BITS):
                factors[bit] = np.float32(2 * ((bits >> np.uint64(bit)) & np.uint64(1)))
            for bit in range(count):
                values[sample, first + bit] *= factors[bit]


drop_half: Final = compiled(_drop_half)
"""Compiled version of :func:`drop_half_reference`; bit-identical."""
