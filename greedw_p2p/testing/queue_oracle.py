"""The oracle's checks of the job queue.

Every acknowledged job starts exactly once in the surviving history and in order, unless a user
stops it or it fails with cause. A run checks at its end that the queue drains.

Every job starts in a final execution mode, which a quorum of workers has loaded.
"""

from collections.abc import Sequence

from greedw_p2p.cluster.log.entry import Entry
from greedw_p2p.cluster.log.job_queue import has_turn
from greedw_p2p.cluster.node.effects import Reply
from greedw_p2p.config import config_for_job
from greedw_p2p.description.progress import JobPhase, JobState
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import EntryId, JobId, NodeId, StateDigest, short
from greedw_p2p.testing.host import SimHost
from greedw_p2p.testing.oracle_history import Require, running_job
from greedw_p2p.wire.messages import InstallStatus, JobPrepared


class QueueOracle:
    """Checks the job queue of every chosen entry and of every recovery."""

    def __init__(self, hosts: list[SimHost], require: Require) -> None:
        self._hosts = hosts
        self._require = require
        self.submissions: dict[int, JobId] = {}
        """The jobs that may be queued, by the number of their request."""

        self.acknowledged: list[JobId] = []
        """The jobs that were reported as queued, in the order of their replies."""

        self._queued: list[JobId] = []
        """The jobs that have entered the queue, in the order of their newest entry into it."""

        self.busy: dict[JobId, set[NodeId]] = {}
        """The hosts that have reported a whole run to each job."""

        self._ended: set[JobId] = set()
        self._refused: set[JobId] = set()
        self._prepared: dict[JobSpec, dict[NodeId, set[StateDigest]]] = {}
        """The hosts that were ready with a worker in each mode, and their initial states."""

        self._started: dict[EntryId, tuple[JobId, ...]] = {}
        """The queued jobs that have started in the history up to each chosen entry."""

    def started_before(self, entry_id: EntryId) -> tuple[JobId, ...]:
        """Return the queued jobs that have started in the history up to an entry, in order."""
        return self._started.get(entry_id, ())

    def on_prepared(self, host: SimHost, message: JobPrepared) -> None:
        """Record a member's readiness, or its refusal, which is a cause for a job to fail."""
        if message.refusal:
            self._refused.add(message.job)
        elif (worker := host.workers.get(message.job)) is not None:
            self._prepared.setdefault(worker.spec, {}).setdefault(host.node_id, set()).add(
                message.state
            )

    def on_status(self, host: SimHost, message: InstallStatus) -> None:
        """Record a member's report that a whole run has its device."""
        if message.whole_run is not None:
            self.busy.setdefault(message.job, set()).add(host.node_id)

    def on_reply(self, reply: Reply) -> None:
        """Record that a job in the queue was acknowledged."""
        job = self.submissions.get(reply.request)
        if job is not None and job in self._queued and not reply.error:
            self.acknowledged.append(job)

    def check_entry(self, before: Entry, entry: Entry, entry_id: EntryId) -> None:
        """Check how a chosen entry changes the queue, and the job that it starts."""
        if started := self.started_before(entry.previous):
            self._started[entry_id] = started
        if not before.queue and not entry.queue:
            return
        label = f"entry {entry.index} of {short(entry.lineage)}"
        ended = [job for job in (entry.dropped, entry.job) if job and not _is_running(job)]
        if (
            entry.job is not None
            and _is_running(entry.job)
            and any(job.is_immediate for job in before.queue)
        ):
            ended.append(entry.job)  # it leaves the queue when it starts
        old, new = _ids(before), _ids(entry)
        has_replaced_reservation = new and new[0] not in old and has_turn(before.queue, new[0])
        if has_replaced_reservation:
            self._queued = [new[0] if job == old[0] else job for job in self._queued]
            old = [new[0], *old[1:]]
        kept = [job for job in old if all(job != other.spec.id for other in ended)]
        self._require(new[: len(kept)] == kept, f"{label} loses or reorders a queued job")
        self._ended.update(job for job in old if job not in kept)
        for job in new[len(kept) :]:
            self._require(job not in (*old, *started), f"{label} queues {job} a second time")
            self._queued = [*(other for other in self._queued if other != job), job]
        self._check_replicated(before, entry, label)
        if entry.dropped is not None and entry.dropped.phase is JobPhase.FAILED:
            self._check_failure(before, entry.dropped, label)
        running = running_job(entry)
        if running is not None and running_job(before) is None and running.spec.id in old:
            job = running.spec.id
            self._require(job == old[0], f"{label} starts {job} before {old[0]}")
            self._require(job not in started, f"{label} starts {job} a second time")
            self._started[entry_id] = (*started, job)
            self._check_mode(before, running, label)

    def check_recovery(self, first: Entry, first_id: EntryId) -> None:
        """Check that a new lineage's queue has the acknowledged jobs that have not ended."""
        self._started[first_id] = self.started_before(first.previous)
        due = [job for job in self._queued if job in self.acknowledged and job not in self._ended]
        self._require(
            [job for job in _ids(first) if job in due] == due,
            f"lineage {short(first.lineage)} loses or reorders an acknowledged job",
        )

    def _check_mode(self, before: Entry, job: JobState, label: str) -> None:
        """Check that a job starts in a final mode that a quorum has, with that mode's state."""
        spec, prepared = job.spec, self._prepared.get(job.spec, {})
        self._require(spec.mode.choice is None, f"{label} starts {spec.id} with an open mode")
        ready = [m for m in before.config.ids if m.node in prepared]
        absent = {*job.excluded_nodes, *self.busy.get(spec.id, ())}.difference(prepared)
        configs = (config_for_job(before.config, nodes) for nodes in (job.excluded_nodes, absent))
        self._require(
            any(config.is_quorum(ready) for config in configs),
            f"{label} starts {spec.id} in a mode that no quorum has loaded",
        )
        states = {state for reported in prepared.values() for state in reported}
        self._require(
            job.initial_state in states or not all(states),  # a worker may have lost the state
            f"{label} starts {spec.id} with the initial state of another mode",
        )

    def _check_replicated(self, before: Entry, entry: Entry, label: str) -> None:
        """Check that a job is marked as replicated only if a quorum's disks have its files."""
        for job in entry.queue:
            if job.is_replicated and job not in before.queue:
                nodes = [host.node_id for host in self._holders(job.spec.id)]
                self._require(
                    config_for_job(
                        before.config, job.spec.exclusion.among(before.config.nodes)
                    ).is_quorum(m for m in before.config.ids if m.node in nodes),
                    f"{label} accepts {job.spec.id} before a quorum has its files",
                )

    def _check_failure(self, before: Entry, failed: JobState, label: str) -> None:
        """Check that an acknowledged job fails only if it was refused or its files are gone."""
        job = failed.spec.id
        has_files = any(
            host.member.id in before.config for host in self._holders(job) if host.is_up
        )
        self._require(
            job not in self.acknowledged or job in self._refused or not has_files,
            f"{label} fails {job} without cause: {failed.reason}",
        )

    def _holders(self, job: JobId) -> Sequence[SimHost]:
        return [host for host in self._hosts if job in host.disk.queued_jobs]


def _ids(entry: Entry) -> list[JobId]:
    return [job.spec.id for job in entry.queue]


def _is_running(job: JobState) -> bool:
    return job.phase is JobPhase.RUNNING
