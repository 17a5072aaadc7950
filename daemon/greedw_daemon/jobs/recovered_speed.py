"""Finds out whether a pending job's step has become clearly faster since it was timed.

A slower step needs no timing, because the job's first rounds show it.
"""

from typing import Final

from greedw_daemon.worker.hosting.host import Worker
from greedw_p2p.log.hand_over import scaled_time
from greedw_p2p.plan.mode_records import StepTime

SPEEDUP_MIN: Final = 1.5

STEP_DIVISORS: Final = (8, 1)
"""A small part of a step is cheap, but may be untypical. A whole step confirms its speedup."""


async def recovered_time(worker: Worker, known: StepTime, samples: int) -> StepTime | None:
    """Return the faster time of a step of this size, or None; raises WorkerError."""
    if not known.step_us:
        return None
    pass_us = max(known.fixed_us - known.apply_us - known.copy_us, 0)
    speedup = 1.0
    for divisor in STEP_DIVISORS:
        timed = await worker.time_share(known.step_us // divisor)
        expected_us = pass_us + (known.step_us - known.fixed_us) * timed.units // samples
        speedup = expected_us / max(timed.compute_us - timed.run_queue_us, 1)
        if not timed.units or speedup < SPEEDUP_MIN:
            return None
    return scaled_time(known, max(int((known.solo_us or known.step_us) / speedup), 1))
