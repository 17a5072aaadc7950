"""Measurement of the gradient noise scale during local SGD.

A *probe* computes the gradient of one more batch at the parameters of a local step, compares it
with that step's gradient, and discards it. The training is the same with and without probes.
"""

import math
from typing import Final

import numpy as np

from greedw_p2p.kernels.arrays import Floats
from greedw_p2p.reduction.parts import NOISE_UNIT, NoiseSums

STEPS_PER_PROBE_MIN: Final = 48
"""A probe costs less than a step, so probes take at most 2 % of a machine's time."""

_COMPARED_ELEMENTS: Final = 2**18
"""A probe compares evenly spaced elements of a larger gradient, which bounds its memory."""


def is_probed_round(round_number: int, steps: int) -> bool:
    """Return whether a machine that takes ``steps`` steps per round has a probe in a round.

    The number of rounds between probes is a power of two. Machines of unequal speed thus probe in
    the same rounds, and their delays do not add up.
    """
    rounds_apart = 1 << ((STEPS_PER_PROBE_MIN - 1) // steps).bit_length()
    return (round_number + 1) % rounds_apart == 0


def probe_stride(elements: int) -> int:
    """Return the distance of the compared elements. It is odd, so that it visits all columns."""
    return elements // _COMPARED_ELEMENTS | 1


def noise_between(one: Floats, other: Floats) -> NoiseSums:
    """Compare two gradients. The result is empty if both are zero, or one is not finite."""
    pair = np.array([one, other], np.float64)
    total = float(np.square(pair).sum())
    if not 0 < total < math.inf:
        return NoiseSums()
    return NoiseSums(1, round(NOISE_UNIT * float(np.square(pair[0] - pair[1]).sum()) / total))
