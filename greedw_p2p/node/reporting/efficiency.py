"""The statistical efficiency of a local SGD job so far, from its measured gradient noise scale."""

from greedw_p2p.jobs.goodput import samples_factor
from greedw_p2p.jobs.local_progress import DECISION_PROBES
from greedw_p2p.jobs.spec import JobState
from greedw_p2p.node.status import EfficiencyStatus


def efficiency_of(job: JobState) -> EfficiencyStatus | None:
    """Return the estimate; None without local SGD, or while there are too few probes."""
    spec, progress, noise_scale = job.spec, job.local_progress, job.noise_scale
    if noise_scale is None:
        return None
    steps = spec.steps_before(job.next_round) - spec.steps_before(spec.first_round)
    samples = spec.samples_between(spec.first_round, job.next_round)
    parallel_samples, factor, is_wasteful = samples - progress.solo_samples, 1.0, False
    if progress.largest_shares:
        speedup = parallel_samples / progress.largest_shares
        local_steps = steps / (job.next_round - spec.first_round) / speedup
        factor = samples_factor(noise_scale / spec.micro_batch_size, speedup, local_steps)
        is_wasteful = factor >= speedup and progress.noise.probes >= DECISION_PROBES
    return EfficiencyStatus(
        noise_scale=noise_scale,
        batch=spec.micro_batch_size,
        steps=steps,
        one_machine_steps=round(
            steps * (progress.solo_samples + parallel_samples / factor) / samples
        ),
        wasteful=is_wasteful,
        fallen_back=progress.is_fallen_back,
    )
