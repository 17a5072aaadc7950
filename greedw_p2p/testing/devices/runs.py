"""The simulated runs. Each is a coroutine that takes one step per tick, as its command polls."""

import random
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from enum import Enum, auto
from typing import Final

from greedw_p2p.cluster.pending import events as ev
from greedw_p2p.cluster.pending.facts import LogPlace
from greedw_p2p.cluster.pending.origin import OriginStatus
from greedw_p2p.cluster.whole_runs.records import (
    AttemptId,
    AttemptOutcome,
    Ending,
    RunOrder,
    StoredBytes,
    Submission,
)
from greedw_p2p.ids import NO_CONTENT, JobId
from greedw_p2p.plan.mode import is_faster
from greedw_p2p.testing.devices.cluster import DeviceCluster
from greedw_p2p.testing.devices.host import BATCH, SimDaemon
from greedw_p2p.testing.devices.oracle import DeviceOracle, DeviceUse
from greedw_p2p.wire.pending_messages import JobOffer

Steps = Iterator[None]

_TICKS: Final = 12, 30, 100
"""Choices for the duration of a run's work."""

_LONG_TICKS: Final = 200
"""The duration of a training that outlasts the whole runs beside it."""

_SET_UP_TICKS: Final = 4
_SUBMISSION_TICKS: Final = 80
"""Time after which a job that is not in the log counts as refused."""

_UNPLACED_TICKS: Final = 100
"""Time for which a run of ``--on any`` looks for an idle host. It then stays in one queue."""


class RunType(Enum):
    """The kinds of run."""

    JOB = auto()
    SCRIPT = auto()
    RANKS = auto()
    WHOLE = auto()
    HOSTED = auto()
    """A whole run whose command is a shared script."""


class SimRun:
    """One run. ``steps`` ends with it."""

    def __init__(
        self,
        name: JobId,
        kind: RunType,
        origin: SimDaemon,
        cluster: DeviceCluster,
        oracle: DeviceOracle,
    ) -> None:
        rng: random.Random = cluster.rng
        self.id: Final = name
        self.kind: Final = kind
        self.needs_job = False
        """Whether the run's job must continue. Any other job is stopped."""

        self._origin = origin
        self._cluster = cluster
        self._oracle = oracle
        self._ticks_left = rng.choice(_TICKS)
        if kind in {RunType.JOB, RunType.SCRIPT, RunType.HOSTED} and rng.random() < 0.3:
            self._ticks_left = _LONG_TICKS
        self._is_together = rng.random() < 0.4
        self._is_interrupted = kind is RunType.HOSTED and rng.random() < 0.4
        self._named_host = rng.choice(cluster.machines) if rng.random() < 0.7 else None
        self.steps: Final = self._run()

    def _run(self) -> Steps:
        match self.kind:
            case RunType.JOB:
                yield from self._submit(self._origin)
                yield from self._follow_job()
            case RunType.SCRIPT:
                yield from self._script(self._origin)
            case RunType.RANKS:
                yield from self._ranks()
            case RunType.WHOLE:
                host = yield from self._place()
                yield from self._attempt(host, 1, self._whole_command)
            case RunType.HOSTED:
                host = self._named_host or self._origin
                if host is not self._origin and len(self._cluster.machines) > 2:
                    self._cluster.exclusions[self.id] = (self._origin.node_id,)
                yield from self._attempt(host, 1, self._script)
                if self.needs_job:
                    yield from self._attempt(host, 2, self._resumed_script)

    def _work(self, host: SimDaemon, use: DeviceUse) -> Steps:
        with self._oracle.using(host, self.id, use):
            while self._ticks_left > 0:
                self._ticks_left -= 1
                yield

    # -- jobs -------------------------------------------------------------------------------------

    def _submit(self, host: SimDaemon) -> Steps:
        while True:
            if host.is_up:
                host.jobs[self.id] = None
                if host.owner.claim(self.id) is None:
                    break
            yield
        self._cluster.submit_job(host, self.id)

    def _follow_job(self, ticks: int | None = None) -> Steps:
        """Let the job run until the run's work is done, or for some ticks."""
        cluster = self._cluster
        self.needs_job = True
        end = 0 if ticks is None else self._ticks_left - ticks
        absent_ticks = 0
        while self._ticks_left > end and absent_ticks < _SUBMISSION_TICKS:
            absent_ticks = 0 if cluster.is_in_log(self.id) else absent_ticks + 1
            self._ticks_left -= cluster.oracle.liveness.running_job() == self.id
            yield
        self.needs_job = self._ticks_left > 0 and cluster.is_in_log(self.id)

    # -- scripts ----------------------------------------------------------------------------------

    @contextmanager
    def _supervised(self, host: SimDaemon) -> Generator[None]:
        host.scripts.append(self.id)
        yield
        host.scripts.remove(self.id)
        host.gpu_claims.discard(self.id)

    def _script(self, host: SimDaemon) -> Steps:
        with self._supervised(host):
            yield from _wait(host, lambda: host.owner.claim_for_new_script(self.id))
            if self._oracle.has_gpu(host):
                host.gpu_claims.add(self.id)
                yield from _wait(host, lambda: self._claim_gpu(host))
                with self._oracle.using(host, self.id, DeviceUse.SET_UP):
                    yield from (None for _ in range(_SET_UP_TICKS))
            if self._is_together:
                yield from self._submit(host)
            elif not (yield from self._own_steps(host)):
                return
            yield from self._follow_job(1 if self._is_interrupted else None)

    def _resumed_script(self, host: SimDaemon) -> Steps:
        with self._supervised(host):
            yield from _wait(host, lambda: host.owner.claim(self.id))
            yield from self._follow_job()

    def _claim_gpu(self, host: SimDaemon) -> str:
        host.forget_ended_scripts()
        return host.owner.claim_gpu(self.id, "", host.cluster_user(self.id))

    def _own_steps(self, host: SimDaemon) -> Generator[None, None, bool]:
        """Train until the end or the hand-over, and return whether a job has taken over."""
        yield from _wait(host, lambda: self._call(host, None))
        offer = JobOffer(self.id, NO_CONTENT, b"", is_observing=False, is_repeated=False)
        with self._oracle.using(host, self.id, DeviceUse.OWN_STEPS):
            while self._ticks_left > 1:
                self._ticks_left -= 1
                yield
                if not host.is_up:
                    continue
                self._call(host, offer)
                if self._is_ready(host):
                    host.post(self.id, ev.HandOverRequested(None))
                if self.id in host.jobs:
                    self._ticks_left += _TICKS[0]
                    return True
        if host.is_up:
            host.post(self.id, ev.Withdrawn())
        return False

    def _call(self, host: SimDaemon, offer: JobOffer | None) -> str:
        step_us = BATCH * host.unit_us
        excluded = self._cluster.exclusions.get(self.id, ())
        call = ev.ScriptCalled(self.id, excluded, offer, step_us=step_us, wants_worker=bool(offer))
        host.post(self.id, call)
        host.forget_ended_scripts()
        user = host.cluster_user(self.id)
        return host.owner.claim_steps(self.id, self.id, "", user, has_begun=offer is not None)

    def _is_ready(self, host: SimDaemon) -> bool:
        origin = host.pending.origin(self.id)
        status = OriginStatus() if origin is None else origin.status
        if status.forecast is None or not status.has_worker or status.awaits_members:
            return False
        is_idle = host.ledger is not None and host.ledger.running_job is None
        has_turn = is_idle and host.has_quorum and host.place_of(self.id) is LogPlace.HAS_TURN
        return has_turn and is_faster(status.forecast.step_us, status.forecast.alone_us)

    # -- ranks ------------------------------------------------------------------------------------

    def _ranks(self) -> Steps:
        origin, machines = self._origin, self._cluster.machines
        with self._supervised(origin):
            yield from _wait(origin, lambda: origin.owner.claim_for_new_script(self.id))
            origin.rank_runs.append(self.id)
            while not self._has_turn(origin) or any(host.launch for host in machines):
                yield
            for host in machines:
                host.launch = self.id
            waiting = list(machines)
            while waiting := [one for one in waiting if not one.is_up or one.owner.claim(self.id)]:
                yield
            yield from map(_ignore, zip(*(self._rank(host) for host in machines), strict=True))
            for host in machines:
                host.launch = None
            origin.rank_runs.remove(self.id)

    def _has_turn(self, host: SimDaemon) -> bool:
        return host.node is not None and host.node.rank_facts().turn == self.id

    def _rank(self, host: SimDaemon) -> Steps:
        with self._oracle.using(host, self.id, DeviceUse.RANK):
            yield from (None for _ in range(self._ticks_left))

    # -- whole runs -------------------------------------------------------------------------------

    def _place(self) -> Generator[None, None, SimDaemon]:
        if self._named_host is not None:
            return self._named_host
        with self._oracle.unplaced(self.id):
            for _ in range(_UNPLACED_TICKS):
                for host in self._cluster.machines:
                    if host.is_up and not host.orders and not host.owner.other_user:
                        return host
                yield
        return self._origin

    def _attempt(
        self, host: SimDaemon, number: int, command: Callable[[SimDaemon], Steps]
    ) -> Steps:
        attempt = AttemptId(self._origin.node_id, self.id, number)
        files = StoredBytes(), StoredBytes()
        submission = Submission(*files, "", "origin", 0, is_shared=self.kind is RunType.HOSTED)
        host.orders[attempt] = RunOrder(attempt, submission)
        while (running := host.queue.running) is None or running.id != attempt:
            yield
        yield from command(host)
        host.outcomes[attempt] = AttemptOutcome(Ending.EXITED)

    def _whole_command(self, host: SimDaemon) -> Steps:
        return self._work(host, DeviceUse.WHOLE_RUN)


def _wait(host: SimDaemon, claim: Callable[[], str | None]) -> Steps:
    """Repeat a claim until the daemon is running, and names no other user."""
    while not host.is_up or claim():
        yield


def _ignore(_: object) -> None:
    return None
