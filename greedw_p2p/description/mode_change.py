"""Gives a job with one step per round another execution mode."""

from fractions import Fraction
from typing import Final

from msgspec.structs import replace

from greedw_p2p.description.mode import (
    MICRO_BATCH_MAX,
    LocalSgd,
    OpenChoice,
    Reduction,
    RoundIntervals,
)
from greedw_p2p.description.optimizer_settings import DEFAULT_SCHEDULE_STEPS, ScheduleKind
from greedw_p2p.description.spec import JobSpec

WARMUP_DIVISOR: Final = 10
"""``--fastest`` lengthens a warm-up to at most a tenth of the job."""


def with_chosen_mode(
    spec: JobSpec, reduction: Reduction, local: LocalSgd, *, is_local: bool
) -> JobSpec:
    """Return the spec with its final mode.

    ``local`` is the best form of local SGD. Even if another mode is faster, it defines the rounds
    in which the user of ``--local-steps auto`` has given the intervals.
    """
    choice = spec.mode.choice or OpenChoice()
    spec = spec.with_mode(reduction=reduction, choice=None)
    if is_local:
        return _with_local_sgd(spec, local, choice)
    if spec.mode.is_fastest:
        return spec
    steps, schedule = local.round_steps, spec.schedule
    intervals = RoundIntervals(
        min(steps * schedule.warmup_rounds, spec.rounds - 1),
        schedule.step_rounds,
        min(steps * spec.evaluate_rounds, spec.rounds),
    )
    return spec.with_mode(intervals=intervals)


def _with_local_sgd(plain: JobSpec, local: LocalSgd, choice: OpenChoice) -> JobSpec:
    pass_size = MICRO_BATCH_MAX if choice.has_whole_local_steps else plain.mode.micro_batch_size
    spec = replace(plain, first_round=0).with_mode(
        local=replace(local, scales_own_optimizer=plain.mode.is_fastest and plain.has_optimizer),
        micro_batch_size=min(pass_size, plain.batch),
    )
    warmup, evaluation = min(plain.schedule.warmup_rounds, spec.rounds - 1), plain.evaluate_rounds
    if spec.mode.is_fastest:
        warmup = _warmup_rounds(spec, local, plain.schedule.warmup_rounds)
        evaluation = evaluation and max(round(Fraction(evaluation, local.round_steps)), 1)
    spec = spec.with_mode(intervals=RoundIntervals(warmup, _step_rounds(plain, spec), evaluation))
    return replace(spec, first_round=spec.rounds_for(plain.first_round))


def _warmup_rounds(spec: JobSpec, local: LocalSgd, steps: int) -> int:
    """Convert a warm-up from the steps of one machine.

    Each member has its own optimizer state, so each takes the warm-up's number of steps. With
    whole batches, that multiplies the samples of the warm-up, which a long one does not need.
    """
    round_parts = 1 if local.splits_batches else local.members
    per_member = min(-(-steps * round_parts // local.round_steps), spec.rounds // WARMUP_DIVISOR)
    return min(max(per_member, spec.rounds_for(steps)), spec.rounds - 1)


def _step_rounds(plain: JobSpec, spec: JobSpec) -> int:
    """Convert the period of a step schedule: whole epochs, or the default fraction of the job."""
    steps = plain.schedule.step_rounds
    if plain.schedule.kind is ScheduleKind.STEP and steps % plain.rounds_per_epoch:
        return -(-spec.rounds // DEFAULT_SCHEDULE_STEPS)
    return spec.rounds_for(steps)
