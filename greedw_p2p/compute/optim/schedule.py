"""Learning rate schedules. Every node computes the rate locally, with bit-identical results.

Source of the cosine schedule: I. Loshchilov, F. Hutter, ICLR 2017, without restarts.
"""

from greedw_p2p.compute.optim.arithmetic import half_cosine, power
from greedw_p2p.description.optimizer_settings import ScheduleKind, ScheduleSettings
from greedw_p2p.description.spec import JobSpec


def peak_rate(spec: JobSpec) -> float:
    """Return the learning rate, or the neutral factor on the rates of a program's own optimizer."""
    return spec.rule.learning_rate if spec.has_rule else 1.0


def learning_rate_of(spec: JobSpec, round_number: int) -> float:
    """Return the learning rate that a round's gradient is applied with."""
    return peak_rate(spec) * rate_factor(spec.schedule, round_number, spec.rounds)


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
