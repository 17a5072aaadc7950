"""Choose a job's execution mode from its description, and apply the choice to it."""

from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from greedw_p2p.cluster.log.workload import workload_after
from greedw_p2p.config import Config
from greedw_p2p.description.kinds import is_benchmark, is_pagerank
from greedw_p2p.description.mode import LOCAL_STEPS_MAX, LocalSgd, OpenChoice, Reduction
from greedw_p2p.description.mode_change import with_chosen_mode
from greedw_p2p.description.program_settings import BATCH_NORM_OBSTACLE
from greedw_p2p.description.progress import JobState
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import NO_STATE, NodeId
from greedw_p2p.plan.mode_choice import FirstRound, choose_mode, first_round
from greedw_p2p.plan.mode_records import ChosenMode, ModeName, ModeOptions, StepTime
from greedw_p2p.plan.split_steps import SPLIT_MEMBERS_MAX
from greedw_p2p.plan.view import RoundingSignatures, View, Workload

_FASTEST: Final = OpenChoice(may_quantize=True)


def choose_job_mode(
    spec: JobSpec,
    view: View,
    config: Config,
    times: Mapping[NodeId, StepTime],
    origin: NodeId | None,
    rounding_signatures: RoundingSignatures | None = None,
) -> ChosenMode | None:
    """Return the best mode for a job's open choice, or else the one that ``--fastest`` would use.

    ``rounding_signatures`` is None unless they differ. The other arguments are those of
    ``choose_mode``.

    Returns:
        None if the job's mode is final, and ``--fastest`` does not apply to it.
    """
    if spec.mode.choice is None and not _could_use_fastest(spec):
        return None
    workload = _workload_of(spec, rounding_signatures)
    return choose_mode(view, config, workload, _options_of(spec, len(times)), times, origin)


def first_job_round(
    spec: JobSpec, view: View, config: Config, times: Mapping[NodeId, StepTime], origin: NodeId
) -> FirstRound:
    """Describe a job's first round for a user. The arguments are those of ``choose_job_mode``."""
    workload, options = _workload_of(spec, None), _options_of(spec, len(times))
    return first_round(view, config, workload, options, times, origin)


def _workload_of(spec: JobSpec, rounding_signatures: RoundingSignatures | None) -> Workload:
    workload = workload_after(JobState.started(spec, NO_STATE))
    return replace(workload, rounding_signatures=rounding_signatures)


def _options_of(spec: JobSpec, members: int) -> ModeOptions:
    choice = spec.mode.choice or _FASTEST
    round_steps_max = min(spec.steps_per_round_max, spec.samples // spec.batch, LOCAL_STEPS_MAX)
    return ModeOptions(
        batch=spec.round_samples,
        steps=spec.rounds - spec.first_round,
        state_bytes=spec.state_bytes,
        int8_bytes=spec.sizes.int8_bytes if choice.may_quantize else 0,
        round_steps_max=0 if local_sgd_obstacle(spec, members) else round_steps_max,
        dense_bytes=spec.gradient_bytes,
        compressed_bytes=tuple(spec.compressed_bytes.values()) if choice.may_quantize else (),
        rounds_min=choice.rounds_min,
        float32_bytes=0 if spec.bfloat16_gradients is None else spec.sizes.plain_bytes,
    )


def with_mode(spec: JobSpec, chosen: ChosenMode) -> JobSpec:
    """Return the spec of a job in the mode that was chosen for it."""
    mode = chosen.mode
    return with_chosen_mode(
        spec.with_mode(rank=mode.rank),
        Reduction.INT8 if mode.is_int8 else spec.mode.reduction,
        LocalSgd(chosen.local_steps, chosen.members, splits_batches=True),
        is_local=mode.name is ModeName.LOCAL_SGD,
    )


def local_sgd_obstacle(spec: JobSpec, members: int) -> str:
    """Return why ``choose_job_mode`` does not consider local SGD for a job; empty if it does."""
    if spec.averaging_obstacle:
        return spec.averaging_obstacle
    is_allowed = spec.script is not None or (spec.mode.choice or _FASTEST).requests_local_sgd
    obstacles = {
        "--fastest uses it only for scripts that train adapters, such as LoRA": not is_allowed,
        BATCH_NORM_OBSTACLE: spec.pass_samples_min > 0,
        f"it may raise the loss on over {SPLIT_MEMBERS_MAX} machines": members > SPLIT_MEMBERS_MAX,
        "a batch cannot be split among all machines; try a larger --batch": (
            spec.batch_parts_max < members
        ),
    }
    return next((text for text, applies in obstacles.items() if applies), "")


def _could_use_fastest(spec: JobSpec) -> bool:
    is_training = not is_benchmark(spec.kind) and not is_pagerank(spec.kind)
    is_plain = spec.mode.local is None and spec.mode.reduction is not Reduction.EXACT
    return is_training and is_plain and spec.resumed_from is None
