"""Reads a part of the first epoch, to find the sizes and shapes of its samples.

The first batches give the typical size. The others are drawn from the epoch, because data may be
sorted by length. No result relies on the scan being complete: ``batch_parts.py`` checks each step.
"""

import random
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.programs.batch_fields import (
    fields_of,
    has_rows,
    kind_of,
    lengths_of,
    row_shapes_of,
)
from greedw_p2p.compute.programs.program import Batch, Program
from greedw_p2p.compute.programs.rounds.batch_sizes import size_of

_FIRST_SAMPLES: Final = 1024
_EQUAL_SAMPLES: Final = 256
_BATCHES_MIN: Final = 8
"""Limits of the first batches. Fewer samples suffice if all batches have one size."""

_SAMPLES: Final = 4096
_POSITIONS_MAX: Final = 2**16
"""A later position would take long to find in a sampler's order."""

_READING_S_MAX: Final = 1.0
"""The time for the first batches, and that for single samples. Later batches get half of it."""

ReadBatch = Callable[[Sequence[int]], Batch]
"""Returns the batch of some positions in the first epoch's order. May raise ProgramError."""


class ScannedBatch(NamedTuple):
    """One of the program's own batches."""

    positions: range
    size: int
    lengths: tuple[int, ...]
    row_shapes: int


class ScannedSample(NamedTuple):
    """A sample that is collated alone, and the time that this took."""

    position: int
    size: int
    lengths: tuple[int, ...]
    row_shapes: int
    kind: int
    reading_s: float


def first_batches(program: Program, read: ReadBatch, size: int) -> list[ScannedBatch]:
    """Return the first full batches of a size; none if that is 0."""
    batches: list[ScannedBatch] = []
    deadline_s = time.monotonic() + _READING_S_MAX
    with suppress(ProgramError):  # the round with such a sample reports it
        for positions in _full_batches(program, size, _FIRST_SAMPLES):
            batches.append(_scan_batch(read, positions))
            is_enough = positions.stop >= _EQUAL_SAMPLES and len(batches) >= _BATCHES_MIN
            is_equal = is_enough and len({one.size for one in batches}) == 1
            if time.monotonic() > deadline_s or is_equal:
                break
    return batches


def later_batches(
    program: Program, read: ReadBatch, first: Sequence[ScannedBatch]
) -> list[ScannedBatch]:
    """Return some of the batches that follow the first ones."""
    size = len(first[0].positions)
    later = _full_batches(program, size, _POSITIONS_MAX)[len(first) :]
    count = min(len(later), max(_SAMPLES // size - len(first), _BATCHES_MIN))
    batches: list[ScannedBatch] = []
    deadline_s = time.monotonic() + _READING_S_MAX / 2
    for positions in random.Random(0).sample(later, count):  # noqa: S311 - not for cryptography
        with suppress(ProgramError):
            batches.append(_scan_batch(read, positions))
        if time.monotonic() > deadline_s:
            break
    return batches


def scan_samples(read: ReadBatch, batches: Sequence[ScannedBatch]) -> list[ScannedSample]:
    """Return the samples of whole batches, beginning with the extreme ones, within a time limit."""
    dimensions = range(min(len(one.lengths) for one in batches))
    longest = [max(batches, key=lambda one: one.lengths[at]) for at in dimensions]
    samples: list[ScannedSample] = []
    deadline_s = time.monotonic() + _READING_S_MAX
    for batch in dict.fromkeys([min(batches, key=lambda one: one.size), *longest, *batches]):
        with suppress(ProgramError):
            samples += [_scan_sample(read, position) for position in batch.positions]
        if time.monotonic() > deadline_s and len({one.size for one in samples}) > 1:
            break
    return samples


def are_repeatable(read: ReadBatch, samples: Iterable[ScannedSample]) -> bool:
    """Return whether samples have the same shapes when they are read again; raises ProgramError."""
    return all(_scan_sample(read, one.position).lengths == one.lengths for one in samples)


def are_rows(read: ReadBatch, positions: Sequence[int]) -> bool:
    """Return whether collating some samples only pads and stacks them; raises ProgramError."""
    singles = [fields_of(read([position])) for position in positions]
    return has_rows(fields_of(read(positions)), singles)


def _full_batches(program: Program, size: int, samples: int) -> list[range]:
    if not (size := min(size, program.epoch_samples)):
        return []
    count = min(max(samples // size, _BATCHES_MIN), program.epoch_samples // size)
    return [range(number * size, (number + 1) * size) for number in range(count)]


def _scan_batch(read: ReadBatch, positions: range) -> ScannedBatch:
    fields = fields_of(read(positions))
    row_shapes = row_shapes_of(fields, len(positions))
    return ScannedBatch(positions, size_of(fields), lengths_of(fields), row_shapes)


def _scan_sample(read: ReadBatch, position: int) -> ScannedSample:
    started_s = time.perf_counter()
    fields = fields_of(read([position]))
    reading_s = time.perf_counter() - started_s
    shapes = lengths_of(fields), row_shapes_of(fields, 1), kind_of(fields)
    return ScannedSample(position, size_of(fields), *shapes, reading_s)
