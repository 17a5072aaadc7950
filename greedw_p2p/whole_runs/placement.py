"""Chooses the hosts of an origin's runs, and the runs that move to an idle host."""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple

from greedw_p2p.ids import JobId, NodeId
from greedw_p2p.whole_runs.records import AttemptId, Goal, HostPhase, HostReport
from greedw_p2p.whole_runs.sent_run import HostChoice, SentPhase, SentRun


class KnownHost(NamedTuple):
    """A connected node with its newest report. One that ``is_local`` is on the origin's machine."""

    name: str
    report: HostReport
    is_local: bool = False

    @property
    def is_permitted(self) -> bool:
        """Whether its owner allows the origin's programs."""
        return self.is_local or self.report.device.allows_members


KnownHosts = Mapping[NodeId, KnownHost]


def allowed_hosts(choice: HostChoice, hosts: KnownHosts) -> list[NodeId]:
    """Return the connected hosts of a choice. A named one gives its own reason for a refusal."""
    if choice.named is not None:
        return [choice.named] if choice.named in hosts else []
    return [
        node
        for node, host in sorted(hosts.items())
        if node not in choice.without and host.is_permitted
        if host.report.device.has_gpu or not choice.needs_gpu
    ]


class HostLoads:
    """The length of each host's queue, with the offers that its report does not show yet."""

    def __init__(self, runs: Collection[SentRun], hosts: KnownHosts) -> None:
        self._runs = runs
        self._hosts = hosts
        self._stalled = {one for host in hosts.values() for one in host.report.stalled}
        places = {
            attempt.id: node
            for node, host in sorted(hosts.items())
            for attempt in host.report.attempts
            if attempt.phase <= HostPhase.RUNNING
        }
        for run in runs:
            if run.host is not None and run.phase <= SentPhase.RUNNING:
                places[run.order.attempt] = run.host
        self._loads = Counter(node for one, node in places.items() if one not in self._stalled)

    def candidates(self, run: SentRun) -> list[NodeId]:
        """Return the hosts that may be offered a run."""
        choice = run.choice if run.home is None else HostChoice(run.home)
        refusers = dict(run.refusals)
        return [node for node in allowed_hosts(choice, self._hosts) if node not in refusers]

    def assign(self, run: SentRun) -> NodeId | None:
        """Count a run for the host with the shortest queue, and return that host."""
        best = min(self.candidates(run), key=self._rank, default=None)
        if best is not None:
            self._loads[best] += 1
        return best

    def moves(self) -> Iterator[JobId]:
        """Yield one waiting run for each idle host, beginning with those that already move."""
        idle = [node for node in sorted(self._hosts) if self._is_idle(node)]
        waiting = (run for run in self._runs if SentPhase.OFFERED <= run.phase <= SentPhase.QUEUED)
        refusals = {(r.order.submission.project, n) for r in self._runs for n, _ in r.refusals}
        # The newest run of a queue is the least likely to start during its withdrawal.
        for run in sorted(waiting, key=lambda run: (-run.order.goal, -run.position)):
            if not idle:
                return
            targets = [node for node in self.candidates(run) if node in idle and node != run.host]
            targets = [n for n in targets if (run.order.submission.project, n) not in refusals]
            if targets and run.host is not None and self._is_delayed(run, run.host):
                idle.remove(min(targets, key=self._rank))
                self._loads[run.host] -= 1
                yield run.id

    def _is_idle(self, node: NodeId) -> bool:
        return not self._loads[node] and self._hosts[node].report.device.is_available

    def _is_delayed(self, run: SentRun, node: NodeId) -> bool:
        if node not in self._hosts or run.order.goal > Goal.WITHDRAW:
            return False
        if run.order.attempt in self._stalled:
            return run.phase is SentPhase.QUEUED  # else the origin itself may be the cause
        # If the first run could move too, two origins might withdraw and offer in step forever.
        stays = run.order.goal is Goal.RUN and run.order.attempt == self._first_attempt(node)
        is_behind = self._loads[node] > 1 and not stays
        return is_behind or not self._hosts[node].report.device.is_available

    def _first_attempt(self, node: NodeId) -> AttemptId | None:
        """Return the attempt that has a host's device, or else the oldest one that awaits it."""
        attempts = [one for one in self._hosts[node].report.attempts if one.id not in self._stalled]
        running = [one.id for one in attempts if one.phase is HostPhase.RUNNING]
        waiting = [one.id for one in attempts if one.phase < HostPhase.RUNNING]
        return next(iter(running or waiting), None)

    def _rank(self, node: NodeId) -> tuple[int, int, int, int, int, NodeId]:
        host = self._hosts[node]
        device = host.report.device
        queue = self._loads[node] + bool(device.user)
        return device.is_limited, queue, -device.memory_bytes, -device.cores, host.is_local, node
