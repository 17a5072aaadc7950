"""Turns a worker's timings outside the rounds into the speed of a running or pending job."""

from typing import Final

from greedw_daemon.worker.calibration import FixedCost
from greedw_daemon.worker.hosting.host import Worker
from greedw_p2p.cluster.executor.reports import ShareTimed
from greedw_p2p.cluster.log.hand_over import scaled_time
from greedw_p2p.ids import NodeId
from greedw_p2p.plan.mode_records import StepTime
from greedw_p2p.plan.view import RoundReport

SPEEDUP_MIN: Final = 1.5

STEP_DIVISORS: Final = (8, 1)
"""A small part of a step is cheap, but may be untypical. A whole step confirms its speedup."""


def timing_report(node: NodeId, timed: ShareTimed, cost: FixedCost) -> RoundReport:
    """Return the report of a timing outside the rounds. A failed timing has no samples."""
    if not timed.units:
        return RoundReport(node, 0, 0, 0, 0, 0, 0)
    run_queue_us = min(timed.run_queue_us, timed.compute_us - 1)
    cpu_time_us = timed.compute_us - run_queue_us
    fixed_us = cost.fixed_us_of(cpu_time_us, timed.units)
    sample_us = timed.work.typical_time(cpu_time_us - fixed_us) / timed.units
    return RoundReport(
        node=node,
        units=timed.units,
        compute_us=timed.compute_us,
        fixed_us=fixed_us,
        wait_us=0,
        transfer_us=0,
        sent_bytes=0,
        apply_us=cost.estimate_apply_us(sample_us),
        run_queue_us=run_queue_us,
        work=timed.work,
    )


async def recovered_time(worker: Worker, known: StepTime, samples: int) -> StepTime | None:
    """Return a pending job's step time if it has become clearly faster; raises WorkerError.

    A slower step needs no timing, because the job's first rounds show it.
    """
    if not known.step_us:
        return None
    pass_us = max(known.fixed_us - known.apply_us - known.copy_us, 0)
    speedup = 1.0
    for divisor in STEP_DIVISORS:
        timed = await worker.time_share(known.step_us // divisor)
        expected_us = pass_us + (known.step_us - known.fixed_us) * timed.units // samples
        # The kernel reports throttling as run-queue wait, but a quota lasts, unlike other load.
        sustained_us = max(timed.compute_us - timed.run_queue_us, timed.quota_us)
        speedup = expected_us / max(timed.work.typical_time(sustained_us), 1)
        if not timed.units or speedup < SPEEDUP_MIN:
            return None
    return scaled_time(known, max(int((known.solo_us or known.step_us) / speedup), 1))
