"""Stored round measurements: the duration at each node and the plan's prediction."""

import msgspec

from greedw_p2p.cluster.log.entry import Entry, EntryKind
from greedw_p2p.cluster.log.ledger import Ledger
from greedw_p2p.cluster.node.open_entry import Attempt, OpenEntry
from greedw_p2p.cluster.node.stats.measurements import JOBS_KEPT, ROUNDS_KEPT, Measurements
from greedw_p2p.config import Address, Config, Member
from greedw_p2p.description.progress import JobState
from greedw_p2p.ids import (
    NO_CONTENT,
    NO_ENTRY,
    NO_STATE,
    Ballot,
    EntryIndex,
    Incarnation,
    JobId,
    LineageId,
    NodeId,
)
from greedw_p2p.plan.planner import make_plan
from greedw_p2p.plan.prediction import FIXED_NS
from greedw_p2p.plan.view import RoundReport, Stripe, Tree, ViewDelta
from greedw_p2p.reduction.parts import Contribution, MetricSums
from greedw_p2p.testing.cluster import SimCluster
from tests.support.specs import make_spec

SECOND_US = 1_000_000
LINEAGE = LineageId("f" * 32)
MEMBERS = tuple(
    Member(NodeId(f"{n:032x}"), Incarnation(1), f"lab-{n}", Address("127.0.0.1", 7000 + n))
    for n in range(3)
)
NODES = tuple(member.node for member in MEMBERS)


def state_of(job: str, next_round: int) -> JobState:
    spec = make_spec(
        JobId(job), "allreduce", "", NO_CONTENT, 3, 3, 1000, 3, 1.0, 0.0, 0, payload_bytes=400
    )
    return msgspec.structs.replace(JobState.started(spec, NO_STATE), next_round=next_round)


class Log:
    """A log of rounds and evaluations, as committed by a participating node."""

    def __init__(self) -> None:
        self.kept = Measurements()
        self.ledger = Ledger.founded(LINEAGE, Config(MEMBERS))
        self.plan = make_plan(self.ledger.view, NODES, 3, 400)
        self.now_us = 0

    def commit(
        self,
        kind: EntryKind,
        job: JobState,
        reports: tuple[RoundReport, ...] = (),
        *,
        takes_part: bool = True,
        took_us: int = 5_000,
    ) -> None:
        entry = OpenEntry.after(self.ledger, MEMBERS[0].id)
        if takes_part:
            entry.started_us = self.now_us
            ballot = Ballot(0, NODES[0])
            entry.attempt = Attempt(ballot, kind, self.plan, tuple(m.id for m in MEMBERS))
        value = Entry(
            lineage=LINEAGE,
            index=EntryIndex(1),
            kind=kind,
            previous=NO_ENTRY,
            state=NO_STATE,
            result=NO_CONTENT,
            outcome=MetricSums(3, 0.0, 3),
            contributions=tuple(Contribution(m.id, n, 1) for n, m in enumerate(MEMBERS)),
            config=self.ledger.config,
            leader=NODES[0],
            job=job,
            delta=ViewDelta((), reports),
        )
        self.now_us += took_us
        self.kept.committed(entry, value, self.now_us)

    def rounds(self, job: str = "job-1", after: int = -1) -> list[int]:
        return [found.number for found in self.kept.rounds_of(JobId(job), after, name_of)]


def name_of(node: NodeId) -> str:
    return f"lab-{NODES.index(node)}"


def reports(round_us: int, correct: int = 1) -> tuple[RoundReport, ...]:
    return tuple(
        RoundReport(node, 0, 0, 0, 0, 0, 100 + n, round_us + n, correct)
        for n, node in enumerate(NODES)
    )


def test_following_evaluation_completes_the_measurements_of_a_round() -> None:
    log = Log()
    log.commit(EntryKind.ROUND, state_of("job-1", 1))
    assert log.kept.round_us == 5_000, "the time that this node reports with its next attempt"
    assert log.rounds() == [], "no node has reported the round's duration yet"
    log.commit(EntryKind.EVALUATION, state_of("job-1", 1), reports(5_000))
    (found,) = log.kept.rounds_of(JobId("job-1"), -1, name_of)
    assert (found.number, found.stripes, found.plan) == (0, len(log.plan.stripes), 0)
    assert found.stripes == 3, "with equal nodes, each is the root of a stripe"
    assert found.predicted_s == log.plan.predicted_ns / 1e9
    assert found.bound_s == log.plan.bound_ns / 1e9
    assert found.depth >= 1
    assert sorted(found.nodes) == ["lab-0", "lab-1", "lab-2"]
    last = found.nodes["lab-2"]
    assert (last.round_s, last.sent_bytes) == (0.005_002, 102)
    assert (last.units, last.correct) == (1, 1)


def test_round_prediction_includes_overhead_measured_in_previous_evaluation() -> None:
    log = Log()
    reported = tuple(
        msgspec.structs.replace(r, compute_us=3_000 + n) for n, r in enumerate(reports(1))
    )
    for number in (1, 2):
        log.commit(EntryKind.ROUND, state_of("job-1", number))
        log.commit(EntryKind.EVALUATION, state_of("job-1", number), reported, took_us=9_002)
    first, second = log.kept.rounds_of(JobId("job-1"), -1, name_of)
    assert first.predicted_s == log.plan.predicted_ns / 1e9
    assert second.predicted_s == (log.plan.predicted_ns + 6_000_000 - FIXED_NS) / 1e9


def test_later_round_does_not_overwrite_reported_times() -> None:
    log = Log()
    log.commit(EntryKind.ROUND, state_of("job-1", 1))
    log.commit(EntryKind.EVALUATION, state_of("job-1", 1), reports(5_000))
    log.commit(EntryKind.ROUND, state_of("job-1", 2), reports(9_000))
    (found,) = log.kept.rounds_of(JobId("job-1"), -1, name_of)
    assert found.nodes["lab-0"].round_s == 0.005


def test_wrong_result_is_attributed_to_the_node_that_reported_it() -> None:
    log = Log()
    log.commit(EntryKind.ROUND, state_of("job-1", 1))
    reported = (*reports(5_000)[:2], *reports(5_000, correct=0)[2:])
    log.commit(EntryKind.EVALUATION, state_of("job-1", 1), reported)
    (found,) = log.kept.rounds_of(JobId("job-1"), -1, name_of)
    assert {name: part.correct for name, part in found.nodes.items()} == {
        "lab-0": 1,
        "lab-1": 1,
        "lab-2": 0,
    }


def test_node_reports_no_time_for_round_without_its_participation() -> None:
    log = Log()
    log.commit(EntryKind.ROUND, state_of("job-1", 1))
    log.commit(EntryKind.ROUND, state_of("job-1", 2), takes_part=False)
    assert log.kept.round_us == 0
    reported = msgspec.structs.replace(reports(5_000)[1], round_us=0)
    log.commit(EntryKind.ROUND, state_of("job-1", 3), (reports(5_000)[0], reported))
    log.commit(EntryKind.EVALUATION, state_of("job-1", 3), (reports(5_000)[0], reported))
    assert log.rounds() == [0, 2], "this node has no plan for the round that it missed"
    assert list(log.kept.rounds_of(JobId("job-1"), 0, name_of)[0].nodes) == ["lab-0"]


def test_changes_of_the_trees_are_counted() -> None:
    log = Log()
    trees = [log.plan.stripes, (Stripe(1, Tree((1, 1, 1)), Tree((1, 1, 1))),)]
    for number, tree in enumerate((trees[0], trees[0], trees[1], trees[1], trees[0])):
        log.plan = msgspec.structs.replace(log.plan, stripes=tree)
        log.commit(EntryKind.ROUND, state_of("job-1", number + 1), reports(1))
    log.commit(EntryKind.EVALUATION, state_of("job-1", 5), reports(1))
    assert [found.plan for found in log.kept.rounds_of(JobId("job-1"), -1, name_of)] == [
        0,
        0,
        1,
        1,
        2,
    ]


def test_only_the_newest_rounds_of_the_newest_jobs_are_kept() -> None:
    log = Log()
    for job in range(JOBS_KEPT + 2):
        log.commit(EntryKind.ROUND, state_of(f"job-{job}", 1))
        log.commit(EntryKind.EVALUATION, state_of(f"job-{job}", 1), reports(1))
    assert [bool(log.rounds(f"job-{job}")) for job in range(JOBS_KEPT + 2)] == [
        False,
        False,
        *[True] * JOBS_KEPT,
    ]
    for number in range(ROUNDS_KEPT + 10):
        log.commit(EntryKind.ROUND, state_of("long", number + 1), reports(1))
    assert log.rounds("long") == list(range(10, ROUNDS_KEPT + 9))
    assert log.rounds("long", after=ROUNDS_KEPT + 6) == [ROUNDS_KEPT + 7, ROUNDS_KEPT + 8]


def test_every_node_knows_the_round_times_of_all_nodes() -> None:
    cluster = SimCluster.formed(3, seed=91)
    job = cluster.submit(0, samples=16 * 10, epochs=1, batch=16)
    started_us = cluster.agenda.now_us
    cluster.run_until(lambda: cluster.jobs(0)[-1].state == "finished", within_us=60 * SECOND_US)
    seconds = (cluster.agenda.now_us - started_us) / 1e6
    reported = [host.node.measurements(job, -1) for host in cluster.hosts if host.node is not None]
    assert [found.number for found in reported[0]] == list(range(9)), (
        "the last round's times are never reported"
    )
    for found in reported[0]:
        assert sorted(found.nodes) == sorted(host.name for host in cluster.hosts)
        assert all(0 < part.round_s < seconds / 5 for part in found.nodes.values())
    assert reported[1] == reported[2] == reported[0]
