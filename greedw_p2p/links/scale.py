"""The logarithmic scales of published costs and latencies, in integer arithmetic.

A code represents ``base x 2**(code / n)``, with n = 32 codes per doubling for costs and n = 8 for
latencies, which is coarser and more compact. Every node decodes a code to the same integer, because
the lookup table is computed from integer square roots and never from floats.
"""

from bisect import bisect_right
from math import isqrt
from typing import Final

from greedw_p2p.limits import MIB
from greedw_p2p.links.cell import CODE_UNKNOWN, COST_CODE_MAX, LATENCY_CODE_MAX

COST_CODES_PER_DOUBLING: Final = 32
LATENCY_CODES_PER_DOUBLING: Final = 8

COST_NS_PER_MIB_FASTEST: Final = 2**21
"""The cost of code 0: 2.1 ms per MiB (4 Gbit/s).

Faster links are not distinguished, because the CPU is then the bottleneck; on loopback the
differences are noise.
"""

LATENCY_US_SHORTEST: Final = 16
"""The latency of code 0. Shorter latencies are dominated by process wake-up time."""

COST_CODE_DEFAULT: Final = 0
LATENCY_CODE_DEFAULT: Final = 0
"""Default codes if nothing was measured: the best values, so that the link is tried."""

_FRACTION_BITS: Final = 64

_PARTS: Final = 2 * COST_CODES_PER_DOUBLING
"""Table steps per doubling: half steps of the finer scale."""


def _powers() -> tuple[int, ...]:
    """Return 2**(k/_PARTS) for k below _PARTS, with ``_FRACTION_BITS`` fractional bits."""
    one = 1 << _FRACTION_BITS
    root = 2 * one
    for _ in range(_PARTS.bit_length() - 1):
        root = isqrt(root << _FRACTION_BITS)
    powers = [one]
    for _ in range(_PARTS - 1):
        powers.append(powers[-1] * root >> _FRACTION_BITS)
    return tuple(powers)


_POWERS: Final = _powers()


def _scaled(base: int, parts: int) -> int:
    """Return ``base x 2**(parts / _PARTS)``, rounded to the nearest integer."""
    doublings, rest = divmod(parts, _PARTS)
    return ((base * _POWERS[rest] << doublings) + (1 << (_FRACTION_BITS - 1))) >> _FRACTION_BITS


def _values(base: int, codes_per_doubling: int, code_max: int) -> tuple[int, ...]:
    step = _PARTS // codes_per_doubling
    return tuple(_scaled(base, step * code) for code in range(code_max + 1))


def _bounds(base: int, codes_per_doubling: int, code_max: int) -> tuple[int, ...]:
    """Return the lower bound of each code except the first: half a step below its value."""
    step = _PARTS // codes_per_doubling
    return tuple(_scaled(base, step * code - step // 2) for code in range(1, code_max + 1))


_COST_SCALE: Final = COST_NS_PER_MIB_FASTEST, COST_CODES_PER_DOUBLING, COST_CODE_MAX
_LATENCY_SCALE: Final = LATENCY_US_SHORTEST, LATENCY_CODES_PER_DOUBLING, LATENCY_CODE_MAX

_COSTS: Final = _values(*_COST_SCALE)
_COST_BOUNDS: Final = _bounds(*_COST_SCALE)
_LATENCIES: Final = _values(*_LATENCY_SCALE)
_LATENCY_BOUNDS: Final = _bounds(*_LATENCY_SCALE)

assert _PARTS & (_PARTS - 1) == 0, "the table is built from square roots"
assert _PARTS % (2 * LATENCY_CODES_PER_DOUBLING) == 0

assert len(set(_LATENCIES)) == len(_LATENCIES), "codes of short latencies must differ"
assert _COSTS[-1] * 1024 < 2**62, "a load of 1,024 edges must fit 64 bits"


def cost_ns_per_mib(code: int) -> int:
    """Return the cost that a code represents, or the default for ``CODE_UNKNOWN``."""
    return _COSTS[COST_CODE_DEFAULT if code == CODE_UNKNOWN else code]


def code_of_cost(ns_per_mib: int) -> int:
    """Return the code nearest to a cost by ratio, clamped to the scale."""
    return bisect_right(_COST_BOUNDS, ns_per_mib)


def latency_us(code: int) -> int:
    """Return the latency that a code represents, or the default for ``CODE_UNKNOWN``."""
    return _LATENCIES[LATENCY_CODE_DEFAULT if code == CODE_UNKNOWN else code]


def code_of_latency(microseconds: int) -> int:
    """Return the code nearest to a latency by ratio, clamped to the scale."""
    return bisect_right(_LATENCY_BOUNDS, microseconds)


def mbit_of(cost: int) -> float | None:
    """Return a cost code's bandwidth in Mbit/s (10**6 bits), or None for ``CODE_UNKNOWN``."""
    return None if cost == CODE_UNKNOWN else mbit_of_ns(cost_ns_per_mib(cost))


def mbit_of_ns(ns_per_mib: int) -> float:
    """Convert a cost in nanoseconds per MiB to a bandwidth in Mbit/s (10**6 bits)."""
    return MIB * 8 * 1000 / ns_per_mib
