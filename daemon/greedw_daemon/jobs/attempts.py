"""Conversions between a job's attempts and the data plane's specs and reports."""

from functools import lru_cache
from typing import Final

from msgspec.structs import replace

from greedw_daemon.data_plane.attempt_spec import AttemptSpec, StripeSpec
from greedw_daemon.jobs.context import JobContext
from greedw_daemon.worker.calibration import FixedCost
from greedw_p2p.cluster.executor.events import AddOwnMetrics, SegmentEnded
from greedw_p2p.cluster.executor.shares import ShareMetrics
from greedw_p2p.cluster.log.entry import EntryKind
from greedw_p2p.cluster.node.effects import BeginAttempt
from greedw_p2p.cluster.node.events import AttemptFinished
from greedw_p2p.description.round_traffic import has_sparse_chunks
from greedw_p2p.ids import MemberId, NodeId
from greedw_p2p.plan.view import RoundReport, Stripe
from greedw_p2p.reduction.layout import BucketLayout
from greedw_p2p.reduction.parts import Contribution, UnitRun

NO_BUCKETS: Final = BucketLayout(())
"""Empty gradient layout for evaluations, which reduce only their metrics."""


def contributions_of(me: MemberId, finished: AddOwnMetrics) -> tuple[Contribution, ...]:
    """Return the sample ranges that this node computed, or one empty range if it had none."""
    first = finished.attempt.start
    contributions = tuple(Contribution(me, run.start - first, run.units) for run in finished.runs)
    return contributions or (Contribution(me, 0, 0),)


def build_round_report(
    context: JobContext, finished: AddOwnMetrics, cost: FixedCost
) -> RoundReport:
    """Return this node's round report and update ``cost`` with the new timings.

    The report covers the share just computed and the transfers of the previous attempt. ``cost``
    estimates the overhead of a computation that does not depend on the size of the share.
    """
    plane, share = context.data_plane, finished.metrics
    metrics, attempt = share.metric_sums, finished.attempt
    units = sum(run.units for run in finished.runs)
    run_queue_us = fixed_us = apply_us = 0
    if attempt.kind.trains and not units:
        apply_us = cost.record_empty_share(share.apply_us)
    elif attempt.kind.trains:
        run_queue_us = min(share.run_queue_us, max(share.compute_us - 1, 0))
        cpu_time_us = share.compute_us - run_queue_us
        if share.is_representative:
            cost.record_share(units, share.work.typical_time(cpu_time_us))
        fixed_us = cost.fixed_us_of(cpu_time_us, units, share.computations)
        sample_us = share.work.typical_time(cpu_time_us - fixed_us) / units
        cost.record_apply(share.apply_us, sample_us)
        apply_us = cost.estimate_apply_us(sample_us)
    return RoundReport(
        node=context.me.node,
        units=units,
        compute_us=share.compute_us,
        fixed_us=fixed_us,
        apply_us=apply_us,
        run_queue_us=run_queue_us,
        wait_us=plane.last_wait_us(),
        transfer_us=plane.last_transfer_us(),
        sent_bytes=plane.sent_bytes,
        round_us=attempt.round_us,
        correct=metrics.correct,
        is_finite=metrics.is_usable,
        allowed_percent=context.throttle.percent,
        fault=metrics.fault,
        diagnosis=metrics.diagnosis,
        work=share.work,
    )


def segment_finished_event(
    context: JobContext, ended: SegmentEnded, cost: FixedCost
) -> AttemptFinished:
    """Return the event that completes a solo segment.

    The event's report describes the segment's mean round, from which the other members estimate
    this node's throughput.
    """
    attempt, segment_report = ended.attempt, ended.report
    rounds, metrics = max(segment_report.rounds, 1), segment_report.metric_sums
    units = metrics.samples // rounds or attempt.stop - attempt.start
    mean = ShareMetrics(
        replace(metrics, samples=units),
        segment_report.compute_us // rounds,
        apply_us=0,
        run_queue_us=segment_report.run_queue_us // rounds,
        computations=1,
        is_representative=segment_report.rounds > 0,
        work=segment_report.work,
    )
    finished = AddOwnMetrics(attempt, (UnitRun(attempt.start, units),), mean)
    # The data plane's measurements are from an earlier round, and every segment would count them
    # again.
    no_transfers = {"wait_us": 0, "transfer_us": 0, "sent_bytes": 0}
    # The compute time already includes the time to apply updates.
    report = replace(
        build_round_report(context, finished, cost),
        **no_transfers,
        apply_us=0,
        solo_rounds=segment_report.rounds,
    )
    return AttemptFinished(
        index=attempt.index,
        ballot=attempt.ballot,
        digest=segment_report.result,
        outcome=metrics,
        contributions=(Contribution(context.me, 0, metrics.samples),),
        reports=(report,),
        links=attempt.links,
        rounds=segment_report.rounds,
        evaluations=segment_report.evaluations,
        losses=segment_report.losses,
        last_loss=segment_report.last_loss,
        weights=segment_report.weights,
    )


def build_attempt_spec(attempt: BeginAttempt, me: MemberId, gradient: BucketLayout) -> AttemptSpec:
    """Return the data plane's spec of an attempt, with this node's place in each tree."""
    plan = attempt.plan
    layout = gradient if attempt.kind is EntryKind.ROUND else NO_BUCKETS
    return AttemptSpec(
        lineage=attempt.lineage,
        index=attempt.index,
        ballot=attempt.ballot,
        view_digest=plan.view_digest,
        plan_digest=plan.digest(),
        me=me,
        layout=layout,
        stripes=stripe_specs(plan.nodes, plan.stripes, me.node, layout),
        chunk_bytes=plan.chunk_bytes,
        window_chunks=plan.window_chunks,
        send_buffer_bytes=plan.send_buffer_of(me.node),
        divisor=attempt.stop - attempt.start,
        total_units=attempt.stop - attempt.start,
        participants=attempt.participants,
        is_sparse=has_sparse_chunks(attempt.spec),
    )


@lru_cache(64)  # ranks sum buckets of many sizes
def stripe_specs(
    nodes: tuple[NodeId, ...], stripes: tuple[Stripe, ...], me: NodeId, layout: BucketLayout
) -> tuple[StripeSpec, ...]:
    """Return the specs of stripe 0 and of every stripe that carries a part of ``layout``."""
    parts = layout.split_into_stripes([stripe.weight for stripe in stripes])
    return tuple(
        StripeSpec(
            number=number,
            part=part,
            up_parent=stripe.up.parent_of(nodes, me),
            up_children=stripe.up.children_of(nodes, me),
            down_parent=stripe.down.parent_of(nodes, me),
            down_children=stripe.down.children_of(nodes, me),
        )
        for number, (stripe, part) in enumerate(zip(stripes, parts, strict=True))
        if part.runs or number == 0
    )
