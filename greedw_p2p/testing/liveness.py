"""Liveness conditions: when a simulated cluster is required to make progress."""

from collections.abc import Callable

from greedw_p2p.cluster.log.entry import Entry
from greedw_p2p.config import Config
from greedw_p2p.description.progress import JobPhase, JobState
from greedw_p2p.errors import Cause
from greedw_p2p.ids import EntryIndex, JobId, LineageId, MemberId, NodeId
from greedw_p2p.testing.arithmetic import with_rounding
from greedw_p2p.testing.host import SimHost
from greedw_p2p.testing.oracle_history import LineageHistory, running_job
from greedw_p2p.testing.recovery_oracle import RecoveryOracle


class LivenessCheck:
    """Evaluates liveness conditions from the running hosts and the oracle's history."""

    def __init__(
        self,
        hosts: list[SimHost],
        histories: dict[LineageId, LineageHistory],
        committed: dict[MemberId, tuple[LineageId, EntryIndex]],
        recovery: RecoveryOracle,
        is_unreachable_pair: Callable[[NodeId, NodeId], bool],
    ) -> None:
        self._hosts = hosts
        self._histories = histories
        self._committed = committed
        self._recovery = recovery
        self._is_unreachable_pair = is_unreachable_pair

    def running_job(self) -> JobId | None:
        """Return the job that is running in the newest lineage, if any."""
        job = running_job(self._newest_entry())
        return None if job is None else job.spec.id

    def round_samples(self) -> int:
        """Return the number of samples in a round of the running job, or 0."""
        job = running_job(self._newest_entry())
        return 0 if job is None else job.spec.round_samples

    def newest_config(self) -> Config:
        """Return the newest chosen config of the newest lineage."""
        return self._newest_entry().config

    def queued_jobs(self) -> tuple[JobId, ...]:
        """Return the jobs in the queue of the newest lineage."""
        return tuple(job.spec.id for job in self._newest_entry().queue)

    def all_have_final_state(self) -> bool:
        """Return whether all members that could run the last job have its final checkpoint.

        A member is exempt if no host that it can reach has that checkpoint. A job that non-finite
        gradients have paused writes none, although an earlier checkpoint may have the same state.
        """
        history, job = self._histories[self._recovery.newest], self._newest_entry().job
        if job and job.phase is JobPhase.PAUSED and job.diagnosis.cause is Cause.NOT_FINITE:
            return True
        state = history.states[history.chosen[history.newest]]
        holders = {
            host.member.id
            for host in self._hosts
            if any(with_rounding(c.state) == state for _, c in host.disk.checkpoints())
        }
        return job is not None and all(
            host.member.id in holders
            or job.spec.id in host.failed_jobs
            or _is_left_out(host, job)
            or not holders.intersection(self.reachable_members(host))
            for host in self._hosts
            if self.is_member(host)
        )

    def no_worker_hangs(self) -> bool:
        """Return whether every hanging worker has been killed."""
        return not any(worker.hangs for host in self._hosts for worker in host.workers.values())

    def capable_quorum(self) -> frozenset[MemberId]:
        """Return a quorum of members that could continue the running job now, or an empty set.

        These members are running and unpaused, reach all other such members, and have the data and
        no failed worker. At least one has the job's state, which the others can fetch. They know
        the newest entry or can learn it, which matters because that entry's config may be the first
        in which they are a quorum. The set is empty while a hanging worker is undetected, because
        detecting a hang takes much longer than a round.
        """
        newest = self._newest_entry()
        job = running_job(newest)
        workers = [worker for host in self._hosts for worker in host.workers.values()]
        if job is None or any(worker.has_undetected_hang for worker in workers):
            return frozenset()
        unpaused = [h for h in self._hosts if self.is_member(h) and not h.is_paused]
        healthy = [
            h
            for h in unpaused
            if job.spec.id not in h.failed_jobs and h.has_live_workers and h.data.is_present
            if not _is_left_out(h, job)
        ]
        connected = [
            host
            for host in healthy
            if not any(self._is_unreachable_pair(host.node_id, other.node_id) for other in unpaused)
        ]
        have_failed = all(host.program.failed_round == job.next_round for host in connected)
        if have_failed and not all(host.has_live_workers for host in unpaused):
            return frozenset()  # the only worker that may compute the samples must first restart
        members = frozenset(host.member.id for host in connected)
        history = self._histories[self._recovery.newest]
        state = history.states[history.chosen[history.newest]]
        has_state = any(worker.current == state for h in connected for worker in h.workers.values())
        is_quorum = has_state and newest.config.is_quorum(members)
        committed_index = self._highest_committed(connected)
        is_known = committed_index is None or history.can_be_voted_on(committed_index, members)
        can_continue = is_quorum and is_known and self._can_learn_newest(connected)
        return members if can_continue else frozenset()

    def can_spare(self, host: SimHost) -> bool:
        """Return whether the running job could continue without a host."""
        return self._newest_entry().config.is_quorum(self.capable_quorum() - {host.member.id})

    def is_member(self, host: SimHost) -> bool:
        """Return whether a host's current incarnation is a member of the newest config."""
        return host.is_up and host.member.id in self._newest_entry().config

    def all_are_members(self) -> bool:
        """Return whether every running host is a member of the newest config.

        Three kinds of hosts are exempt. A host that has abandoned the job or is left out is
        admitted only after the job ends. A host that no possible leader can reach is never
        admitted, and neither is one without a running contact.
        """
        job = running_job(self._newest_entry())
        return all(
            self.is_member(host)
            or (job is not None and (_has_abandoned(host, job.spec.id) or _is_left_out(host, job)))
            or not (self._has_running_contact(host) and self._may_be_admitted(host))
            for host in self._hosts
            if host.is_up
        )

    def _has_running_contact(self, host: SimHost) -> bool:
        """Return whether any of a host's contacts is running.

        A joining node that leaves before its admission and then restarts knows only the contacts in
        its invitation. If they have all left, it needs a new invitation.
        """
        return any(
            other.node_id in host.known_peers
            for other in self._hosts
            if other.is_up and other is not host
        )

    def _may_be_admitted(self, host: SimHost) -> bool:
        config, reachable = self._newest_entry().config, self.reachable_members(host)
        return any(
            other.member.id in reachable and config.is_quorum(self.reachable_members(other))
            for other in self._hosts
            if self.is_member(other)
        )

    def reachable_members(self, host: SimHost) -> list[MemberId]:
        """Return the incarnations that a host reaches in both directions, including itself."""
        others = (other for other in self._hosts if other.is_up)
        return [
            o.member.id for o in others if not self._is_unreachable_pair(o.node_id, host.node_id)
        ]

    def must_make_progress(self, *, all_are_up: bool) -> bool:
        """Return whether the running hosts are required to make progress.

        If all hosts are running and no pair is permanently unreachable, progress is required unless
        all machines have left, which ends the cluster. Otherwise the running hosts must be able
        to learn the last chosen entry. Some member must also reach a quorum of the newest config
        and of every config that a running node has accepted, counted by incarnation. Failing that,
        recovery is required if all running hosts reach each other and include a quorum of each of
        these configs, counted by node.
        """
        up = [host for host in self._hosts if host.is_up]
        is_partitioned = any(len(self.reachable_members(host)) < len(up) for host in up)
        stopped = [host.member.id for host in self._hosts if host.stopped is not None]
        is_required = (
            bool(up)
            and all_are_up
            and not is_partitioned
            and not self._newest_entry().config.has_only(*stopped)
        )
        if is_required or not self._can_learn_newest(up):
            return is_required
        accepted = [h.disk.durable.accepted for h in up if h.disk.durable is not None]
        configs = [self._newest_entry().config, *(a.config for a in accepted if a is not None)]
        for candidate in (host for host in up if host.member.id in configs[0]):
            if all(config.is_quorum(self.reachable_members(candidate)) for config in configs):
                return True
        # Otherwise the surviving members must start new incarnations to enable recovery.
        running_nodes = {host.node_id for host in up}
        return not is_partitioned and all(
            config.is_quorum(m for m in config.ids if m.node in running_nodes) for config in configs
        )

    def _can_learn_newest(self, up: list[SimHost]) -> bool:
        """Return whether the running hosts know the newest entry or can learn it."""
        history = self._histories[self._recovery.newest]
        incarnations = {host.node_id: host.member.incarnation for host in up}
        committed_index = self._highest_committed(up)
        is_discoverable = self._recovery.can_be_discovered(history.lineage, up)
        return is_discoverable and (
            committed_index is None
            or history.can_be_chosen_or_recovered(committed_index, incarnations)
        )

    def _highest_committed(self, up: list[SimHost]) -> EntryIndex | None:
        """Return the highest index in the newest lineage that any of the hosts has committed."""
        known = [at for host in up if (at := self._committed.get(host.member.id)) is not None]
        newest = self._recovery.newest
        return max((index for lineage, index in known if lineage == newest), default=None)

    def _newest_entry(self) -> Entry:
        history = self._histories[self._recovery.newest]
        return history.entries[history.chosen[history.newest]]


def _is_left_out(host: SimHost, job: JobState) -> bool:
    """Return whether the user has excluded a host from a job, or its device is unsuitable."""
    return host.node_id in job.spec.exclusion or job.spec.id in host.data.unsuitable_jobs


def _has_abandoned(host: SimHost, job: JobId) -> bool:
    """Return whether a host has abandoned a job, which a non-member does not announce."""
    worker = host.workers.get(job)
    return job in host.failed_jobs or (worker is not None and worker.memory.divergences > 1)
