"""The ``next`` line of ``greedw status``: advice on what to do."""

import shlex
from collections.abc import Sequence
from typing import Final

from greedw_cli import formatting
from greedw_cli.jobs.run_text import run_of_newest_job, running_ranks
from greedw_cli.status_details import NodeDetails, newest_job, unavailable_members
from greedw_daemon.runs.status import RunStatus
from greedw_p2p.cluster.log.history import RunState
from greedw_p2p.cluster.node.status import HealthWarning, JobStage, MemberStatus
from greedw_p2p.limits import EVICT_AFTER_US

NAMED_MAX: Final = 8
"""Maximum number of members listed by name. The rest are counted."""

_DIVERGED_ADVICE: Final = (
    "choose which history to keep, and run greedw invite on a machine that has it; on each "
    "machine with the other history, run greedw leave, then greedw up TOKEN"
)


def advice(node: NodeDetails, health: str) -> str:
    """Return the advice for a node that is a member."""
    if health in {"frozen", "waiting", "degraded"}:
        return _unhealthy_advice(node, health)
    if sum(run.is_local and bool(run.whole) and not run.has_ended for run in node.runs) > 1:
        return "greedw jobs --follow waits for your runs, greedw stop '*' ends them"
    run = running_ranks(node) or _run_with_own_steps(node) or run_of_newest_job(node)
    return _job_advice(node) if run is None else _run_advice(run)


def _run_with_own_steps(node: NodeDetails) -> RunStatus | None:
    """Return a script that trains by itself, which matters more than an ended job."""
    if (job := newest_job(node)) is not None and not job.state.has_ended:
        return None
    runs = (run for run in node.runs if (run.own_steps or run.whole) and not run.has_ended)
    return min(runs, key=lambda run: not run.is_local, default=None)


def _run_advice(run: RunStatus) -> str:
    if run.has_ended:
        return "greedw run SCRIPT starts a new run"
    action = "restarts the script" if run.state is RunState.INTERRUPTED else "shows the output"
    if not run.is_local:  # it may be another person's
        return f"greedw run --attach {run.id} on {run.machine} {action}"
    return f"greedw run --attach {run.id} {action}, greedw stop {run.id} ends the run"


def _job_advice(node: NodeDetails) -> str:
    job = newest_job(node)
    if job is not None and job.state in {JobStage.RUNNING, JobStage.PREPARING}:
        return f"greedw jobs {job.id} or greedw web shows progress, greedw stop stops the job"
    if job is not None and job.state is JobStage.PAUSED:
        return f"see above for how to resume {job.id}; greedw train starts another job"
    if job is not None and job.state in {JobStage.STOPPED, JobStage.FAILED, JobStage.INTERRUPTED}:
        start_new = "greedw train starts a new job"
        # A job that completed no round has nothing to resume from.
        return f"greedw resume {job.id} continues the job, {start_new}" if job.round else start_new
    if len(node.members) == 1:
        return "greedw up HOST adds a machine, greedw run SCRIPT trains on this one"
    return "greedw run SCRIPT starts a run"


def remedies(warnings: Sequence[HealthWarning]) -> list[str]:
    """Return each health warning's advice, prefixed by its subject if there are several."""
    if len(warnings) == 1:
        return [warnings[0].advice]
    return [f"{warning.subject}: {warning.advice}" for warning in warnings]


def _unhealthy_advice(node: NodeDetails, health: str) -> str:
    missing = unavailable_members(node.members)[:NAMED_MAX]
    indirect = [member for member in missing if member.state == "indirect"]
    # These members may only be disconnected or suspended, and can return without a restart.
    offline = [member for member in missing if member.state in {"suspected", "failed", "left"}]
    lines = [_DIVERGED_ADVICE] if node.apart else []
    if offline:
        verb = "is up and can reach" if len(offline) == 1 else "are up and can reach"
        lines.append(f"check that {_name_list(offline)} {verb} {node.address}")
        hosts = shlex.join(member.name for member in offline)
        lines.append(
            f"greedw up {hosts} restarts stopped daemons through ssh, or run greedw up there"
        )
    if health == "frozen":
        lines.append("without a quorum, python SCRIPT trains on this machine alone")
    if indirect:
        lines.append(f"repair the network between this machine and {_name_list(indirect)}")
    if offline and health != "frozen":
        lines.append(_eviction_advice(offline, health))
    restarted = [member for member in missing if member.state == "restarted"]
    if restarted and health != "frozen":
        lines.append(f"{_name_list(restarted)} will rejoin automatically after catching up")
    if node.advice and node.advice not in lines:
        lines.append(node.advice)
    lines += remedies(node.health_warnings)
    if not lines:
        lines.append("see the reason above; greedw events and the daemon logs have details")
    return "\n".join(dict.fromkeys(lines))


def _eviction_advice(offline: Sequence[MemberStatus], health: str) -> str:
    """Explain when unreachable members are removed, and how to evict them for good."""
    evict = ", ".join(f"greedw evict {member.name}" for member in offline)
    if health == "waiting":
        return f"If {'it' if len(offline) == 1 else 'they'} cannot return: {evict}"
    pronoun = "it" if len(offline) == 1 else "them"
    minutes = EVICT_AFTER_US // 60_000_000
    return (
        f"The cluster continues without {pronoun}. A member that is offline for {minutes} min is "
        f"removed,\nand rejoins when it returns. To evict {pronoun} permanently: {evict}"
    )


def _name_list(members: Sequence[MemberStatus]) -> str:
    return formatting.listing([member.name for member in members])
