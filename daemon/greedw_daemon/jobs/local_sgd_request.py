"""Local SGD in job requests: incompatible options, round size and choice of mode."""

from collections.abc import Mapping
from enum import StrEnum
from math import isqrt
from typing import Final

import msgspec

from greedw_p2p.errors import DaemonError, Exit
from greedw_p2p.ids import NodeId
from greedw_p2p.jobs.kinds import TEXT_CNN
from greedw_p2p.jobs.spec import OUTER_OPTIMIZER, JobSpec, LocalSgdSettings, Reduction
from greedw_p2p.optim.settings import OptimizerKind, ScheduleKind
from greedw_p2p.plan.mode import Mode, select

LOCAL_STEPS_MAX: Final = 1_000_000

LOCAL_BATCH: Final = 32
"""Default batch size of a local step. A node takes many steps, and small batches make more progress
per sample."""

LOCAL_OPTIMIZER: Final = OptimizerKind.ADAMW
"""Default optimizer for local steps. Its step size does not depend on the batch size."""

COMPUTE_TO_ALL_REDUCE_RATIO: Final = 5
"""Target ratio of compute time to all-reduce time per round with ``auto``."""

ROUNDS_MIN: Final = 30
"""Minimum number of rounds with ``auto``, if the job has that many steps. With fewer rounds, the
nodes would average their parameters too rarely."""

RECOMMENDED_SPEEDUP_MIN: Final = 2
"""Local SGD is recommended if its speedup over the best other mode exceeds this factor."""


def check_local_sgd_supported(kind: str, reduction: Reduction) -> None:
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


class LocalStepsChoice(msgspec.Struct, frozen=True):
    """Local steps per round, with the all-reduce and step durations that determined them."""

    steps: int
    sending_ms: float
    step_ms: float


def choose_local_steps(
    spec: JobSpec, members: int, *, all_reduce_ns: int, step_ns: int
) -> LocalStepsChoice:
    """Choose the number of local steps per round for ``--local-steps auto``.

    Args:
        spec: the job, with one local step per round.
        members: the number of participants.
        all_reduce_ns: the duration of one all-reduce of the parameter deltas.
        step_ns: the duration of one step.
    """
    target = -(-COMPUTE_TO_ALL_REDUCE_RATIO * all_reduce_ns // max(step_ns, 1))
    steps = spec.samples // (spec.micro_batch_size * members)
    steps_max = steps // -(-ROUNDS_MIN // spec.epochs)
    if spec.steps:
        samples = spec.samples_between(0, spec.rounds)
        steps_max = min(steps, samples // (spec.micro_batch_size * members * ROUNDS_MIN))
    return LocalStepsChoice(max(min(target, steps_max), 1), all_reduce_ns / 1e6, step_ns / 1e6)


class ModeName(StrEnum):
    """Name of an execution mode, as reported to the client."""

    LOCAL_SGD = "local"
    DATA_PARALLEL = "together"
    SOLO = "alone"


class ModeChoice(msgspec.Struct, frozen=True):
    """The execution mode chosen for a job, and the estimates behind the choice.

    Attributes:
        best: the chosen mode.
        steps: the local steps per round that local SGD would use.
        sending_ms: the duration of one all-reduce of the parameter deltas.
        step_ms: the duration of one step.
        takes_ms: each permitted mode's time for the samples of one step.
        fastest: the machine that would train in single-node mode.
    """

    best: ModeName
    steps: int
    sending_ms: float
    step_ms: float
    takes_ms: dict[ModeName, float]
    fastest: str

    @property
    def local_sgd_speedup(self) -> float:
        """Speedup of local SGD over the best other mode, or 0 if too small to recommend."""
        best_other_ms = min(
            ms for name, ms in self.takes_ms.items() if name is not ModeName.LOCAL_SGD
        )
        local_sgd_ms = self.takes_ms[ModeName.LOCAL_SGD]
        return (
            best_other_ms / local_sgd_ms
            if best_other_ms > RECOMMENDED_SPEEDUP_MIN * local_sgd_ms
            else 0.0
        )


def compare_modes(
    spec: JobSpec,
    speeds: Mapping[str, float],
    *,
    all_reduce_ns: int,
    step_ns: int,
    batch: int,
    allow_solo: bool,
) -> ModeChoice:
    """Compare local SGD with the other execution modes, by the time for the samples of one step.

    The other modes converge slightly faster per sample, so local SGD must beat the best of
    them by the switching margin in ``greedw_p2p.plan.mode``.

    Args:
        spec: the job; its ``micro_batch_size`` is the batch size of a local step.
        speeds: each participant's speed relative to this machine, by name.
        all_reduce_ns: the duration of one all-reduce.
        step_ns: the duration of one step on this machine.
        batch: the number of samples in a data-parallel round.
        allow_solo: whether the job permits single-node mode.
    """
    members, fastest = len(speeds), max(speeds, key=lambda name: (speeds[name], name))
    compute_ns = int(step_ns / sum(speeds.values()))
    steps_choice = choose_local_steps(
        spec, members, all_reduce_ns=all_reduce_ns, step_ns=compute_ns * members
    )
    local, solo = Mode(is_local_sgd=True), Mode(solo=NodeId(fastest))
    costs = {Mode(): compute_ns + all_reduce_ns * spec.micro_batch_size // batch}
    if allow_solo:
        costs[solo] = int(step_ns / speeds[fastest])
    best_other_mode = select(None, costs)
    costs[local] = compute_ns + all_reduce_ns // (members * steps_choice.steps)
    mode_names = {local: ModeName.LOCAL_SGD, Mode(): ModeName.DATA_PARALLEL, solo: ModeName.SOLO}
    takes_ms = {name: costs[mode] / 1e6 for mode, name in mode_names.items() if mode in costs}
    best = mode_names[select(best_other_mode, costs)]
    return ModeChoice(
        best, steps_choice.steps, steps_choice.sending_ms, steps_choice.step_ms, takes_ms, fastest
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
        local=msgspec.structs.replace(spec.local, members=members),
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
