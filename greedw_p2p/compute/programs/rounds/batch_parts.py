"""Reads the parts of a program's batches, so that they add up to the program's own batch.

A part that is collated from its own samples may get less padding. That is allowed only if each
sample of its batch is within the tested ``BatchShapes``. Any other part consists of rows of the
program's batch. If that has no such rows, the machine with its first sample computes all of it.
These decisions depend only on the data, so all machines make the same.

Parts of two batches are read as usual, and then concatenated if both have the tested shape. That
leaves each sample's padding and weight as they are, so each machine decides for itself.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Final, NamedTuple

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.programs.batch_fields import (
    Fields,
    fields_of,
    has_rows,
    is_padded,
    kind_of,
    lengths_of,
    row_shapes_of,
)
from greedw_p2p.compute.programs.batches import (
    BatchSlice,
    SlicingError,
    WeightedBatches,
    concatenate,
    rows_of,
)
from greedw_p2p.compute.programs.program import Batch
from greedw_p2p.compute.programs.rounds.unlabeled import corrected_part, has_ignored_label
from greedw_p2p.description.program_settings import BatchShapes, Collation, LossKind
from greedw_p2p.description.spec import JobSpec

_TESTED_SAMPLES: Final = 4
"""Every analysis has compared the first samples, up to this number."""

ReadPositions = Callable[[int, Sequence[int]], Batch]
"""Returns the batch of some positions in an epoch's order."""


class WholeBatch(NamedTuple):
    """A batch that must be computed in one pass, in place of a part of it."""

    positions: range
    content: Batch


class SeparateParts(NamedTuple):
    """The positions and contents of parts that were to share a pass, but cannot."""

    parts: list[tuple[range, Batch]]


class BatchParts:
    """The parts of a job's batches."""

    def __init__(self, spec: JobSpec, batch_size: int, read: ReadPositions) -> None:
        self._spec: Final = spec
        self._batch_size: Final = batch_size
        self._findings: Final = None if spec.program is None else spec.program.findings
        self._shapes: Final = spec.batch_shapes
        self.collate: Final = read
        """Returns a part with its own padding."""

    def batch_at(self, position: int) -> range:
        """Return the positions of the batch that has a position."""
        first = position - position % self._batch_size
        return range(first, min(first + self._batch_size, self._spec.samples))

    def read(self, epoch: int, part: range) -> Batch:
        """Return consecutive samples, a ``WholeBatch`` or ``SeparateParts``.

        Raises:
            ProgramError: a sample cannot be read or collated.
        """
        whole, shapes = self.batch_at(part.start), self._shapes
        if self._spec.joined_samples and part.stop > whole.stop:
            return self._joined(epoch, range(part.start, whole.stop), range(whole.stop, part.stop))
        if self._findings is not None and self._findings.slicing is not None:
            rows = range(part.start - whole.start, part.stop - whole.start)
            return BatchSlice(self.collate(epoch, whole), len(whole), rows, self._findings.slicing)
        if part == whole or part.stop > whole.stop:  # a local step may span two batches
            return self.collate(epoch, part)
        if shapes is None or shapes.collation is Collation.EQUAL:
            return self._read_equal(epoch, part)
        is_other = shapes.collation is Collation.OTHER
        if is_other and self.is_tested(epoch, whole, self.singles(epoch, whole)):
            return self.collate(epoch, part)
        return self.kept(epoch, part)

    def singles(self, epoch: int, positions: range) -> list[Fields]:
        """Return the fields of each sample, if it is collated alone."""
        return [fields_of(self.collate(epoch, [position])) for position in positions]

    def is_tested(self, epoch: int, whole: range, singles: Sequence[Fields]) -> bool:
        """Return whether the samples of a batch may get other padding and other neighbors."""
        shapes = self._shapes
        if shapes is None or not all(_is_within(shapes, one) for one in singles):
            return False
        if any(map(self._changes_weights, singles)):
            return False
        if shapes.collation is not Collation.ROWS or len(whole) == 1:
            return True
        return has_rows(fields_of(self.collate(epoch, whole)), singles)

    def is_as_tested(self, content: Batch, singles: Sequence[Fields]) -> bool:
        """Return whether collating has treated some samples as it did in the tests."""
        needs_rows = self._shapes is not None and self._shapes.collation is Collation.ROWS
        return not needs_rows or has_rows(fields_of(content), singles)

    def kept(self, epoch: int, part: range) -> Batch:
        """Return a part with the program's own padding, or a ``WholeBatch``."""
        whole, shapes = self.batch_at(part.start), self._shapes
        content = self.collate(epoch, whole)
        if part == whole:
            return content
        is_known = shapes is not None and shapes.collation is Collation.ROWS
        is_known &= shapes is not None and shapes.fields == kind_of(fields_of(content))
        if is_known and not self._changes_weights(content):
            with suppress(SlicingError):
                return _rows(content, whole, part)
        return WholeBatch(whole, content)

    def _joined(self, epoch: int, *parts: range) -> Batch:
        contents = [self.read(epoch, part) for part in parts]
        if all(map(self._is_joinable, parts, contents)):
            with suppress(SlicingError):
                return concatenate(contents, list(map(len, parts)))
        return SeparateParts(list(zip(parts, contents, strict=True)))

    def _is_joinable(self, part: range, content: Batch) -> bool:
        # In a mean over samples, those of a short batch have a larger weight.
        if len(self.batch_at(part.start)) < self._batch_size or self._shapes is None:
            return False
        if isinstance(content, WeightedBatches) or self._changes_weights(content):
            return False
        return row_shapes_of(fields_of(content), len(part)) == self._shapes.fields

    def _read_equal(self, epoch: int, part: range) -> Batch:
        """Read a part without its batch, unless it has another shape than all tested samples."""
        whole, shapes = self.batch_at(part.start), self._shapes
        content = self.collate(epoch, part)
        if shapes is not None and row_shapes_of(fields_of(content), len(part)) != shapes.fields:
            batch, singles = self.collate(epoch, whole), self.singles(epoch, whole)
            if is_padded(fields := fields_of(batch), singles):
                # The machines with the other parts cannot know that their samples need padding.
                is_usual = row_shapes_of(fields, len(whole)) == shapes.fields
                if not is_usual or self._changes_weights(batch) or not has_rows(fields, singles):
                    raise ProgramError(  # the report of a failed step has no hint
                        "a batch is padded, although all samples that were checked have one shape. "
                        "Pad all samples to a fixed size"
                    )
                return _rows(batch, whole, part)
        if self._changes_weights(content):
            return corrected_part(lambda positions: self.collate(epoch, positions), part, whole)
        return content

    def _changes_weights(self, batch: Batch) -> bool:
        """Return whether some samples have an ignored label, which changes the others' weights."""
        return has_ignored_label(batch) and self._corrects_unlabeled

    @cached_property
    def _corrects_unlabeled(self) -> bool:
        """Whether the loss has passed as a mean over samples without any ignored label."""
        findings = self._findings
        if findings is None or not findings.is_splittable or findings.loss is not LossKind.MEAN:
            return False
        return not has_ignored_label(self.collate(0, self.batch_at(0)[:_TESTED_SAMPLES]))


def _rows(batch: Batch, whole: range, part: range) -> Batch:
    return rows_of(batch, len(whole), range(part.start - whole.start, part.stop - whole.start))


def _is_within(shapes: BatchShapes, single: Fields) -> bool:
    lengths = lengths_of(single)
    if kind_of(single) != shapes.fields or len(lengths) != len(shapes.shortest):
        return False
    bounds = zip(shapes.shortest, lengths, shapes.longest, strict=True)
    return all(shortest <= length <= longest for shortest, length, longest in bounds)
