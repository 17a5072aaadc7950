"""Log events for the queueing, the start and the end of a job."""

from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.effects import Severity
from greedw_p2p.config import Config
from greedw_p2p.description.progress import JobPhase, JobState
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import JobId


def log_job_start(context: Context, spec: JobSpec, config: Config) -> None:
    """Log that a job has entered the log, with the number of members that it includes."""
    context.out.log(
        Severity.INFO,
        "job started",
        job=spec.id,
        rounds=spec.rounds,
        members=sum(node not in spec.exclusion for node in config.nodes),
    )


def log_job_queued(context: Context, job: JobId, position: int) -> None:
    """Log that a job in the queue has been replicated."""
    context.out.log(Severity.INFO, "job queued", job=job, position=position)


def log_job_end(context: Context, ended: JobState | None) -> None:
    """Log the end of a job, as an error if the job failed or paused."""
    if ended is None:
        return
    context.out.log(
        Severity.ERROR if ended.phase in {JobPhase.FAILED, JobPhase.PAUSED} else Severity.INFO,
        f"job {ended.phase.value}",
        job=ended.spec.id,
        round=ended.next_round,
        loss=ended.loss,
        accuracy=ended.accuracy,
        reason=ended.reason,
        **{f"metric_{name}": value for name, value in ended.metrics.items()},
    )


def log_missing_final_state(context: Context, job: JobId, reason: str) -> None:
    """Log that this node continues without the final state of an ended job."""
    context.out.log(
        Severity.WARNING,
        "last state missing",
        job=job,
        reason=(
            f"{reason}; export or resume {job} on another member, because the local state is older"
        ),
    )
