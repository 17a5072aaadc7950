"""The leader's changes to the job queue. Each change is one config entry.

Rules:

1. A requested job is appended if the queue has room. The request must come from a node that knows
   the newest change of the queue, so that a delayed request cannot append a job a second time. An
   immediate job is appended only on an idle cluster, or replaces its own reservation at the head.
   Rules 2 and 4 do not apply to it.
2. A job is marked as replicated when the members that have stored it are a quorum. They must be all
   reachable members that take part, or after ``ALL_MEMBERS_WAIT_TICKS`` at least two.
3. A waiting job is dropped if a user stops it, if a member refuses it before it is replicated, or
   if it cannot start. Members without disk space or a suitable device do not count while the others
   are a quorum.
4. A job that is not replicated, or is next to start, is also dropped if no reachable node has had
   its files for ``FILES_WAIT_TICKS``. It would block the jobs behind it. So is a reservation whose
   node has been down for that long.
"""

from typing import Final

import msgspec

from greedw_p2p.cluster.log.job_queue import JobQueue, QueuedJob, has_turn, without_job
from greedw_p2p.cluster.log.ledger import Ledger
from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.scheduling.job_data import DATA_WAIT_US
from greedw_p2p.cluster.node.scheduling.queue_storage import QueueStorage, peers_storing
from greedw_p2p.cluster.node.scheduling.refusals import Refusals
from greedw_p2p.cluster.node.scheduling.reservations import is_up
from greedw_p2p.description.progress import JobPhase, JobState
from greedw_p2p.diagnosis import NO_DIAGNOSIS, Diagnosis
from greedw_p2p.ids import EntryIndex, JobId, MemberId
from greedw_p2p.limits import QUEUE_LENGTH_MAX, TICK_US
from greedw_p2p.record import Record
from greedw_p2p.wire.messages import JobPrepared, Propose

ALL_MEMBERS_WAIT_TICKS: Final = DATA_WAIT_US // TICK_US
"""Time that a slow member delays a submission. A member that refuses the job reports it earlier."""

FILES_WAIT_TICKS: Final = 240
"""Time for a machine with a job's only copy to restart. It is counted in ticks, so that it does not
expire while the leader's machine is suspended."""


class QueueChange(Record, frozen=True):
    """The queue after a change, and the final state of the waiting job that it drops, if any."""

    queue: JobQueue
    dropped: JobState | None = None


class QueueChanges:
    """Collects the reasons to change the queue while this node is the leader."""

    def __init__(self, context: Context, storage: QueueStorage) -> None:
        self._context = context
        self._storage = storage
        self._requested: tuple[QueuedJob, EntryIndex] | None = None
        """The job to append, and the newest entry that its submitter knew."""

        self._drops: dict[JobId, JobState] = {}
        self._refusals: dict[JobId, Refusals] = {}
        self._waiting_ticks: dict[JobId, int] = {}
        self._ticks_without_files: dict[JobId, int] = {}

    def on_request(self, sender: MemberId, message: Propose, ledger: Ledger) -> None:
        """Record a request to append a job, unless an earlier request is still valid."""
        job = message.queued
        is_valid = job is not None and job.origin == sender.node and not job.is_replicated
        if job is not None and is_valid and self._job_to_append(ledger) is None:
            self._requested = job, message.known

    def on_refusal(self, sender: MemberId, message: JobPrepared, ledger: Ledger) -> None:
        """Drop a job that a member cannot store, unless the submission has been acknowledged."""
        job, context = ledger.queued(message.job), self._context
        if job is None or job.may_start or sender not in ledger.config:
            return
        refusals, origin = self._refusals.setdefault(message.job, Refusals()), self.origin_of(job)
        refusals.add(sender, message.refusal, message.diagnosis, context.now_us)
        has_quorum = refusals.config_for(ledger.config, job.spec).is_quorum(self._able(job, ledger))
        if not (has_quorum and refusals.are_tolerated(origin, job.late_nodes)):
            reason = refusals.text(context, job.spec, origin, ())
            self.drop(job, JobPhase.FAILED, reason, refusals.diagnosis)

    def origin_of(self, job: QueuedJob) -> MemberId:
        """Return the member that submitted a job, or this node if the submitter has left."""
        config = self._context.config
        origin = None if config is None else config.find(job.origin)
        return self._context.id if origin is None else origin.id

    def drop(
        self, job: QueuedJob, phase: JobPhase, reason: str, diagnosis: Diagnosis = NO_DIAGNOSIS
    ) -> None:
        """End a waiting job without starting it. The first reason counts."""
        ended = JobState.started(job.spec, job.initial_state).ended(phase, reason, diagnosis)
        self._drops.setdefault(job.spec.id, ended)

    def next_job(self, ledger: Ledger) -> QueuedJob | None:
        """Return the job to start now, if any."""
        if ledger.running_job is not None or not ledger.waiting_jobs:
            return None
        head = ledger.waiting_jobs[0]
        return head if head.may_start and head.spec.id not in self._drops else None

    def holders(self, job: JobId) -> list[MemberId]:
        """Return the reachable nodes that have stored a job, including this node."""
        me = [self._context.id] if self._storage.is_stored(job) else []
        return [*me, *peers_storing(self._context, job)]

    def tick(self, *, is_leader: bool) -> None:
        """Advance the timers of rules 2 and 4. A node that is not the leader discards its state."""
        context, ledger = self._context, self._context.ledger
        if ledger is None or not is_leader or not context.reaches_quorum:
            self._requested, self._drops, self._refusals = None, {}, {}
            self._waiting_ticks, self._ticks_without_files = {}, {}
            return
        waiting = {job.spec.id: job for job in ledger.waiting_jobs}
        self._drops = {name: ended for name, ended in self._drops.items() if name in waiting}
        self._refusals = {name: one for name, one in self._refusals.items() if name in waiting}
        self._waiting_ticks = {name: self._waiting_ticks.get(name, 0) + 1 for name in waiting}
        self._ticks_without_files = {
            name: self._ticks_without_files.get(name, 0) + 1
            for name, job in waiting.items()
            if not (job.is_immediate or self.holders(name) or self._storage.is_storing(name))
            and not (job.is_reservation and is_up(context, job.origin))
        }
        for name, ticks in self._ticks_without_files.items():
            job = waiting[name]
            if ticks >= FILES_WAIT_TICKS and (
                not job.is_replicated or job == self.next_job(ledger)
            ):
                submitter = context.name_of(job.origin)
                reason = (
                    f"no reachable machine has the job's files, which were submitted on "
                    f"{submitter}; submit the job again"
                )
                self.drop(job, JobPhase.FAILED, reason)

    def pending_change(self, ledger: Ledger) -> QueueChange | None:
        """Return the change that the next entry should make to the queue, or None."""
        queue = ledger.entry.queue
        for job in ledger.waiting_jobs:
            if (dropped := self._drops.get(job.spec.id)) is not None:
                return QueueChange(without_job(queue, dropped), dropped)
            if not job.may_start and self._is_replicated(job, ledger):
                marked = msgspec.structs.replace(job, is_replicated=True)
                return QueueChange(tuple(marked if other == job else other for other in queue))
        if (appended := self._job_to_append(ledger)) is None:
            return None
        return QueueChange((appended, *queue[1:]) if appended.is_immediate else (*queue, appended))

    def _job_to_append(self, ledger: Ledger) -> QueuedJob | None:
        if self._requested is None:
            return None
        job, known = self._requested
        is_current = ledger.queue_changed_at <= known
        is_new = not ledger.has_job(job.spec.id) and ledger.queued(job.spec.id) is None
        queue = ledger.entry.queue
        is_idle = ledger.running_job is None and (not queue or has_turn(queue, job.spec.id))
        has_room = is_idle if job.is_immediate else len(queue) < QUEUE_LENGTH_MAX
        if is_current and is_new and has_room:
            return job
        self._requested = None
        return None

    def _is_replicated(self, job: QueuedJob, ledger: Ledger) -> bool:
        config, peers = ledger.config, self._context.peers
        holders = [member for member in self.holders(job.spec.id) if member in config]
        refusals = self._refusals.get(job.spec.id, Refusals())
        if not refusals.config_for(config, job.spec).is_quorum(holders):
            return False
        has_waited = self._waiting_ticks.get(job.spec.id, 0) >= ALL_MEMBERS_WAIT_TICKS
        machines = sum(machine.id in holders for machine in config.machines)
        return (has_waited and machines > 1) or all(
            member in holders for member in self._able(job, ledger) if peers.is_reachable(member)
        )

    def _able(self, job: QueuedJob, ledger: Ledger) -> list[MemberId]:
        """Return the members that are not excluded and have not refused the job."""
        excluded, refused = job.spec.exclusion, self._refusals.get(job.spec.id, Refusals())
        return [m for m in ledger.config.ids if m.node not in excluded and m not in refused.reasons]
