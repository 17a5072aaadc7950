"""The choice of a job's execution mode (``greedw_p2p.plan.mode_choice``), as clients see it."""

from collections.abc import Mapping
from typing import Final

import msgspec

from greedw_p2p.cluster.log.job_mode import local_sgd_obstacle
from greedw_p2p.description.mode import Reduction
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import NodeId
from greedw_p2p.plan.mode_records import ChosenMode, ModeName

RECOMMENDED_SPEEDUP_MIN: Final = 1.2
"""``--fastest`` is recommended if it is predicted to be faster by this factor."""


class ModeChoice(msgspec.Struct, frozen=True):
    """The execution mode chosen for a job, and the estimates behind the choice.

    Attributes:
        best: the chosen mode.
        steps: the local steps per member and round that local SGD would use.
        sending_ms: the duration of one all-reduce of the parameter deltas, with its consensus.
        step_ms: the mean duration of one step.
        takes_ms: each possible mode's time for the progress of one step on one machine.
        fastest: the machine that would train in single-node mode.
        round_ms: the duration of a round in the chosen mode.
        reduction: the number format of the chosen mode's all-reduce.
        speedup: the chosen mode's speed relative to the job without the choice.
        obstacle: the reason why local SGD is not possible, or empty.
        is_forecast: whether the job is queued, so that its mode is chosen again when it starts.
        rank: the rank of the compressed gradients; 0 without that compression.
    """

    best: ModeName
    steps: int
    sending_ms: float
    step_ms: float
    takes_ms: dict[ModeName, float]
    fastest: str
    round_ms: float = 0.0
    reduction: Reduction = Reduction.FLOAT32
    speedup: float = 1.0
    obstacle: str = ""
    is_forecast: bool = False
    rank: int = 0


def describe_choice(chosen: ChosenMode, spec: JobSpec, names: Mapping[NodeId, str]) -> ModeChoice:
    """Return a choice as the client sees it. ``spec`` is the job before the choice."""
    mode, modes = chosen.mode, {found.name: found for found in (*chosen.alternatives, chosen.mode)}
    local = modes.get(ModeName.LOCAL_SGD)
    return ModeChoice(
        best=mode.name,
        steps=chosen.local_steps,
        sending_ms=(local or modes.get(ModeName.DATA_PARALLEL, mode)).exchange_ns / 1e6,
        step_ms=chosen.step_ns / 1e6,
        takes_ms={name: found.progress_ns / 1e6 for name, found in modes.items()},
        fastest=names.get(chosen.fastest, chosen.fastest),
        round_ms=mode.round_ns / 1e6,
        reduction=Reduction.INT8 if mode.is_int8 else spec.mode.reduction,
        speedup=_speedup(chosen),
        obstacle=_cluster_obstacle(spec, chosen) or local_sgd_obstacle(spec, chosen.members),
        rank=mode.rank,
    )


def recommended_speedup(chosen: ChosenMode) -> float | None:
    """Return the speedup of a choice that was not applied, if it is large enough to recommend."""
    speedup = _speedup(chosen)
    return speedup if chosen.step_ns and speedup >= RECOMMENDED_SPEEDUP_MIN else None


def _speedup(chosen: ChosenMode) -> float:
    return chosen.default_ns / max(chosen.mode.progress_ns, 1)


def _cluster_obstacle(spec: JobSpec, chosen: ChosenMode) -> str:
    """Return why a job cannot use local SGD on these members; empty if it can."""
    members = chosen.members
    obstacles = {
        "only one machine takes part": members < 2,
        "the program failed on the samples that time it": not chosen.step_ns,
        "the data has fewer batches than there are machines": spec.samples < members * spec.batch,
        "the script evaluates or saves too often": spec.steps_per_round_max < members,
    }
    return next((text for text, applies in obstacles.items() if applies), "")
