import re
from collections import Counter
from typing import NamedTuple

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from greedw_p2p.cluster.log.audit import (
    FAULTS_MAX,
    NODES_MAX,
    OTHER_NODES,
    RUNS_MAX,
    AuditTrail,
    FaultKind,
    count_rounds,
    trail_after,
)
from greedw_p2p.cluster.log.audit_report import AuditReport, EpochSamples, RoundSpan, audit
from greedw_p2p.cluster.log.entry import Entry, EntryKind
from greedw_p2p.cluster.log.history import JobRecord, Rounds, unwitnessed_after
from greedw_p2p.config import Address, Config, Member
from greedw_p2p.description.progress import JobState
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import (
    NO_CONTENT,
    ContentDigest,
    EntryId,
    EntryIndex,
    Incarnation,
    JobId,
    LineageId,
    MemberId,
    NodeId,
    StateDigest,
)
from greedw_p2p.plan.view import ViewDelta
from greedw_p2p.record import pack
from greedw_p2p.reduction.parts import Contribution, MetricSums
from tests.support.specs import make_spec

SPEC = make_spec(
    id=JobId("job-1"),
    kind="mnist-2nn",
    data_dir="",
    data_digest=ContentDigest(b"data"),
    samples=10,
    held_out=2,
    epochs=4,
    batch=4,
    learning_rate=0.1,
    momentum=0.9,
    seed=1,
)
"""A job with three rounds per epoch, of 4, 4 and 2 samples."""

NODES = tuple(NodeId(f"{number:032x}") for number in range(1, 4))
RANGE = re.compile(r"samples (\d+) to (\d+) are (missing|doubled|not of this round)")


class CountedRound(NamedTuple):
    """A round as recorded by an entry. Each part is (node number, start, units)."""

    round: int
    parts: tuple[tuple[int, int, int], ...]
    samples: int

    @property
    def positions(self) -> list[int]:
        return [p for _, start, units in self.parts for p in range(start, start + units)]


def member(number: int) -> MemberId:
    return MemberId(NODES[number], Incarnation(1))


def units_of(round_number: int) -> int:
    start, stop = SPEC.batch_range(round_number)
    return stop - start


def valid_round(round_number: int) -> CountedRound:
    units = units_of(round_number)
    return CountedRound(round_number, ((0, 0, 1), (1, 1, units - 1)), units)


def contributions(parts: tuple[tuple[int, int, int], ...]) -> tuple[Contribution, ...]:
    return tuple(Contribution(member(number), start, units) for number, start, units in parts)


def trail_of(spec: JobSpec, sequence: list[CountedRound]) -> AuditTrail:
    trail = AuditTrail(spec.id)
    for index, step in enumerate(sequence):
        parts = contributions(step.parts)
        trail = count_rounds(trail, spec, step.round, EntryIndex(index), step.samples, parts)
    return trail


def report_of(spec: JobSpec, trail: AuditTrail | None, done: int) -> AuditReport:
    state = msgspec.structs.replace(JobState.started(spec, StateDigest(b"")), next_round=done)
    return audit(JobRecord(state, trail), lambda node: node[-1])


# -- sequences of rounds ---------------------------------------------------------------------------

rounds = st.integers(0, SPEC.rounds + 2)
parts = st.lists(
    st.tuples(st.integers(0, 2), st.integers(0, 6), st.integers(0, 5)), max_size=4
).map(tuple)
arbitrary_rounds = st.builds(CountedRound, rounds, parts, st.integers(0, 6))
valid_rounds = rounds.map(valid_round)


@st.composite
def corrupted_sequences(draw: st.DrawFn) -> list[CountedRound]:
    """Draw the job's rounds with some omitted, duplicated, moved or given other parts."""
    sequence = [valid_round(number) for number in range(SPEC.rounds)]
    for _ in range(draw(st.integers(0, 4))):
        at = draw(st.integers(0, len(sequence) - 1))
        match draw(st.sampled_from(["leave out", "double", "move", "change"])):
            case "leave out" if len(sequence) > 1:
                del sequence[at]
            case "double":
                sequence.insert(draw(st.integers(0, len(sequence))), sequence[at])
            case "move":
                sequence.insert(draw(st.integers(0, len(sequence) - 1)), sequence.pop(at))
            case _:
                sequence[at] = draw(arbitrary_rounds)._replace(round=sequence[at].round)
    return sequence


sequences = st.one_of(
    corrupted_sequences(), st.lists(st.one_of(valid_rounds, arbitrary_rounds), max_size=20)
)
first_rounds = st.integers(0, 5)


def expected_faults(
    spec: JobSpec, sequence: list[CountedRound]
) -> list[tuple[int, int, FaultKind]]:
    """Compute the expected faults directly from the list of counted rounds."""
    found: list[tuple[int, int, FaultKind]] = []
    seen: list[int] = []
    for index, step in enumerate(sequence):
        kind = None
        if not spec.first_round <= step.round < spec.rounds:
            kind = FaultKind.FOREIGN
        elif step.round in seen:
            kind = FaultKind.DOUBLED
        elif seen and step.round < max(seen):
            kind = FaultKind.OUT_OF_ORDER
        elif sorted(step.positions) != list(range(units_of(step.round))) or step.samples != len(
            step.positions
        ):
            kind = FaultKind.WRONG_SAMPLES
        if kind is not FaultKind.FOREIGN:
            seen.append(step.round)
        if kind is not None:
            found.append((index, step.round, kind))
    return found


@pytest.mark.slow
@settings(max_examples=150)
@given(sequence=sequences, first_round=first_rounds)
def test_trail_flags_each_round_not_counted_once_in_order_with_its_own_samples(
    sequence: list[CountedRound], first_round: int
) -> None:
    spec = msgspec.structs.replace(SPEC, first_round=first_round)
    trail = trail_of(spec, sequence)
    assert [(f.entry, f.round, f.kind) for f in trail.faults] == expected_faults(spec, sequence)


@pytest.mark.slow
@settings(max_examples=150)
@given(sequence=sequences, first_round=first_rounds, done=st.integers(0, SPEC.rounds))
def test_audit_is_complete_only_if_each_sample_was_counted_once(
    sequence: list[CountedRound], first_round: int, done: int
) -> None:
    spec = msgspec.structs.replace(SPEC, first_round=first_round)
    done = max(done, first_round)
    report = report_of(spec, trail_of(spec, sequence), done)
    own = [step for step in sequence if spec.first_round <= step.round < spec.rounds]
    times = Counter(step.round for step in own)
    expected_rounds = range(first_round, done)
    assert report.missing == tuple(_runs([r for r in expected_rounds if r not in times]))
    assert report.doubled == tuple(sorted(r + 1 for r in times if times[r] > 1))
    is_perfect = not expected_faults(spec, sequence) and all(r in times for r in expected_rounds)
    assert report.complete == is_perfect
    assert report.samples == sum(len(step.positions) for step in sequence)
    by_epoch: dict[int, int] = {}
    for step in own:
        epoch = spec.epoch_of(step.round) + 1
        by_epoch[epoch] = by_epoch.get(epoch, 0) + len(step.positions)
    reported = {e: epochs for epochs in report.epochs for e in range(epochs.first, epochs.last + 1)}
    assert sum(epochs.last - epochs.first + 1 for epochs in report.epochs) == len(reported)
    assert {e: reported[e].samples for e in reported if reported[e].samples} == {
        e: samples for e, samples in by_epoch.items() if samples
    }
    expected_samples = Counter(
        spec.epoch_of(r) + 1 for r in expected_rounds for _ in range(units_of(r))
    )
    assert {e: reported[e].expected for e in reported if reported[e].expected} == dict(
        expected_samples
    )


def _runs(numbers: list[int]) -> list[RoundSpan]:
    found: list[RoundSpan] = []
    for number in numbers:
        if found and found[-1].last == number:
            found[-1] = RoundSpan(found[-1].first, number + 1)
        else:
            found.append(RoundSpan(number + 1, number + 1))
    return found


@settings(max_examples=150)
@given(step=arbitrary_rounds)
def test_fault_names_exactly_the_samples_that_are_missing_doubled_or_foreign(
    step: CountedRound,
) -> None:
    step = step._replace(round=step.round % SPEC.rounds)
    trail = trail_of(SPEC, [step])
    named: dict[str, set[int]] = {"missing": set(), "doubled": set(), "not of this round": set()}
    for start, last, what in RANGE.findall(trail.faults[0].description if trail.faults else ""):
        named[what] |= set(range(int(start), int(last) + 1))
    units, times = units_of(step.round), Counter(step.positions)
    assert named["missing"] == {p for p in range(units) if p not in times}
    assert named["doubled"] == {p for p in times if times[p] > 1 and p < units}
    assert named["not of this round"] == {p for p in times if p >= units}


@given(sequence=sequences)
def test_order_of_the_parts_within_a_round_makes_no_difference(
    sequence: list[CountedRound],
) -> None:
    reordered = [step._replace(parts=tuple(reversed(step.parts))) for step in sequence]
    assert trail_of(SPEC, reordered) == trail_of(SPEC, sequence)


# -- entries ---------------------------------------------------------------------------------------

ME = Member(NODES[0], Incarnation(1), "a", Address("127.0.0.1", 1))


def entry_of(kind: EntryKind, job: JobState | None, step: CountedRound | None = None) -> Entry:
    return Entry(
        lineage=LineageId("0" * 32),
        index=EntryIndex(1 if job is None else job.next_round),
        kind=kind,
        previous=EntryId(b""),
        state=StateDigest(b""),
        result=NO_CONTENT,
        outcome=None if step is None else MetricSums(step.samples, 1.0, 0),
        contributions=() if step is None else contributions(step.parts),
        config=Config((ME,)),
        leader=ME.node,
        job=job,
        delta=ViewDelta(),
    )


def test_entries_of_a_whole_job_fold_into_a_complete_trail_of_one_run() -> None:
    job = JobState.started(SPEC, StateDigest(b"s"))
    trail = trail_after(None, None, entry_of(EntryKind.CONFIG, job))
    for number in range(SPEC.rounds):
        before, job = job, job.after_round(1.0)
        trail = trail_after(trail, before, entry_of(EntryKind.ROUND, job, valid_round(number)))
        if job.evaluation_due:
            before, job = job, job.after_evaluation(0.5)
            scored = CountedRound(number, ((0, 0, 2),), 2)
            trail = trail_after(trail, before, entry_of(EntryKind.EVALUATION, job, scored))
    assert trail is not None
    assert [(run.first, run.stop, run.samples) for run in trail.runs] == [(0, 12, 40)]
    report = audit(JobRecord(job, trail), lambda node: node[-1])
    assert report.complete
    assert report.epochs == (EpochSamples(1, 4, 10, 10),)
    assert [(node.name, node.samples) for node in report.nodes] == [("1", 12), ("2", 28)]


def test_partial_last_epoch_of_a_job_with_steps_is_complete() -> None:
    spec = SPEC.with_steps(7)
    job = JobState.started(spec, StateDigest(b"s")).after_round(1.0, spec.rounds)
    trail = trail_of(spec, [valid_round(number) for number in range(7)])
    report = audit(JobRecord(job, trail), lambda node: node[-1])
    assert (report.complete, report.samples, report.expected) == (True, 24, 24)
    assert report.epochs == (EpochSamples(1, 2, 10, 10), EpochSamples(3, 3, 4, 4))


def test_trail_restarts_with_each_job_and_is_kept_by_other_entries() -> None:
    job = JobState.started(SPEC, StateDigest(b"s"))
    trail = trail_of(SPEC, [valid_round(0)])
    assert trail_after(trail, job, entry_of(EntryKind.CONFIG, job)) == trail
    other = JobState.started(msgspec.structs.replace(SPEC, id=JobId("job-2")), StateDigest(b"s"))
    assert trail_after(trail, job, entry_of(EntryKind.CONFIG, other)) == AuditTrail(JobId("job-2"))
    assert trail_after(None, None, entry_of(EntryKind.CONFIG, None)) is None


def test_job_without_a_received_trail_has_an_unknown_audit() -> None:
    job = JobState.started(SPEC, StateDigest(b"s"))
    after = job.after_round(1.0)
    assert trail_after(None, job, entry_of(EntryKind.ROUND, after, valid_round(0))) is None
    report = audit(JobRecord(after, None), lambda node: node)
    assert (report.known, report.complete) == (False, False)


def test_round_that_the_log_skips_is_missing_and_one_that_it_repeats_is_doubled() -> None:
    job = JobState.started(SPEC, StateDigest(b"s"))
    trail: AuditTrail | None = AuditTrail(SPEC.id)
    for next_round, number in ((1, 0), (3, 1), (3, 3), (4, 3)):
        after = msgspec.structs.replace(job, next_round=next_round)
        trail = trail_after(trail, job, entry_of(EntryKind.ROUND, after, valid_round(number)))
        job = after
    report = audit(JobRecord(job, trail), lambda node: node)
    assert report.missing == (RoundSpan(3, 3),)
    assert report.doubled == (4,)
    assert not report.complete


# -- bounds ----------------------------------------------------------------------------------------


def test_trail_stays_bounded_and_incomplete_with_more_gaps_than_it_holds() -> None:
    spec = msgspec.structs.replace(SPEC, samples=2, batch=2, epochs=10_000)
    trail = AuditTrail(spec.id)
    for number in range(0, 2 * RUNS_MAX + 2 * FAULTS_MAX + 20, 2):
        part = (Contribution(member(0), 0, 2),)
        trail = count_rounds(trail, spec, number, EntryIndex(number), 2, part)
    assert len(trail.runs) == RUNS_MAX
    assert [fault.kind for fault in trail.faults] == [FaultKind.NOT_RECORDED] * FAULTS_MAX
    assert trail.more_faults == 10
    assert not report_of(spec, trail, 2 * RUNS_MAX).complete


def test_smallest_contributors_are_merged_when_there_are_too_many_nodes() -> None:
    spec = msgspec.structs.replace(SPEC, samples=NODES_MAX + 20, batch=NODES_MAX + 20)
    parts = tuple(
        Contribution(MemberId(NodeId(f"{number + 1:032x}"), Incarnation(1)), number, 1)
        for number in range(NODES_MAX + 20)
    )
    trail = count_rounds(AuditTrail(spec.id), spec, 0, EntryIndex(1), NODES_MAX + 20, parts)
    assert len(trail.nodes) == NODES_MAX
    assert {node.node: node.samples for node in trail.nodes}[OTHER_NODES] == 21
    assert report_of(spec, trail, 1).complete


def test_audit_of_a_million_epochs_is_quick_and_short() -> None:
    spec = msgspec.structs.replace(SPEC, epochs=1_000_000)
    trail = AuditTrail(spec.id)
    trail = count_rounds(trail, spec, 0, EntryIndex(1), 4, contributions(valid_round(0).parts))
    run = msgspec.structs.replace(trail.runs[0], stop=spec.rounds, samples=10_000_000)
    whole = msgspec.structs.replace(trail, runs=(run,))
    assert report_of(spec, whole, spec.rounds).epochs == (EpochSamples(1, 1_000_000, 10, 10),)
    assert len(pack(whole)) < 200


# -- unwitnessed rounds ----------------------------------------------------------------------------


@given(st.lists(st.tuples(st.booleans(), st.integers(1, 9)), max_size=200))
def test_unwitnessed_ranges_cover_all_rounds_that_a_node_skipped(
    moves: list[tuple[bool, int]],
) -> None:
    spec = msgspec.structs.replace(SPEC, epochs=1_000)
    job = JobState.started(spec, StateDigest(b"s"))
    unwitnessed: tuple[Rounds, ...] = ()
    jumped: set[int] = set()
    for is_jump, steps in moves:
        after = msgspec.structs.replace(job, next_round=job.next_round + steps)
        if is_jump:
            unwitnessed = unwitnessed_after(unwitnessed, job, after)
            jumped |= set(range(job.next_round, after.next_round))
        job = after
    named = {r for rounds in unwitnessed for r in range(rounds.first, rounds.stop)}
    assert named >= jumped
    assert len(unwitnessed) <= 64
    if len(unwitnessed) > 1:
        assert named == jumped
