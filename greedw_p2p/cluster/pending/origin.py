"""The state machine of a pending job on the machine of its script.

::

    reserved --> announced --+--> starting --+--> joining --> ended
                             +--> orphaned --+

Rules:

1. The job has a reservation in the queue. Once that is the head, the other members load the job.
2. This machine loads it only when the script asks, because an estimate promises a gain. The job
   starts with this worker's spec, because only it has the script's own device and packages.
3. The job starts without the members that refuse it (see ``refusers.py``). A hand-over that gains
   waits for no member that is still loading or would get no share; these join when they are ready.
   So does a member whose device has a whole run.
   Only the choice of a mode and a script that stands still wait briefly for more timings.
4. If the script dies, a member starts the job from its newest state.
5. A run whose device is in use queues an ordinary job, which needs neither its script nor its
   machine. The reservation is behind that job, and takes its place if the script stops the job.
"""

from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

from msgspec.structs import replace

from greedw_p2p.cluster.log.hand_over import is_worthwhile, publication_us, transfer_us
from greedw_p2p.cluster.log.history import RunState
from greedw_p2p.cluster.pending import effects as fx
from greedw_p2p.cluster.pending import events as ev
from greedw_p2p.cluster.pending.analyst import AnalystChoice
from greedw_p2p.cluster.pending.answers import Answers
from greedw_p2p.cluster.pending.check_forecast import CheckForecast, check_forecasts
from greedw_p2p.cluster.pending.facts import Facts, LogPlace
from greedw_p2p.cluster.pending.forecast import (
    JobForecast,
    JobPlan,
    forecast_job,
    has_quorum,
    may_gain,
    plan_job,
)
from greedw_p2p.cluster.pending.publication import Publication
from greedw_p2p.cluster.pending.refusers import split_refusers
from greedw_p2p.cluster.pending.worker import PendingWorker
from greedw_p2p.description.exclusion import Exclusion
from greedw_p2p.errors import Cause
from greedw_p2p.ids import JobId, MemberId, NodeId
from greedw_p2p.limits import MEMBERS_MAX
from greedw_p2p.plan.mode import is_faster
from greedw_p2p.wire.pending_messages import JobOffer, JobPending, PendingJobLoaded, WorkerStage

ANNOUNCEMENT_US: Final = 2_000_000
FORECAST_US: Final = 10_000_000
"""The intervals at which an announcement and a forecast are renewed if nothing changes."""

GRACE_US: Final = 5_000_000
"""After the first timing, a forecast may wait this long for the others, plus half of its delay."""

UNLISTED_US: Final = 5_000_000
"""Time after a script's call in which its run counts as running. Runs are read periodically."""

ABANDONED_US: Final = 300_000_000
"""Time that the members get to start the job of a dead script, while the queue waits."""


class OriginPhase(Enum):
    """The states of ``OriginJob``."""

    RESERVED = auto()
    """The job waits for its files and its turn."""

    ANNOUNCED = auto()
    STARTING = auto()
    ORPHANED = auto()
    """The script has died."""

    JOINING = auto()
    """The log has the job, and is about to claim the worker."""

    ENDED = auto()


@dataclass(frozen=True, slots=True)
class OriginStatus:
    """The reply to a script's call. The fields are as in the daemon's ``PendingStatus``."""

    transfer_us: int = 0
    refusal: str = ""
    warnings: tuple[str, ...] = ()
    loading: tuple[str, ...] = ()
    forecast: JobForecast | None = None
    has_worker: bool = False
    wants_state: bool = False
    awaits_members: bool = False
    may_gain: bool = False
    refusal_causes: tuple[Cause, ...] = ()
    busy: tuple[str, ...] = ()
    has_ready_members: bool = False


class OriginJob:
    """One pending job. ``status`` answers the newest call, and ``plan`` the hand-over."""

    def __init__(self, job: JobId, call: ev.ScriptCalled, facts: Facts) -> None:
        self.run: Final = call.run
        self.without: Final = Exclusion(call.excluded, call.named)
        self.phase = OriginPhase.RESERVED
        self.status = OriginStatus()
        self.plan: JobPlan | None = None
        self._job = job
        self._call = call
        self._called_us = facts.now_us
        self._entered_us = facts.now_us
        self._worker = PendingWorker()
        self._choice = AnalystChoice(facts.me.node)
        self._publication = Publication(call.state, facts.now_us)
        self._reports: dict[MemberId, PendingJobLoaded] = {}
        self._announcement: JobPending | None = None
        self._announced_us = 0
        self._grace_end_us = 0
        self._forecast_inputs: object = None

    @property
    def offer(self) -> JobOffer | None:
        """The script's submission; None until its files are stored."""
        return self._call.offer

    @property
    def has_ended(self) -> bool:
        """Whether the job has released everything."""
        return self.phase is OriginPhase.ENDED

    def handle(self, event: ev.Event, facts: Facts) -> list[fx.Effect]:
        """Handle an event, and return the effects."""
        effects = self._record(event, facts)
        if self._call.wants_worker:
            effects += self._worker.follow_device(facts.whole_run)
        if facts.place.is_in_log and self.phase is not OriginPhase.STARTING:
            self._enter(OriginPhase.JOINING, facts)
        elif self.phase is OriginPhase.RESERVED:
            if self.offer is not None and facts.place is LogPlace.HAS_TURN:
                self._enter(OriginPhase.ANNOUNCED, facts)
        elif self.phase is OriginPhase.ANNOUNCED and self._run_state(facts) is RunState.INTERRUPTED:
            self._enter(OriginPhase.ORPHANED, facts)
        answers = Answers(self._reports, self._worker, self._excluded(facts), facts)
        if isinstance(event, ev.Withdrawn | ev.StartEnded) or self._is_over(answers, facts):
            return effects + self._end(facts)
        if self.phase is OriginPhase.JOINING:
            return effects
        if isinstance(event, ev.HandOverRequested):
            effects += self._start(event.state, answers, facts)
        effects += self._advance(answers, facts)
        if isinstance(event, ev.ScriptCalled | ev.HandOverRequested):
            self.status = self._status(answers, facts)
        return effects

    def check_forecasts(self, facts: Facts, waited_us: int) -> list[CheckForecast]:
        """Return the forecasts of ``greedw check``, whose script has waited for the members."""
        answers = Answers(self._reports, self._worker, self._excluded(facts), facts)
        return check_forecasts(answers, self._call, facts, waited_us)

    def _record(self, event: ev.Event, facts: Facts) -> list[fx.Effect]:
        match event:
            case ev.ScriptCalled() if self.phase is not OriginPhase.STARTING:
                # An untimed worker depends on the last measurement.
                self._call = replace(event, step_us=event.step_us or self._call.step_us)
                self._called_us = facts.now_us
                if not event.wants_worker and self._worker.stage is not WorkerStage.ABSENT:
                    self._worker = PendingWorker()
                    return [fx.StopWorker()]
            case ev.Received(sender, PendingJobLoaded() as report):
                is_script = report.loaded is None or report.loaded.spec.script is not None
                if is_script and sender.node not in self.without:
                    self._reports[sender] = report
                    self._choice.add(report.analysis)
            case ev.SetUpFinished() | ev.Probed() | ev.WorkerOpened() | ev.WorkerRefused():
                self._worker.record(event)
                self._choice.add(self._worker.analysis)
            case ev.StateStored() | ev.StateNotStored():
                self._publication.record(event, facts.now_us)
            case _:
                pass
        return []

    # -- phases -----------------------------------------------------------------------------------

    def _enter(self, phase: OriginPhase, facts: Facts) -> None:
        self.phase = phase
        self._entered_us = facts.now_us

    def _run_state(self, facts: Facts) -> RunState | None:
        has_called = facts.now_us - self._called_us < UNLISTED_US
        return RunState.RUNNING if has_called else facts.run_state

    def _is_over(self, answers: Answers, facts: Facts) -> bool:
        if self.phase is OriginPhase.STARTING:
            return False
        if self.phase is OriginPhase.JOINING:
            return not facts.keeps_worker
        if (state := self._run_state(facts)) is not RunState.INTERRUPTED:
            return state is not RunState.RUNNING or self.phase is OriginPhase.ORPHANED
        if self.offer is None or self.offer.is_observing or not answers.has_starter():
            return True
        lacks_start = self.offer.is_repeated and self._call.state is None
        return lacks_start or facts.now_us - self._called_us > ABANDONED_US

    def _start(
        self, state: ev.SavedState | None, answers: Answers, facts: Facts
    ) -> list[fx.Effect]:
        if self._worker.loaded is None or answers.refusal() or self.phase is OriginPhase.STARTING:
            return []
        step_us = self._call.step_us
        self.plan = plan_job(answers, None if state is None else state.step, step_us, facts)
        if self.plan is None or facts.config is None:
            return []
        self._enter(OriginPhase.STARTING, facts)
        left_out, late_refusers = split_refusers(
            facts.config,
            (*self._excluded(facts), *answers.busy),
            answers.refusers,
            answers.unsuitable,
        )
        loading = (member.node for member in answers.loading)
        dispensable = (node for node in self.plan.chosen.dispensable if node != facts.me.node)
        late_nodes = tuple(sorted({*late_refusers, *loading, *answers.busy, *dispensable}))
        script_time = self.plan.own_time if step_us else None
        return [fx.StartJob(self.run, self.plan.final, state, left_out, late_nodes, script_time)]

    def _end(self, facts: Facts) -> list[fx.Effect]:
        self._enter(OriginPhase.ENDED, facts)
        receivers = [] if facts.place.is_in_log else self._receivers(facts)
        return [
            *(fx.SendPending(to, JobPending(self._job)) for to in receivers),
            fx.ReleaseJob(self.run),
        ]

    # -- loading ----------------------------------------------------------------------------------

    def _advance(self, answers: Answers, facts: Facts) -> list[fx.Effect]:
        if (offer := self.offer) is None:
            return []
        effects = self._publication.advance(self._call, has_died=self.phase is OriginPhase.ORPHANED)
        effects += self._advance_workers(offer, answers, facts)
        # A job keeps its members while the cluster has no quorum to renew its reservation.
        if self.phase is not OriginPhase.RESERVED:
            effects += self._announce(answers, facts)
        is_script_waiting = self._worker.loaded is not None and not self._call.step_us
        if not self._grace_end_us and (answers.loaded or is_script_waiting):
            self._grace_end_us = facts.now_us + GRACE_US + (facts.now_us - self._entered_us) // 2
        return effects

    def _advance_workers(self, offer: JobOffer, answers: Answers, facts: Facts) -> list[fx.Effect]:
        call = self._call
        me = facts.me.node
        stages = dict(answers.stages)
        if call.wants_worker:
            stages[me] = self._worker.stage
        self._choice.observe(stages, facts.now_us)
        has_script_stopped = call.takes_turns and call.wants_worker and call.step_us > 0
        if has_script_stopped:
            self._choice.choose_origin(facts.now_us)
        elif offer.is_observing:
            self._choice.choose_early(facts.now_us)
        else:
            self._choice.choose(stages, call.step_us, facts.now_us)
        is_analyst = self._choice.analyst == me
        if not call.wants_worker:
            return []
        assignment = fx.Assignment(offer, me, is_timed=not call.step_us)
        return self._worker.advance(assignment, self._choice.analysis, is_analyst=is_analyst)

    def _announce(self, answers: Answers, facts: Facts) -> list[fx.Effect]:
        forecast = self.status.forecast
        message = JobPending(
            self._job,
            self.offer,
            self._publication.state,
            has_died=self.phase is OriginPhase.ORPHANED and self._publication.storing is None,
            oldest_step=self._publication.oldest_step,
            refusers=answers.refusers[:MEMBERS_MAX],
            analyst=self._choice.analyst,
            analysis=self._choice.analysis,
            unsuitable=answers.unsuitable[:MEMBERS_MAX],
            wants_timings=forecast is not None
            and not is_faster(forecast.step_us, forecast.alone_us),
        )
        if message == self._announcement and facts.now_us - self._announced_us < ANNOUNCEMENT_US:
            return []
        self._announcement = message
        self._announced_us = facts.now_us
        effects: list[fx.Effect] = []
        for member in self._receivers(facts):
            self._publication.renew_lease(member, facts.now_us)
            effects.append(fx.SendPending(member, message))
        needs_process = self._worker.stage is WorkerStage.ABSENT and not self._call.has_thread
        if answers.loading and needs_process:
            effects.append(fx.KeepImports())
        return effects

    def _excluded(self, facts: Facts) -> tuple[NodeId, ...]:
        return self.without.among(member.node for member in (*facts.members, *facts.peers))

    def _receivers(self, facts: Facts) -> list[MemberId]:
        return [peer.id for peer in facts.peers if peer.node not in self.without]

    # -- the script's status ----------------------------------------------------------------------

    def _status(self, answers: Answers, facts: Facts) -> OriginStatus:
        if facts.view is None:
            return OriginStatus()
        best = answers.best()
        nbytes = self._call.state_bytes if best is None else best[0].spec.state_bytes
        sending_us = transfer_us(facts.view, facts.me.node, answers.stages, nbytes)
        refusal = answers.refusal()
        forecast = None if refusal else self._forecast(answers, facts)
        hand_over_us = sending_us
        if forecast is not None:
            awaited = answers.loaded.keys() - forecast.plan.chosen.dispensable
            hand_over_us = transfer_us(facts.view, facts.me.node, awaited, nbytes)
        reports = (one for member, one in self._reports.items() if member.node not in answers.busy)
        causes = [one.refusal_cause for one in reports]
        is_undecided = forecast is None and not refusal and facts.place is LogPlace.HAS_TURN
        return OriginStatus(
            transfer_us=hand_over_us,
            refusal=refusal,
            warnings=answers.warnings(),
            loading=tuple(sorted(member.name for member in answers.loading)),
            forecast=forecast,
            has_worker=self._worker.loaded is not None,
            wants_state=self._wants_state(answers, sending_us, nbytes, facts),
            awaits_members=self._awaits_members(answers, forecast, facts),
            may_gain=is_undecided and may_gain(answers, self._call, facts),
            refusal_causes=tuple(filter(None, (*causes, self._worker.refusal_cause))),
            busy=tuple(sorted(one.machine for one in answers.busy.values())),
            has_ready_members=bool(answers.loaded) and has_quorum(answers, facts),
        )

    def _awaits_members(self, answers: Answers, forecast: JobForecast | None, facts: Facts) -> bool:
        if not answers.loading or facts.now_us >= self._grace_end_us:
            return False
        if forecast is None or forecast.plan.offered.mode.choice is not None:
            return True
        call = self._call
        times_us = forecast.alone_us, forecast.step_us
        return not (call.step_us and is_worthwhile(*times_us, call.steps_left, 0, call.state_bytes))

    def _forecast(self, answers: Answers, facts: Facts) -> JobForecast | None:
        is_early = facts.now_us < self._grace_end_us
        if is_early and facts.has_new_links:
            return None
        has_worker = self._worker.loaded is not None
        is_training = self._call.step_us > 0
        if not (answers.loaded and has_quorum(answers, facts)):
            # The forecast for this machine alone ends a script's wait, and its need for a worker.
            expects_members = bool(answers.loading) and (is_early or is_training)
            if expects_members or not has_worker:
                return None
        period = facts.now_us // FORECAST_US
        worker = has_worker, self._call.has_thread
        inputs = period, tuple(answers.loaded), answers.excluded, worker, is_training
        if self.status.forecast is not None and inputs == self._forecast_inputs:
            return self.status.forecast
        self._forecast_inputs = inputs
        return forecast_job(answers, self._call, facts)

    def _wants_state(self, answers: Answers, sending_us: int, nbytes: int, facts: Facts) -> bool:
        # The script may ask for a worker only after it has seen a forecast.
        expects_job = self._call.wants_worker or facts.now_us < self._grace_end_us
        receivers = len(answers.stages)
        interval_us = publication_us(sending_us, receivers, nbytes, expects_job=expects_job)
        if not answers.loaded or facts.now_us - self._publication.published_us <= interval_us:
            return False
        absent = facts.me.node, *self._excluded(facts), *answers.refusers
        members = (one.id for one in (*facts.members, *facts.peers) if one.node not in absent)
        return self._publication.permits_next(members, self._reports, facts.now_us)
