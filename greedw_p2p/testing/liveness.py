"""Liveness conditions: when a simulated cluster is required to make progress."""

from collections.abc import Callable

from greedw_p2p.ids import EntryIndex, JobId, LineageId, MemberId, NodeId
from greedw_p2p.log.entry import Entry
from greedw_p2p.testing.books import Chain, running
from greedw_p2p.testing.host import SimHost
from greedw_p2p.testing.successions import Successions


class LivenessCheck:
    """Evaluates liveness conditions from the running hosts and the oracle's history."""

    def __init__(
        self,
        hosts: list[SimHost],
        chains: dict[LineageId, Chain],
        committed: dict[MemberId, tuple[LineageId, EntryIndex]],
        successions: Successions,
        are_apart: Callable[[NodeId, NodeId], bool],
    ) -> None:
        self._hosts = hosts
        self._chains = chains
        self._committed = committed
        self._successions = successions
        self._are_apart = are_apart

    def running_job(self) -> JobId | None:
        """Return the job that is running in the newest lineage, if any."""
        job = running(self._newest())
        return None if job is None else job.spec.id

    def all_have_last_state(self) -> bool:
        """Return whether all members that could run the last job have its final checkpoint.

        A member is exempt if no host that it can reach has that checkpoint.
        """
        chain, job = self._chains[self._successions.newest], self._newest().job
        state = chain.states[chain.chosen[chain.newest]]
        having = {host.member.id for host in self._hosts if host.disk.has_state(state)}
        return job is not None and all(
            host.member.id in having
            or job.spec.id in host.failed_jobs
            or not having.intersection(self.in_reach(host))
            for host in self._hosts
            if self.is_member(host)
        )

    def none_hangs(self) -> bool:
        """Return whether every hanging worker has been killed."""
        return not any(worker.hangs for host in self._hosts for worker in host.workers.values())

    def able(self) -> frozenset[MemberId]:
        """Return a quorum of members that could continue the running job now, or an empty set.

        These members are running and unpaused, reach all other such members, and have the data and
        no failed worker. At least one has the job's state, which the others can fetch. They know
        the newest entry or can learn it, which matters because that entry may be what made them a
        quorum. The set is empty while a hanging worker is undetected, because detection takes a
        silence much longer than usual.
        """
        newest = self._newest()
        job = running(newest)
        workers = [worker for host in self._hosts for worker in host.workers.values()]
        if job is None or any(worker.is_awaited for worker in workers):
            return frozenset()
        awake = [h for h in self._hosts if self.is_member(h) and not h.is_paused]
        fit = [
            h
            for h in awake
            if job.spec.id not in h.failed_jobs and h.has_live_workers and h.data.is_here
        ]
        joined = [
            host
            for host in fit
            if not any(self._are_apart(host.node_id, other.node_id) for other in awake)
        ]
        able = frozenset(host.member.id for host in joined)
        chain = self._chains[self._successions.newest]
        state = chain.states[chain.chosen[chain.newest]]
        has_state = any(worker.current == state for h in joined for worker in h.workers.values())
        is_quorum = has_state and newest.config.is_quorum(able)
        reached = self._reached(joined)
        is_known = reached is None or chain.can_be_voted_on(reached, able)
        is_found = is_quorum and is_known and self._can_be_learnt(joined)
        return able if is_found else frozenset()

    def can_spare(self, host: SimHost) -> bool:
        """Return whether the running job could continue without a host."""
        return self._newest().config.is_quorum(self.able() - {host.member.id})

    def is_member(self, host: SimHost) -> bool:
        """Return whether a host's current incarnation is a member of the newest config."""
        return host.is_up and host.member.id in self._newest().config

    def all_are_members(self) -> bool:
        """Return whether every running host is a member of the newest config.

        Three kinds of hosts are exempt. A host that has abandoned the job is admitted only after
        the job ends. A host that no possible leader can reach is never admitted, and neither is one
        without a running contact.
        """
        job = running(self._newest())
        return all(
            self.is_member(host)
            or (job is not None and _has_given_up(host, job.spec.id))
            or not (self._knows_anybody(host) and self._may_be_admitted(host))
            for host in self._hosts
            if host.is_up
        )

    def _knows_anybody(self, host: SimHost) -> bool:
        """Return whether any of a host's contacts is running.

        A joining node that leaves before its admission and then restarts knows only the contacts in
        its invitation. If they have all left, it needs a new invitation.
        """
        return any(
            other.node_id in host.acquaintances
            for other in self._hosts
            if other.is_up and other is not host
        )

    def _may_be_admitted(self, host: SimHost) -> bool:
        config, near = self._newest().config, self.in_reach(host)
        return any(
            other.member.id in near and config.is_quorum(self.in_reach(other))
            for other in self._hosts
            if self.is_member(other)
        )

    def in_reach(self, host: SimHost) -> list[MemberId]:
        """Return the incarnations that a host reaches in both directions, including itself."""
        others = (other for other in self._hosts if other.is_up)
        return [o.member.id for o in others if not self._are_apart(o.node_id, host.node_id)]

    def may_go_on(self, *, all_are_up: bool) -> bool:
        """Return whether the running hosts are required to make progress.

        If all hosts are running and no pair is permanently unreachable, progress is required unless
        the last members have left, which ends the cluster. Otherwise the running hosts must be able
        to learn the last chosen entry. Some member must also reach a quorum of the newest config
        and of every config that a running node has accepted, counted by incarnation. Failing that,
        recovery is required if all running hosts reach each other and include a quorum of each of
        these configs, counted by node.
        """
        up = [host for host in self._hosts if host.is_up]
        apart = any(len(self.in_reach(host)) < len(up) for host in up)
        left = [host.member.id for host in self._hosts if host.stopped is not None]
        must = bool(up) and all_are_up and not apart and not {*self._newest().config.ids} <= {*left}
        if must or not self._can_be_learnt(up):
            return must
        accepted = [h.disk.durable.accepted for h in up if h.disk.durable is not None]
        configs = [self._newest().config, *(a.config for a in accepted if a is not None)]
        for middle in (host for host in up if host.member.id in configs[0]):
            if all(config.is_quorum(self.in_reach(middle)) for config in configs):
                return True
        # Otherwise the surviving members must start new incarnations to enable recovery.
        here = {host.node_id for host in up}
        return not apart and all(
            config.is_quorum(m for m in config.ids if m.node in here) for config in configs
        )

    def _can_be_learnt(self, up: list[SimHost]) -> bool:
        """Return whether the running hosts know the newest entry or can learn it."""
        chain = self._chains[self._successions.newest]
        lives = {host.node_id: host.member.incarnation for host in up}
        reached = self._reached(up)
        found = self._successions.can_be_found(chain.lineage, up)
        return found and (reached is None or chain.can_be_decided(reached, lives))

    def _reached(self, up: list[SimHost]) -> EntryIndex | None:
        """Return the highest index in the newest lineage that any of the hosts has committed."""
        known = [at for host in up if (at := self._committed.get(host.member.id)) is not None]
        newest = self._successions.newest
        return max((index for lineage, index in known if lineage == newest), default=None)

    def _newest(self) -> Entry:
        chain = self._chains[self._successions.newest]
        return chain.entries[chain.chosen[chain.newest]]


def _has_given_up(host: SimHost, job: JobId) -> bool:
    """Return whether a host has abandoned a job. Only a member has to announce that."""
    worker = host.workers.get(job)
    return job in host.failed_jobs or (worker is not None and worker.memory.differences > 1)
