"""The ranks of gradient compression that keep the loss, and the time that compressing takes.

Error feedback delays the weak directions of a gradient, and the delay grows with the compression.
The loss therefore depends on the compression relative to the job's length. The limits come from
``benchmarks/low_rank.py``.
"""

from typing import Final

from msgspec.structs import replace

from greedw_p2p.limits import MATRIX_RANKS, TIMED_MATRIX_RANK
from greedw_p2p.plan.mode_records import ModeOptions, StepTime
from greedw_p2p.plan.shares.reported_speeds import TIME_NS_MAX

STEPS_PER_COMPRESSION: Final = 25
"""A job needs this many steps times the factor by which its gradient has fewer values."""

COMPRESSION_MAX: Final = 32

_ASSUMED_STEP_DIVISOR: Final = 5
"""A compression that was not timed is assumed to take a fifth of a step."""


def permitted_matrix_ranks(options: ModeOptions) -> list[tuple[int, int]]:
    """Return each rank that keeps the loss with its float32 bytes, from the lowest rank on."""
    steps = min(options.steps, STEPS_PER_COMPRESSION * COMPRESSION_MAX)
    float32_bytes = options.float32_bytes or options.dense_bytes
    return [
        (rank, nbytes)
        for rank, nbytes in zip(MATRIX_RANKS, options.compressed_bytes, strict=False)
        if STEPS_PER_COMPRESSION * float32_bytes <= steps * nbytes
    ]


def at_timed_rank(duration: int, rank: int) -> int:
    """Convert a compression's time at a rank to ``TIMED_MATRIX_RANK``, for ``with_compression``."""
    return duration * 2 * TIMED_MATRIX_RANK // (rank + TIMED_MATRIX_RANK)


def with_compression(time: StepTime, rank: int) -> StepTime:
    """Replace the copies in a step's fixed time by the compression, which runs on the device.

    Half of the compression's measured time grows with the rank.
    """
    if not rank or not time.step_us:
        return time
    timed_us = time.compression_us or time.step_us // _ASSUMED_STEP_DIVISOR
    added_us, limit_us = (
        timed_us * (rank + TIMED_MATRIX_RANK) // (2 * TIMED_MATRIX_RANK),
        TIME_NS_MAX // 1_000,
    )
    added_us -= min(time.copy_us, time.fixed_us, time.step_us - 1)
    return replace(
        time,
        step_us=min(time.step_us + added_us, limit_us),
        fixed_us=min(time.fixed_us + added_us, limit_us),
    )
