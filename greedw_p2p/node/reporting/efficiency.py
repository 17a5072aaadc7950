"""The statistical efficiency of a local SGD job so far, from its measured gradient noise scale."""

from typing import Final

from greedw_p2p.jobs.goodput import samples_factor
from greedw_p2p.jobs.spec import JobState
from greedw_p2p.node.status import EfficiencyStatus

_VERDICT_PROBES_MIN: Final = 8
"""Probes before a job counts as wasteful. The noise scale is small in the first steps of every
training, also if more machines help over the whole run."""


def efficiency_of(job: JobState) -> EfficiencyStatus | None:
    """Return the estimate; None without local SGD, or while there are too few probes."""
    spec, noise_scale = job.spec, job.noise_scale
    if spec.local is None or noise_scale is None or not job.largest_share_samples:
        return None
    steps = spec.steps_before(job.next_round) - spec.steps_before(spec.first_round)
    speedup = spec.samples_between(spec.first_round, job.next_round) / job.largest_share_samples
    local_steps = steps / (job.next_round - spec.first_round) / spec.local.members
    is_parallel = speedup > 1
    factor = 1.0
    if is_parallel:
        factor = samples_factor(noise_scale / spec.micro_batch_size, speedup, local_steps)
    return EfficiencyStatus(
        noise_scale=noise_scale,
        batch=spec.micro_batch_size,
        steps=steps,
        one_machine_steps=round(steps / factor),
        wasteful=is_parallel and factor >= speedup and job.noise.probes >= _VERDICT_PROBES_MIN,
    )
