"""Local SGD in job requests: incompatible options and round size."""

from math import isqrt
from typing import Final

import msgspec

from greedw_p2p.errors import DaemonError, Exit
from greedw_p2p.jobs.kinds import TEXT_CNN
from greedw_p2p.jobs.spec import OUTER_OPTIMIZER, JobSpec, LocalSgdSettings, Reduction
from greedw_p2p.optim.settings import OptimizerKind, ScheduleKind

LOCAL_STEPS_MAX: Final = 1_000_000

LOCAL_BATCH: Final = 32
"""Default batch size of a local step. A node takes many steps, and small batches make more progress
per sample."""

LOCAL_OPTIMIZER: Final = OptimizerKind.ADAMW
"""Default optimizer for local steps. Its step size does not depend on the batch size."""


def check_local_sgd_supported(kind: str, reduction: Reduction | None) -> None:
    """Check that a job kind and a reduction support local SGD.

    Raises:
        DaemonError: one of them does not (exit 2).
    """
    if kind == TEXT_CNN:
        raise DaemonError(
            f"{kind} sends only a few of its word vectors per round, but local steps would change "
            "most of them",
            hint="omit local-steps; to train a text model with local steps, write your own program",
            exit_code=Exit.WRONG_USAGE,
        )
    if reduction is Reduction.EXACT:
        raise DaemonError(
            "local steps cannot be combined with exact sums: their result depends on which "
            "machines take part",
            hint="omit either local-steps or reduction",
            exit_code=Exit.WRONG_USAGE,
        )


def with_local_steps(spec: JobSpec, steps: int, members: int, *, stealing: bool) -> JobSpec:
    """Convert a job with one step per round into a local SGD job.

    Args:
        spec: the job. Its batch size and optimizer become those of the local steps.
        steps: mean number of local steps per member and round; faster members take more.
        members: the number of participants.
        stealing: whether to enable work stealing. Its overhead is negligible with local SGD, and
            rounds are long.

    Raises:
        DaemonError: there are not enough samples for one round (exit 2).
    """
    size = steps * spec.batch * members
    if size > spec.samples:
        raise _round_too_large_error(steps, spec.batch, members, spec.samples)
    return msgspec.structs.replace(
        spec,
        batch=size,
        micro_batch_size=spec.batch,
        local=LocalSgdSettings(
            spec.optimizer, spec.momentum, min(spec.micro_batch_size, spec.batch), members
        ),
        optimizer=OUTER_OPTIMIZER,
        momentum=0.0,
        stealing=stealing,
        streams_buckets=False,
    )


def with_resized_rounds(spec: JobSpec, steps: int, members: int) -> JobSpec:
    """Return the spec of a resumed job with about ``steps`` local steps per round.

    Each sample is still used once per epoch. If the job stopped in the middle of an epoch, the
    completed part must be a whole number of rounds of the new size, so the nearest such size is
    used. A length that was given in steps is rounded up to whole rounds of the new size.

    Raises:
        DaemonError: the job has no local steps, or too few samples for one round (exit 2).
    """
    if spec.local is None:
        raise DaemonError(
            f"job {spec.resumed_from or spec.id} does not use local steps",
            hint="omit local-steps, or start a new job with greedw train --local-steps",
            exit_code=Exit.WRONG_USAGE,
        )
    if spec.script is not None:
        raise DaemonError(
            f"the rounds of job {spec.resumed_from or spec.id} follow its script's evaluations",
            hint="omit local-steps",
            exit_code=Exit.WRONG_USAGE,
        )
    target = steps * members
    if target * spec.micro_batch_size > spec.samples:
        raise _round_too_large_error(steps, spec.micro_batch_size, members, spec.samples)
    epoch, rounds = divmod(spec.first_round, spec.rounds_per_epoch)
    completed_steps = rounds * spec.batch // spec.micro_batch_size
    size = _nearest_divisor(completed_steps, target) if completed_steps else target
    resized = msgspec.structs.replace(spec, first_round=0, batch=size * spec.micro_batch_size)
    if spec.steps:
        resized = resized.with_steps(max(spec.steps, spec.steps_before(spec.first_round)))
    size_ratio, schedule = resized.batch / spec.batch, spec.schedule
    epochs, extra_rounds = divmod(schedule.step_rounds, spec.rounds_per_epoch)
    step_rounds = epochs * resized.rounds_per_epoch
    if schedule.kind is ScheduleKind.STEP:
        step_rounds += round(extra_rounds / size_ratio)
    return msgspec.structs.replace(
        resized,
        # The overlap and the fallback were chosen for the earlier round size.
        local=msgspec.structs.replace(
            spec.local, members=members, overlap_steps=0, fallback_noise=0
        ),
        first_round=epoch * resized.rounds_per_epoch + completed_steps // size,
        schedule=msgspec.structs.replace(
            schedule,
            warmup_rounds=min(round(schedule.warmup_rounds / size_ratio), resized.rounds - 1),
            step_rounds=max(step_rounds, 1),
        ),
    )


def _nearest_divisor(number: int, target: int) -> int:
    """Return the divisor of ``number`` that is nearest to ``target`` by ratio."""
    small = [divisor for divisor in range(1, isqrt(number) + 1) if number % divisor == 0]
    divisors = [*small, *(number // divisor for divisor in small)]
    return min(divisors, key=lambda divisor: max(divisor, target) / min(divisor, target))


def _round_too_large_error(steps: int, batch: int, members: int, samples: int) -> DaemonError:
    steps_max = samples // (batch * members)
    return DaemonError(
        f"a round of {steps:,} steps needs {steps * batch * members:,} samples ({batch:,} per "
        f"step on each of {members} members), but there are only {samples:,}",
        hint=f"use --local-steps {steps_max} or fewer" if steps_max else "use a smaller --batch",
        exit_code=Exit.WRONG_USAGE,
    )
