"""The reasons for which a script waits for its job, and the time limit of each."""

import time
from typing import Final, NamedTuple

from greedw_cli.status_details import JobDetails, NodeDetails
from greedw_daemon.control import calls
from greedw_daemon.control.client import ControlClient
from greedw_p2p.cluster.node.status import JobStage, NodeState
from greedw_p2p.compute.shipping.hosted_scripts import script_machine
from greedw_p2p.errors import NO_ROOM_HINT, Cause, DaemonError, Exit
from greedw_p2p.scripts.script_process.failures import OUTAGE_S_MAX

_RECOVERY_S: Final = 300.0
"""The limit for a cluster that is recovering, such as one whose workers load the job again."""

STATUS_TIMEOUT_S: Final = 15.0

_OBSERVED_S_MAX: Final = 2 * STATUS_TIMEOUT_S
"""The most time that one observation counts for, because the script may have been suspended."""

ROUTINE_WAITS: Final = (
    "the machines to compute the next step",
    "the next losses, which arrive in groups in single-node mode",
)
"""Waits that may recur in every step, and are shown only if they get very long."""


class JobOutage(NamedTuple):
    """A fault that may pass. After ``limit_s``, the script leaves its job with ``error``."""

    error: DaemonError
    limit_s: float


class Wait(NamedTuple):
    """What a script waits for. If it ``is_local``, the daemon learns it only from the script."""

    text: str
    outage: JobOutage | None = None
    is_local: bool = False
    is_routine: bool = False


class OutageTimer:
    """Adds up the outages in the wait for one result, so that alternating faults end it too."""

    def __init__(self) -> None:
        self._observed_s = time.monotonic()
        self._used_fraction = 0.0

    def observe(self, outage: JobOutage | None) -> DaemonError | None:
        """Count the time since the previous observation, and return the error at the limit."""
        elapsed_s = time.monotonic() - self._observed_s
        self._observed_s += elapsed_s
        if outage is None:
            return None
        self._used_fraction += min(elapsed_s, _OBSERVED_S_MAX) / outage.limit_s
        return outage.error if self._used_fraction >= 1 else None


class LongCallClient(ControlClient):
    """Waits for a reply for as long as the daemon answers other calls.

    The daemon ends a transfer or a request that makes no progress.
    """

    def _keeps_waiting(self) -> bool:
        try:
            ControlClient(self._state_dir, self._timeout_s, starting_s=0).send(calls.GetStatus())
        except DaemonError:
            return False
        return True


def daemon_wait(error: DaemonError, client: ControlClient) -> Wait:
    """Return the wait after a failed call."""
    if error.exit_code == Exit.NOT_RUNNING:
        text = f"the daemon on {script_machine()}, which is not running (greedw up starts it)"
        failure = DaemonError(
            f"the daemon on {script_machine()} is not running",
            hint="greedw up starts it",
            exit_code=Exit.NOT_RUNNING,
        )
        return Wait(text, JobOutage(failure, OUTAGE_S_MAX))
    failure = DaemonError(str(error), hint=error.hint, exit_code=Exit.UNREACHABLE)
    limit_s = _RECOVERY_S if client.startup_progress() else OUTAGE_S_MAX
    return Wait(f"the daemon on {script_machine()}: {error}", JobOutage(failure, limit_s))


def is_routine_wait(node: NodeDetails, job: JobDetails) -> bool:
    """Return whether a job's wait needs no fault. Rounds also wait while a machine catches up."""
    if job.state is JobStage.WAITING:
        return node.hears_quorum
    return job.state in {JobStage.QUEUED, JobStage.PREPARING}


def cluster_outage(node: NodeDetails, job: JobDetails | None) -> JobOutage | None:
    """Return the fault that keeps a job from computing or delivering its steps, if any."""
    is_rejoining = node.state is NodeState.JOINING and bool(node.catching_up)
    if not (node.hears_quorum or is_rejoining):
        error = DaemonError(
            "the cluster has had no quorum for a minute",
            hint="Start or reconnect the other machines; greedw status lists them",
            exit_code=Exit.UNREACHABLE,
        )
        return JobOutage(error, OUTAGE_S_MAX)
    if job is not None and job.waits_for:
        text = f"the job lacks {job.waits_for}"
        return JobOutage(DaemonError(text, hint=NO_ROOM_HINT, cause=Cause.NO_ROOM), OUTAGE_S_MAX)
    if node.state is not NodeState.MEMBER or (job is not None and job.state is JobStage.WAITING):
        text = (
            f"the cluster makes no progress: {node.pause or f'{script_machine()} is {node.state}'}"
        )
        error = DaemonError(text, hint="greedw doctor checks the machines")
        return JobOutage(error, _RECOVERY_S + node.transfer_allowance_s)
    return None


def result_outage(node: NodeDetails, wait: Wait) -> JobOutage:
    """Return the outage for a result that the job has computed, but this machine lacks."""
    cannot_write = node.checkpoint is not None and bool(node.checkpoint.error)
    error = DaemonError(f"it has waited in vain for {wait.text}")
    return JobOutage(error, OUTAGE_S_MAX + (0 if cannot_write else node.transfer_allowance_s))
