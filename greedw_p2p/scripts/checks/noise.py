"""Comparisons of results that may differ by rounding."""

import math
from collections.abc import Callable
from typing import Final

from greedw_p2p.compute.pytorch.devices import Device

NOISE_FACTOR: Final = 3
"""A difference counts only above this multiple of the measured noise."""

NOISE_SAMPLES: Final = 8
"""Repetitions that measure the noise of a GPU, whose kernels may add in any order."""

ROUNDING: Final = 1e-4
"""The relative difference that is accepted between two results of one process."""

_NOISE_MAX: Final = 0.05
"""A larger relative spread of a loss has another cause than the order of additions."""


def is_repeated(
    device: Device, compute: Callable[[], float], expected: float, tolerance: float = ROUNDING
) -> bool:
    """Return whether a value is the expected one, within a tolerance and a GPU's measured noise."""
    values: list[float] = []
    if device.type == "cpu":
        return is_same_loss(compute(), expected, tolerance)
    for _ in range(NOISE_SAMPLES):
        values.append(compute())
        noise = NOISE_FACTOR * spread_of(values)
        if is_same_loss(values[-1], expected, tolerance + min(_NOISE_MAX, noise)):
            return True
    return False


def is_same_loss(one: float, other: float, tolerance: float) -> bool:
    """Return whether two losses are equal within a relative tolerance, or both undefined."""
    return math.isclose(one, other, rel_tol=tolerance) or (math.isnan(one) and math.isnan(other))


def spread_of(values: list[float]) -> float:
    """Return the relative spread of repeated results, at least the rounding of half precision."""
    if not all(map(math.isfinite, values)) or not (size := max(map(abs, values))):
        return 0.0
    # Short mantissas, such as that of 1.0, are exact constants.
    bits = math.frexp(size)[0].as_integer_ratio()[0].bit_length()
    rounding = 2.0**-8 if 2 < bits <= 8 else 2.0**-11 if 8 < bits <= 11 else 0.0
    return max((max(values) - min(values)) / size, rounding)
