"""The members' answers for a pending job, and the forecast that follows from them."""

from typing import Final

from greedw_daemon.jobs.pending.records import Forecast
from greedw_daemon.jobs.pending.services import PendingServices
from greedw_daemon.jobs.replies import SubmissionReply
from greedw_daemon.jobs.submissions import reply_for
from greedw_daemon.system.clock import monotonic_us
from greedw_daemon.worker.resources import has_spare_core
from greedw_p2p.config import config_for_job
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.errors import DaemonError
from greedw_p2p.ids import MemberId, NodeId
from greedw_p2p.log.hand_over import after_steps, loading_loss_us, planned_job, scaled_time
from greedw_p2p.node.scheduling.refusals import grouped, left_out_note
from greedw_p2p.plan.mode_records import ChosenMode, StepTime
from greedw_p2p.wire.pending_messages import PendingJobLoaded

GRACE_US: Final = 5_000_000
"""After the first answer, a hand-over waits this long for the others, plus half of its delay."""

_WARNING: Final = "warning: "


class MemberAnswers:
    """Only the answers of connected members count."""

    def __init__(self, services: PendingServices, excluded: tuple[NodeId, ...]) -> None:
        self._services, self._excluded = services, excluded
        self._answers: dict[MemberId, PendingJobLoaded] = {}
        self._asked_us = self._complete_us = 0
        self._own_refusal = ""
        self.own: PendingJobLoaded | None = None
        """This machine's result, if it has loaded the job."""

    @property
    def are_asked(self) -> bool:
        """Whether the job has been announced."""
        return self._asked_us > 0

    @property
    def spec(self) -> JobSpec | None:
        """The spec as this machine has found it, or else as any member has."""
        reference = self._reference()
        return None if reference is None else reference.spec

    def note_request(self, now_us: int) -> None:
        """Note that the job is being announced."""
        self._asked_us = self._asked_us or now_us

    def add(self, sender: MemberId, message: PendingJobLoaded) -> bool:
        """Record an answer, and return whether it is the member's first."""
        is_valid = message.refusal or (message.spec is not None and message.spec.script is not None)
        if not is_valid or sender.node in self._excluded:
            return False
        is_first, self._answers[sender] = sender not in self._answers, message
        if not message.refusal:
            self._begin_grace()
        return is_first

    def _begin_grace(self) -> None:
        now_us = monotonic_us()
        delay_us = now_us - (self._asked_us or now_us)
        self._complete_us = self._complete_us or now_us + GRACE_US + delay_us // 2

    def add_own(self, spec: JobSpec, notes: tuple[str, ...]) -> None:
        """Record that this machine has loaded the job."""
        jobs = self._services.jobs
        timing = jobs.step_time_of(spec.id), jobs.rounding_signature_of(spec.id)
        self.own = PendingJobLoaded(spec.id, "", spec, *timing, notes)
        self._begin_grace()

    def refuse_here(self, error: DaemonError) -> None:
        """Record that this machine's worker cannot run the job."""
        self._own_refusal = f"{error}. {error.hint}" if error.hint else str(error)

    def candidates(self) -> list[NodeId]:
        """Return the other members that have loaded the job, or still may."""
        return [node for node, (_, one) in self._peers().items() if one is None or not one.refusal]

    def has_candidates(self) -> bool:
        """Return whether another member could start the job."""
        return bool(self.candidates()) and not self.refusal()

    def loading(self) -> tuple[str, ...]:
        """Return the names of the members without an answer."""
        return tuple(sorted(name for name, one in self._peers().values() if one is None))

    def are_recent(self, now_us: int) -> bool:
        """Return whether the grace period after the first answer is still running."""
        return now_us < self._complete_us

    def awaits_members(self, now_us: int) -> bool:
        """Return whether further answers are expected soon, which may change the forecast."""
        return self.are_recent(now_us) and bool(self.loading())

    def late_nodes(self) -> tuple[NodeId, ...]:
        """Return the members that are still loading the job."""
        return tuple(sorted(node for node, (_, one) in self._peers().items() if one is None))

    def have_fetched(self, step: int) -> bool:
        """Return whether a member has loaded the job, and all of those have fetched a state."""
        steps = [one.fetched_step for one in self._loaded().values()]
        return bool(steps) and min(steps) >= step

    def refusal(self) -> str:
        """Return the refusals that end the job, with their remedy; empty if there are none."""
        reasons = [(n, text) for n, text in self._refusals() if not left_out_note(n, text)]
        names, ending = [name for name, _ in reasons], ""
        if self._own_refusal:
            reasons.append((self._services.me.name, self._own_refusal))
        elif names and self.candidates():
            ending = f"\nOr train without it: {' '.join(f'--without {name}' for name in names)}"
        if not reasons:
            return ""
        return "\n".join(f"{n} cannot run it: {text}" for n, text in grouped(reasons)) + ending

    def warnings(self) -> tuple[str, ...]:
        """Return the members' warnings, also those of the members that are left out."""
        notes = (note for one in self._loaded().values() for note in one.notes)
        found = [note.removeprefix(_WARNING) for note in notes if note.startswith(_WARNING)]
        found += filter(None, (left_out_note(*refusal) for refusal in self._refusals()))
        return tuple(dict.fromkeys(found))

    def forecast(self, steps_done: int, alone_us: int, now_us: int) -> Forecast | None:
        """Return the forecast; None until enough members have loaded the job."""
        services, spec, ledger = self._services, self.spec, self._services.node.ledger
        if spec is None or spec.script is None or ledger is None or self.refusal():
            return None
        if self.are_recent(now_us) and services.node.rank_facts().has_new_links:
            return None
        ready = {services.me.node, *self._loaded()}
        config = config_for_job(ledger.config, self._excluded)
        times = self._times(alone_us)
        if services.me.node not in times:
            return None
        if not config.is_quorum(member for member in config.ids if member.node in ready):
            if self.own is None or self.awaits_members(now_us):
                return None
            times = {services.me.node: times[services.me.node]}  # a waiting script must begin
        step = min(max(steps_done, spec.script.first_step), spec.script.steps - 1)
        _, chosen, reply = self._plan(step, times)
        step_ns = chosen.default_ns if spec.mode.choice is None else chosen.mode.progress_ns
        own = times[services.me.node]
        alone_us = alone_us or own.solo_us or own.step_us
        others = (one.step_time for one in self._loaded().values())
        loss_us = loading_loss_us(others, alone_us, has_spare_core=has_spare_core())
        return Forecast(step_ns // 1_000, alone_us, reply, loss_us)

    def plan(self, step: int | None, alone_us: int) -> tuple[JobSpec, SubmissionReply]:
        """Return the job that starts after a step, or else at its own start, and its reply."""
        spec, _, reply = self._plan(step, self._times(alone_us))
        return spec, reply

    def _plan(
        self, step: int | None, times: dict[NodeId, StepTime]
    ) -> tuple[JobSpec, ChosenMode, SubmissionReply]:
        services, ledger, reference = self._services, self._services.node.ledger, self._reference()
        assert ledger is not None, "a member has a ledger"
        assert reference is not None, "a member has loaded the job"
        assert reference.spec is not None, "the answer is no refusal"
        spec = reference.spec if step is None else after_steps(reference.spec, step)
        loaded = self._loaded() | ({} if self.own is None else {services.me.node: self.own})
        signatures = {node: one.rounding_signature for node, one in loaded.items()}
        final, chosen = planned_job(
            spec, ledger.view, ledger.config, times, signatures, services.me.node
        )
        names = {member.node: member.name for member in (services.me, *services.peers())}
        notes = tuple(note for note in reference.notes if not note.startswith(_WARNING))
        return final, chosen, reply_for(spec, notes, chosen, names)

    def _times(self, alone_us: int) -> dict[NodeId, StepTime]:
        """Return the members' timings. This machine's is scaled to its script's measured steps."""
        ledger, reference = self._services.node.ledger, self._reference()
        nodes = () if ledger is None else ledger.config.nodes
        times = {node: one.step_time for node, one in self._loaded().items() if node in nodes}
        if reference is not None and alone_us:
            times[self._services.me.node] = scaled_time(reference.step_time, alone_us)
        elif self.own is not None:
            times[self._services.me.node] = self.own.step_time
        return times

    def _reference(self) -> PendingJobLoaded | None:
        return self.own or next(iter(self._loaded().values()), None)

    def _peers(self) -> dict[NodeId, tuple[str, PendingJobLoaded | None]]:
        peers = (peer for peer in self._services.peers() if peer.node not in self._excluded)
        return {peer.node: (peer.name, self._answers.get(peer.id)) for peer in peers}

    def _loaded(self) -> dict[NodeId, PendingJobLoaded]:
        return {node: one for node, (_, one) in self._peers().items() if one and not one.refusal}

    def _refusals(self) -> list[tuple[str, str]]:
        return sorted((n, one.refusal) for n, one in self._peers().values() if one and one.refusal)
