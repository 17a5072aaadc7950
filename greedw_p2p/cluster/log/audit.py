"""A job's audit trail: the committed rounds, their samples, and the contributing nodes.

The trail is derived from committed entries only, so it is identical on every replica. It stays
small because consecutive rounds are stored as one range, called a run. The invariant is that each
round is counted once and in order, and that its contributions cover exactly its samples. A
violation is recorded as a fault that names the entry and the round.
"""

from collections.abc import Iterable
from enum import StrEnum
from typing import Annotated, Final

import msgspec

from greedw_p2p.cluster.log.entry import Entry, EntryKind
from greedw_p2p.description.progress import JobState
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import Counter, EntryIndex, EntryIndexField, JobIdField, NodeId, NodeIdField
from greedw_p2p.limits import MEMBERS_MAX
from greedw_p2p.record import Record
from greedw_p2p.reduction.faults import Fault
from greedw_p2p.reduction.parts import Contribution, MetricSums

RUNS_MAX: Final = 1024
"""Maximum number of runs of consecutive rounds, which bounds the trail's size."""

FAULTS_MAX: Final = 64
"""Maximum number of faults that a trail stores; further faults are only counted."""

NODES_MAX: Final = 4 * MEMBERS_MAX
"""Maximum number of per-node sample counts; above ``MEMBERS_MAX`` because members change."""

DESCRIPTION_CHARS_MAX: Final = 300
"""Maximum length of a fault's description, in characters."""

OTHER_NODES: Final = NodeId("0" * 32)
"""Placeholder id that aggregates the nodes with the fewest samples when more than ``NODES_MAX``
nodes have contributed."""


class AuditRun(Record, frozen=True):
    """The consecutive counted rounds [first, stop) and the samples that they consumed."""

    first: Counter
    stop: Counter
    samples: Counter


class NodeSamples(Record, frozen=True):
    """The number of committed samples that one node computed."""

    node: NodeIdField
    samples: Counter


class FaultKind(StrEnum):
    """The kind of audit violation in a round."""

    DOUBLED = "doubled"
    """The round had already been counted."""

    OUT_OF_ORDER = "out-of-order"
    """The round was counted after a later one."""

    FOREIGN = "foreign"
    """The round is outside the job's range."""

    WRONG_SAMPLES = "wrong-samples"
    """The contributions do not cover each sample of the round exactly once."""

    SKIPPED_ROUND = "passed-over"
    """A release up to 0.8.0 has skipped the round, after an exception or non-finite gradients."""

    SKIPPED_STEPS = "skipped-steps"
    """Such a release has skipped some of the round's local steps, so their samples are missing."""

    NOT_RECORDED = "not-kept"
    """The trail already holds ``RUNS_MAX`` runs, so the round is not recorded and may appear
    missing."""


class AuditFault(Record, frozen=True):
    """An audit violation in log entry ``entry``, which counted ``samples`` samples.

    ``description`` is a human-readable description. Like all user-facing output, it numbers rounds
    from 1.
    """

    entry: EntryIndexField
    round: Counter
    kind: FaultKind
    samples: Counter
    description: Annotated[str, msgspec.Meta(max_length=DESCRIPTION_CHARS_MAX)]


class AuditTrail(Record, frozen=True):
    """The audit record of one job.

    ``faults`` holds the first ``FAULTS_MAX`` faults, and ``more_faults`` counts the rest.
    ``skipped`` is the number of samples in ``runs`` and ``nodes`` that belong to skipped local
    steps.
    """

    job: JobIdField
    runs: Annotated[tuple[AuditRun, ...], msgspec.Meta(max_length=RUNS_MAX)] = ()
    nodes: Annotated[tuple[NodeSamples, ...], msgspec.Meta(max_length=NODES_MAX)] = ()
    faults: Annotated[tuple[AuditFault, ...], msgspec.Meta(max_length=FAULTS_MAX)] = ()
    more_faults: Counter = 0
    skipped: Counter = 0


def trail_after(
    trail: AuditTrail | None, before: JobState | None, entry: Entry
) -> AuditTrail | None:
    """Return the trail after a committed entry.

    Args:
        trail: the trail before the entry; None if no job has run, or if this node does not have the
            job's trail.
        before: the most recent job before the entry.
        entry: the committed entry.

    Returns:
        The trail of the entry's job: empty if the job starts with this entry, None if it is
            unknown.
    """
    job = entry.job
    if job is None:
        return None
    if before is None or before.spec.id != job.spec.id:
        return AuditTrail(job.spec.id)
    if trail is not None and job.next_round > before.next_round and entry.kind is EntryKind.CONFIG:
        number, kind = before.next_round, FaultKind.SKIPPED_ROUND
        description = job.reason.partition("\n")[0][:DESCRIPTION_CHARS_MAX]
        return _with_fault(trail, AuditFault(entry.index, number, kind, 0, description))
    if trail is None or not entry.kind.trains:
        return trail
    samples = 0 if entry.outcome is None else entry.outcome.samples
    first, contributions = before.next_round, entry.contributions
    rounds = job.next_round - first if entry.kind is EntryKind.SEGMENT else 1
    trail = count_rounds(trail, before.spec, first, entry.index, samples, contributions, rounds)
    if entry.outcome is None or not entry.outcome.skipped:
        return trail
    return _with_skipped_steps(trail, entry.index, first, entry.outcome)


def _with_skipped_steps(
    trail: AuditTrail, index: EntryIndex, round_number: int, outcome: MetricSums
) -> AuditTrail:
    """Return the trail with the samples of a round's skipped local steps recorded as missing."""
    cause = Fault.of_round(outcome.fault.partition("\n")[0], diagnosis=outcome.diagnosis)
    description = f"{outcome.skipped} of {outcome.samples} samples are missing: {cause}"[
        :DESCRIPTION_CHARS_MAX
    ]
    trained = outcome.samples - outcome.skipped
    trail = msgspec.structs.replace(trail, skipped=trail.skipped + outcome.skipped)
    return _with_fault(
        trail, AuditFault(index, round_number, FaultKind.SKIPPED_STEPS, trained, description)
    )


def count_rounds(
    trail: AuditTrail,
    spec: JobSpec,
    round_number: int,
    index: EntryIndex,
    samples: int,
    contributions: Iterable[Contribution],
    rounds: int = 1,
) -> AuditTrail:
    """Return the trail after counting one round or one solo segment.

    Args:
        trail: the previous trail.
        spec: the job.
        round_number: the round whose result was applied, or the first round of the segment.
        index: the entry that committed the round.
        samples: the number of samples that the entry claims to have consumed.
        contributions: the sample ranges and the members that computed them.
        rounds: the number of rounds in the segment.
    """
    parts = [part for part in contributions if part.units]
    parts.sort(key=lambda part: (part.start, part.units, part.member))
    total = sum(part.units for part in parts)
    problems: list[str] = []
    runs = trail.runs
    kind: FaultKind | None = None
    stop = round_number + rounds
    if not spec.first_round <= round_number < stop <= spec.rounds:
        kind = FaultKind.FOREIGN
        problems.append(f"the job has rounds {spec.first_round + 1} to {spec.rounds}")
    else:
        runs, kind, reason = _add_run(trail.runs, AuditRun(round_number, stop, total))
        problems += [reason] if reason else []
        coverage_errors = _coverage_errors(parts, samples, spec.samples_between(round_number, stop))
        problems += coverage_errors
        if coverage_errors and kind is None:
            kind = FaultKind.WRONG_SAMPLES
    trail = msgspec.structs.replace(trail, runs=runs, nodes=_with_nodes(trail.nodes, parts))
    if kind is None:
        return trail
    description = "; ".join(problems)[:DESCRIPTION_CHARS_MAX]
    return _with_fault(trail, AuditFault(index, round_number, kind, total, description))


def _add_run(
    runs: tuple[AuditRun, ...], new: AuditRun
) -> tuple[tuple[AuditRun, ...], FaultKind | None, str]:
    """Return the runs with ``new`` added, and any ordering fault with its description."""
    if any(run.first < new.stop and new.first < run.stop for run in runs):
        return runs, FaultKind.DOUBLED, "it was counted before"
    new_runs = _with_run(runs, new)
    if len(new_runs) > RUNS_MAX:
        return runs, FaultKind.NOT_RECORDED, f"there are {RUNS_MAX} gaps before it"
    if runs and new.first < runs[-1].stop:
        return new_runs, FaultKind.OUT_OF_ORDER, f"round {runs[-1].stop} was counted before it"
    return new_runs, None, ""


def _with_run(runs: tuple[AuditRun, ...], new: AuditRun) -> tuple[AuditRun, ...]:
    """Insert ``new``, which overlaps no existing run, and merge it with adjacent runs."""
    position = sum(1 for run in runs if run.first < new.first)
    first, stop, total = new.first, new.stop, new.samples
    begin, end = position, position
    if begin > 0 and runs[begin - 1].stop == first:
        begin -= 1
        first, total = runs[begin].first, total + runs[begin].samples
    if end < len(runs) and runs[end].first == stop:
        stop, total = runs[end].stop, total + runs[end].samples
        end += 1
    return (*runs[:begin], AuditRun(first, stop, total), *runs[end:])


def _coverage_errors(contributions: list[Contribution], samples: int, units: int) -> list[str]:
    """Describe where the sorted contributions fail to cover ``units`` samples exactly once."""
    problems: list[str] = []
    at = 0
    for part in contributions:
        stop = part.start + part.units
        problems += _describe_range(at, min(part.start, units), "are missing")
        problems += _describe_range(part.start, min(stop, at), "are doubled")
        problems += _describe_range(max(part.start, units), stop, "are not of this round")
        at = max(at, min(stop, units))
    problems += _describe_range(at, units, "are missing")
    if not problems and samples != units:
        problems.append(f"the sum is said to be of {samples} samples, not {units}")
    return problems


def _describe_range(start: int, stop: int, description: str) -> list[str]:
    return [f"samples {start} to {stop - 1} {description}"] if start < stop else []


def _with_nodes(
    nodes: tuple[NodeSamples, ...], contributions: list[Contribution]
) -> tuple[NodeSamples, ...]:
    """Return the per-node sample counts with one round's contributions added."""
    samples = {known.node: known.samples for known in nodes}
    for part in contributions:
        if part.units:
            node = part.member.node
            samples[node] = samples.get(node, 0) + part.units
    while len(samples) > NODES_MAX:
        _, least = min((samples[node], node) for node in samples if node != OTHER_NODES)
        samples[OTHER_NODES] = samples.get(OTHER_NODES, 0) + samples.pop(least)
    return tuple(NodeSamples(node, samples[node]) for node in sorted(samples))


def _with_fault(trail: AuditTrail, fault: AuditFault) -> AuditTrail:
    if len(trail.faults) >= FAULTS_MAX:
        return msgspec.structs.replace(trail, more_faults=trail.more_faults + 1)
    return msgspec.structs.replace(trail, faults=(*trail.faults, fault))


assert RUNS_MAX > 1
assert NODES_MAX > MEMBERS_MAX
