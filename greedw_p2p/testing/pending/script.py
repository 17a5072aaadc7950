"""A simulated script. It takes one step and calls its daemon once per second."""

from enum import Enum, auto
from typing import Final

from greedw_p2p.cluster.log.history import RunState
from greedw_p2p.cluster.pending import events as ev
from greedw_p2p.cluster.pending.facts import LogPlace
from greedw_p2p.cluster.pending.origin import OriginPhase, OriginStatus
from greedw_p2p.ids import NO_CONTENT, JobId
from greedw_p2p.testing.pending.host import ANALYSIS_NOTE, PendingHost
from greedw_p2p.testing.pending.oracle import require
from greedw_p2p.testing.pending.world import SECOND_US, STEPS, World
from greedw_p2p.wire.pending_messages import JobOffer

_RUN: Final = JobId("run-0")


class SimRole(Enum):
    """The states of the script."""

    WAITING = auto()
    TRAINING = auto()
    HANDING_OVER = auto()
    FOLLOWING = auto()
    REFUSED = auto()
    DEAD = auto()
    RESTARTING = auto()


class SimScript:
    """It offers jobs until one takes over or is refused."""

    def __init__(self, world: World, host: PendingHost) -> None:
        self.role = SimRole.WAITING if world.rng.random() < 0.15 else SimRole.TRAINING
        self.job = _RUN
        self.step = 0
        self.has_offered = False
        """Whether the daemon has got a request with its reference."""

        self.withdrawals: dict[JobId, int] = {}
        """The withdrawn jobs, with the incarnation of the daemon that knows it."""

        self._world = world
        self._host = host
        self._takes_turns = world.rng.random() < 0.3
        self._gain_step = world.rng.choice((0, 0, 40, 130, 130))
        """The step from which the script expects a gain."""

        self._observed_step = 0 if self.role is SimRole.WAITING else world.rng.randrange(12)
        self._status = OriginStatus()
        self._wants_worker = self.role is SimRole.WAITING
        self._state: ev.SavedState | None = None
        self._published = [0]
        world.oracle.resume_points[self.job] = {0}

    @property
    def is_observing(self) -> bool:
        """Whether the job lacks its reference."""
        return self.step < self._observed_step

    def die(self) -> None:
        """Kill the script's process, which cancels its call."""
        if self.role is SimRole.HANDING_OVER:
            self._host.post(self.job, ev.StartEnded())
        if self.role not in {SimRole.FOLLOWING, SimRole.REFUSED}:
            self.role = SimRole.DEAD
            self._world.run_state = RunState.INTERRUPTED

    def restart(self) -> None:
        """Start a dead script again."""
        if self.role is SimRole.DEAD:
            self.role = SimRole.RESTARTING
            self._world.run_state = RunState.RUNNING

    def change_training(self) -> None:
        """Replace the job by another one."""
        if self.role is SimRole.TRAINING and self._host.is_up:
            self._offer_next()

    def drop_worker(self) -> None:
        """Stop expecting a gain for a few steps."""
        self._gain_step = max(self._gain_step, self.step + 3)

    def tick(self) -> None:
        """Take a step, or check the outcome of a hand-over or of the script's absence."""
        if not self._host.is_up:
            self._status = OriginStatus()
        elif self.role in {SimRole.TRAINING, SimRole.WAITING}:
            self._train()
        elif self.role is SimRole.HANDING_OVER:
            origin = self._host.node.origin(self.job)
            if origin is None or origin.phase is not OriginPhase.STARTING:
                self._continue(follows=self._world.first_steps.get(self.job) == self.step)
        elif self.role is SimRole.RESTARTING and self._world.has_quorum(self._world.origin):
            self._continue(follows=self.job in self._world.first_steps)

    def _continue(self, *, follows: bool) -> None:
        if follows:
            self.role = SimRole.FOLLOWING
        else:
            self._offer_next()

    def _train(self) -> None:
        status = self._status
        is_ready = status.has_worker and status.forecast is not None and not status.awaits_members
        if self.role is SimRole.TRAINING:
            self.step += 1
            if is_ready or status.wants_state or self._world.rng.random() < 0.1:
                self._save(is_published=status.wants_state and not is_ready)
            loads_early = status.may_gain and not self._takes_turns
            has_hope = self._wants_worker or loads_early or status.forecast is not None
            self._wants_worker = has_hope and self.step >= self._gain_step
        if is_ready and status.forecast is not None:
            require(status.forecast.plan.notes == (ANALYSIS_NOTE,), "the analyst's notes are lost")
            self.role = SimRole.HANDING_OVER
            self._host.post(self.job, ev.HandOverRequested(self._state))
        elif status.refusal:
            self._withdraw()
            self.role = SimRole.REFUSED
        elif self._host.places.get(self.job, LogPlace.WAITING).is_in_log:
            self._offer_next()
        else:
            self._call()

    def _save(self, *, is_published: bool) -> None:
        self._state = ev.SavedState(self.step, b"", is_published)
        if is_published:
            self._published = [*self._published[-1:], self.step]
        self._world.oracle.resume_points[self.job] = {*self._published, self.step}

    def _call(self) -> None:
        is_measured = self.role is SimRole.TRAINING and not self.is_observing
        call = ev.ScriptCalled(
            _RUN,
            offer=JobOffer(_RUN, NO_CONTENT, b"", self.is_observing, self.job != _RUN),
            state=self._state,
            steps_done=self.step,
            steps_left=STEPS - self.step,
            step_us=SECOND_US if is_measured else 0,
            wants_worker=self._wants_worker,
            takes_turns=self._takes_turns,
        )
        self._host.post(self.job, call)
        self.has_offered = not self.is_observing
        origin = self._host.node.origin(self.job)
        self._status = OriginStatus() if origin is None else origin.status

    def _withdraw(self) -> None:
        del self._world.oracle.resume_points[self.job]
        self.withdrawals[self.job] = self._host.me.incarnation
        self._host.post(self.job, ev.Withdrawn())

    def _offer_next(self) -> None:
        self._withdraw()
        self.role = SimRole.TRAINING
        self.job = JobId(f"run-{len(self.withdrawals)}")
        self._status = OriginStatus()
        self._wants_worker = False
        self._state = None
        self._published = []
        self._world.oracle.resume_points[self.job] = set()
