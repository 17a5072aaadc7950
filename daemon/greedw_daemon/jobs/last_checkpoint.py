"""Delay the reported end of a job until its final checkpoint is on the local disk.

The log ends a job before this machine has written the final state, or has fetched it from the solo
trainer. An ``export`` or ``resume`` in that interval would read an older round.
"""

import asyncio
from typing import Final

from msgspec.structs import replace

from greedw_daemon.jobs.provisional_results import POLL_INTERVAL_S, ProvisionalResults
from greedw_daemon.system.clock import monotonic_us
from greedw_p2p.cluster.node.core import Node
from greedw_p2p.cluster.node.state_sync.final_state import SaveStatus
from greedw_p2p.cluster.node.status import JobStage, JobStatus
from greedw_p2p.errors import NO_ROOM_HINT, DaemonError, Exit
from greedw_p2p.ids import JobId

SAVE_TIMEOUT_S: Final = 55.0
"""Timeout of a wait for the last checkpoint. The time to transfer a large state is added."""


class LastCheckpoint:
    """Delays the reported end of the latest job until its final state is saved locally."""

    def __init__(self, node: Node, provisional: ProvisionalResults) -> None:
        self._node = node
        self._provisional = provisional

    def with_save_status(self, job: JobStatus) -> JobStatus:
        """Add ``saving`` and ``save_error`` to a job's status; it shows as running until saved."""
        status = self.status(job.id)
        job = replace(job, save_error=status.error)
        if job.waits_for and job.run is None:  # a run's status has its own text
            job = replace(job, reason=job.reason or f"it waits for {job.waits_for}: {NO_ROOM_HINT}")
        if status.pending and job.state.has_ended:
            reason = f"it is {job.state}; {status.pending}"
            job = replace(job, state=JobStage.RUNNING, reason=reason, saving=True)
        return job

    def status(self, job: JobId) -> SaveStatus:
        """Return the progress of a job's last checkpoint. A provisional result counts as saved."""
        return SaveStatus() if self._provisional.is_on_disk(job) else self._node.save_status(job)

    async def wait(self, job: JobId, started_us: int) -> SaveStatus:
        """Wait for the checkpoint or its failure; the timeout counts from ``started_us``.

        Raises:
            DaemonError: the timeout expired.
        """
        timeout_s = SAVE_TIMEOUT_S + self._node.transfer_allowance_s
        while (status := self.status(job)).pending:
            if monotonic_us() >= started_us + timeout_s * 1e6:
                raise DaemonError(
                    f"job {job} has ended, but its last checkpoint is not on this machine after "
                    f"{timeout_s:.0f} s: {status.pending}",
                    hint=f"to wait for it: greedw jobs {job} --follow",
                    exit_code=Exit.UNREACHABLE,
                )
            await asyncio.sleep(POLL_INTERVAL_S)
        return status
