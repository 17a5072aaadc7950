"""The time of a round in single-node mode on each member: measured, or else predicted.

A member's speed in data-parallel rounds includes copying and compressing its gradient, and the CPU
time that its daemon takes. PyTorch jobs are therefore also timed in single-node mode when they are
loaded. A member's solo segments replace both (``Speed.solo_ns``).
"""

from collections.abc import Iterable, Sequence

import msgspec

from greedw_p2p.ids import NodeId
from greedw_p2p.plan.shares.allocation import (
    PAUSED,
    count_micro_batches,
    per_micro_batch,
    timings_of,
)
from greedw_p2p.plan.shares.speeds import SUSTAINED_PERCENT_MAX
from greedw_p2p.plan.view import Speed, Workload


def solo_times(
    members: Sequence[NodeId], speeds: Iterable[Speed], workload: Workload, percent: int = 0
) -> dict[NodeId, int]:
    """Return the solo round time of each member that has a known speed and is not paused.

    ``percent`` is ``View.sustained_percent``, the error of the job's first prediction of that time.
    """
    if not workload.solo_units:
        return {}
    known = {speed.node: speed for speed in speeds}
    micro_batches = count_micro_batches(workload.solo_units, workload.micro_batch_size)
    timings = timings_of(members, per_micro_batch(tuple(known.values()), workload.micro_batch_size))
    return {
        node: _solo_ns(fixed + micro_batches * unit, known[node], percent)
        for node, (fixed, unit) in zip(members, timings, strict=True)
        if node in known and (fixed, unit) != PAUSED
    }


def _solo_ns(extrapolated_ns: int, speed: Speed, percent: int) -> int:
    """Return a member's solo round time, given the time that its speed implies.

    Once the speed of a former trainer stems from shares again, it says less than its last segment.
    """
    timed_ns = speed.solo_ns * 100 // max(speed.allowed_percent, 1)
    estimate_ns = min(extrapolated_ns, timed_ns or extrapolated_ns)
    if not speed.has_trained_solo:
        return estimate_ns * max(percent, 100) // 100
    return estimate_ns if speed.is_from_segment else timed_ns or estimate_ns


def first_segment_percent(before: Iterable[Speed], speeds: Iterable[Speed], units: int) -> int:
    """Return the round time of a job's first segment in percent of its prediction, or 0.

    Run-queue wait is excluded because it does not carry over to the other members.
    """
    predicted_ns = {speed.node: speed.idle_solo_ns(units) for speed in before}
    for speed in speeds:
        if speed.has_trained_solo and predicted_ns.get(speed.node):
            percent = (
                100 * (speed.cpu_fixed_ns + units * speed.cpu_unit_ns) // predicted_ns[speed.node]
            )
            return min(max(percent, 100), SUSTAINED_PERCENT_MAX)
    return 0


def with_own_waits(speeds: Iterable[Speed]) -> tuple[Speed, ...]:
    """Return each member's speed with its own run-queue wait, for single-node mode.

    The equalized speeds that determine shares would make an idle member look as loaded as the solo
    trainer.
    """
    own: list[Speed] = []
    for speed in speeds:
        unit_ns, fixed_ns = (
            ns * (1_000_000 + speed.run_queue_us_per_s) // 1_000_000
            for ns in (speed.cpu_unit_ns, speed.cpu_fixed_ns)
        )
        own.append(msgspec.structs.replace(speed, unit_ns=unit_ns, fixed_ns=fixed_ns))
    return tuple(own)
