"""All pending jobs of one node: creates their state machines, and routes events to them."""

from collections.abc import Callable

from greedw_p2p.cluster.pending import effects as fx
from greedw_p2p.cluster.pending import events as ev
from greedw_p2p.cluster.pending.facts import Facts
from greedw_p2p.cluster.pending.member import MemberJob
from greedw_p2p.cluster.pending.origin import OriginJob, OriginPhase
from greedw_p2p.cluster.pending.withdrawal import Withdrawal
from greedw_p2p.ids import ContentDigest, JobId
from greedw_p2p.wire.pending_messages import JobOffer, JobPending

FactsOf = Callable[[JobId, JobId | None], Facts]
"""Returns the current facts for a job and its run."""

JobEffects = list[tuple[JobId, fx.Effect]]


class PendingNode:
    """Nothing here is durable. Scripts and origins repeat all that a new incarnation needs."""

    def __init__(self) -> None:
        self._jobs: dict[JobId, OriginJob | MemberJob] = {}
        self._withdrawals: dict[JobId, Withdrawal] = {}

    @property
    def reservations(self) -> tuple[JobId, ...]:
        """The jobs that need a reservation."""
        return tuple(
            job
            for job, one in self._jobs.items()
            if isinstance(one, OriginJob) and one.phase is not OriginPhase.JOINING
        )

    def programs(self) -> list[ContentDigest]:
        """Return the programs that are in use."""
        return [one.offer.program for one in self._jobs.values() if one.offer is not None]

    def origin(self, job: JobId) -> OriginJob | None:
        """Return the job of a script on this machine."""
        found = self._jobs.get(job)
        return found if isinstance(found, OriginJob) else None

    def handle(self, job: JobId, event: ev.Event, facts_of: FactsOf) -> JobEffects:
        """Handle an event of one job, and return the effects with their jobs."""
        effects = [] if job in self._jobs else self._begin(job, event, facts_of)
        if isinstance(event, ev.Withdrawn):
            self._withdrawals[job] = Withdrawal(facts_of(job, None).now_us)
        if (machine := self._jobs.get(job)) is not None:
            effects += ((job, one) for one in machine.handle(event, facts_of(job, machine.run)))
            if machine.has_ended:
                del self._jobs[job]
        return effects

    def tick(self, facts_of: FactsOf) -> JobEffects:
        """Advance all jobs."""
        effects: JobEffects = []
        for job in tuple(self._jobs):
            effects += self.handle(job, ev.PendingTicked(), facts_of)
        for job, withdrawal in tuple(self._withdrawals.items()):
            if withdrawal.is_over(facts := facts_of(job, None)):
                del self._withdrawals[job]
            else:
                effects += ((job, one) for one in withdrawal.tick(facts))
        return effects

    def close(self) -> JobEffects:
        """Release all jobs without withdrawing them, because the next incarnation continues."""
        effects: JobEffects = [(job, fx.ReleaseJob(one.run)) for job, one in self._jobs.items()]
        self._jobs.clear()
        return effects

    def _begin(self, job: JobId, event: ev.Event, facts_of: FactsOf) -> JobEffects:
        effects: JobEffects = []
        match event:
            case ev.ScriptCalled(run):
                for earlier in self.reservations:
                    if self._jobs[earlier].run == run:
                        effects += self.handle(earlier, ev.Withdrawn(), facts_of)
                self._withdrawals.pop(job, None)
                self._jobs[job] = OriginJob(job, event, facts_of(job, run))
            case ev.Received(sender, JobPending(offer=JobOffer() as offer) as message):
                if not facts_of(job, offer.run).place.is_in_log:
                    self._jobs[job] = MemberJob(sender, message, offer)
            case _:
                pass
        return effects
