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
from greedw_p2p.plan.split_steps import SPLIT_MEMBERS_MAX
from greedw_p2p.reduction.parts import NOISE_UNIT
from greedw_p2p.view import RoundingSignatures, View

AUTO_ROUNDS_MIN: Final = 30
"""Minimum number of rounds with ``--local-steps auto``, whose users give a warm-up in rounds."""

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
        round_steps_max=0 if local_sgd_obstacle(spec, len(times)) else round_steps_max,
        dense_bytes=spec.gradient_bytes,
        compressed_bytes=tuple(spec.compressed_bytes.values()) if choice.may_quantize else (),
        may_overlap=spec.allows_overlap,
        noise=NOISE_UNIT * noise_scale // (noise_scale + spec.batch) if noise_scale else None,
        rounds_min=max(choice.rounds_min, AUTO_ROUNDS_MIN),
        splits_batches=is_fastest,
    )
    workload = replace(
        workload_after(JobState.started(spec, NO_STATE)), rounding_signatures=rounding_signatures
    )
    return choose_mode(view, config, workload, options, times, origin)


def with_mode(spec: JobSpec, chosen: ChosenMode) -> JobSpec:
    """Return the spec of a job in the mode that was chosen for it."""
    mode, members = chosen.mode, chosen.members
    return with_chosen_mode(
        spec.with_mode(rank=mode.rank),
        Reduction.INT8 if mode.is_int8 else spec.mode.reduction,
        LocalSgd(
            chosen.round_steps,
            members,
            mode.overlap_steps,
            mode.fallback_noise,
            splits_batches=mode.splits_batches,
        ),
        is_local=mode.name is ModeName.LOCAL_SGD,
    )


def local_sgd_obstacle(spec: JobSpec, members: int) -> str:
    """Return why ``choose_job_mode`` does not consider local SGD for a job; empty if it does."""
    is_auto = spec.mode.choice is not None and not spec.mode.is_fastest
    if is_auto or spec.averaging_obstacle:
        return spec.averaging_obstacle
    obstacles = {
        "--fastest uses it only for scripts that train adapters, such as LoRA": not spec.script,
        "the model has batch normalization": spec.pass_samples_min > 0,
        f"it may raise the loss on over {SPLIT_MEMBERS_MAX} machines": members > SPLIT_MEMBERS_MAX,
        "a batch cannot be split among all machines": spec.batch_parts_max < members,
    }
    return next((text for text, applies in obstacles.items() if applies), "")


def _could_use_fastest(spec: JobSpec) -> bool:
    is_training = not is_benchmark(spec.kind) and not is_pagerank(spec.kind)
    is_plain = spec.mode.local is None and spec.mode.reduction is not Reduction.EXACT
    return is_training and is_plain and spec.resumed_from is None
