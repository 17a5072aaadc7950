"""Decides whether a program's samples may get other padding, and other neighbors in their pass.

Samples cannot prove that a loss ignores their grouping, so its operations decide first:

1. The loss must be proved on each tested pass (``loss_trace.py``). If it uses a name or a number of
   its batch, each pass stays within one batch.
2. A loss with a branch on the padded length keeps the script's padding (``padding_trace.py``). So
   does a mean over tokens that the job does not weight.

Tests are the last check. ``splitting.py`` compares neighboring samples, whose sizes may be alike.
Each test here compares one pass over unlike samples with two separate passes:

3. The shortest sample is padded to a middle one, and that to the longest. The shortest alone might
   have too few tokens to show an effect. Fields with unrelated lengths get their own samples. These
   tests give the ``BatchShapes``, outside of which a batch keeps its padding.
4. Several small samples show an effect on a text's last token. If batches may be mixed, they are
   more than a batch.

Regrouping (``greedw_p2p.description.passes``) must also pay: the samples must differ in size, and
reading them must be cheap, because each member reads the whole step.

Samples of one shape are not dealt, but a share's parts of two batches may be joined to one pass.
That needs rule 1, and a test of the largest such pass. Its parts are the last group of
``splitting.py`` and that group's first half, whose results are known.
"""

import time
from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise
from statistics import median, mode
from typing import Final, NamedTuple

from greedw_p2p.compute.analysis import sample_scan
from greedw_p2p.compute.analysis.plain_values import plain_fields, uses_fields
from greedw_p2p.compute.analysis.sample_scan import ReadBatch, ScannedBatch, ScannedSample
from greedw_p2p.compute.analysis.splitting import HEADROOM_MIN, is_divisible
from greedw_p2p.compute.program_errors import ProgramError, UnsupportedError
from greedw_p2p.compute.programs.batch_fields import fields_of, is_padded, is_plain_list
from greedw_p2p.compute.programs.batches import SlicingError, concatenate, rows_of
from greedw_p2p.compute.programs.model_backend import ModelBackend
from greedw_p2p.compute.programs.observations import (
    LossCall,
    LossStructure,
    Observation,
    ObservedGroup,
    SplitAnalysis,
    TracedBatch,
)
from greedw_p2p.compute.programs.program import Batch, Program
from greedw_p2p.description.program_settings import (
    TESTED_LENGTHS_MAX,
    BatchShapes,
    Collation,
    LossKind,
    ProgramFindings,
    Regrouping,
)

PADDING_OBSTACLE: Final = "the result of a sample may depend on the padding of its batch"

_REREAD_SAMPLES: Final = 32

_EVEN_FRACTION: Final = 0.9
"""Samples count as equal if their mean size is over this fraction of a batch's largest."""

_ROWS: Final = 4
_CHAINS_MAX: Final = 3
_READING_FRACTION_MAX: Final = 0.05
"""The longest time to measure a sample, relative to its time in a test. This rules out images and
audio. Workers measure the true costs later."""


class RegroupingAnalysis(NamedTuple):
    """``ProgramFindings.regrouping``, ``shapes`` and ``joined_samples``."""

    regrouping: Regrouping = Regrouping.NONE
    shapes: BatchShapes | None = None
    joined_samples: int = 0


def find_regrouping(
    program: Program,
    backend: ModelBackend,
    read: ReadBatch,
    first: Sequence[ScannedBatch],
    splitting: SplitAnalysis,
    allowed: Regrouping,
) -> RegroupingAnalysis | None:
    """Return how splittable batches are cut; None if their parts must not be collated alone."""
    if not first:
        return RegroupingAnalysis()
    batches = [*first, *sample_scan.later_batches(program, read, first)]
    try:
        if _are_equal(read, batches):
            if _needs_rows(read, first[0]):
                return None
            shapes = BatchShapes(Collation.EQUAL, first[0].row_shapes)
            is_mixed = allowed is Regrouping.ACROSS_BATCHES
            joined = _joined_samples(program, backend, read, splitting) if is_mixed else 0
            return RegroupingAnalysis(shapes=shapes, joined_samples=joined)
        return _Analysis(backend, read, splitting, batches).find(allowed)
    except ProgramError:  # a sample alone or unlike samples cannot be collated
        return RegroupingAnalysis() if len(first[0].positions) == 1 else None


def is_exact(
    program: Program, backend: ModelBackend, read: ReadBatch, findings: ProgramFindings
) -> bool:
    """Return whether the other padding that another platform has allowed is right here too.

    This machine may have little memory, so the test has only short samples.
    """
    if findings.shapes is None or not findings.shapes.shortest:
        return True
    batches = sample_scan.first_batches(program, read, program.batch_size)
    samples = sample_scan.scan_samples(read, batches) if batches else []
    if not (positions := _small_group(samples, 2)):
        return bool(samples)
    tests = _Tests(backend, read, findings.loss)
    return tests.is_exact([one for one in positions for _ in range(findings.part_samples)])


def _joined_samples(
    program: Program, backend: ModelBackend, read: ReadBatch, splitting: SplitAnalysis
) -> int:
    """Return the most samples of one shape in a pass over two batches; 0 if there may be none."""
    group = splitting.last_group
    if group is None or group.headroom < HEADROOM_MIN:
        return 0
    if backend.compiled_graphs():
        return 0
    parts = group.positions, group.positions[: len(group.positions) // 2]
    positions = [*parts[0], *parts[1]]
    if len(positions) < program.batch_size:
        return 0

    def read_joined(some: Sequence[int]) -> Batch:
        if len(some) < len(positions):
            return read(some)
        return concatenate(list(map(read, parts)), list(map(len, parts)))

    tests = _Tests(backend, read_joined, splitting.kind, has_padding=False)
    tests.adopt(group)
    is_exact = tests.is_exact(positions, middle=len(parts[0]))
    return len(positions) if is_exact and not tests.uses_plain_fields(parts[1]) else 0


class _Tests:
    """Compares passes with their halves, and collects the findings of their traces."""

    def __init__(
        self, backend: ModelBackend, read: ReadBatch, kind: LossKind, *, has_padding: bool = True
    ) -> None:
        self._backend: Final = backend
        self._read: Final = read
        self._kind: Final = kind
        self.structure: Final = LossStructure()
        self.sample_times_s: Final[list[float]] = []
        self._has_padding: Final = has_padding
        self._call = LossCall(0)
        self._known: dict[tuple[int, ...], Observation] = {}
        """The passes of the previous comparison, by their positions. The next one may share one."""

    def adopt(self, group: ObservedGroup) -> None:
        """Take a group of ``splitting.py`` as the previous comparison."""
        self._call = group.call
        self._known = {tuple(part): found for part, found in group.observations.items()}

    def is_exact(
        self, positions: Sequence[int], *, middle: int = 0, is_joined: bool = False
    ) -> bool:
        """Return whether a group equals its halves. Samples that are only joined get no padding."""
        structure, known, self._known = self.structure, self._known, {}
        with self._backend.observing() as observer:

            def compute(some: Sequence[int], call: LossCall) -> Observation:
                content = self._read(some)
                if call.term is None:
                    structure.samples = len(some)
                    content = TracedBatch(content, structure, call.part is None, self._has_padding)
                started_s = time.perf_counter()
                found = observer(content, len(some), call)
                self.sample_times_s.append((time.perf_counter() - started_s) / len(some))
                return found

            def observe(rows: range, call: LossCall) -> Observation:
                some = tuple(positions[rows.start : rows.stop])
                if call.part is None or replace(call, part=None) != self._call:
                    return compute(some, call)
                found = known.get(some)
                if found is None or found.has_draws:  # a part replays the draws of its own group
                    found = compute(some, call)
                self._known[some] = found
                return found

            try:
                is_equal = is_divisible(observe, len(positions), self._kind, self._call, middle)
            except UnsupportedError:
                return False
        if not is_equal or structure.depends_on_padding:
            return False
        return is_joined or not structure.obstacle(self._kind)

    def uses_plain_fields(self, positions: Sequence[int]) -> bool:
        """Return whether the loss can tell the script's batches apart by a value in Python."""
        batch = self._read(positions)
        if not (paths := plain_fields(batch)):
            return False
        with self._backend.observing() as observer:
            return uses_fields(observer, batch, len(positions), paths)


class _Analysis:
    """The analysis of samples with unequal shapes. Its methods may raise ProgramError."""

    def __init__(
        self,
        backend: ModelBackend,
        read: ReadBatch,
        splitting: SplitAnalysis,
        batches: Sequence[ScannedBatch],
    ) -> None:
        self._batch: Final = len(batches[0].positions)
        self._is_compiled: Final = backend.compiled_graphs() > 0
        self._read: Final = read
        self._samples_min: Final = splitting.samples_min
        self._batches: Final = batches
        self._samples: Final = sample_scan.scan_samples(read, batches)
        self._tests: Final = _Tests(backend, read, splitting.kind)

    def find(self, allowed: Regrouping) -> RegroupingAnalysis | None:
        """Implement ``find_regrouping``."""
        by_size = sorted(self._samples, key=lambda one: (one.size, one.lengths))
        if not by_size:
            raise ProgramError("no sample can be collated alone")
        extremes = [by_size[0].position, by_size[-1].position]
        singles = [fields_of(self._read([position])) for position in extremes]
        if not is_padded(fields_of(self._read(extremes)), singles):
            # The loss itself may pad them.
            is_safe = self._batch == 1 or self._tests.is_exact(
                self._repeated(extremes), is_joined=True
            )
            return RegroupingAnalysis() if is_safe else None
        collation = Collation.ROWS if self._are_rows(extremes) else Collation.OTHER
        is_computed = collation is Collation.OTHER and self._batch > 1 and not self._sorts(extremes)
        if is_computed and _has_rows(self._read, extremes):
            return None  # a field may depend on the whole batch, but its rows are right
        untested = BatchShapes(collation, mode(one.kind for one in self._samples))
        if not self._may_pay():
            allowed = Regrouping.NONE
        if collation is Collation.OTHER and allowed is Regrouping.ACROSS_BATCHES:
            allowed = Regrouping.WITHIN_BATCHES
        if (found := self._regrouped(allowed, untested)) is not None:
            return found
        if self._batch == 1:  # each pass is one of the script's batches, on any machine
            is_dealt = allowed is not Regrouping.NONE
            return RegroupingAnalysis(Regrouping.WITHIN_BATCHES if is_dealt else Regrouping.NONE)
        if collation is Collation.ROWS:
            return RegroupingAnalysis(shapes=untested)
        shapes = None if self._is_compiled else self._tested_shapes(untested)
        return None if shapes is None else RegroupingAnalysis(shapes=shapes)

    def _regrouped(self, allowed: Regrouping, untested: BatchShapes) -> RegroupingAnalysis | None:
        """Return the widest regrouping that changes the padding, if there is one."""
        is_mixed = allowed is Regrouping.ACROSS_BATCHES
        if allowed is Regrouping.NONE or self._is_compiled or (self._batch == 1 and not is_mixed):
            return None
        small = _small_group(
            self._samples, self._batch + 1 if is_mixed else min(self._batch, _ROWS)
        )
        if not small or not self._tests.is_exact(small):
            return None
        reading_s = median(one.reading_s for one in self._samples)
        if reading_s > _READING_FRACTION_MAX * min(self._tests.sample_times_s):
            return None
        if (shapes := self._tested_shapes(untested)) is None:
            return None
        if is_mixed and self._tests.uses_plain_fields(small[-2:]):
            return (
                None if self._batch == 1 else RegroupingAnalysis(Regrouping.WITHIN_BATCHES, shapes)
            )
        return RegroupingAnalysis(allowed, shapes)

    def _tested_shapes(self, untested: BatchShapes) -> BatchShapes | None:
        """Test the extremes of each length; None if a pair fails."""
        # A pair must not be larger than the script's largest batch.
        size_max = self._batch * max(one.size for one in self._samples) // 2
        samples = [s for s in self._samples if s.kind == untested.fields and s.size <= size_max]
        dimensions = {len(one.lengths) for one in samples}
        if len(dimensions) != 1 or len(samples[0].lengths) > TESTED_LENGTHS_MAX:
            return None
        chains = [_extremes(samples, dimension) for dimension in range(dimensions.pop())]
        widest = [(one[0].lengths[at], one[-1].lengths[at]) for at, one in enumerate(chains)]
        tested = [(0, -1)] * len(chains)
        for _ in range(_CHAINS_MAX):
            if not (missing := [at for at, span in enumerate(widest) if span != tested[at]]):
                break
            chain = chains[max(missing, key=lambda at: _width(widest[at]))]
            pairs = pairwise(one.position for one in chain)
            if not all(self._tests.is_exact(self._repeated(pair)) for pair in pairs):
                return None
            lengths = zip(*(one.lengths for one in chain), strict=True)
            spans = ((min(some), max(some)) for some in lengths)
            tested = [max(both, key=_width) for both in zip(tested, spans, strict=True)]
        shortest, longest = (tuple(span[end] for span in tested) for end in (0, 1))
        return BatchShapes(untested.collation, untested.fields, shortest, longest)

    def _repeated(self, pair: Sequence[int]) -> list[int]:
        return [position for position in pair for _ in range(self._samples_min)]

    def _are_rows(self, extremes: Sequence[int]) -> bool:
        groups = extremes, extremes[::-1], self._batches[0].positions
        return _has_rows(self._read, extremes) and all(
            sample_scan.are_rows(self._read, group) for group in groups
        )

    def _sorts(self, extremes: Sequence[int]) -> bool:
        """Return whether collating only sorts and pads the samples."""
        orders = extremes, extremes[::-1]
        return sum(sample_scan.are_rows(self._read, order) for order in orders) == 1

    def _may_pay(self) -> bool:
        """Return whether samples take the room of their batch's largest, and many are smaller."""
        sizes = [one.size for one in self._samples]

        def padded(rows: int) -> int:
            groups = (sizes[at : at + rows] for at in range(0, len(sizes), rows))
            return sum(len(group) * max(group) for group in groups)

        positions = {one.position for one in self._samples}
        collated = sum(one.size for one in self._batches if one.positions[0] in positions)
        is_uneven = sum(sizes) < _EVEN_FRACTION * padded(max(self._batch, _ROWS))
        if not is_uneven or collated < _EVEN_FRACTION * padded(self._batch):
            return False
        return sample_scan.are_repeatable(self._read, self._samples[:_REREAD_SAMPLES])


def _are_equal(read: ReadBatch, batches: Sequence[ScannedBatch]) -> bool:
    """Return whether no batch shows padding. Equal batches may still contain padded samples."""
    if len({(one.size, one.row_shapes) for one in batches}) > 1:
        return False
    some = batches[: -(-_REREAD_SAMPLES // len(batches[0].positions))]
    shapes = {one.row_shapes for one in sample_scan.scan_samples(read, some)}
    return shapes == {batches[0].row_shapes}


def _has_rows(read: ReadBatch, positions: Sequence[int]) -> bool:
    """Return whether a batch can be cut into rows."""
    try:
        rows_of(read(positions), len(positions), range(1))
    except SlicingError:
        return False
    return True


def _needs_rows(read: ReadBatch, batch: ScannedBatch) -> bool:
    """Return whether collating computes a value from a whole batch, which its rows would keep."""
    positions = batch.positions[:_ROWS]
    if len(positions) == 1 or not _has_rows(read, positions):
        return False
    fields = [one for one in fields_of(read(positions)).values() if one is not None]
    has_single_value = any(getattr(one, "ndim", 0) == 0 for one in fields if not is_plain_list(one))
    return has_single_value or not sample_scan.are_rows(read, positions)


def _width(span: tuple[int, int]) -> int:
    return span[1] - span[0]


def _extremes(samples: Sequence[ScannedSample], at: int) -> list[ScannedSample]:
    """Return the shortest, the middle and the longest sample in one dimension, if they differ.

    A stride may affect only odd or only even lengths, so the first ones include both.
    """
    order = sorted(samples, key=lambda one: (one.lengths[at], one.size))
    shortest, middle, longest = order[0], order[len(order) // 2], order[-1]
    others = [one for one in order if (one.lengths[at] - shortest.lengths[at]) % 2]
    is_covered = (middle.lengths[at] - shortest.lengths[at]) % 2 and middle is not longest
    chain = {one.lengths[at]: one for one in (shortest, middle, longest, *others[: not is_covered])}
    return [chain[length] for length in sorted(chain)]


def _small_group(samples: Sequence[ScannedSample], rows: int) -> list[int]:
    """Return the smallest samples, and one that pads them to about twice their size, if any."""
    order = sorted(samples, key=lambda one: one.size)
    if len(order) < rows:
        return []
    # Two halves of a batch, or one more sample than it has, must not exceed the largest batch.
    limit = max(rows - 1, 1) * order[-1].size // rows
    fitting = [one for one in order[rows - 1 :] if order[0].size < one.size <= limit]
    if not fitting:
        return []
    goal = max(median(one.size for one in order), 2 * order[0].size)
    longer = min(fitting, key=lambda one: abs(one.size - goal))
    return [one.position for one in (*order[: rows - 1], longer)]
