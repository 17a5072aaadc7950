"""Chooses the hosts of an origin's runs, and the runs that move to another host.

Rules:

1. A run avoids a host whose ``Concern`` is greater than that of another host that could start it.
   It goes to the shortest queue among the rest, and then to the most free memory.
2. A waiting run leaves a host that it avoids, even for a longer queue.
3. Otherwise it moves only to an idle host that it does not avoid.
4. A running command will probably continue for as long as it has run. It therefore counts for as
   many further runs as fit into its age, given the duration of the script's earlier runs.
5. A host whose GPU the run's framework cannot use counts as a CPU. It returns the run, which then
   goes to another GPU, or to any host if none is left.
"""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from enum import IntEnum
from functools import partial
from typing import Final, NamedTuple

from msgspec.structs import replace

from greedw_p2p.cluster.whole_runs.failing_hosts import FailingHosts
from greedw_p2p.cluster.whole_runs.records import AttemptId, Goal, HostPhase, HostReport
from greedw_p2p.cluster.whole_runs.sent_run import HostChoice, PlacementText, SentPhase, SentRun
from greedw_p2p.ids import JobId, NodeId

_FAILURES_TEXT: Final = "has had several runs of this script fail within a minute"

_UNKNOWN_DURATION_S: Final = 3600
"""A shorter guess would leave a host without work when its run ends while the origin sleeps."""


class Concern(IntEnum):
    """The reasons to avoid a host, the weakest first."""

    NONE = 0
    OCCUPIED = 1
    """Another program fills its GPU (``gpu_watch.py``)."""

    FAILING = 2
    """The run's script fails at once there (``failing_hosts.py``)."""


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

    def __init__(
        self, runs: Collection[SentRun], hosts: KnownHosts, ended: Collection[SentRun], now_s: int
    ) -> None:
        self._runs = runs
        self._hosts = hosts
        self._failing = FailingHosts([*ended, *runs])
        self._durations_s = {
            run.script: max(run.outcome.duration_s, 1)
            for run in sorted((*ended, *runs), key=lambda run: run.position)
            if run.script and run.outcome is not None and run.outcome.is_success
            if run.outcome.duration_s is not None
        }
        self._ages_s = {
            node: max(now_s - attempt.started_s, 0)
            for node, host in hosts.items()
            for attempt in host.report.attempts
            if attempt.phase is HostPhase.RUNNING and attempt.started_s
        }
        self._refusals = {
            (r.order.submission.project, n) for r in runs for n, _ in (*r.refusals, *r.cpu_hosts)
        }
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
        self._blocked = {
            node
            for node, host in hosts.items()
            if host.report.device.is_limited or _has_stalled_queue(host.report)
        }
        self._loads = Counter(node for one, node in places.items() if one not in self._stalled)

    def choice_of(self, run: SentRun) -> HostChoice:
        """Return a run's choice, as far as its earlier attempts have not changed it."""
        if run.home is not None:
            return HostChoice(run.home)
        if not run.cpu_hosts:
            return run.choice
        gpus = replace(run.choice, without=(*run.choice.without, *dict(run.cpu_hosts)))
        has_gpu = any(node not in dict(run.refusals) for node in allowed_hosts(gpus, self._hosts))
        return gpus if has_gpu else replace(run.choice, needs_gpu=False)

    def candidates(self, run: SentRun) -> list[NodeId]:
        """Return the hosts that may be offered a run."""
        allowed, refusers = allowed_hosts(self.choice_of(run), self._hosts), dict(run.refusals)
        return [node for node in allowed if node not in refusers]

    def avoided(self, run: SentRun) -> dict[NodeId, Concern]:
        """Return the candidates for which a better one exists."""
        concerns = {node: self._concern(run, node) for node in self.candidates(run)}
        usable = (n for n in concerns if n not in self._blocked and not self._has_refused(run, n))
        least = min((concerns[node] for node in usable), default=max(Concern))
        return {node: concern for node, concern in concerns.items() if concern > least}

    def assign(self, run: SentRun) -> NodeId | None:
        """Count a run for the host with the shortest queue, and return that host."""
        best = min(self._suitable(run), key=partial(self._rank, run), default=None)
        if best is not None:
            self._loads[best] += 1
        return best

    def describe(self, run: SentRun, node: NodeId) -> PlacementText:
        """Return the texts for a run that is assigned to a host."""
        host = self._hosts[node]
        notes = tuple(self._skip_note(*one) for one in self.avoided(run).items())
        notes += tuple(
            f"skipped {self._hosts[other].name}: it {reason}"
            for other, reason in run.cpu_hosts
            if other != node and other in self._hosts
        )
        is_failing = self._concern(run, node) is Concern.FAILING
        warnings: tuple[str, ...] = ()
        if is_failing and self._failing.works_elsewhere(run, node):
            warnings = (f"{host.name} {_FAILURES_TEXT}, although it works on another machine",)
        return PlacementText(host.report.device.description, notes, warnings)

    def moves(self) -> Iterator[JobId]:
        """Yield the runs on avoided hosts, and one for each idle host, first those that move."""
        idle = [node for node in sorted(self._hosts) if self._is_idle(node)]
        waiting = (run for run in self._runs if SentPhase.OFFERED <= run.phase <= SentPhase.QUEUED)
        # The newest run of a queue is the least likely to start during its withdrawal.
        for run in sorted(waiting, key=lambda run: (-run.order.goal, -run.position)):
            if run.host is None or run.order.goal > Goal.WITHDRAW:
                continue
            if run.choice.named == run.host:  # no other host is allowed
                continue
            targets = [node for node in self._suitable(run) if node in idle and node != run.host]
            targets = [node for node in targets if not self._has_refused(run, node)]
            is_avoided = run.host in self.avoided(run)
            if is_avoided or (targets and self._is_delayed(run, run.host)):
                if targets:
                    idle.remove(min(targets, key=partial(self._rank, run)))
                self._loads[run.host] -= 1
                yield run.id

    def _suitable(self, run: SentRun) -> list[NodeId]:
        avoided = self.avoided(run)
        return [node for node in self.candidates(run) if node not in avoided]

    def _concern(self, run: SentRun, node: NodeId) -> Concern:
        device = self._hosts[node].report.device
        if self._failing.is_failing(run, node, device):
            return Concern.FAILING
        return Concern.OCCUPIED if device.other_bytes else Concern.NONE

    def _has_refused(self, run: SentRun, node: NodeId) -> bool:
        return (run.order.submission.project, node) in self._refusals

    def _skip_note(self, node: NodeId, concern: Concern) -> str:
        host = self._hosts[node]
        reason = _FAILURES_TEXT if concern is Concern.FAILING else host.report.device.occupation
        return f"skipped {host.name}: it {reason}. To use it anyway: --on {host.name}"

    def _is_idle(self, node: NodeId) -> bool:
        return not self._loads[node] and self._hosts[node].report.device.is_available

    def _is_delayed(self, run: SentRun, node: NodeId) -> bool:
        if node not in self._hosts:
            return False
        if run.order.attempt in self._stalled:
            return run.phase is SentPhase.QUEUED  # else the origin itself may be the cause
        # If the first run could move too, two origins might withdraw and offer in step forever.
        stays = run.order.goal is Goal.RUN and run.order.attempt == self._first_attempt(node)
        is_behind = self._loads[node] > 1 and not stays
        return is_behind or not self._hosts[node].report.device.is_available

    def _first_attempt(self, node: NodeId) -> AttemptId | None:
        """Return the attempt that has a host's device, or else the first one that awaits it."""
        attempts = [one for one in self._hosts[node].report.attempts if one.id not in self._stalled]
        running = [one.id for one in attempts if one.phase is HostPhase.RUNNING]
        waiting = [one.id for one in attempts if one.phase < HostPhase.RUNNING]
        return next(iter(running or waiting), None)

    def _rank(self, run: SentRun, node: NodeId) -> tuple[int, int, int, int, int, NodeId]:
        host = self._hosts[node]
        device = host.report.device
        duration_s = self._durations_s.get(run.script, _UNKNOWN_DURATION_S)
        queue = self._loads[node] + bool(device.user) + self._ages_s.get(node, 0) // duration_s
        free_bytes = device.memory_bytes - device.other_bytes
        return device.is_limited, queue, -free_bytes, -device.cores, host.is_local, node


def _has_stalled_queue(report: HostReport) -> bool:
    stalled = set(report.stalled)
    return any(one.phase is HostPhase.QUEUED and one.id in stalled for one in report.attempts)
