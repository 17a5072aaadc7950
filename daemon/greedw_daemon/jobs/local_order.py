"""Local steps as a user asks for them: what they do not go with, and how large a round is."""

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
"""Samples of a step where the user says nothing. A node takes many: small ones get further."""

LOCAL_OPTIMIZER: Final = OptimizerKind.ADAMW
"""Where the user says nothing: its steps have the same length whatever the size of a batch."""

SENDING_TIMES: Final = 5
"""With ``auto`` a round computes for so many times as long as it sends."""

ROUNDS_MIN: Final = 30
"""With ``auto`` a job has so many rounds at least, if it has as many steps: with fewer, the nodes
would hardly learn of each other."""

HINT_TIMES: Final = 2
"""Local steps are recommended where plain training takes so many times as long."""


def check_local(kind: str, reduction: Reduction) -> None:
    """Refuse local steps where there are none.

    Raises:
        DaemonError: the kind of job or of sums does not go with them (exit 2).
    """
    if kind == TEXT_CNN:
        raise DaemonError(
            f"{kind} sends few of its word vectors in a round, and local steps would change most",
            hint="leave local-steps out; a program of yours can train a model of texts with them",
            exit_code=Exit.WRONG_USAGE,
        )
    if reduction is Reduction.EXACT:
        raise DaemonError(
            "with local steps the result depends on who takes part, and with exact sums it may not",
            hint="leave out local-steps, or reduction",
            exit_code=Exit.WRONG_USAGE,
        )


def with_local_steps(spec: JobSpec, steps: int, members: int, *, steals: bool) -> JobSpec:
    """Return a job whose nodes take so many steps in a round, from one whose batch is a step.

    Args:
        spec: the job, with the optimizer of a node's own steps.
        steps: of each member on average; the faster take more.
        members: how many take part.
        steals: whether fast nodes take over samples in a round. It costs next to nothing here, and
            rounds are long.

    Raises:
        DaemonError: there are not enough samples for such a round (exit 2).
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
    """How many steps a round has, and why: what it takes to sum the ways of all, and a step."""

    steps: int
    sending_ms: float
    step_ms: float


def chosen_steps(spec: JobSpec, members: int, *, sending_ns: int, step_ns: int) -> ChosenSteps:
    """Return how many steps a round should have, of a job that has one in each so far.

    Args:
        spec: the job.
        members: how many take part.
        sending_ns: what it takes to sum the ways of all.
        step_ns: what a step takes.
    """
    wanted = -(-SENDING_TIMES * sending_ns // max(step_ns, 1))
    steps = spec.samples // (spec.grain * members)
    most = steps // -(-ROUNDS_MIN // spec.epochs)
    return ChosenSteps(max(min(wanted, most), 1), sending_ns / 1e6, step_ns / 1e6)


class Way(StrEnum):
    """Who trains, and how often they send."""

    LOCAL = "local"
    TOGETHER = "together"
    ALONE = "alone"


class Choice(msgspec.Struct, frozen=True):
    """The ``best`` way to train, and why.

    With local steps a round would have so many ``steps``, by what it takes to sum the ways of all,
    and a step. ``takes_ms`` is what each way takes for the samples of a step; one that may not be
    taken is not there. The ``fastest`` machine would train alone.
    """

    best: Way
    steps: int
    sending_ms: float
    step_ms: float
    takes_ms: dict[Way, float]
    fastest: str

    @property
    def local_times(self) -> float:
        """How many times as fast as other ways local steps are; 0 if nobody need know of them."""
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
    """Return a job that goes on with rounds of about so many steps, and each sample still once.

    Where it stopped in the middle of an epoch, what is done of that must be whole rounds of the new
    size: so that is the one which comes nearest.

    Raises:
        DaemonError: the job has no local steps, or not enough samples for such a round (exit 2).
    """
    if spec.local is None:
        raise DaemonError(
            f"the nodes of {spec.resumed_from or spec.id} take no steps of their own",
            hint="leave local-steps out; greedw train --local-steps starts a job that has them",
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
    """Return the divisor of a number that is nearest to another one, by ratio."""
    small = [part for part in range(1, isqrt(whole) + 1) if whole % part == 0]
    parts = [*small, *(whole // part for part in small)]
    return min(parts, key=lambda part: max(part, wanted) / min(part, wanted))


def _too_large(steps: int, batch: int, members: int, samples: int) -> DaemonError:
    most = samples // (batch * members)
    return DaemonError(
        f"a round of {steps:,} steps takes {steps * batch * members:,} samples, {batch:,} for each"
        f" step of each of {members} members: there are {samples:,}",
        hint=f"--local-steps {most} is the most" if most else "a smaller --batch",
        exit_code=Exit.WRONG_USAGE,
    )
