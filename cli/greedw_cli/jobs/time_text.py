"""Text for a job's machines and mode, and for its time beside that of the best machine alone."""

from typing import Final

from greedw_cli import formatting
from greedw_p2p.cluster.node.status import JobStage, JobStatus, TimeComparison
from greedw_p2p.description.mode import Reduction

_SAME_RATIO: Final = 1.05
"""Times within this ratio count as equal, because the estimate is no more accurate."""

_LARGE_FRACTION: Final = 0.2
_LARGE_S: Final = 10.0
"""An overhead is named if it has at least this duration, and ``_LARGE_FRACTION`` of the time."""


def machines_text(job: JobStatus, parts: int | None = None) -> str:
    """Name the machines and the mode of a job's newest rounds; empty if they are unknown.

    ``parts`` is the number of machines that can share a step, if it is limited.
    """
    if (timing := job.timing) is None:
        return ""
    if timing.single_node:
        mode = "single-node"
        if timing.parallel_rounds:
            mode += f", after {formatting.plural(timing.parallel_rounds, 'data-parallel round')}"
    elif parts == 1:
        mode = "one machine computes each step"
    else:
        mode = "all-reduce every step"
        if job.local_steps:
            mode = f"local SGD with {formatting.plural(job.local_steps, 'step')} per round"
        methods = [f"rank {job.rank}"] if job.rank else []
        methods += ["int8"] if job.reduction is Reduction.INT8 else []
        if methods:
            mode += f", compressed to {' and '.join(methods)}"
        if methods and job.compression > 1:
            mode += f" ({job.compression:,.1f} times fewer bytes)"
    return f"Machines: {formatting.listing(timing.machines)}. Mode: {mode}."


def job_comparison_text(job: JobStatus) -> str:
    """Compare a finished job's time; empty for a script's job, whose run has the comparison."""
    is_due = job.state is JobStage.FINISHED and job.run is None
    return comparison_text(job.timing) if is_due else ""


def comparison_text(timing: TimeComparison | None) -> str:
    """Compare a time with the estimate for the best machine alone; empty if it is unknown."""
    if timing is None:
        return ""
    subject = "Training time, without the restarted script" if timing.training_only else "Time"
    text = f"{subject}: {_duration(timing.seconds, beside_s=timing.alone_seconds)}"
    if timing.queued_seconds >= 1:
        text += f", after {_duration(timing.queued_seconds)} in the queue"
    if not timing.best:
        return f"{text}.{_overhead_text(timing)}"
    ratio, verdict = timing.alone_seconds / max(timing.seconds, 1e-6), "about as fast"
    if ratio > _SAME_RATIO:
        verdict = f"{ratio:.1f} times as fast"
    elif ratio < 1 / _SAME_RATIO:
        verdict = f"slower, by {_duration(timing.seconds - timing.alone_seconds)}"
    alone = _duration(timing.alone_seconds, beside_s=timing.seconds)
    text += f". Estimate for {timing.best} alone: {alone}. greedw was {verdict}."
    return text + _overhead_text(timing)


def _overhead_text(timing: TimeComparison) -> str:
    """Name the largest part of the time other than computing; empty unless it is large."""
    if (budget := timing.budget) is None:
        return ""
    seconds, name = max(
        (budget.start_up, "Start-up"),
        (budget.communicating, "Communication"),
        (budget.stragglers, "Waiting for slower machines"),
        (budget.state_transfers, "State transfers"),
        (budget.evaluations, "Evaluations"),
        (budget.end, "The work after the last round"),
    )
    is_large = seconds >= max(_LARGE_S, _LARGE_FRACTION * timing.seconds)
    return f" {name} took {_duration(seconds)}." if is_large else ""


def _duration(seconds: float, beside_s: float = 0.0) -> str:
    """Format a time, in the same unit as the time with which it is compared."""
    return f"{seconds:.1f} s" if max(seconds, beside_s) < 1_000 else formatting.duration(seconds)
