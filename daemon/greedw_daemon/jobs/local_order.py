"""Local SGD in job requests: incompatible options, round size and choice of mode."""

from collections.abc import Mapping
from enum import StrEnum
from math import isqrt
from typing import Final

import msgspec

from greedw_p2p.errors import DaemonError, Exit
from greedw_p2p.ids import NodeId
from greedw_p2p.jobs.kinds import TEXT_CNN
from greedw_p2p.jobs.spec import OUTER, JobSpec, LocalSettings, Reduction
from greedw_p2p.optim.settings import OptimizerKind
from greedw_p2p.plan.mode import Mode, select

LOCAL_STEPS_MAX: Final = 1_000_000

LOCAL_BATCH: Final = 32
"""Default batch size of a local step. A node takes many steps, and small batches make more progress
per sample."""

LOCAL_OPTIMIZER: Final = OptimizerKind.ADAMW
"""Default optimizer for local steps. Its step size does not depend on the batch size."""

SENDING_TIMES: Final = 5
"""Target ratio of compute time to all-reduce time per round with ``auto``."""

ROUNDS_MIN: Final = 30
"""Minimum number of rounds with ``auto``, if the job has that many steps. With fewer rounds, the
nodes would average their parameters too rarely."""

HINT_TIMES: Final = 2
"""Local SGD is recommended if training without it takes more than this multiple of its time."""


def check_local(kind: str, reduction: Reduction) -> None:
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


def with_local_steps(spec: JobSpec, steps: int, members: int, *, steals: bool) -> JobSpec:
    """Convert a job with one step per round into a local SGD job.

    Args:
        spec: the job. Its batch size and optimizer become those of the local steps.
        steps: mean number of local steps per member and round; faster members take more.
        members: the number of participants.
        steals: whether to enable work stealing. Its overhead is negligible with local SGD, and
            rounds are long.

    Raises:
        DaemonError: there are not enough samples for one round (exit 2).
    """
    size = steps * spec.batch * members
    if size > spec.samples:
        raise _too_large(steps, spec.batch, members, spec.samples)
    return msgspec.structs.replace(
        spec,
        batch=size,
        grain=spec.batch,
        local=LocalSettings(spec.optimizer, spec.momentum, min(spec.grain, spec.batch), members),
        optimizer=OUTER,
        momentum=0.0,
        stealing=steals,
        divides=False,
    )


class ChosenSteps(msgspec.Struct, frozen=True):
    """Local steps per round, with the all-reduce and step durations that determined them."""

    steps: int
    sending_ms: float
    step_ms: float


def chosen_steps(spec: JobSpec, members: int, *, sending_ns: int, step_ns: int) -> ChosenSteps:
    """Choose the number of local steps per round for ``--local-steps auto``.

    Args:
        spec: the job, with one local step per round.
        members: the number of participants.
        sending_ns: the duration of one all-reduce of the parameter deltas.
        step_ns: the duration of one step.
    """
    wanted = -(-SENDING_TIMES * sending_ns // max(step_ns, 1))
    steps = spec.samples // (spec.grain * members)
    most = steps // -(-ROUNDS_MIN // spec.epochs)
    return ChosenSteps(max(min(wanted, most), 1), sending_ns / 1e6, step_ns / 1e6)


class Way(StrEnum):
    """Name of an execution mode, as reported to the client."""

    LOCAL = "local"
    TOGETHER = "together"
    ALONE = "alone"


class Choice(msgspec.Struct, frozen=True):
    """The execution mode chosen for a job, and the estimates behind the choice.

    Attributes:
        best: the chosen mode.
        steps: the local steps per round that local SGD would use.
        sending_ms: the duration of one all-reduce of the parameter deltas.
        step_ms: the duration of one step.
        takes_ms: each permitted mode's time for the samples of one step.
        fastest: the machine that would train in single-node mode.
    """

    best: Way
    steps: int
    sending_ms: float
    step_ms: float
    takes_ms: dict[Way, float]
    fastest: str

    @property
    def local_times(self) -> float:
        """Speedup of local SGD over the best other mode, or 0 if too small to recommend."""
        plain = min(ms for way, ms in self.takes_ms.items() if way is not Way.LOCAL)
        local = self.takes_ms[Way.LOCAL]
        return plain / local if plain > HINT_TIMES * local else 0.0


def compare_ways(
    spec: JobSpec,
    speeds: Mapping[str, float],
    *,
    sending_ns: int,
    step_ns: int,
    batch: int,
    may_be_alone: bool,
) -> Choice:
    """Compare local SGD with the other execution modes, by the time for the samples of one step.

    The other modes learn slightly more from the same samples, so local SGD must beat the best of
    them by the margin of ``plan.mode``.

    Args:
        spec: the job; its ``grain`` is the batch of a local step.
        speeds: each participant's speed relative to this machine, by name.
        sending_ns: the duration of one all-reduce.
        step_ns: the duration of one step on this machine.
        batch: the samples of a data-parallel round.
        may_be_alone: whether the job permits single-node mode.
    """
    members, fastest = len(speeds), max(speeds, key=lambda name: (speeds[name], name))
    compute_ns = int(step_ns / sum(speeds.values()))
    chosen = chosen_steps(spec, members, sending_ns=sending_ns, step_ns=compute_ns * members)
    local, solo = Mode(is_local_sgd=True), Mode(solo=NodeId(fastest))
    costs = {Mode(): compute_ns + sending_ns * spec.grain // batch}
    if may_be_alone:
        costs[solo] = int(step_ns / speeds[fastest])
    plain = select(None, costs)
    costs[local] = compute_ns + sending_ns // (members * chosen.steps)
    ways = {local: Way.LOCAL, Mode(): Way.TOGETHER, solo: Way.ALONE}
    takes_ms = {way: costs[mode] / 1e6 for mode, way in ways.items() if mode in costs}
    best = ways[select(plain, costs)]
    return Choice(best, chosen.steps, chosen.sending_ms, chosen.step_ms, takes_ms, fastest)


def with_other_steps(spec: JobSpec, steps: int, members: int) -> JobSpec:
    """Return the spec of a resumed job with about ``steps`` local steps per round.

    Each sample is still used once per epoch. If the job stopped in the middle of an epoch, the
    completed part must be a whole number of rounds of the new size, so the nearest such size is
    used.

    Raises:
        DaemonError: the job has no local steps, or too few samples for one round (exit 2).
    """
    if spec.local is None:
        raise DaemonError(
            f"job {spec.resumed_from or spec.id} does not use local steps",
            hint="omit local-steps, or start a new job with greedw train --local-steps",
            exit_code=Exit.WRONG_USAGE,
        )
    wanted = steps * members
    if wanted * spec.grain > spec.samples:
        raise _too_large(steps, spec.grain, members, spec.samples)
    epoch, rounds = divmod(spec.first_round, spec.rounds_per_epoch)
    done = rounds * spec.batch // spec.grain
    size = _nearest_part(done, wanted) if done else wanted
    plain = msgspec.structs.replace(spec, first_round=0, batch=size * spec.grain)
    longer, schedule = plain.batch / spec.batch, spec.schedule
    epochs = schedule.step_rounds // spec.rounds_per_epoch
    return msgspec.structs.replace(
        plain,
        local=msgspec.structs.replace(spec.local, members=members),
        first_round=epoch * plain.rounds_per_epoch + done // size,
        schedule=msgspec.structs.replace(
            schedule,
            warmup_rounds=min(round(schedule.warmup_rounds / longer), plain.rounds - 1),
            step_rounds=max(epochs * plain.rounds_per_epoch, 1),
        ),
    )


def _nearest_part(whole: int, wanted: int) -> int:
    """Return the divisor of ``whole`` that is nearest to ``wanted`` by ratio."""
    small = [part for part in range(1, isqrt(whole) + 1) if whole % part == 0]
    parts = [*small, *(whole // part for part in small)]
    return min(parts, key=lambda part: max(part, wanted) / min(part, wanted))


def _too_large(steps: int, batch: int, members: int, samples: int) -> DaemonError:
    most = samples // (batch * members)
    return DaemonError(
        f"a round of {steps:,} steps needs {steps * batch * members:,} samples ({batch:,} per "
        f"step on each of {members} members), but there are only {samples:,}",
        hint=f"use --local-steps {most} or fewer" if most else "use a smaller --batch",
        exit_code=Exit.WRONG_USAGE,
    )
