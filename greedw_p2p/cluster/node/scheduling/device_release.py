"""A spare member (``device_access.spare_members``) unloads the running job for a whole run.

Rules:

1. The member announces the run to all members, and waits for ``NOTICE_US``. It does not count on
   earlier members of the config that announce one too, so two members never rely on each other.
2. It keeps its worker while it has accepted a round that is not committed, because it may be the
   last holder of that result.
3. It then writes its state as a checkpoint, and follows the log without a worker.
4. It loads the job again when no whole run wants the device, or when it is no longer spare. In the
   second case, its worker is the next user of the device.
"""

from collections.abc import Callable
from typing import Final

from greedw_p2p.cluster.device_access.spare_members import is_spare
from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.effects import Severity, UnloadJob
from greedw_p2p.cluster.node.events import InstallProgress
from greedw_p2p.cluster.node.open_entry import OpenEntry
from greedw_p2p.cluster.node.scheduling.installations import Installations
from greedw_p2p.ids import JobId, MemberId
from greedw_p2p.limits import TICK_US

NOTICE_US: Final = 4 * TICK_US


class DeviceRelease:
    """Writes ``Context.released_job``."""

    def __init__(
        self,
        context: Context,
        installations: Installations,
        is_capable: Callable[[MemberId], bool],
        drop_state: Callable[[], None],
    ) -> None:
        """``drop_state`` saves this node's state, and leaves the rounds."""
        self._context = context
        self._installations = installations
        self._is_capable = is_capable
        self._drop_state = drop_state
        self._announced: tuple[JobId, int] | None = None
        """The job to which this member announces a run, and the time of the first announcement."""

    def spare_job(self) -> JobId | None:
        """Return the running job if it can continue without this member."""
        context, ledger = self._context, self._context.ledger
        job = None if ledger is None else ledger.running_job
        if ledger is None or job is None or not context.is_member:
            return None
        if job.spec.id == context.lost_job or context.failed_shares.nodes_in(job):
            return None
        members = ledger.config.ids
        busy = self._installations.busy_members(job.spec.id)
        leaving = {one for one in members[: members.index(context.id)] if one in busy}
        capable = {one for one in members if one not in leaving and self._is_capable(one)}
        facts = ledger.view, ledger.config, ledger.leader, capable
        return job.spec.id if is_spare(context.me, *facts) else None

    def tick(self, run: JobId | None, entry: OpenEntry | None) -> None:
        """Release the device to a whole run that has it or waits for it, or else return."""
        context = self._context
        job = None if run is None else self.spare_job()
        if self._announced is not None and self._announced[0] != job:
            self._installations.report(InstallProgress(self._announced[0], ""))
            self._announced = context.released_job = None
        if job is None:
            return
        self._announced = self._announced or (job, context.now_us)
        self._installations.report(InstallProgress(job, "", whole_run=run))
        is_due = context.now_us - self._announced[1] >= NOTICE_US
        if is_due and context.released_job is None and not _holds_open_round(entry):
            context.released_job = job
            self._drop_state()
            context.out.emit(UnloadJob(job, None))
            context.out.log(Severity.INFO, "device released", job=job, run=run)


def _holds_open_round(entry: OpenEntry | None) -> bool:
    accepted = None if entry is None else entry.acceptor.accepted
    return accepted is not None and accepted.kind.trains
