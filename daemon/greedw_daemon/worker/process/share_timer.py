"""Times a share outside the rounds, for a member that has none.

The passes are those of an abandoned attempt at the round after the replica's state. They write
nothing to the shared memory, from which the daemon may be sending.
"""

import random
import time

from msgspec.structs import replace

from greedw_daemon.system.cgroup_limits import cpu_quota
from greedw_daemon.system.measurements import cpu_ns, work_ns
from greedw_daemon.worker.messages import ShareTimed
from greedw_daemon.worker.process.job_loading import OpenedJob
from greedw_p2p.compute.programs.device_turn import DEVICE_TURN
from greedw_p2p.compute.programs.timing import timing
from greedw_p2p.kernels.arrays import aligned_floats
from greedw_p2p.reduction.parts import UnitRun


def time_share(opened: OpenedJob, rounds_done: int, duration_us: int) -> ShareTimed:
    """Time one work unit, and then as many as fit into ``duration_us`` if that is at least one.

    The first pass of an idle machine is slow, and a few samples may be untypical.
    """
    if not DEVICE_TURN.is_available:
        return ShareTimed()
    started_ns = time.perf_counter_ns()
    DEVICE_TURN.take()
    round_number = min(rounds_done, opened.spec.rounds - 1)
    timed = _time_units(opened, round_number, 1)
    if timed.units and timed.compute_us <= duration_us:
        larger = _time_units(opened, round_number, duration_us // timed.compute_us)
        timed = larger if larger.units else timed  # a further sample may exceed the memory
    elapsed_us = (time.perf_counter_ns() - started_ns) // 1_000
    return replace(timed, elapsed_us=elapsed_us)


@timing()
def _time_units(opened: OpenedJob, round_number: int, units: int) -> ShareTimed:
    replica = opened.replica
    size = opened.spec.unit_samples
    start, stop = opened.spec.batch_range(round_number)
    if start + 2 * size <= stop:
        start += size  # the share with a script's first sample may also check the outcome
    # A standby member times the same batch repeatedly, and one long sample must not decide.
    spare_units = max((stop - start) // size - units, 0)
    start += size * random.SystemRandom().randint(0, spare_units)
    samples = UnitRun(start, min(units * size, stop - start))
    scratch = None if replica.accumulates else aligned_floats(replica.layout.gradient.elements)
    replica.begin_share(samples.units, lambda: None, extends=False)
    opened.meter.begin(None)
    cpu_before_ns = cpu_ns()
    started_ns = opened.run_queue.begin()
    metrics = opened.guard.compute(round_number, samples, scratch, lambda _bucket: None)
    run_queue_us = opened.run_queue.wait_since_begin_ns() // 1_000
    compute_us = max((work_ns() - started_ns) // 1_000, 1)
    quota_us = int((cpu_ns() - cpu_before_ns) / cpu_quota()) // 1_000
    if opened.guard.loss is None:
        replica.begin_share(0, lambda: None, extends=False)
    if not metrics.is_usable:
        return ShareTimed()
    work = opened.meter.work
    return ShareTimed(samples.units, compute_us, run_queue_us, work=work, quota_us=quota_us)
