"""The entries of ``greedw jobs`` for the runs in which no job has computed a step."""

from collections.abc import Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from greedw_cli.status_details import JobDetails, NodeDetails
from greedw_daemon.checkpoints.own_weights import OwnWeights
from greedw_daemon.runs.status import OwnProgress, RunStatus
from greedw_p2p.cluster.log.history import RunState
from greedw_p2p.cluster.node.status import JobStage
from greedw_p2p.description.kinds import PROGRAM

_STAGES: Final = {
    RunState.FINISHED: JobStage.FINISHED,
    RunState.STOPPED: JobStage.STOPPED,
    RunState.FAILED: JobStage.FAILED,
    RunState.INTERRUPTED: JobStage.INTERRUPTED,
}


def trains_without_job(node: NodeDetails, run: RunStatus) -> bool:
    """Return whether a run's script has computed all its steps so far."""
    jobs = (job for job in node.jobs if job.run == run.id)
    return run.own_steps is not None and all(
        job.state is JobStage.STOPPED and job.round == job.first_round for job in jobs
    )


def with_run_entries(node: NodeDetails, weights: Mapping[str, OwnWeights]) -> NodeDetails:
    """Give each such run one entry with its id. ``weights`` are those on this machine."""
    jobs = list(node.jobs)
    runs = list(node.runs)
    for number, run in enumerate(node.runs):
        if run.own_steps is not None and trains_without_job(node, run):
            jobs = [job for job in jobs if job.run != run.id]
            position = _position(jobs, run, node.runs[:number], weights.get(run.id))
            jobs.insert(position, _entry(run, run.own_steps, weights.get(run.id)))
            runs[number] = replace(run, job=run.id)
    return replace(node, jobs=tuple(jobs), runs=tuple(runs))


def _position(
    jobs: Sequence[JobDetails],
    run: RunStatus,
    earlier_runs: Sequence[RunStatus],
    weights: OwnWeights | None,
) -> int:
    """Return the index after the last job that is known to be older."""
    if run.state is RunState.RUNNING:
        return len(jobs)
    earlier = {*(one.id for one in earlier_runs), *(weights.earlier_jobs if weights else ())}
    return max((n for n, job in enumerate(jobs, 1) if earlier & {job.id, job.run}), default=0)


def _entry(run: RunStatus, steps: OwnProgress, weights: OwnWeights | None) -> JobDetails:
    spec = None if weights is None else weights.job.spec
    return JobDetails(
        id=run.id,
        kind=PROGRAM,
        state=_STAGES.get(run.state, JobStage.RUNNING),
        round=steps.done,
        rounds=steps.total,
        epochs=0 if spec is None else spec.epochs,
        batch=0 if spec is None else spec.batch,
        samples=0 if spec is None else spec.samples,
        held_out=0,
        loss=None,
        accuracy=None,
        accuracy_round=0,
        digests={},
        reason="",
        steps=steps.total,
        steps_done=steps.done,
        run=run.id,
    )
