"""Prediction of the micro-batches that this machine will compute next, for prefetching.

A worker does not know its next share until the round starts. Shares rarely change, so the worker
prefetches the same range of the following rounds.
"""

from collections.abc import Iterator
from itertools import chain, pairwise
from typing import Final

from greedw_p2p.compute.programs.reading import MicroBatch
from greedw_p2p.description.spec import JobSpec

_ROUNDS_AHEAD_MAX: Final = 64
"""Maximum number of future rounds to prefetch. A share may be a single micro-batch, so it can take
many rounds to keep all loader processes busy."""

_COMPILED_SIZES_MAX: Final = 3
"""A compiler with dynamic shapes needs no more: the first size, a single sample, and all others."""


class ShareTracker:
    """Tracks the part of each round that this machine has computed, to guide prefetching."""

    def __init__(self, spec: JobSpec, batch_size: int = 0) -> None:
        """Start with no round recorded. ``batch_size`` is ``Program.batch_size``."""
        self._spec, self._batch_size = spec, batch_size
        self._samples_min = spec.pass_samples_min
        """The fewest samples in a pass; 0 if a range is simply cut at the size limit."""

        if spec.has_flexible_micro_batch and (batch_size or spec.part_samples > 1):
            self._samples_min = spec.part_samples
        self._compiled_sizes: list[int] = []
        """The first numbers of samples whose pass has caused a compilation."""

        self.joined_samples = spec.joined_samples
        """The most samples in a pass over two batches; 0 if this machine computes no such pass."""

        self._round = -1
        self._current = self._previous = range(0)
        """The share's positions in the latest and the previous round, relative to the round's
        start."""

    def split(self, round_number: int, positions: range, size: int) -> list[MicroBatch]:
        """Split a range of positions in a round into micro-batches of at most ``size`` samples.

        A micro-batch has samples of only one of the program's own batches, or up to
        ``joined_samples`` of two. ``JobSpec.part_samples`` takes precedence over ``size`` and over
        the range's ends.
        """
        joined: list[MicroBatch] = []
        for one in self._within_batches(round_number, positions, size):
            if joined and self._may_join(joined[-1], one, size):
                joined[-1] = joined[-1]._replace(stop=one.stop)
            else:
                joined.append(one)
        return joined

    def _may_join(self, first: MicroBatch, second: MicroBatch, size: int) -> bool:
        if second.stop - first.start > min(self.joined_samples, size):
            return False
        return second.start // self._batch_size == first.start // self._batch_size + 1

    def _within_batches(self, round_number: int, positions: range, size: int) -> list[MicroBatch]:
        epoch, parts = self._spec.epoch_of(round_number), [positions]
        if length := self._batch_size:
            starts = range(positions.start - positions.start % length, positions.stop, length)
            parts = [
                range(max(at, positions.start), min(at + length, positions.stop)) for at in starts
            ]
        if self._samples_min:
            return [
                MicroBatch(epoch, *ends)
                for part in parts
                for even in pairwise(self._normalized_boundaries(round_number, part, size))
                for ends in self._in_compiled_sizes(*even)
            ]
        return [
            MicroBatch(epoch, first, min(first + size, part.stop))
            for part in parts
            for first in part[::size]
        ]

    def record_compilation(self, samples: int) -> None:
        """Record that a pass over this many samples has compiled a graph."""
        if not self._compiles_each_size and samples not in self._compiled_sizes:
            self._compiled_sizes.append(samples)

    @property
    def _compiles_each_size(self) -> bool:
        return len(self._compiled_sizes) > _COMPILED_SIZES_MAX

    def _in_compiled_sizes(self, start: int, stop: int) -> Iterator[tuple[int, int]]:
        """Cut a pass of a model with static graphs into the sizes so far and powers of two."""
        while self._compiles_each_size and stop - start not in self._compiled_sizes:
            powers = (2**exponent for exponent in range((stop - start).bit_length()))
            sizes = [one for one in (*self._compiled_sizes, *powers) if one >= self._samples_min]
            fitting = [one for one in sizes if one <= stop - start - self._samples_min]
            if stop - start in sizes or not fitting:
                break
            yield start, (start := start + max(fitting))
        yield start, stop

    def _normalized_boundaries(self, round_number: int, part: range, size: int) -> list[int]:
        """Divide a part of a batch into even passes that are not too small.

        A boundary between shares moves to the batch's end if it would cut off too few samples. Both
        machines move it alike, so each sample is still computed once.
        """
        samples_min, (first, last) = self._samples_min, self._spec.batch_range(round_number)
        if self._batch_size:
            first = part.start - part.start % self._batch_size
            last = min(first + self._batch_size, last)

        def moved(at: int) -> int:
            nearest = first if at - first < last - at else last
            return nearest if abs(at - nearest) < samples_min else at

        start = moved(part.start)
        if (samples := moved(part.stop) - start) <= 0:
            return []
        passes = max(min(-(-samples // size), samples // samples_min), 1)
        return [start + samples * number // passes for number in range(passes + 1)]

    def record(self, round_number: int, positions: range) -> None:
        """Record that these positions of a round are being computed."""
        begin = self._spec.batch_range(round_number)[0]
        start, stop = positions.start - begin, positions.stop - begin
        if round_number != self._round:
            self._round, self._previous, self._current = (
                round_number,
                self._current,
                range(start, stop),
            )
        else:
            self._current = range(min(self._current.start, start), max(self._current.stop, stop))

    def upcoming(self, size: int) -> Iterator[MicroBatch]:
        """Yield the micro-batches to prefetch: the rest of this share, then the next rounds'."""
        share = self._current
        if self._previous.start == share.start and self._previous.stop > share.stop:
            share = self._previous
        rest = self._micro_batches_of(self._round, range(self._current.stop, share.stop), size)
        rounds = range(self._round + 1, self._round + 1 + _ROUNDS_AHEAD_MAX)
        later = (self._micro_batches_of(number, share, size) for number in rounds)
        return chain(rest, chain.from_iterable(later))

    def _micro_batches_of(self, round_number: int, share: range, size: int) -> Iterator[MicroBatch]:
        if 0 <= round_number < self._spec.rounds:
            start, stop = self._spec.batch_range(round_number)
            positions = range(start + share.start, min(start + share.stop, stop))
            yield from self.split(round_number, positions, size)
