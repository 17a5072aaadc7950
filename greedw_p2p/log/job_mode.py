"""Choose a job's execution mode from its description, and apply the choice to it."""

from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from greedw_p2p.config import Config
from greedw_p2p.description.kinds import is_benchmark, is_pagerank
from greedw_p2p.description.mode import LOCAL_STEPS_MAX, LocalSgd, OpenChoice, Reduction
from greedw_p2p.description.mode_change import with_chosen_mode
from greedw_p2p.description.progress import JobState
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import NO_STATE, NodeId
from greedw_p2p.log.workload import workload_after
from greedw_p2p.plan.mode_choice import choose_mode
from greedw_p2p.plan.mode_records import ChosenMode, ModeName, ModeOptions, StepTime
from greedw_p2p.reduction.parts import NOISE_UNIT
from greedw_p2p.view import RoundingSignatures, View

ROUNDS_MIN: Final = 10
"""Minimum number of rounds of local SGD, if the job has that many steps. The goodput model was not
measured with fewer averages."""

AUTO_ROUNDS_MIN: Final = 30
"""The same for ``--local-steps auto``, whose users give a warm-up in rounds."""

_FASTEST: Final = OpenChoice(may_quantize=True)


def choose_job_mode(
    spec: JobSpec,
    view: View,
    config: Config,
    times: Mapping[NodeId, StepTime],
    origin: NodeId | None,
    noise_scale: int = 0,
    rounding_signatures: RoundingSignatures | None = None,
) -> ChosenMode | None:
    """Return the best mode for a job's open choice, or else the one that ``--fastest`` would use.

    ``noise_scale`` is the gradient noise scale in samples, or 0 if it is unknown.
    ``rounding_signatures`` is None unless they differ. The other arguments are those of
    ``choose_mode``.

    Returns:
        None if the job's mode is final, and ``--fastest`` does not apply to it.
    """
    if spec.mode.choice is None and not _could_use_fastest(spec):
        return None
    choice = spec.mode.choice or _FASTEST
    is_fastest = spec.mode.is_fastest or spec.mode.choice is None
    round_steps_max = min(spec.steps_per_round_max, spec.samples // spec.batch, LOCAL_STEPS_MAX)
    options = ModeOptions(
        batch=spec.round_samples,
        steps=spec.rounds - spec.first_round,
        state_bytes=spec.state_bytes,
        int8_bytes=spec.sizes.int8_bytes if choice.may_quantize else 0,
        round_steps_max=0 if spec.averaging_obstacle else round_steps_max,
        may_overlap=spec.allows_overlap,
        noise=NOISE_UNIT * noise_scale // (noise_scale + spec.batch) if noise_scale else None,
        rounds_min=max(choice.rounds_min, ROUNDS_MIN if is_fastest else AUTO_ROUNDS_MIN),
    )
    workload = replace(
        workload_after(JobState.started(spec, NO_STATE)), rounding_signatures=rounding_signatures
    )
    return choose_mode(view, config, workload, options, times, origin)


def with_mode(spec: JobSpec, chosen: ChosenMode) -> JobSpec:
    """Return the spec of a job in the mode that was chosen for it."""
    mode, members = chosen.mode, chosen.members
    return with_chosen_mode(
        spec,
        Reduction.INT8 if mode.is_int8 else spec.mode.reduction,
        LocalSgd(chosen.local_steps * members, members, mode.overlap_steps, mode.fallback_noise),
        is_local=mode.name is ModeName.LOCAL_SGD,
    )


def _could_use_fastest(spec: JobSpec) -> bool:
    is_training = not is_benchmark(spec.kind) and not is_pagerank(spec.kind)
    is_plain = spec.mode.local is None and spec.mode.reduction is not Reduction.EXACT
    return is_training and is_plain and spec.resumed_from is None
