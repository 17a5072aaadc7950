"""The audit of a job: what its trail proves, for people and programs.

Rounds and epochs are numbered from 1 here, as in everything that people see.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator

import msgspec

from greedw_p2p.ids import JobId, NodeId
from greedw_p2p.jobs.spec import JobSpec, JobState
from greedw_p2p.log.audit import OTHERS, AuditFault, AuditTrail, FaultKind
from greedw_p2p.log.history import JobRecord, Rounds


class RoundSpan(msgspec.Struct, frozen=True):
    """The rounds from ``first`` to ``last``, both included."""

    first: int
    last: int


class EpochSamples(msgspec.Struct, frozen=True):
    """In each of the epochs ``first`` to ``last``: samples that were counted, and that should be.

    What should be counted of an epoch that has not ended are the samples of its rounds so far.
    """

    first: int
    last: int
    samples: int
    expected: int


class NodeShare(msgspec.Struct, frozen=True):
    """What one node has computed of all that was counted."""

    node: NodeId
    name: str
    samples: int


class MiscountedRound(msgspec.Struct, frozen=True):
    """A round that was not counted as it should be, in which entry, and what is wrong."""

    round: int
    entry: int
    kind: FaultKind
    what: str


class AuditReport(msgspec.Struct, frozen=True):
    """What was counted of a job: ``complete`` where each sample of each round was, once.

    ``known`` is false where this node has no trail of the job, so that nothing can be said.
    ``round`` rounds of ``rounds`` are done, those before ``first_round`` by ``resumed_from``.
    ``not_witnessed`` are rounds whose entries this node was told of later.
    ``skipped`` samples belong to local steps that were not taken: ``samples`` and ``epochs`` omit
    them, ``nodes`` include them.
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
    """Return the audit of a job as far as it has come."""
    state, spec = record.state, record.state.spec
    trail = record.trail or AuditTrail(spec.id)
    missing = tuple(_missing(trail, state))
    epochs = () if record.trail is None else tuple(_epochs(trail, state))
    flawless = not missing and not trail.faults and not trail.more_faults
    return AuditReport(
        job=spec.id,
        state=state.phase.value,
        complete=record.trail is not None and flawless,
        known=record.trail is not None,
        round=state.next_round,
        rounds=spec.rounds,
        first_round=spec.first_round + 1,
        resumed_from=spec.resumed_from,
        samples=sum(node.samples for node in trail.nodes) - trail.skipped,
        expected=_samples_of(spec, spec.first_round, state.next_round),
        missing=_spans(missing),
        doubled=tuple(sorted({f.round + 1 for f in trail.faults if f.kind is FaultKind.DOUBLED})),
        faults=tuple(MiscountedRound(f.round + 1, f.entry, f.kind, f.what) for f in trail.faults),
        more_faults=trail.more_faults,
        epochs=epochs,
        nodes=tuple(sorted(_shares(trail, name_of), key=lambda share: (share.name, share.node))),
        not_witnessed=_spans(record.told),
        skipped=trail.skipped,
    )


def _shares(trail: AuditTrail, name_of: Callable[[NodeId], str]) -> Iterator[NodeShare]:
    for node in trail.nodes:
        name = "others" if node.node == OTHERS else name_of(node.node)
        yield NodeShare(node.node, name, node.samples)


def _missing(trail: AuditTrail, state: JobState) -> Iterator[Rounds]:
    """Yield the rounds that the job says are done and that were not counted."""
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
    """Yield the samples of each epoch, equal ones that follow each other as one.

    Between the epochs in which something begins, ends, or is wrong, all are alike: a job of a
    million epochs is audited in as many steps as it has peculiarities.
    """
    spec = state.spec
    stop = max([state.next_round, *(run.stop for run in trail.runs)])
    marks = {spec.first_round, state.next_round, stop}
    marks |= {bound for run in trail.runs for bound in (run.first, run.stop)}
    marks |= {fault.round for fault in trail.faults if fault.kind is not FaultKind.FOREIGN}
    last = spec.epoch_of(max(stop - 1, 0))
    if trail.skipped and trail.more_faults:
        # The trail has no room for more faults, so the counts of later epochs are unknown.
        last = min(last, spec.epoch_of(trail.faults[-1].round + 1) - 1)
    special = sorted({spec.epoch_of(mark) for mark in marks} | {last + 1})
    found: list[EpochSamples] = []
    at = spec.epoch_of(spec.first_round)
    for epoch in special:
        for first, after in ((at, epoch), (epoch, epoch + 1)):
            if first < after and first <= last:
                found.append(_epoch(trail, state, first, min(after, last + 1)))
        at = max(at, epoch + 1)
    yield from _merged(found)


def _epoch(trail: AuditTrail, state: JobState, first: int, after: int) -> EpochSamples:
    """Return what was counted in each of the epochs [first, after), which are alike."""
    spec = state.spec
    begin, end = first * spec.rounds_per_epoch, (first + 1) * spec.rounds_per_epoch
    # Of a trail with many gaps nearly all runs are in other epochs.
    since = bisect_right(trail.runs, begin, key=lambda run: run.stop)
    until = bisect_left(trail.runs, end, key=lambda run: run.first)
    samples = sum(
        _samples_of(spec, max(run.first, begin), min(run.stop, end))
        for run in trail.runs[since:until]
    )
    samples += sum(_surplus(spec, f) for f in trail.faults if begin <= f.round < end)
    expected = _samples_of(spec, max(spec.first_round, begin), min(state.next_round, end))
    return EpochSamples(first + 1, after, samples, expected)


def _merged(found: Iterable[EpochSamples]) -> Iterator[EpochSamples]:
    before: EpochSamples | None = None
    for epochs in found:
        if before is not None:
            if (before.samples, before.expected) == (epochs.samples, epochs.expected):
                before = msgspec.structs.replace(before, last=epochs.last)
                continue
            yield before
        before = epochs
    if before is not None:
        yield before


def _surplus(spec: JobSpec, fault: AuditFault) -> int:
    """Return how many samples a fault has added to those of the rounds in the trail's runs."""
    match fault.kind:
        case FaultKind.WRONG_SAMPLES | FaultKind.OUT_OF_ORDER | FaultKind.SKIPPED_STEPS:
            return fault.samples - _samples_of(spec, fault.round, fault.round + 1)
        case FaultKind.DOUBLED | FaultKind.NOT_KEPT:
            return fault.samples
        case FaultKind.FOREIGN | FaultKind.PASSED_OVER:
            return 0


def _samples_of(spec: JobSpec, first: int, stop: int) -> int:
    """Return how many samples the rounds [first, stop) consume; 0 where there are none."""
    if stop <= first:
        return 0

    def before(round_number: int) -> int:
        epoch, in_epoch = divmod(round_number, spec.rounds_per_epoch)
        return epoch * spec.samples + min(in_epoch * spec.batch, spec.samples)

    return before(stop) - before(first)


def _spans(rounds: Iterable[Rounds]) -> tuple[RoundSpan, ...]:
    return tuple(RoundSpan(r.first + 1, r.stop) for r in rounds)
