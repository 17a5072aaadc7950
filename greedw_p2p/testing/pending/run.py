"""Runs one seed: injects the faults, repairs them, and checks that everything comes to an end.

The checks, besides those of ``oracle.py``:

- A live script gets its hand-over. It is refused only if its machine or all others are defective.
- If the script's death is the only fault, a member continues a job that has its reference.
- A withdrawn job is stopped, unless the origin has restarted since.
- No worker, state or reservation is left.
"""

import random
from functools import partial
from typing import Final

from greedw_p2p.cluster.pending.facts import LogPlace
from greedw_p2p.ids import NodeId
from greedw_p2p.testing.pending.host import Defect, PendingHost
from greedw_p2p.testing.pending.oracle import PendingViolationError, require
from greedw_p2p.testing.pending.script import SimRole, SimScript
from greedw_p2p.testing.pending.world import SECOND_US, World
from greedw_p2p.testing.runner import RunOutcome

PROFILE: Final = "pending"

_OUTAGE_S: Final = 60
_JOB_S: Final = 30
_LIMIT_S: Final = 1_500
_REFUSING: Final = Defect.FAILS_SET_UP, Defect.FAILS_ADMISSION


class _Simulation:
    def __init__(self, seed: int, nodes: int | None) -> None:
        rng = random.Random(seed)  # noqa: S311 - reproducible
        self._has_faults = rng.random() < 0.8
        self._faults_s = rng.choice((20, 120))
        self._is_origin_lost = False
        count = max(nodes or rng.randint(2, 5), 2)
        self.world = World(rng, count, has_faults=self._has_faults)
        self._hosts: dict[NodeId, PendingHost] = {}
        for member in self.world.config.members:
            self._hosts[member.node] = PendingHost(self.world, member, self._hosts)
        self._origin = self._hosts[self.world.origin]
        self._members = [host for host in self._hosts.values() if host is not self._origin]
        self.script = SimScript(self.world, self._origin)
        if rng.random() < 0.5:
            self.world.within(self._faults_s, self._kill_script)
        if self._has_faults:
            self._plan_defects()
            self._plan_faults()

    def run(self) -> str:
        """Return the description of a stall, or an empty string."""
        world = self.world
        for second in range(1, _LIMIT_S):
            world.run_until(second * SECOND_US)
            for host in self._hosts.values():
                if host.is_up:
                    host.tick()
            self.script.tick()
            if second % _JOB_S == 0:
                self._finish_jobs()
            if second > self._faults_s + _OUTAGE_S:
                world.loss = 0
                if not self._unfinished():
                    self._check_outcome()
                    return ""
        return self._unfinished()

    def _finish_jobs(self) -> None:
        """End the running jobs, except those that the origin has to stop."""
        if self._is_origin_lost:
            self.world.reserve(())
        for job in self.world.first_steps:
            must_be_stopped = self.script.withdrawals.get(job) == self._origin.me.incarnation
            if self._is_origin_lost or not must_be_stopped:
                self.world.places[job] = LogPlace.ENDED

    def _unfinished(self) -> str:
        if self.script.role not in {SimRole.FOLLOWING, SimRole.REFUSED, SimRole.DEAD}:
            return "the script gets neither a hand-over nor a refusal"
        if any(place is not LogPlace.ENDED for place in self.world.places.values()):
            return "a reservation or a withdrawn job is left in the queue"
        if any(host.jobs or host.node.programs() for host in self._hosts.values()):
            return "a worker or a state is left"
        return ""

    def _check_outcome(self) -> None:
        script = self.script
        if script.role is SimRole.REFUSED:
            is_unable = self._origin.defect in _REFUSING
            is_alone = all(host.defect in _REFUSING for host in self._members)
            require(is_unable or is_alone, "a job is refused although a member can run it")
        elif script.role is SimRole.DEAD and not self._has_faults and script.has_offered:
            require(self.world.first_steps, "no member continues the job of a dead script")

    # -- faults -----------------------------------------------------------------------------------

    def _plan_defects(self) -> None:
        rng = self.world.rng
        if len(self._members) > 1 and rng.random() < 0.15:  # the others are still a quorum
            rng.choice(self._members).defect = Defect.HANGS_IN_PROBE
            return
        if rng.random() < 0.15:
            for host in self._members:
                host.defect = Defect.LACKS_MEMORY
        for host in self._hosts.values():
            if rng.random() < (0.1 if host is self._origin else 0.4):
                host.defect = rng.choice((Defect.SLOW, Defect.LACKS_MEMORY, *_REFUSING))

    def _plan_faults(self) -> None:
        world = self.world
        world.loss = world.rng.choice((0, 0.05, 0.4))
        for host in self._hosts.values():
            if host is not self._origin and world.rng.random() < 0.1:  # it joins late
                self._crash(host)
            for fault in (self._crash, self._partition):
                if world.rng.random() < 0.25:
                    world.within(self._faults_s, partial(fault, host))
        for action in (self.script.change_training, self.script.drop_worker, self._lose_origin):
            if world.rng.random() < 0.2:
                world.within(self._faults_s, action)

    def _kill_script(self) -> None:
        self._has_faults |= self.script.role is SimRole.HANDING_OVER  # this cancels the start
        self.script.die()
        if self._has_faults and self.world.rng.random() < 0.5:
            self.world.within(_OUTAGE_S // 3, self._restart_script)

    def _restart_script(self) -> None:
        if not self._is_origin_lost:
            self.script.restart()

    def _crash(self, host: PendingHost) -> None:
        host.crash()
        self.world.within(self.world.rng.choice((5, _OUTAGE_S)), partial(self._restart, host))

    def _restart(self, host: PendingHost) -> None:
        if not (host is self._origin and self._is_origin_lost):
            host.restart()

    def _lose_origin(self) -> None:
        self._is_origin_lost = True
        self._origin.crash()
        self.script.die()
        if self.world.rng.random() < 0.3:  # a member also loses its quorum for good
            self.world.cuts.append(frozenset({self.world.rng.choice(self._members).me.node}))

    def _partition(self, host: PendingHost) -> None:
        cut = frozenset({host.me.node, self.world.rng.choice(list(self._hosts))})
        self.world.cuts.append(cut)
        self.world.within(_OUTAGE_S, partial(self.world.cuts.remove, cut))


def run_pending(seed: int, nodes: int | None = None) -> RunOutcome:
    """Simulate one seed. The script's steps count as rounds, and started jobs as entries."""
    simulation = _Simulation(seed, nodes)
    stall = violation = ""
    try:
        stall = simulation.run()
    except PendingViolationError as error:
        violation = str(error)
    return RunOutcome(
        seed,
        PROFILE,
        violation or stall,
        stalled=bool(stall),
        progress_required=True,
        rounds=simulation.script.step,
        entries=len(simulation.world.first_steps),
        recoveries=0,
        triggered=(),
        virtual_us=simulation.world.now_us,
        trace=simulation.world.trace.hexdigest(),
    )
