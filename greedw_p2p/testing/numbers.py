"""The numbers of a simulated training: exact integer sums, and states that tell their history.

A sample's gradient is a few integers that depend on the state it was computed on and on the sample
alone, so the sum of any split of a batch can be checked exactly, and one that was made on another
state shows. A state is the digest of the state before it and the result.
"""

import hashlib
from collections.abc import Sequence
from typing import Final

import msgspec

from greedw_p2p.ids import ContentDigest, StateDigest

Sums = tuple[int, ...]

SIM_VALUES: Final = 6
"""Sums of a round; stripes divide them, so there are some for each of up to six."""

BUCKET_VALUES: Final = 2
"""Sums that a worker finishes at once."""

BUCKETS: Final = SIM_VALUES // BUCKET_VALUES


def gradient(state: StateDigest, epoch: int, start: int, count: int) -> Sums:
    """Return the sums over the samples [start, start + count) of an epoch."""
    base = int.from_bytes(state[:6]) + epoch * 1_000_003
    whole = count * base + count * (2 * start + count - 1) // 2
    return tuple(whole * (place * 7 + 1) for place in range(SIM_VALUES))


def digest_of(values: Sums) -> ContentDigest:
    """Return the digest that names a result."""
    return ContentDigest(hashlib.blake2b(_packed(values), digest_size=16).digest())


def next_state(state: StateDigest, values: Sums) -> StateDigest:
    """Return the state after a result was applied to ``state``."""
    after = hashlib.blake2b(state + _packed(values), digest_size=16).digest()
    return told(StateDigest(after), is_spoiled=False)


def state_values(state: StateDigest) -> Sums:
    """Return a state as the numbers that stand for it in a region for results."""
    return int.from_bytes(state), *(len(state) for _ in range(SIM_VALUES - 1))


def state_of(values: Sequence[int]) -> StateDigest:
    """Return the state for which numbers stand."""
    return StateDigest(values[0].to_bytes(values[1]))


def told(state: StateDigest, *, is_spoiled: bool) -> StateDigest:
    """Return the digest of a state's bytes: its last bit tells whether one of them has flipped.

    So a state that is spoiled stays so on a disk, and at a host that fetches it.
    """
    return StateDigest(state[:-1] + bytes([state[-1] & 0xFE | is_spoiled])) if state else state


def _packed(values: Sums) -> bytes:
    return msgspec.msgpack.encode([str(value) for value in values])
