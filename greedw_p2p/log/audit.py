"""The audit trail of a job: which rounds were counted, with how many samples, by whom.

It is folded from the committed entries alone, so every replica has the same one, and it stays
small: rounds that follow each other are one run. What must hold: each round is counted once, in
order, and its contributions cover exactly the samples that are its own. Whatever does not hold is
kept as a fault, which names the entry and the round.
"""

from collections.abc import Iterable
from enum import StrEnum
from typing import Annotated, Final

import msgspec

from greedw_p2p.ids import Counter, EntryIndex, EntryIndexField, JobIdField, NodeId, NodeIdField
from greedw_p2p.jobs.spec import JobSpec, JobState
from greedw_p2p.limits import MEMBERS_MAX
from greedw_p2p.log.entry import Entry, EntryKind
from greedw_p2p.record import Record
from greedw_p2p.reduction.faults import NOT_FINITE, Fault
from greedw_p2p.reduction.parts import Contribution, Tally

RUNS_MAX: Final = 1024
FAULTS_MAX: Final = 64
NODES_MAX: Final = 4 * MEMBERS_MAX
WHAT_CHARS_MAX: Final = 300

OTHERS: Final = NodeId("0" * 32)
"""Stands for the nodes with the fewest samples, where more took part than are kept apart."""


class AuditRun(Record, frozen=True):
    """The rounds [first, stop), each counted, and the samples that they consumed."""

    first: Counter
    stop: Counter
    samples: Counter


class NodeSamples(Record, frozen=True):
    """How many samples a node has computed that were counted."""

    node: NodeIdField
    samples: Counter


class FaultKind(StrEnum):
    """What is wrong with a round that was counted."""

    DOUBLED = "doubled"
    """It had been counted before."""

    OUT_OF_ORDER = "out-of-order"
    """It was counted after a later one."""

    FOREIGN = "foreign"
    """The job has no such round."""

    WRONG_SAMPLES = "wrong-samples"
    """What was summed is not each sample of the round once."""

    PASSED_OVER = "passed-over"
    """It was skipped: its gradients were not finite, or the program raised an exception."""

    SKIPPED_STEPS = "skipped-steps"
    """Some of its local steps were not taken, so their samples are missing."""

    NOT_KEPT = "not-kept"
    """There are more gaps than the trail can hold: the round may look as if it were missing."""


class AuditFault(Record, frozen=True):
    """Something in entry ``entry`` that must not be; ``samples`` is how many were counted there.

    ``what`` is for people: it numbers rounds from 1, as they see them everywhere.
    """

    entry: EntryIndexField
    round: Counter
    kind: FaultKind
    samples: Counter
    what: Annotated[str, msgspec.Meta(max_length=WHAT_CHARS_MAX)]


class AuditTrail(Record, frozen=True):
    """What was counted of one job. ``faults`` are the first ones, ``more_faults`` counts others.

    ``skipped`` of the samples in ``runs`` and ``nodes`` belong to local steps that were not taken.
    """

    job: JobIdField
    runs: Annotated[tuple[AuditRun, ...], msgspec.Meta(max_length=RUNS_MAX)] = ()
    nodes: Annotated[tuple[NodeSamples, ...], msgspec.Meta(max_length=NODES_MAX)] = ()
    faults: Annotated[tuple[AuditFault, ...], msgspec.Meta(max_length=FAULTS_MAX)] = ()
    more_faults: Counter = 0
    skipped: Counter = 0


def folded(trail: AuditTrail | None, before: JobState | None, entry: Entry) -> AuditTrail | None:
    """Return the trail after a committed entry.

    Args:
        trail: the one before it; None where no job has run, or where this node does not know what
            was counted of the job.
        before: the newest job before the entry.
        entry: the entry.

    Returns:
        The trail of the entry's job: an empty one where the job begins, None where it is unknown.
    """
    job = entry.job
    if job is None:
        return None
    if before is None or before.spec.id != job.spec.id:
        return AuditTrail(job.spec.id)
    if trail is not None and job.next_round > before.next_round and entry.kind is EntryKind.CONFIG:
        number, kind = before.next_round, FaultKind.PASSED_OVER
        what = job.reason.partition("\n")[0][:WHAT_CHARS_MAX]
        return _with_fault(trail, AuditFault(entry.index, number, kind, 0, what))
    if trail is None or not entry.kind.trains:
        return trail
    samples = 0 if entry.outcome is None else entry.outcome.samples
    first, parts = before.next_round, entry.contributions
    rounds = job.next_round - first if entry.kind is EntryKind.STRETCH else 1
    trail = counted(trail, before.spec, first, entry.index, samples, parts, rounds)
    if entry.outcome is None or not entry.outcome.skipped:
        return trail
    return _with_skipped_steps(trail, entry.index, first, entry.outcome)


def _with_skipped_steps(
    trail: AuditTrail, index: EntryIndex, round_number: int, outcome: Tally
) -> AuditTrail:
    """Return the trail with the samples of a round's skipped local steps recorded as missing."""
    cause = Fault.parse(outcome.fault.partition("\n")[0] or NOT_FINITE)
    what = f"{outcome.skipped} of {outcome.samples} samples are missing: {cause}"[:WHAT_CHARS_MAX]
    trained = outcome.samples - outcome.skipped
    trail = msgspec.structs.replace(trail, skipped=trail.skipped + outcome.skipped)
    return _with_fault(
        trail, AuditFault(index, round_number, FaultKind.SKIPPED_STEPS, trained, what)
    )


def counted(
    trail: AuditTrail,
    spec: JobSpec,
    round_number: int,
    index: EntryIndex,
    samples: int,
    contributions: Iterable[Contribution],
    rounds: int = 1,
) -> AuditTrail:
    """Return the trail after one more round was counted, or a stretch of them.

    Args:
        trail: the trail before it.
        spec: the job.
        round_number: the round whose result was applied, or the first one of the stretch.
        index: the entry that decided it.
        samples: how many samples the entry says that it consumed.
        contributions: who computed which of its samples.
        rounds: how many there are in the stretch.
    """
    parts = [part for part in contributions if part.units]
    parts.sort(key=lambda part: (part.start, part.units, part.member))
    total = sum(part.units for part in parts)
    wrong: list[str] = []
    runs = trail.runs
    kind: FaultKind | None = None
    stop = round_number + rounds
    if not spec.first_round <= round_number < stop <= spec.rounds:
        kind = FaultKind.FOREIGN
        wrong.append(f"the job has rounds {spec.first_round + 1} to {spec.rounds}")
    else:
        runs, kind, reason = _placed(trail.runs, AuditRun(round_number, stop, total))
        wrong += [reason] if reason else []
        deviation = _deviation(parts, samples, spec.samples_between(round_number, stop))
        wrong += deviation
        if deviation and kind is None:
            kind = FaultKind.WRONG_SAMPLES
    trail = msgspec.structs.replace(trail, runs=runs, nodes=_with_nodes(trail.nodes, parts))
    if kind is None:
        return trail
    what = "; ".join(wrong)[:WHAT_CHARS_MAX]
    return _with_fault(trail, AuditFault(index, round_number, kind, total, what))


def _placed(
    runs: tuple[AuditRun, ...], new: AuditRun
) -> tuple[tuple[AuditRun, ...], FaultKind | None, str]:
    """Return the runs with one more, and what is wrong with its place."""
    if any(run.first < new.stop and new.first < run.stop for run in runs):
        return runs, FaultKind.DOUBLED, "it was counted before"
    grown = _with_run(runs, new)
    if len(grown) > RUNS_MAX:
        return runs, FaultKind.NOT_KEPT, f"there are {RUNS_MAX} gaps before it"
    if runs and new.first < runs[-1].stop:
        return grown, FaultKind.OUT_OF_ORDER, f"round {runs[-1].stop} was counted before it"
    return grown, None, ""


def _with_run(runs: tuple[AuditRun, ...], new: AuditRun) -> tuple[AuditRun, ...]:
    """Return the runs with one more, of whose rounds none of them holds any."""
    place = sum(1 for run in runs if run.first < new.first)
    first, stop, total = new.first, new.stop, new.samples
    begin, end = place, place
    if begin > 0 and runs[begin - 1].stop == first:
        begin -= 1
        first, total = runs[begin].first, total + runs[begin].samples
    if end < len(runs) and runs[end].first == stop:
        stop, total = runs[end].stop, total + runs[end].samples
        end += 1
    return (*runs[:begin], AuditRun(first, stop, total), *runs[end:])


def _deviation(parts: list[Contribution], samples: int, units: int) -> list[str]:
    """Say in what the parts, sorted, are not each of so many samples once."""
    wrong: list[str] = []
    at = 0
    for part in parts:
        stop = part.start + part.units
        wrong += _named(at, min(part.start, units), "are missing")
        wrong += _named(part.start, min(stop, at), "are doubled")
        wrong += _named(max(part.start, units), stop, "are not of this round")
        at = max(at, min(stop, units))
    wrong += _named(at, units, "are missing")
    if not wrong and samples != units:
        wrong.append(f"the sum is said to be of {samples} samples, not {units}")
    return wrong


def _named(start: int, stop: int, what: str) -> list[str]:
    return [f"samples {start} to {stop - 1} {what}"] if start < stop else []


def _with_nodes(
    nodes: tuple[NodeSamples, ...], parts: list[Contribution]
) -> tuple[NodeSamples, ...]:
    """Return the samples of each node with those of one more round."""
    samples = {known.node: known.samples for known in nodes}
    for part in parts:
        if part.units:
            node = part.member.node
            samples[node] = samples.get(node, 0) + part.units
    while len(samples) > NODES_MAX:
        _, least = min((samples[node], node) for node in samples if node != OTHERS)
        samples[OTHERS] = samples.get(OTHERS, 0) + samples.pop(least)
    return tuple(NodeSamples(node, samples[node]) for node in sorted(samples))


def _with_fault(trail: AuditTrail, fault: AuditFault) -> AuditTrail:
    if len(trail.faults) >= FAULTS_MAX:
        return msgspec.structs.replace(trail, more_faults=trail.more_faults + 1)
    return msgspec.structs.replace(trail, faults=(*trail.faults, fault))


assert RUNS_MAX > 1
assert NODES_MAX > MEMBERS_MAX
