"""Arithmetic of simulated training: exact integer gradients and hash-chained states.

A sample's gradient is a short integer vector that depends only on the sample and on the state it
was computed on. The sum over any split of a batch can therefore be checked exactly, and a gradient
of the wrong state is detected. A state is the digest of the previous state and the applied result.

The low four bits of a digest's last byte do not affect any sum. One bit marks a corrupted state.
The other three identify the rounding behavior of the simulated device that computed the state.
"""

import hashlib
from typing import Final

import msgspec

from greedw_p2p.ids import ContentDigest, StateDigest

Sums = tuple[int, ...]

SIM_VALUES: Final = 6
"""Length of the gradient vector: enough to give each of up to six stripes a value."""

BUCKET_VALUES: Final = 2
"""Number of values in a bucket, which the worker completes as a whole."""

BUCKETS: Final = SIM_VALUES // BUCKET_VALUES

CORRUPTION_BIT: Final = 0x01
ROUNDING_BITS: Final = 0x0E

UNREPAIRED: Final = 7
"""The rounding in every host's digest after a round that defers the parameter repair."""


def gradient(state: StateDigest, epoch: int, start: int, count: int) -> Sums:
    """Return the gradient sum over the samples [start, start + count) of an epoch."""
    base = int.from_bytes(state[:6]) + epoch * 1_000_003
    total = count * base + count * (2 * start + count - 1) // 2
    return tuple(total * (position * 7 + 1) for position in range(SIM_VALUES))


def digest_of(values: Sums) -> ContentDigest:
    """Return the digest of a result."""
    return ContentDigest(hashlib.blake2b(_encode(values), digest_size=16).digest())


def next_state(state: StateDigest, values: Sums) -> StateDigest:
    """Return the state after applying a result to ``state``."""
    after = hashlib.blake2b(value_of(state) + _encode(values), digest_size=16).digest()
    return value_of(StateDigest(after))


def in_other_layout(state: StateDigest) -> StateDigest:
    """Return an initial state's digest after a change to or from local SGD."""
    return StateDigest(bytes([state[0] ^ 0xFF]) + state[1:]) if state else state


def value_of(state: StateDigest) -> StateDigest:
    """Return the exact state that a digest stands for, without corruption and rounding."""
    return _with_bits(state, CORRUPTION_BIT | ROUNDING_BITS, 0)


def with_rounding(state: StateDigest, rounding: int = 0) -> StateDigest:
    """Return a state's digest on a device with a rounding from 1 to 7; 0 gives the exact state."""
    return _with_bits(state, ROUNDING_BITS, rounding << 1)


def corrupted(state: StateDigest) -> StateDigest:
    """Return a state's digest after a bit flip; it stays corrupted on disk and on other hosts."""
    return _with_bits(state, CORRUPTION_BIT, CORRUPTION_BIT)


def is_corrupted(state: StateDigest) -> bool:
    """Return whether a state has a flipped bit."""
    return bool(state and state[-1] & CORRUPTION_BIT)


def _with_bits(state: StateDigest, mask: int, bits: int) -> StateDigest:
    return StateDigest(state[:-1] + bytes([state[-1] & ~mask | bits])) if state else state


def _encode(values: Sums) -> bytes:
    return msgspec.msgpack.encode([str(value) for value in values])
