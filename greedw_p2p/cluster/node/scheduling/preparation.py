"""The leader's part of a job's start: it prepares the head of the queue on all members at once.

Rules:

1. The leader repeats ``PrepareJob`` until the job starts. The members load and time the job.
2. The leader compares the execution modes by these timings, and adds its choice to ``PrepareJob``.
   If the job's mode is open, the members must change to that mode and confirm it. Otherwise the
   choice is a recommendation for the user. A new leader begins again at rule 1.
3. The ready members must be a quorum, and the start waits for all reachable members that the job
   does not exclude. After ``DATA_WAIT_US``, it no longer waits for a member that lacks the job's
   files, or is still loading an immediate built-in job that permits single-node mode. Such a member
   catches up later. So does a member that needs ``SET_UP_WAIT_US`` for a script, and one that was
   still loading a pending job or would get no share of it. A member whose device has a whole run is
   awaited only if the quorum needs it, and never by a pending job (``exclusions.py``).
4. A refusal fails an immediate job, whose user can exclude the member. A job that has waited starts
   without that member, and fails only if the others are not a quorum. So does any job if the
   member lacks only disk space or a suitable device, or has failed admission.
5. A submitter that the job excludes gets the requests too, for its user. It does not answer them.
"""

from typing import Final

import msgspec

from greedw_p2p.cluster.log.job_mode import choose_job_mode
from greedw_p2p.cluster.log.job_queue import QueuedJob
from greedw_p2p.cluster.log.ledger import Ledger
from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.peers.reachability import split_by_reach
from greedw_p2p.cluster.node.scheduling.exclusions import config_without_busy, exclusion_error
from greedw_p2p.cluster.node.scheduling.installations import Installations
from greedw_p2p.cluster.node.scheduling.job_data import DATA_WAIT_US, JobDataFetcher
from greedw_p2p.cluster.node.scheduling.queue_changes import QueueChanges
from greedw_p2p.cluster.node.scheduling.refusals import Refusals, needs_all_answers
from greedw_p2p.description.kinds import PROGRAM
from greedw_p2p.description.progress import JobState
from greedw_p2p.diagnosis import Diagnosis
from greedw_p2p.ids import MemberId, NodeId, StateDigest
from greedw_p2p.plan.costs.broadcast import rounding_signatures_of
from greedw_p2p.plan.costs.snapshots import transfer_allowance_us
from greedw_p2p.plan.mode_choice import first_reports
from greedw_p2p.plan.mode_records import ChosenMode, StepTime
from greedw_p2p.plan.view import RoundReport
from greedw_p2p.wire.messages import JobPrepared, PrepareJob

NEW_LINKS_WAIT_US: Final = 10_000_000
"""Maximum wait for the first measurements of new links. Plans adapt to later measurements, but the
number format and the local steps are fixed for the job."""

SET_UP_WAIT_US: Final = 60_000_000
"""Maximum wait for a member that is running a script's set-up, which may download a model."""


class Preparation:
    """Collects the members' answers for one job, and decides when and how it starts."""

    def __init__(
        self,
        context: Context,
        ledger: Ledger,
        job: QueuedJob,
        queue: QueueChanges,
        data: JobDataFetcher,
        installations: Installations,
    ) -> None:
        self.job: Final = job
        self.origin: Final = queue.origin_of(job)
        self._context, self._ledger = context, ledger
        self._queue, self._data = queue, data
        self._installations = installations
        self._started_us = context.now_us
        """The time of the first request, or of the choice of the mode."""

        self._has_compared_modes = False
        self._signatures: dict[NodeId, int] = {}
        self._chosen: ChosenMode | None = None
        self._times: dict[NodeId, StepTime] = {}
        self._ready: dict[MemberId, StateDigest] = {}
        """The members that have loaded the job in the current mode, with their initial states."""

        self._asked: set[MemberId] = set()
        self._refusals = Refusals(job.unsuitable_nodes)

    def request(self, holder: NodeId) -> PrepareJob:
        """Return the request for the members that fetch missing files from ``holder``."""
        refused = self._refusals.reasons
        awaited = tuple(m.node for m in self._awaited() or self._unanswered())
        refusers = tuple(m.node for m in self._ledger.config.ids if m in refused)
        return PrepareJob(self.job.spec.id, holder, awaited, refusers, self._chosen)

    def ask_members(self) -> None:
        """Send ``PrepareJob`` to the members, including ready ones so that they keep the job."""
        context, origin, able = self._context, self.origin, self._able()
        cut_off = split_by_reach(context, origin)[1] if self.job.is_immediate else ()
        direct = tuple(member for member in able if member not in cut_off)
        self._ask(direct, self.job.origin)
        if origin.node in self.job.spec.exclusion:
            context.out.send(origin, self.request(self.job.origin))
        # All members reach the leader, so it relays the initial state. If the job excludes the
        # leader, another member does.
        others = (member for member in direct if member in self._ready and member != origin)
        relay = context.id if context.id in direct else next(others, None)
        if relay is not None and relay in self._ready:
            self._ask(tuple(member for member in able if member in cut_off), relay.node)

    def on_prepared(self, sender: MemberId, message: JobPrepared) -> None:
        """Count a member as ready, or record its refusal."""
        if message.refusal:
            self._ready.pop(sender, None)
            self._times.pop(sender.node, None)
            self._refusals.add(sender, message.refusal, message.diagnosis, self._context.now_us)
        elif message.chosen == self._chosen:
            self._ready[sender], self._times[sender.node] = message.state, message.step_time
            self._signatures[sender.node] = message.rounding_signature

    def choose_mode(self, *, has_new_links: bool) -> None:
        """Choose the execution mode, once the members have timed the job."""
        context, ledger, job = self._context, self._ledger, self.job
        if self._has_compared_modes or not self._is_ready():
            return
        is_early = context.now_us - self._started_us < NEW_LINKS_WAIT_US
        if job.is_mode_open and has_new_links and is_early:
            return
        members = (member for member in self._able() if context.peers.is_reachable(member))
        times = {member.node: self._times.get(member.node, StepTime()) for member in members}
        rounding_signatures = rounding_signatures_of(
            self._signatures, times, job.spec.payload_bytes
        )
        self._has_compared_modes = True
        self._chosen = choose_job_mode(
            job.spec, ledger.view, ledger.config, times, job.origin, rounding_signatures
        )
        if job.is_mode_open:
            self._ready, self._started_us = {}, context.now_us
        self.ask_members()

    def started_job(self) -> JobState | None:
        """Return the state in which the job starts, or None if it cannot start yet."""
        job = self.job
        if not self._has_compared_modes or not self._is_ready():
            return None
        started = JobState.started(job.spec_in(self._chosen), self._initial_state())
        unsuitable = tuple(filter(self._ledger.config.find, self._refusals.unsuitable_nodes))
        return msgspec.structs.replace(started, unsuitable_nodes=unsuitable)

    def first_reports(self) -> tuple[RoundReport, ...]:
        """Return the members' timings as the reports of the entry that starts the job."""
        job, chosen = self.job, self._chosen if self.job.is_mode_open else None
        return first_reports(
            self._times, job.spec.round_samples, job.origin, chosen, job.spec.mode.rank
        )

    @property
    def diagnosis(self) -> Diagnosis:
        """The diagnosis that belongs to ``failure``."""
        return self._refusals.diagnosis

    def failure(self) -> str:
        """Return why the job cannot start; empty if it may still start."""
        context, config, spec = self._context, self._ledger.config, self.job.spec
        refusals, unanswered = self._refusals, self._unanswered()
        excluded = spec.exclusion.among(config.nodes) + self.job.unsuitable_nodes
        if error := exclusion_error(config, excluded, context.name_of):
            return error
        if self._tolerates_refusals():
            if refusals.config_for(config, spec).is_quorum(self._able()):
                return ""
            if not refusals.unsuitable_nodes:  # else the error says whether any member can run it
                return refusals.text(context, spec, self.origin, ())
        # If the origin refused, it has already replied to its user. A data transfer may take hours,
        # so it is not waited for.
        is_loading = (
            needs_all_answers(spec)
            and self.origin not in refusals.reasons
            and any(m in self._asked and not self._data.is_lacking(spec.id, m) for m in unanswered)
        )
        if refusals.should_decline(unanswered, context.now_us, is_loading=is_loading):
            return refusals.text(context, spec, self.origin, unanswered)
        return ""

    def _ask(self, members: tuple[MemberId, ...], holder: NodeId) -> None:
        self._asked.update(members)
        self._context.out.send_all(members, self.request(holder))

    def _initial_state(self) -> StateDigest:
        """Return the initial state's digest. Its parameters are fixed, but a mode has a layout."""
        members = self._ledger.config.ids if self.job.is_mode_open else ()
        return next(filter(None, map(self._ready.get, members)), self.job.initial_state)

    def _is_ready(self) -> bool:
        """Return whether enough members have loaded the job in the current mode."""
        if self._awaited() or not self._tolerates_refusals():
            return False
        ready = (member for member in self._able() if member in self._ready)
        job = self.job
        busy = self._installations.busy_members(job.spec.id)
        late = [member for member in busy if member.node in job.late_nodes]
        config = config_without_busy(self._ledger.config, self._excluded(), late)
        return config.is_quorum(filter(self._context.peers.is_reachable, ready))

    def _tolerates_refusals(self) -> bool:
        job = self.job
        return not job.is_immediate or self._refusals.are_tolerated(self.origin, job.late_nodes)

    def _excluded(self) -> tuple[NodeId, ...]:
        by_user = self.job.spec.exclusion.among(self._ledger.config.nodes)
        return by_user + self._refusals.unsuitable_nodes

    def _able(self) -> tuple[MemberId, ...]:
        """Return the members that are not excluded and have not refused the job."""
        excluded = self._excluded()
        members, refused = self._ledger.config.ids, self._refusals.reasons
        return tuple(m for m in members if m.node not in excluded and m not in refused)

    def _unanswered(self) -> tuple[MemberId, ...]:
        peers = self._context.peers
        return tuple(m for m in self._able() if m not in self._ready and peers.is_reachable(m))

    def _awaited(self) -> tuple[MemberId, ...]:
        """Return the members that the start is waiting for, even if the others are a quorum."""
        spec, waited_us = self.job.spec, self._context.now_us - self._started_us
        members = tuple(m for m in self._unanswered() if m.node not in self.job.late_nodes)
        busy = self._installations.busy_members(spec.id)
        members = tuple(member for member in members if member not in busy)
        if self._chosen is not None:
            members = tuple(member for member in members if member.node in self._times)
        if waited_us < DATA_WAIT_US:
            return members
        fetching_us = transfer_allowance_us(spec.state_bytes) if spec.first_round else 0
        if spec.script is not None and waited_us >= SET_UP_WAIT_US + fetching_us:
            return ()
        if not self.job.is_immediate:
            members = tuple(m for m in members if m in self._queue.holders(spec.id))
        elif spec.kind != PROGRAM and spec.allows_solo:
            # A member that loads slowly must not make the job slower than on one machine. A
            # program waits for all members, so that its user learns which ones cannot run it.
            return ()
        return tuple(m for m in members if not self._data.is_lacking(spec.id, m))
