"""The state machine of another machine's pending job on a member.

::

    following <--> orphaned --> starting --> ended
        +-------------+-------> joining ---> ended

Rules:

1. The member loads the job (``worker.py``), and reports each stage to the origin. It does so again
   after each whole run on its device.
2. Once it is ready, it fetches each published state of the script, and keeps the newest one. If it
   does not get a state, it discards the earlier one, whose resume point the script deletes next.
3. The job is orphaned if the script has died, or if the origin has been disconnected for
   ``SILENCE_US``. The members with complete findings then try to start it, in the config's order.
4. The member gives up a job that is withdrawn or no longer announced. When the log has the job, the
   worker continues as that of an ordinary job, from any stage. Without a quorum, it waits for that
   until the lease ends.
5. While the script stays alone, the member times the job again, as a standby member does.
"""

from enum import Enum, auto
from typing import Final

from greedw_p2p.cluster.log.hand_over import planned_job
from greedw_p2p.cluster.log.history import RunState
from greedw_p2p.cluster.node.scheduling.timings import Pause
from greedw_p2p.cluster.pending import effects as fx
from greedw_p2p.cluster.pending import events as ev
from greedw_p2p.cluster.pending.facts import Facts
from greedw_p2p.cluster.pending.publication import LEASE_US
from greedw_p2p.cluster.pending.refusers import split_refusers
from greedw_p2p.cluster.pending.worker import PendingWorker
from greedw_p2p.ids import MemberId
from greedw_p2p.wire.pending_messages import JobOffer, JobPending, PendingJobLoaded, ScriptState

SILENCE_US: Final = 15_000_000
"""Time without a message after which the script counts as dead. An upgrade takes less."""

TURN_US: Final = 5_000_000
"""Time that each member gets to start the job before the next one tries."""

RETRY_US: Final = 2_000_000


class MemberPhase(Enum):
    """The states of ``MemberJob``."""

    FOLLOWING = auto()
    ORPHANED = auto()
    """The script counts as dead, and this member waits for its turn to start the job."""

    STARTING = auto()
    JOINING = auto()
    """The log has the job, and is about to claim the worker."""

    ENDED = auto()


class MemberJob:
    """One pending job of another machine."""

    def __init__(self, origin: MemberId, message: JobPending, offer: JobOffer) -> None:
        self.run: Final = offer.run
        self.offer = offer
        self.phase = MemberPhase.FOLLOWING
        self._origin = origin
        self._message = message
        self._heard_us = 0
        self._orphaned_us = 0
        self._worker = PendingWorker()
        self._reported: PendingJobLoaded | None = None
        self._state: ScriptState | None = None
        self._fetching: ScriptState | None = None
        self._oldest_step = 0
        self._tried_step = 0
        self._retry_us = 0
        self._ready_us = 0
        self._timing_started_us = 0
        self._pause: Pause | None = None
        """None unless the worker is ready and idle."""

    @property
    def has_ended(self) -> bool:
        """Whether the job has released everything."""
        return self.phase is MemberPhase.ENDED

    def handle(self, event: ev.Event, facts: Facts) -> list[fx.Effect]:
        """Handle an event, and return the effects."""
        self._record(event, facts)
        if self.phase not in {MemberPhase.STARTING, MemberPhase.ENDED}:
            phase = self._next_phase(facts)
            if self.phase is not MemberPhase.ORPHANED:
                self._orphaned_us = facts.now_us
            self.phase = phase
        if self.phase is MemberPhase.ENDED:
            return [fx.ReleaseJob(self.run)]
        effects = self._worker.follow_device(facts.whole_run)
        if self._worker.loaded is None:
            self._pause = None
        if self.phase in {MemberPhase.STARTING, MemberPhase.JOINING}:
            return effects
        effects += self._advance_worker(facts) + self._fetch(facts) + self._report()
        return effects + self._time_again(facts) + self._start(facts)

    def _record(self, event: ev.Event, facts: Facts) -> None:
        match event:
            case ev.Received(sender, JobPending() as message) if sender.node == self._origin.node:
                if message.offer is not None and message.offer.program == self.offer.program:
                    self.offer = message.offer
                    self._origin = sender
                    self._message = message
                    self._heard_us = facts.now_us
                    self._reported = None
                elif not facts.place.is_in_log:
                    self.phase = MemberPhase.ENDED
            case ev.WorkerOpened():
                self._begin_pause(facts.now_us)
                self._worker.record(event)
            case ev.SetUpFinished() | ev.Probed() | ev.WorkerRefused():
                self._worker.record(event)
            case ev.StateStored(state):
                self._state = state
                self._end_fetch(state.step)
            case ev.StateNotStored(step):
                self._end_fetch(step)
            case ev.FetchInterrupted():
                self._fetching = None
                self._retry_us = facts.now_us + RETRY_US
            case ev.StartEnded():
                self.phase = MemberPhase.ENDED
            case _:
                pass

    def _next_phase(self, facts: Facts) -> MemberPhase:
        if facts.place.is_in_log:
            is_stranded = not facts.can_submit and facts.now_us - self._heard_us > LEASE_US
            is_joining = facts.keeps_worker and not is_stranded
            return MemberPhase.JOINING if is_joining else MemberPhase.ENDED
        has_died = self._has_script_died(facts)
        limit_us = LEASE_US if has_died and self._may_start() else 2 * SILENCE_US
        if facts.now_us - self._heard_us > limit_us:
            return MemberPhase.ENDED
        return MemberPhase.ORPHANED if has_died and facts.can_submit else MemberPhase.FOLLOWING

    def _is_origin_silent(self, facts: Facts) -> bool:
        return facts.now_us - self._heard_us > SILENCE_US

    def _has_script_died(self, facts: Facts) -> bool:
        if not self._is_origin_silent(facts):
            return self._message.has_died
        if facts.run_state is RunState.RUNNING:
            return all(peer.node != self._origin.node for peer in facts.peers)
        return facts.run_state is RunState.INTERRUPTED

    def _advance_worker(self, facts: Facts) -> list[fx.Effect]:
        # Without the origin, no findings would arrive.
        is_alone = self.phase is MemberPhase.ORPHANED and self._is_origin_silent(facts)
        is_analyst = is_alone or self._message.analyst == facts.me.node
        assignment = fx.Assignment(self.offer, self._origin.node)
        return self._worker.advance(assignment, self._message.analysis, is_analyst=is_analyst)

    def _begin_pause(self, now_us: int) -> None:
        if self._worker.loaded is None:
            self._ready_us = self._timing_started_us = now_us
        self._pause = Pause(now_us, now_us - self._ready_us, now_us - self._timing_started_us)

    def _time_again(self, facts: Facts) -> list[fx.Effect]:
        if self.phase is not MemberPhase.FOLLOWING or not self._message.wants_timings:
            return []
        if self._pause is None or not self._pause.has_ended(facts.now_us, facts.allowed_percent):
            return []
        self._pause = None
        self._timing_started_us = facts.now_us
        return [fx.TimePendingJob()]

    def _report(self) -> list[fx.Effect]:
        worker = self._worker
        results = worker.stage, worker.refusal, worker.analysis, worker.loaded
        report = PendingJobLoaded(
            self._message.job, *results, self._oldest_step, worker.refusal_cause
        )
        if report == self._reported:
            return []
        self._reported = report
        return [fx.SendPending(self._origin, report)]

    # -- states -----------------------------------------------------------------------------------

    def _fetch(self, facts: Facts) -> list[fx.Effect]:
        self._discard_before(self._message.oldest_step)
        if (state := self._message.state) is None or state.step <= self._tried_step:
            return []
        if self._worker.loaded is None or self._worker.is_partial:
            self._discard_before(state.step)
        elif self._fetching is None and facts.now_us >= self._retry_us:
            self._fetching = state
            return [fx.FetchState(self.run, state, self._origin.node)]
        return []

    def _end_fetch(self, step: int) -> None:
        self._fetching = None
        self._tried_step = step
        self._discard_before(step)

    def _discard_before(self, step: int) -> None:
        self._oldest_step = max(self._oldest_step, step)

    def _has_resume_point(self) -> bool:
        """Return whether the script could follow a job that starts from this member's state."""
        if self._state is None:
            return not (self._oldest_step or self.offer.is_repeated)
        return self._state.step >= self._oldest_step

    # -- the start without the script -------------------------------------------------------------

    def _may_start(self) -> bool:
        """Return whether this member can start the job once its worker is ready."""
        is_unable = self.offer.is_observing or self._worker.refusal or self._worker.is_partial
        return not is_unable and self._has_resume_point()

    def _start(self, facts: Facts) -> list[fx.Effect]:
        if self.phase is not MemberPhase.ORPHANED or self._fetching or not self._may_start():
            return []
        me = facts.me.node
        if (loaded := self._worker.loaded) is None or self._pause is None:
            return []
        by_user = loaded.spec.exclusion.among(member.node for member in facts.members)
        excluded = by_user + self._message.refusers
        connected = {me, *(peer.node for peer in facts.peers)}.difference(excluded)
        nodes = [member.node for member in facts.members if member.node in connected]
        if facts.config is None or facts.view is None or me not in nodes:
            return []
        position = sum(node != self._origin.node for node in nodes[: nodes.index(me)])
        if facts.now_us - self._orphaned_us < TURN_US * position:
            return []
        spec = loaded.spec
        if self._state is not None:
            spec = spec.after_steps(self._state.step)
        times = dict.fromkeys(nodes, loaded.step_time)
        spec, _ = planned_job(spec, facts.view, facts.config, times, {}, me)
        self.phase = MemberPhase.STARTING
        left_out, late_nodes = split_refusers(
            facts.config, by_user, self._message.refusers, self._message.unsuitable
        )
        return [fx.StartJob(self.run, spec, self._state, left_out, late_nodes)]
