"""Scalar functions built only from +, -, * and /, so results are bit-identical on all hosts.

The results of the equivalent C library functions differ in the last bit between releases and CPUs.
"""

import math
from typing import Final

_SINE: Final = tuple((-1) ** n / math.factorial(2 * n + 1) for n in range(8, -1, -1))
"""Taylor coefficients of sin(x) / x in powers of x**2, highest first."""


def power(base: float, exponent: int) -> float:
    """Return ``base`` to the power of a non-negative integer, by repeated squaring.

    The relative error is up to about ``exponent`` ulp, and is the same on every host.
    """
    assert exponent >= 0
    result = 1.0
    while exponent:
        if exponent & 1:
            result *= base
        base *= base
        exponent >>= 1
    return result


def half_cosine(x: float) -> float:
    """Return (1 + cos(pi * x)) / 2 for x in [0, 1], falling from exactly 1 to exactly 0.

    This equals both 1 - sin(pi * x / 2)**2 and sin(pi * (1 - x) / 2)**2. Using the form with the
    smaller argument keeps the argument at most pi / 4, where nine Taylor terms are accurate to 1
    ulp.
    """
    assert 0 <= x <= 1
    from_nearer_end = min(x, 1 - x)
    angle = from_nearer_end * (math.pi / 2)
    square = angle * angle
    total = 0.0
    for factor in _SINE:
        total = total * square + factor
    sine = angle * total
    return 1 - sine * sine if x <= 0.5 else sine * sine
