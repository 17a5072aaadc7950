"""The audit report of a job, derived from its audit trail, for display and JSON output.

Rounds and epochs are numbered from 1, as in all user-facing output.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator

import msgspec

from greedw_p2p.cluster.log.audit import OTHER_NODES, AuditFault, AuditTrail, FaultKind
from greedw_p2p.cluster.log.history import JobRecord, Rounds
from greedw_p2p.description.progress import JobState
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import JobId, NodeId


class RoundSpan(msgspec.Struct, frozen=True):
    """The rounds from ``first`` to ``last``, inclusive."""

    first: int
    last: int


class EpochSamples(msgspec.Struct, frozen=True):
    """Counted and expected samples in each of the epochs ``first`` to ``last``.

    For an unfinished epoch, ``expected`` covers only the rounds completed so far.
    """

    first: int
    last: int
    samples: int
    expected: int


class NodeShare(msgspec.Struct, frozen=True):
    """The number of counted samples that one node computed."""

    node: NodeId
    name: str
    samples: int


class MiscountedRound(msgspec.Struct, frozen=True):
    """A round with an audit fault: its log entry, the kind of fault and a description."""

    round: int
    entry: int
    kind: FaultKind
    what: str


class AuditReport(msgspec.Struct, frozen=True):
    """The audit of a job; ``complete`` means that every sample was counted exactly once.

    ``known`` is false if this node has no audit trail of the job, so nothing can be verified.
    ``round`` of ``rounds`` rounds are done; those before ``first_round`` were trained by the job
    ``resumed_from``. ``not_witnessed`` lists the rounds whose entries this node did not see itself,
    and only learned of later. ``skipped`` is the number of samples in skipped local steps:
    ``samples`` and ``epochs`` omit them, and ``nodes`` includes them.
    """

    job: JobId
    state: str
    complete: bool
    known: bool
    round: int
    rounds: int
    first_round: int
    resumed_from: JobId | None
    samples: int
    expected: int
    missing: tuple[RoundSpan, ...]
    doubled: tuple[int, ...]
    faults: tuple[MiscountedRound, ...]
    more_faults: int
    epochs: tuple[EpochSamples, ...]
    nodes: tuple[NodeShare, ...]
    not_witnessed: tuple[RoundSpan, ...]
    skipped: int = 0


def audit(record: JobRecord, name_of: Callable[[NodeId], str]) -> AuditReport:
    """Return the audit report of a job's rounds so far."""
    state, spec = record.state, record.state.spec
    trail = record.trail or AuditTrail(spec.id)
    missing = tuple(_missing(trail, state))
    epochs = () if record.trail is None else tuple(_epochs(trail, state))
    is_clean = not missing and not trail.faults and not trail.more_faults
    return AuditReport(
        job=spec.id,
        state=state.phase.value,
        complete=record.trail is not None and is_clean,
        known=record.trail is not None,
        round=state.next_round,
        rounds=spec.rounds,
        first_round=spec.first_round + 1,
        resumed_from=spec.resumed_from,
        samples=sum(node.samples for node in trail.nodes) - trail.skipped,
        expected=_samples_of(spec, spec.first_round, state.next_round),
        missing=_spans(missing),
        doubled=tuple(sorted({f.round + 1 for f in trail.faults if f.kind is FaultKind.DOUBLED})),
        faults=tuple(
            MiscountedRound(f.round + 1, f.entry, f.kind, f.description) for f in trail.faults
        ),
        more_faults=trail.more_faults,
        epochs=epochs,
        nodes=tuple(sorted(_shares(trail, name_of), key=lambda share: (share.name, share.node))),
        not_witnessed=_spans(record.unwitnessed),
        skipped=trail.skipped,
    )


def _shares(trail: AuditTrail, name_of: Callable[[NodeId], str]) -> Iterator[NodeShare]:
    for node in trail.nodes:
        name = "others" if node.node == OTHER_NODES else name_of(node.node)
        yield NodeShare(node.node, name, node.samples)


def _missing(trail: AuditTrail, state: JobState) -> Iterator[Rounds]:
    """Yield the rounds that are done according to the job state but absent from the trail."""
    at = state.spec.first_round
    for run in trail.runs:
        if run.first >= state.next_round:
            break
        if run.first > at:
            yield Rounds(at, run.first)
        at = run.stop
    if at < state.next_round:
        yield Rounds(at, state.next_round)


def _epochs(trail: AuditTrail, state: JobState) -> Iterator[EpochSamples]:
    """Yield the sample counts per epoch, merging consecutive epochs with equal counts.

    Counts can only change at an epoch with a run boundary or a fault. The running time therefore
    depends on the number of runs and faults, even for a job of a million epochs.
    """
    spec = state.spec
    stop = max([state.next_round, *(run.stop for run in trail.runs)])
    boundaries = {spec.first_round, state.next_round, stop}
    boundaries |= {bound for run in trail.runs for bound in (run.first, run.stop)}
    boundaries |= {fault.round for fault in trail.faults if fault.kind is not FaultKind.FOREIGN}
    last = spec.epoch_of(max(stop - 1, 0))
    if trail.skipped and trail.more_faults:
        # The fault list overflowed, so the counts of later epochs are unknown.
        last = min(last, spec.epoch_of(trail.faults[-1].round + 1) - 1)
    boundary_epochs = sorted({spec.epoch_of(mark) for mark in boundaries} | {last + 1})
    epoch_counts: list[EpochSamples] = []
    at = spec.epoch_of(spec.first_round)
    for epoch in boundary_epochs:
        for first, after in ((at, epoch), (epoch, epoch + 1)):
            if first < after and first <= last:
                epoch_counts.append(_epoch(trail, state, first, min(after, last + 1)))
        at = max(at, epoch + 1)
    yield from _merged(epoch_counts)


def _epoch(trail: AuditTrail, state: JobState, first: int, after: int) -> EpochSamples:
    """Return the counts of the epochs [first, after), which must all have the same counts."""
    spec = state.spec
    begin, end = first * spec.rounds_per_epoch, (first + 1) * spec.rounds_per_epoch
    # Bisect, because in a trail with many gaps nearly all runs are in other epochs.
    first_run = bisect_right(trail.runs, begin, key=lambda run: run.stop)
    stop_run = bisect_left(trail.runs, end, key=lambda run: run.first)
    samples = sum(
        _samples_of(spec, max(run.first, begin), min(run.stop, end))
        for run in trail.runs[first_run:stop_run]
    )
    samples += sum(_sample_correction(spec, f) for f in trail.faults if begin <= f.round < end)
    expected = _samples_of(spec, max(spec.first_round, begin), min(state.next_round, end))
    return EpochSamples(first + 1, after, samples, expected)


def _merged(epoch_counts: Iterable[EpochSamples]) -> Iterator[EpochSamples]:
    before: EpochSamples | None = None
    for epochs in epoch_counts:
        if before is not None:
            if (before.samples, before.expected) == (epochs.samples, epochs.expected):
                before = msgspec.structs.replace(before, last=epochs.last)
                continue
            yield before
        before = epochs
    if before is not None:
        yield before


def _sample_correction(spec: JobSpec, fault: AuditFault) -> int:
    """Return a fault's signed correction to the sample count implied by the trail's runs."""
    match fault.kind:
        case FaultKind.WRONG_SAMPLES | FaultKind.OUT_OF_ORDER | FaultKind.SKIPPED_STEPS:
            return fault.samples - _samples_of(spec, fault.round, fault.round + 1)
        case FaultKind.DOUBLED | FaultKind.NOT_RECORDED:
            return fault.samples
        case FaultKind.FOREIGN | FaultKind.SKIPPED_ROUND:
            return 0


def _samples_of(spec: JobSpec, first: int, stop: int) -> int:
    """Return the number of samples in the rounds [first, stop); 0 if the range is empty."""
    return spec.samples_between(first, stop) if first < stop else 0


def _spans(rounds: Iterable[Rounds]) -> tuple[RoundSpan, ...]:
    return tuple(RoundSpan(r.first + 1, r.stop) for r in rounds)
