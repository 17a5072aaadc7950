"""Per-round timings as reported by each node. Diagnostic only; no plan depends on them.

A node's round time runs from the round's first ``Start`` on that node to its commit. The node
reports it with the next attempt, so a round's data is complete one entry later. The latest
``ROUNDS_KEPT`` rounds of the latest ``JOBS_KEPT`` jobs are retained.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

import msgspec

from greedw_p2p.cluster.log.entry import Entry, EntryKind
from greedw_p2p.cluster.node.open_entry import OpenEntry
from greedw_p2p.description.kinds import is_benchmark
from greedw_p2p.ids import EntryIndex, JobId, NodeId
from greedw_p2p.plan.costs.rooted_trees import depth_in_hops
from greedw_p2p.plan.plan import Plan
from greedw_p2p.plan.prediction import FIXED_NS
from greedw_p2p.plan.view import RoundReport, Stripe
from greedw_p2p.reduction.parts import Contribution

ROUNDS_KEPT: Final = 256
JOBS_KEPT: Final = 4


class NodeMeasurement(msgspec.Struct, frozen=True):
    """One node's timings and traffic in a round.

    ``busy_s`` is the time spent computing its share and applying the previous round's result.
    ``sent_bytes`` counts its bulk connections. If an evaluation directly followed the round, the
    node evaluated ``units`` held-out samples and got ``correct`` of them right; otherwise both are
    0.
    """

    round_s: float
    sent_bytes: int
    units: int
    correct: int
    busy_s: float = 0.0


class RoundMeasurement(msgspec.Struct, frozen=True):
    """One round's predicted time and each node's measurements, by node name.

    ``predicted_s`` is the plan's time based on link costs. For a benchmark job it also includes the
    non-compute time of the preceding evaluation entry, which has no all-reduce and so measures the
    consensus overhead. ``bound_s`` is the lower bound for any plan under the agreed costs.
    ``depth`` is the hop count from the deepest node to its root. ``plan`` counts the tree changes
    within the job, from 0. ``ballot`` is above 0 if an attempt was repeated or was not started by
    the leader.
    """

    number: int
    entry: int
    ballot: int
    predicted_s: float
    bound_s: float
    depth: int
    stripes: int
    plan: int
    nodes: dict[str, NodeMeasurement]


@dataclass(slots=True)
class _Round:
    number: int
    entry: EntryIndex
    ballot: int
    predicted_ns: int
    bound_ns: int
    stripes: tuple[Stripe, ...]
    plan: int
    attempt_reports: tuple[RoundReport, ...]
    """The reports on the attempt that committed the round."""

    round_reports: tuple[RoundReport, ...] = ()
    """The reports that came with the next entry, which cover the whole round."""

    evaluation: tuple[Contribution, ...] = ()
    """Each node's contribution to the next entry, if that entry was an evaluation."""


class Measurements:
    """A bounded history of rounds and round reports."""

    def __init__(self) -> None:
        self.reports: dict[NodeId, RoundReport] = {}
        """Each node's latest round report in the latest job."""

        self.sent_bytes: dict[NodeId, int] = {}
        """Bytes sent over bulk connections since the latest job started, by node."""

        self.round_us = 0
        """Duration of the latest round on this node, or 0 if this node did not participate."""

        self._committed_us: int | None = None
        self._gap_us = 0
        """Time between the commit of a round and the start of the next one, as last measured."""

        self._consensus_us = 0
        """Non-compute time of the latest evaluation in a benchmark job."""

        self._rounds: dict[JobId, deque[_Round]] = {}

    def reset_for_job(self) -> None:
        """Reset the per-job counters."""
        self.reports.clear()
        self.sent_bytes.clear()
        self.round_us = self._gap_us = self._consensus_us = 0

    def committed(self, entry: OpenEntry, value: Entry, now_us: int) -> None:
        """Record the reports in the committed ``value``; ``entry`` is its pre-commit state."""
        job, previous_us = value.job, self._committed_us
        self._committed_us = now_us if value.kind is EntryKind.ROUND else None
        if job is None or value.kind is EntryKind.CONFIG:
            return
        for report in value.delta.reports:
            sent = self.sent_bytes.get(report.node, 0)
            self.sent_bytes[report.node] = sent + report.sent_bytes
            if value.kind.trains:
                self.reports[report.node] = report
        rounds = self._rounds.setdefault(job.spec.id, deque(maxlen=ROUNDS_KEPT))
        if len(self._rounds) > JOBS_KEPT:
            del self._rounds[next(iter(self._rounds))]
        if rounds and not rounds[-1].round_reports:
            rounds[-1].round_reports = tuple(
                report for report in value.delta.reports if report.round_us
            )
            is_evaluated = value.kind is EntryKind.EVALUATION
            rounds[-1].evaluation = value.contributions if is_evaluated else ()
        elapsed_us = 0 if entry.started_us is None else now_us - entry.started_us
        if value.kind is EntryKind.ROUND:
            self.round_us = elapsed_us
            if job.spec.allows_solo and previous_us is not None and entry.started_us is not None:
                # A round starts after the optimizer's step, which a solo round includes too. A
                # single long gap, such as a wait for disk space, does not count.
                gap_us = max(entry.started_us - previous_us, 0)
                self.round_us += min(gap_us, self._gap_us)
                self._gap_us = gap_us
            self._record_round(rounds, entry, value)
        elif value.kind is EntryKind.SEGMENT:
            self.round_us = 0  # a solo segment does not indicate the data-parallel round time
        elif is_benchmark(job.spec.kind):
            computed_us = max((report.compute_us for report in value.delta.reports), default=0)
            self._consensus_us = max(elapsed_us - computed_us, 0)

    def rounds_of(
        self, job: JobId, after: int, name_of: Callable[[NodeId], str]
    ) -> tuple[RoundMeasurement, ...]:
        """Return a job's complete rounds with numbers above ``after``."""
        return tuple(
            _measurement(record, name_of)
            for record in self._rounds.get(job, ())
            if record.number > after and record.round_reports
        )

    def _record_round(self, rounds: deque[_Round], entry: OpenEntry, value: Entry) -> None:
        """Start a round's record; the next entry's reports complete it."""
        attempt = entry.attempt
        if value.job is None or attempt is None:
            return
        plan = 0
        if rounds:
            plan = rounds[-1].plan + (rounds[-1].stripes != attempt.plan.stripes)
        overhead_ns = max(1_000 * self._consensus_us - FIXED_NS, 0)
        rounds.append(_round(attempt.plan, value, attempt.ballot.number, plan, overhead_ns))


def _round(plan: Plan, value: Entry, ballot: int, plan_number: int, overhead_ns: int) -> _Round:
    assert value.job is not None
    return _Round(
        number=value.job.next_round - 1,
        entry=value.index,
        ballot=ballot,
        predicted_ns=plan.predicted_ns + overhead_ns,
        bound_ns=plan.bound_ns,
        stripes=plan.stripes,
        plan=plan_number,
        attempt_reports=value.delta.reports,
    )


def _nodes(record: _Round) -> dict[NodeId, NodeMeasurement]:
    """Return each node's measurements for a round."""
    busy_us = {report.node: report.busy_us for report in record.attempt_reports}
    units: dict[NodeId, int] = {}
    for part in record.evaluation:
        units[part.member.node] = units.get(part.member.node, 0) + part.units
    return {
        report.node: NodeMeasurement(
            round_s=report.round_us / 1e6,
            sent_bytes=report.sent_bytes,
            units=units.get(report.node, 0),
            correct=report.correct if record.evaluation else 0,
            busy_s=busy_us.get(report.node, 0) / 1e6,
        )
        for report in record.round_reports
    }


def _measurement(record: _Round, name_of: Callable[[NodeId], str]) -> RoundMeasurement:
    trees = [tree for stripe in record.stripes for tree in (stripe.up, stripe.down)]
    nodes = _nodes(record)
    return RoundMeasurement(
        number=record.number,
        entry=record.entry,
        ballot=record.ballot,
        predicted_s=record.predicted_ns / 1e9,
        bound_s=record.bound_ns / 1e9,
        depth=max(depth_in_hops(tree.parents) for tree in trees),
        stripes=len(record.stripes),
        plan=record.plan,
        nodes={name_of(node): nodes[node] for node in sorted(nodes)},
    )
