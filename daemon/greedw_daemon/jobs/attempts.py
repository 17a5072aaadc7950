"""Conversions between a job's attempts and the data plane's specs and reports."""

from functools import lru_cache
from typing import Final

from msgspec.structs import replace

from greedw_daemon.data_plane.order import AttemptOrder, StripeOrder
from greedw_daemon.jobs.surroundings import JobSurroundings
from greedw_daemon.worker.calibration import FixedCost
from greedw_p2p.ids import MemberId, NodeId
from greedw_p2p.log.entry import EntryKind
from greedw_p2p.node.effects import BeginAttempt
from greedw_p2p.node.events import AttemptFinished
from greedw_p2p.plan.plan import Plan
from greedw_p2p.reduction.faults import NOT_FINITE
from greedw_p2p.reduction.layout import BucketLayout
from greedw_p2p.reduction.parts import Contribution, UnitRun
from greedw_p2p.view import RoundReport, Stripe
from greedw_p2p.work.events import AddOwnSums, StretchEnded
from greedw_p2p.work.shares import Figures

NO_BUCKETS: Final = BucketLayout(())
"""Empty gradient layout for evaluations, which reduce only their metrics."""


def parts_of(me: MemberId, finished: AddOwnSums) -> tuple[Contribution, ...]:
    """Return this node's contributions to the sum, or one empty run if it had no samples."""
    first = finished.order.start
    parts = tuple(Contribution(me, run.start - first, run.units) for run in finished.runs)
    return parts or (Contribution(me, 0, 0),)


def report_of(around: JobSurroundings, finished: AddOwnSums, cost: FixedCost) -> RoundReport:
    """Return this node's round report and update ``cost`` with the new timings.

    The report covers the share just computed and the transfers of the previous attempt. ``cost``
    estimates the overhead of a computation that does not depend on the size of the share.
    """
    plane, figures = around.data_plane, finished.figures
    tally, order = figures.tally, finished.order
    units = sum(run.units for run in finished.runs)
    waited_us = fixed_us = apply_us = 0
    if order.kind.trains:
        waited_us = min(figures.waited_us, max(figures.compute_us - 1, 0))
        ran_us = figures.compute_us - waited_us
        if figures.is_plain:
            cost.learn(units, ran_us)
        fixed_us = cost.us_of(ran_us, units, figures.computations)
        sample_us = (ran_us - fixed_us) / max(units, 1)
        cost.learn_applying(figures.apply_us, sample_us)
        apply_us = cost.applying_us(sample_us)
    return RoundReport(
        node=around.me.node,
        units=units,
        compute_us=figures.compute_us,
        fixed_us=fixed_us,
        apply_us=apply_us,
        waited_us=waited_us,
        wait_us=plane.last_wait_us(),
        transfer_us=plane.last_transfer_us(),
        sent_bytes=plane.sent_bytes,
        round_us=order.round_us,
        correct=tally.correct,
        is_finite=tally.is_usable,
        allowed_percent=around.politeness.percent,
        fault=tally.fault or (NOT_FINITE if tally.skipped and order.kind.trains else ""),
    )


def stretch_finished(
    around: JobSurroundings, ended: StretchEnded, cost: FixedCost
) -> AttemptFinished:
    """Return the event that completes a solo segment.

    The event's report describes the segment's mean round, from which the other members estimate
    this node's throughput.
    """
    order, told = ended.order, ended.report
    rounds, tally = max(told.rounds, 1), told.tally
    units = tally.samples // rounds or order.stop - order.start
    mean = Figures(
        replace(tally, samples=units),
        told.compute_us // rounds,
        apply_us=0,
        waited_us=told.waited_us // rounds,
        computations=1,
        is_plain=told.rounds > 0,
    )
    finished = AddOwnSums(order, (UnitRun(order.start, units),), mean)
    # The data plane's measurements are from an earlier round, and every segment would count them
    # again.
    unsent = {"wait_us": 0, "transfer_us": 0, "sent_bytes": 0}
    # The compute time already includes the time to apply updates.
    report = replace(
        report_of(around, finished, cost), **unsent, apply_us=0, lone_rounds=told.rounds
    )
    return AttemptFinished(
        index=order.index,
        ballot=order.ballot,
        digest=told.result,
        outcome=tally,
        contributions=(Contribution(around.me, 0, tally.samples),),
        reports=(report,),
        links=order.links,
        rounds=told.rounds,
        evaluations=told.evaluations,
        losses=told.losses,
        last_loss=told.last_loss,
        weights=told.weights,
    )


def attempt_order(order: BeginAttempt, me: MemberId, gradient: BucketLayout) -> AttemptOrder:
    """Return the data plane's spec of an attempt, with this node's place in each tree."""
    plan = order.plan
    layout = gradient if order.kind is EntryKind.ROUND else NO_BUCKETS
    return AttemptOrder(
        lineage=order.lineage,
        index=order.index,
        ballot=order.ballot,
        view_digest=plan.view_digest,
        plan_digest=plan.digest(),
        me=me,
        layout=layout,
        stripes=stripe_orders(plan, me.node, layout),
        chunk_bytes=plan.chunk_bytes,
        window_chunks=plan.window_chunks,
        send_buffer_bytes=plan.send_buffer_of(me.node),
        divisor=order.stop - order.start,
        total_units=order.stop - order.start,
        participants=order.participants,
    )


def stripe_orders(plan: Plan, me: NodeId, layout: BucketLayout) -> tuple[StripeOrder, ...]:
    """Return the specs of stripe 0 and of every stripe that carries a part of ``layout``."""
    return _stripe_orders(plan.nodes, plan.stripes, me, layout)


@lru_cache(4)  # for rounds and evaluations; the trees rarely change
def _stripe_orders(
    nodes: tuple[NodeId, ...], stripes: tuple[Stripe, ...], me: NodeId, layout: BucketLayout
) -> tuple[StripeOrder, ...]:
    parts = layout.divided([stripe.weight for stripe in stripes])
    return tuple(
        StripeOrder(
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
