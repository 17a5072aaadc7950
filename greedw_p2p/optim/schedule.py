"""Learning rate schedules. Every node computes the rate locally, with bit-identical results.

Source of the cosine schedule: I. Loshchilov, F. Hutter, ICLR 2017, without restarts.
"""

from greedw_p2p.optim.arithmetic import half_cosine, power
from greedw_p2p.optim.settings import ScheduleKind, ScheduleSettings


def rate_factor(schedule: ScheduleSettings, round_number: int, rounds: int) -> float:
    """Return the learning rate multiplier for a round, in (0, 1].

    Args:
        schedule: the job's schedule.
        round_number: zero-based round of the whole job; a resumed job includes its earlier rounds.
        rounds: total number of rounds in the job.
    """
    assert 0 <= round_number < rounds
    warmup = schedule.warmup_rounds
    if round_number < warmup:
        return (round_number + 1) / warmup
    match schedule.kind:
        case ScheduleKind.CONSTANT:
            return 1.0
        case ScheduleKind.STEP:
            return power(schedule.step_factor, round_number // schedule.step_rounds)
        case ScheduleKind.COSINE:
            return half_cosine((round_number - warmup) / (rounds - warmup))
