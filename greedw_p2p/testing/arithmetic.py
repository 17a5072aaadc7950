"""Arithmetic of simulated training: exact integer gradients and hash-chained states.

A sample's gradient is a short integer vector that depends only on the sample and on the state it
was computed on. The sum over any split of a batch can therefore be checked exactly, and a gradient
of the wrong state is detected. A state is the digest of the previous state and the applied result.
"""

import hashlib
from collections.abc import Sequence
from typing import Final

import msgspec

from greedw_p2p.ids import ContentDigest, StateDigest

Sums = tuple[int, ...]

SIM_VALUES: Final = 6
"""Length of the gradient vector: enough to give each of up to six stripes a value."""

BUCKET_VALUES: Final = 2
"""Number of values in a bucket, which the worker completes as a whole."""

BUCKETS: Final = SIM_VALUES // BUCKET_VALUES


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
    after = hashlib.blake2b(state + _encode(values), digest_size=16).digest()
    return with_corruption_bit(StateDigest(after), is_corrupted=False)


def state_values(state: StateDigest) -> Sums:
    """Encode a state as a vector that fits a result region."""
    return int.from_bytes(state), *(len(state) for _ in range(SIM_VALUES - 1))


def state_of(values: Sequence[int]) -> StateDigest:
    """Decode a state from the vector that ``state_values`` returned."""
    return StateDigest(values[0].to_bytes(values[1]))


def with_corruption_bit(state: StateDigest, *, is_corrupted: bool) -> StateDigest:
    """Return a state's digest, with the last bit set if the state is corrupted.

    A corrupted state thus stays corrupted on disk and on any host that fetches it.
    """
    return StateDigest(state[:-1] + bytes([state[-1] & 0xFE | is_corrupted])) if state else state


def _encode(values: Sums) -> bytes:
    return msgspec.msgpack.encode([str(value) for value in values])
