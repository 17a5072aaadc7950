"""The contributions and metrics that accompany a partial sum, and their validation.

A participant contributes one range of work units, or several if it took over units from
participants that dropped out. A participant without units is listed with an empty range, which
shows that its metrics are included in the sum.
"""

import math
from collections.abc import Iterable, Sequence
from itertools import zip_longest
from typing import Annotated, Final

import msgspec

from greedw_p2p.diagnosis import NO_DIAGNOSIS, Diagnosis
from greedw_p2p.errors import Cause, ContributionError
from greedw_p2p.ids import Counter, MemberId
from greedw_p2p.record import Record
from greedw_p2p.reduction.faults import NOT_FINITE

FAULT_CHARS_MAX: Final = 300
"""Maximum fault length: enough for sample numbers and an exception's first line.

The full error is in the machine's log.
"""

FaultText = Annotated[str, msgspec.Meta(max_length=FAULT_CHARS_MAX)]

_OTHER_DEAL: Final = (
    "the machines have read samples of different lengths. Give them the same data and package "
    "versions, and draw random lengths from random, numpy.random or torch"
)

METRICS_MAX: Final = 8
"""Maximum number of values that a program's ``metrics()`` returns. Log entries carry them."""

STEP_VALUES_MAX: Final = 5000
"""Maximum number of values that a script's step returns besides its loss. Log entries carry them,
and most scripts have a few dozen. It fits a metric with four counts for each of 1000 classes."""

StepRow = Annotated[bytes, msgspec.Meta(max_length=4 * STEP_VALUES_MAX)]
"""The values of a script's step, as little-endian float32 (``recipes/step_values.py``)."""


class UnitRun(Record, frozen=True):
    """The work units [start, start + units)."""

    start: Counter
    units: Counter


class Contribution(Record, frozen=True):
    """One participant's contribution to a sum: the units [start, start + units) of the round."""

    member: MemberId
    start: Counter
    units: Counter


class NoiseSums(Record, frozen=True):
    """Reserved: releases up to 0.4.0 stored their probes of the gradient noise in this form."""

    probes: Counter = 0
    fractions: Counter = 0


class MetricSums(Record, frozen=True):
    """Training metrics of a set of work units, summed over their samples.

    ``loss_sum`` is NaN or infinite if the state or the samples produced such a loss; it is never
    replaced by a finite number. Floats are added in tree order, and the root's value is
    authoritative. ``correct`` counts the samples whose most likely class is the true one.

    ``weight`` is the sum of the weights that a program's loss returned, or 0 if it returns none.
    ``skipped`` counts the samples that a release up to 0.8.0 has omitted from ``loss_sum``.
    ``fault`` names the first cause of a non-finite loss, if the job knows it, and ``diagnosis``
    classifies it.

    ``named`` has a (sum, weight) for each of a program's named metrics, in the order of
    ``ProgramFindings.metric_names``. It is empty unless held-out samples were evaluated.
    ``noise`` is reserved. ``step_values`` is empty except in a script's round. ``deal`` is a
    checksum of the positions to which a step's samples were dealt, or 0. A sum of different deals
    would miss or repeat samples, so its loss is NaN.
    """

    samples: Counter
    loss_sum: float
    correct: Counter
    weight: float = 0.0
    skipped: Counter = 0
    fault: FaultText = ""
    named: Annotated[tuple[tuple[float, float], ...], msgspec.Meta(max_length=METRICS_MAX)] = ()
    noise: NoiseSums = NoiseSums()
    step_values: StepRow = b""
    diagnosis: Diagnosis = NO_DIAGNOSIS
    deal: Counter = 0

    @property
    def mean_loss(self) -> float:
        """The loss per unit of weight or, without weights, per sample that was not skipped."""
        return self.loss_sum / (self.weight or max(self.samples - self.skipped, 1))

    @property
    def is_usable(self) -> bool:
        """Whether the loss is finite and not every sample was skipped."""
        is_finite = math.isfinite(self.weight) and math.isfinite(self.mean_loss)
        return is_finite and (self.skipped < self.samples or not self.skipped)

    def with_truncated_fault(self) -> "MetricSums":
        """Return a copy whose fault is at most ``FAULT_CHARS_MAX`` bytes of valid UTF-8.

        An exception may quote a file name that is not UTF-8, and frame limits are in bytes. A
        traceback is truncated between lines, because half a source line would be misleading.
        """
        if not self.fault:
            return self
        encoded = self.fault.encode(errors="backslashreplace")
        if len(encoded) > FAULT_CHARS_MAX:
            whole_lines = encoded[: FAULT_CHARS_MAX + 1].rpartition(b"\n")[0]
            encoded = whole_lines or encoded[:FAULT_CHARS_MAX]
        return msgspec.structs.replace(self, fault=encoded.decode(errors="ignore"))

    def as_failure(self, samples: int) -> "MetricSums":
        """Return the unusable metrics of so many samples, with this fault."""
        return MetricSums(samples, math.nan, 0, fault=self.fault, diagnosis=self.diagnosis)

    def with_default_fault(self) -> "MetricSums":
        """Return a copy with a fault. If the job has reported none, a value was not finite."""
        if self.fault:
            return self
        return msgspec.structs.replace(
            self, fault=NOT_FINITE, diagnosis=Diagnosis(Cause.NOT_FINITE)
        )

    def plus(self, other: "MetricSums") -> "MetricSums":
        """Return the field-wise sum, with ``self`` as the first operand."""
        if self.deal and other.deal and self.deal != other.deal and not self.fault:
            return MetricSums(self.samples + other.samples, math.nan, 0, fault=_OTHER_DEAL)
        return MetricSums(
            self.samples + other.samples,
            self.loss_sum + other.loss_sum,
            self.correct + other.correct,
            self.weight + other.weight,
            self.skipped + other.skipped,
            self.fault or other.fault,
            _add_named(self.named, other.named) if other.named else self.named,
            step_values=add_rows(self.step_values, other.step_values),
            diagnosis=self.diagnosis if self.fault else other.diagnosis,
            deal=self.deal or other.deal,
        )


def add_rows(one: bytes, other: bytes) -> bytes:
    """Return the sum of two rows of step values. The shorter one is padded with zeros."""
    if not one or not other:
        return one or other
    import numpy as np  # noqa: PLC0415 - short processes need only the records

    rows = (np.frombuffer(row, "<f4", len(row) // 4) for row in (one, other))
    shorter, longer = sorted(rows, key=len)
    total = longer.copy()
    with np.errstate(all="ignore"):
        total[: len(shorter)] += shorter
    return total.tobytes()


def _add_named(
    one: Sequence[tuple[float, float]], other: Sequence[tuple[float, float]]
) -> tuple[tuple[float, float], ...]:
    pairs = zip_longest(one, other, fillvalue=(0.0, 0.0))
    return tuple((a[0] + b[0], a[1] + b[1]) for a, b in pairs)


class HeldOutLoss(Record, frozen=True):
    """The agreed mean held-out loss after ``rounds_done`` rounds."""

    rounds_done: Counter
    loss: float


class Evaluation(Record, frozen=True):
    """Held-out metrics after ``rounds_done`` rounds; a single node evaluated all samples."""

    rounds_done: Counter
    metrics: MetricSums


class SumMetadata(msgspec.Struct, frozen=True, gc=False):
    """The metadata of a partial sum: its contributions, at least one per member, and metrics."""

    contributions: tuple[Contribution, ...]
    metrics: MetricSums


def merge(partial_sums: Iterable[SumMetadata]) -> SumMetadata:
    """Combine the metadata of several partial sums, adding their metrics in order."""
    first, *others = partial_sums
    contributions, metrics = first.contributions, first.metrics
    for partial_sum in others:
        contributions += partial_sum.contributions
        metrics = metrics.plus(partial_sum.metrics)
    return SumMetadata(contributions, metrics)


def _sorted_by_start(contributions: Iterable[Contribution]) -> list[Contribution]:
    """Return the non-empty contributions, sorted by their first unit."""
    return sorted([r for r in contributions if r.units], key=lambda r: (r.start, r.units, r.member))


def check_partial_sums(
    partial_sums: Sequence[SumMetadata], participants: Sequence[MemberId], faulty_child: int | None
) -> None:
    """Reject non-participants, members that are in two partial sums, and duplicate units.

    Raises:
        ContributionError: with ``faulty_child``, the child whose summary arrived last.
    """
    allowed = frozenset(participants)
    seen: set[MemberId] = set()
    for partial_sum in partial_sums:
        # Check in contribution order, so that every node reports the same fault.
        members = [r.member for r in partial_sum.contributions]
        for member in members:
            if member not in allowed:
                raise ContributionError(
                    f"{_name(member)} is not a participant of this round", faulty_child
                )
            if member in seen:
                raise ContributionError(f"{_name(member)} is in the sum twice", faulty_child)
        seen.update(members)
    _check_overlaps(
        [r for partial_sum in partial_sums for r in partial_sum.contributions], faulty_child
    )


def check_round(
    contributions: tuple[Contribution, ...], participants: tuple[MemberId, ...], total_units: int
) -> None:
    """Check that the sum covers every participant and unit; duplicates are already rejected.

    Raises:
        ContributionError: a participant or a unit is missing.
    """
    present = {r.member for r in contributions}
    absent = [member for member in participants if member not in present]
    if absent:
        raise ContributionError(f"the sum lacks {', '.join(map(_name, absent))}", None)
    covered = 0
    for r in _sorted_by_start(contributions):
        if r.start != covered:
            raise ContributionError(
                f"the units leave a gap at {covered}: {_name(r.member)} computed [{r.start}, "
                f"{r.start + r.units}), the preceding units end at {covered}",
                None,
            )
        covered += r.units
    if covered != total_units:
        raise ContributionError(f"{covered} units were summed, the round has {total_units}", None)


def _check_overlaps(contributions: list[Contribution], faulty_child: int | None) -> None:
    """Reject duplicate units, and an empty range from a member that has other ranges."""
    members = [r.member for r in contributions]
    for r in contributions:
        if not r.units and members.count(r.member) > 1:
            raise ContributionError(f"{_name(r.member)} is in the sum twice", faulty_child)
    previous_end = 0
    for r in _sorted_by_start(contributions):
        if r.start < previous_end:
            raise ContributionError(
                f"the units overlap at {r.start}: {_name(r.member)} computed [{r.start}, "
                f"{r.start + r.units}), the preceding units end at {previous_end}",
                faulty_child,
            )
        previous_end = r.start + r.units


def _name(member: MemberId) -> str:
    """Format a member as ``node/incarnation`` for error messages."""
    return f"{member.node[:8]}/{member.incarnation}"
