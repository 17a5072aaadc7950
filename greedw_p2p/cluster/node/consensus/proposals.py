"""Build the next entry, and choose the leader of the entry after it.

Rules:

1. Changes to the config, the job or the job queue have priority, then the next round of the running
   job, then new measurements. If there are none of these, no entry is proposed.
2. A leaving member is removed once the remaining members know that they are members and can
   continue without it. Evicted and long-unreachable members are removed too. Joining nodes are
   admitted when they are ready.
3. A job fails only when the members without a failed worker are no longer a quorum. Members
   that turn out to be unsuitable after the start are left out first.
4. The next leader is the preferred root of the next view, if it reaches a quorum, can compute, and
   reaches as many peers as any other member. After a round, this node remains the leader if it has
   a change to propose.
5. A leader that cannot compute, or cannot reach a joining node, proposes an entry that hands the
   leadership to a member that can.
6. Every entry of a running job has the members' new timings. A first speed or a CPU limit gets a
   separate entry, because the next attempt depends on it.
7. If the solo trainer cannot lead, the next best member does. A standby member comes last.
"""

import math
from collections.abc import Sequence
from typing import TypeAlias

import msgspec

from greedw_p2p.cluster.log.entry import Entry, EntryKind
from greedw_p2p.cluster.log.job_queue import queue_after
from greedw_p2p.cluster.log.ledger import Ledger
from greedw_p2p.cluster.membership.gossip_update import Liveness
from greedw_p2p.cluster.node.consensus.admissions import Admissions
from greedw_p2p.cluster.node.consensus.attempt_plan import validation_error
from greedw_p2p.cluster.node.consensus.participants import ParticipantSelection
from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.events import AttemptFinished
from greedw_p2p.cluster.node.open_entry import OpenEntry
from greedw_p2p.cluster.node.peers.evictions import Evictions
from greedw_p2p.cluster.node.peers.reachability import LeaderReachability
from greedw_p2p.cluster.node.peers.tie_breaker import TieBreaker
from greedw_p2p.cluster.node.scheduling.exclusions import with_job_quorum
from greedw_p2p.cluster.node.scheduling.queue_changes import QueueChange
from greedw_p2p.cluster.node.scheduling.submission import JobSubmission
from greedw_p2p.cluster.node.scheduling.timings import has_urgent_timings, unpublished_timings
from greedw_p2p.config import Config, Member, config_for_job
from greedw_p2p.description.kinds import is_benchmark
from greedw_p2p.description.progress import JobPhase, JobState
from greedw_p2p.diagnosis import NO_DIAGNOSIS
from greedw_p2p.ids import NO_CONTENT, NO_STATE, EntryIndex, MemberId, NodeId
from greedw_p2p.limits import ENTRY_LINKS_MAX
from greedw_p2p.links.cell import LinkCell
from greedw_p2p.links.publication import PublicationSchedule
from greedw_p2p.plan.fold import preferred_root
from greedw_p2p.plan.mode import substitutes
from greedw_p2p.plan.view import RoundReport, ViewDelta
from greedw_p2p.record import Record
from greedw_p2p.reduction.faults import Fault, group_by_cause
from greedw_p2p.reduction.parts import Evaluation, MetricSums

Cells: TypeAlias = tuple[LinkCell, ...]


class Change(Record, frozen=True):
    """The content of a config entry. An empty change can still name a new leader."""

    removed: tuple[MemberId, ...] = ()
    joined: tuple[Member, ...] = ()
    job: JobState | None = None
    queue: QueueChange | None = None
    tie_breaker: NodeId | None = None


class Proposals:
    """Builds the entries that this node proposes."""

    def __init__(
        self,
        context: Context,
        submission: JobSubmission,
        evictions: Evictions,
        admissions: Admissions,
        participant_selection: ParticipantSelection,
        reachability: LeaderReachability,
        tie_breaker: TieBreaker,
    ) -> None:
        self._context = context
        self._submission = submission
        self._evictions = evictions
        self._admissions = admissions
        self._participant_selection = participant_selection
        self._reachability = reachability
        self._tie_breaker = tie_breaker
        self._publication = PublicationSchedule(context.now_us)
        self._link_update_inputs: tuple[Cells, Cells, tuple[NodeId, ...]] = (), (), ()
        """The link table, view links and members from which ``_link_updates`` was computed."""

        self._link_updates: Cells = ()

    def pending_change(self) -> Change | None:
        """Return the change that the next entry should make, or None if none is needed."""
        ledger = self._ledger()
        removed = self._removed()
        job = self._next_job_state()
        # A node admitted together with a job's start would not be ready for the first round.
        starts = job is not None and ledger.running_job is None
        joined = () if starts else self._admissions.ready(removed)
        queue = None if starts else self._submission.queue_changes.pending_change(ledger)
        if removed or joined or job is not None or queue is not None:
            return Change(removed, joined, job, queue)
        # The vote moves in its own entry, because the other changes assume the current quorums.
        if (tie_breaker := self._tie_breaker.pending(ledger.config)) is not None:
            return Change(tie_breaker=tie_breaker)
        if self._with_job_quorum(ledger.config, ledger.job) is not ledger.config:
            return Change()  # every config entry suspends or restores votes as needed
        is_needed = self._should_hand_over() or has_urgent_timings(self._context, ledger)
        return Change() if is_needed else None

    def should_publish_links(self) -> bool:
        """Return whether new measurements should be published in a separate entry."""
        ledger = self._ledger()
        if ledger.running_job is not None:
            return False
        # Other nodes do not know the leader's interval, and would replace it for being late.
        if ledger.leader != self._context.me.node:
            return False
        if self._publication.is_too_soon(self._context.now_us):
            return False
        return self._publication.is_due(
            self._new_link_cells(ledger.config),
            ledger.view.links,
            self._context.now_us,
            has_queue=bool(ledger.waiting_jobs),
        )

    def config_entry(self, entry: OpenEntry, change: Change) -> Entry:
        """Return the entry that applies a change and publishes new measurements."""
        self._publication.record_entry(self._context.now_us)
        ledger = self._ledger()
        config = ledger.config.changed(removed=change.removed, joined=change.joined)
        if change.tie_breaker is not None:
            config = config.with_tie_breaker(change.tie_breaker)
        job = ledger.job if change.job is None else change.job
        job = None if job is None else job.with_members(config.nodes)
        config = self._with_job_quorum(config, job)
        starts_job = (
            job is not None and ledger.running_job is None and job.phase is JobPhase.RUNNING
        )
        reports = self._submission.first_reports(job) if job and starts_job else ()
        delta = self._delta(config, reports)
        return self._entry(entry, EntryKind.CONFIG, config, job, delta, queue_change=change.queue)

    def failed_round_entry(self, entry: OpenEntry, event: AttemptFinished, job: JobState) -> Entry:
        """Return an entry that ends a job before a round whose result is unusable."""
        faults = self._faults(event, [report for report in event.reports if not report.is_finite])
        after = job.after_failed_round(faults, self._submission.lost_workers.faults())
        return self.config_entry(entry, Change(job=after))

    def failure_entry(self, entry: OpenEntry, event: AttemptFinished, job: JobState) -> Entry:
        """Return an entry that fails a job whose held-out loss is not finite."""
        cause = ". Try a smaller learning rate."
        if event.outcome.fault:
            cause = f": {event.outcome.fault}. Check the samples, or try a smaller learning rate."
        reason = f"after round {job.next_round} the loss on the held-out samples is not finite"
        return self.config_entry(entry, Change(job=job.ended(JobPhase.FAILED, reason + cause)))

    def _faults(self, event: AttemptFinished, reports: Sequence[RoundReport]) -> tuple[Fault, ...]:
        """Return the distinct errors of the reports, or else the error of the reduced result."""
        named = sorted((self._context.name_of(report.node), report) for report in reports)
        faults = group_by_cause(
            Fault.of_round(one.fault, name, one.diagnosis) for name, one in named
        )
        return faults or (Fault.of_round(event.outcome.fault, "", event.outcome.diagnosis),)

    def round_entry(self, entry: OpenEntry, event: AttemptFinished, job: JobState) -> Entry:
        """Return the entry for a finished attempt that has this node as its root."""
        attempt, outcome = entry.attempt, _with_finite_metrics(event.outcome)
        evaluations = tuple(
            Evaluation(each.rounds_done, _with_finite_metrics(each.metrics))
            for each in event.evaluations
        )
        assert attempt is not None, "a round is proposed by the root of its attempt"
        self._context.links.merge(event.links)
        if attempt.kind.trains:
            loss = outcome.mean_loss if event.last_loss is None else event.last_loss
            after = job.after_round(loss, event.rounds, evaluations)
        else:
            accuracy = outcome.correct / outcome.samples
            after = job.after_evaluation(accuracy, outcome.mean_loss, outcome.named)
        reports = tuple(sorted(map(_without_fault, event.reports)))
        if attempt.kind is EntryKind.EVALUATION or is_benchmark(job.spec.kind):
            reports = tuple(_without_units(report) for report in reports)
        config = self._ledger().config
        value = msgspec.structs.replace(
            self._entry(entry, attempt.kind, config, after, self._delta(config, reports)),
            result=event.digest,
            outcome=outcome,
            contributions=event.contributions,
            evaluations=evaluations,
            losses=event.losses,
            weights=event.weights,
        )
        fault = validation_error(value, config, job)
        assert not fault, f"the root built an invalid entry: {fault}"
        return value

    def _delta(self, config: Config, reports: tuple[RoundReport, ...]) -> ViewDelta:
        rounding_signatures = self._participant_selection.new_rounding_signatures()
        timings = unpublished_timings(self._context, config)
        return ViewDelta(self._new_link_cells(config), reports, rounding_signatures, timings)

    def _entry(
        self,
        entry: OpenEntry,
        kind: EntryKind,
        config: Config,
        job: JobState | None,
        delta: ViewDelta,
        *,
        queue_change: QueueChange | None = None,
    ) -> Entry:
        context, ledger = self._context, self._ledger()
        queue = ledger.entry.queue if queue_change is None else queue_change.queue
        known = ledger.logged_state_digest if context.is_log_only else context.state
        return Entry(
            lineage=context.lineage,
            index=EntryIndex(entry.index),
            kind=kind,
            previous=entry.previous,
            state=NO_STATE if known is None else known,
            result=NO_CONTENT,
            outcome=None,
            contributions=(),
            config=config,
            leader=self._next_leader(ledger, kind, config, job, delta),
            job=job,
            delta=delta,
            queue=queue_after(queue, job),
            dropped=None if queue_change is None else queue_change.dropped,
        )

    def _next_leader(
        self,
        ledger: Ledger,
        kind: EntryKind,
        config: Config,
        job: JobState | None,
        delta: ViewDelta,
    ) -> NodeId:
        """Choose the preferred root if it can lead, else this node, else any member that can.

        The leader must be a member both before and after the entry, because a joining node may fail
        before it is admitted. After a round, this node remains the leader if a change is pending:
        another node may not know of the change yet, and would start a round instead.
        """
        me = self._context.me.node
        keeps_leadership = kind is not EntryKind.CONFIG and self.pending_change() is not None
        order = (me, *config.nodes)
        if not keeps_leadership:
            view = ledger.view_after(config, delta, job)
            standby = view.standby
            others = sorted(order, key=lambda node: node in standby)
            order = (preferred_root(view), *substitutes(view, me), *others)
        continuing_members = [
            m.id for node in order if (m := config.find(node)) and m.id in ledger.config
        ]
        candidates = [m for m in continuing_members if self._can_lead(m)]
        ready = self._capable_candidates(candidates, job)
        if ready and not keeps_leadership:
            return self._reachability.best_leader(ready).node
        reachable = [m for m in continuing_members if self._context.peers.is_reachable(m)]
        return (ready or candidates or reachable or [config.ids[0]])[0].node

    def _capable_candidates(
        self, candidates: list[MemberId], job: JobState | None
    ) -> list[MemberId]:
        """Return the leader candidates that can compute; all of them if no job is running."""
        runs = job is not None and job.phase is JobPhase.RUNNING
        return [m for m in candidates if not runs or self._participant_selection.is_capable(m)]

    def _can_lead(self, member: MemberId) -> bool:
        """Return whether a member is reachable, reaches a quorum, and is not leaving."""
        context = self._context
        if member == context.id:
            return True
        peer = context.peers.get(member)
        if peer is None or peer.heartbeat is None or not context.peers.is_reachable(member):
            return False
        return peer.heartbeat.reaches_quorum and not peer.heartbeat.leaving

    def _with_job_quorum(self, config: Config, job: JobState | None) -> Config:
        busy = () if job is None else self._submission.installations.busy_members(job.spec.id)
        is_capable = self._participant_selection.is_capable
        return with_job_quorum(self._context, config, job, busy, is_capable)

    def _should_hand_over(self) -> bool:
        """Return whether this node should hand over the leadership, and a successor exists."""
        ledger, me = self._ledger(), self._context.id
        if self._reachability.misses_joining_nodes:
            candidates = [m for m in ledger.config.ids if self._can_lead(m)]
            if (
                self._reachability.best_leader(
                    (me, *self._capable_candidates(candidates, ledger.job))
                )
                != me
            ):
                return True
        if ledger.running_job is None or self._context.is_capable:
            return False
        capable = [m for m in ledger.config.ids if self._participant_selection.is_capable(m)]
        return ledger.config.is_quorum(capable) and any(self._can_lead(m) for m in capable)

    def _next_job_state(self) -> JobState | None:
        """Return the job state for the next entry, or None if it is unchanged."""
        ledger = self._ledger()
        job, failed = ledger.running_job, self._submission.lost_workers.all()
        able = [m for m in ledger.config.ids if m not in failed]
        if job is None or config_for_job(ledger.config, job.excluded_nodes).is_quorum(able):
            return self._submission.requested_job_state()
        if late := self._submission.lost_workers.newly_unsuitable():
            # Former members are dropped, to keep the list within its limit.
            nodes = filter(ledger.config.find, sorted({*job.unsuitable_nodes, *late}))
            reduced = msgspec.structs.replace(job, unsuitable_nodes=tuple(nodes))
            if config_for_job(ledger.config, reduced.excluded_nodes).is_quorum(able):
                return reduced
        return self._submission.lost_workers.failed_state(job)

    def _removed(self) -> tuple[MemberId, ...]:
        """Return the leaving and evicted members; never all machines."""
        leavers, evicted = self._leavers(), self._evictions.removable()
        removes_all = self._ledger().config.has_only(*leavers, *evicted)
        return evicted if removes_all else tuple(dict.fromkeys((*leavers, *evicted)))

    def _leavers(self) -> tuple[MemberId, ...]:
        """Return the leaving members that can be removed; never all machines.

        This includes a member that announced its leave, timed out, and stopped without being
        removed.
        """
        config = self._ledger().config
        leaving = [m for m in config.ids if m != self._context.id and self._is_leaving(m)]
        if self._context.leaving and not config.has_only(*leaving, self._context.id):
            leaving.append(self._context.id)
        if not leaving or self._can_remove(tuple(leaving)):
            return tuple(leaving)
        return next(((member,) for member in leaving if self._can_remove((member,))), ())

    def _can_remove(self, leaving: tuple[MemberId, ...]) -> bool:
        """Return whether the remaining members are a reachable quorum and do not need the leavers.

        A leaving member's replica is lost to the cluster. The member therefore waits for members
        that are about to have the job's state, but not for those whose worker has failed
        permanently, and not if no member has the state.
        """
        config = self._ledger().config
        if config.has_only(*leaving):
            return False
        remaining = config.changed(removed=leaving)
        present = [m for m in remaining.ids if self._has_confirmed_admission(m)]
        if not remaining.is_quorum(present):
            return False
        if (job := self._ledger().running_job) is None:
            return True
        remaining = config_for_job(remaining, job.excluded_nodes)
        if not remaining.is_quorum(present):
            return False
        failed = self._submission.lost_workers.all()
        not_failed = [m for m in present if m not in failed]
        has_state = any(self._participant_selection.has_state(m) for m in config.ids)
        can_continue = remaining.is_quorum(
            m for m in present if self._participant_selection.is_capable(m)
        )
        return can_continue or not has_state or not remaining.is_quorum(not_failed)

    def _has_confirmed_admission(self, member: MemberId) -> bool:
        """Return whether a member is reachable and has stopped requesting admission.

        A node that was partitioned during its admission may fail before it learns that it is a
        member.
        """
        context = self._context
        peer = context.peers.get(member)
        heartbeat = None if peer is None else peer.heartbeat
        is_confirmed = heartbeat is not None and not heartbeat.requests_admission
        return member == context.id or (is_confirmed and context.peers.is_reachable(member))

    def _is_leaving(self, member: MemberId) -> bool:
        """Return whether a member is leaving or has left, according to heartbeats or gossip."""
        peers, roster = self._context.peers, self._context.roster
        peer = peers.get(member)
        if peer is not None and peer.heartbeat is not None and peer.heartbeat.leaving:
            return True
        update = roster.update_of(member.node)
        return (
            update is not None
            and update.member.id == member
            and update.liveness is Liveness.LEFT
            and not peers.is_reachable(member)
        )

    def _new_link_cells(self, config: Config) -> Cells:
        """Return the measurements between members that the view lacks, sorted.

        If there are more than fit into an entry, return a random sample, so that none starves.
        """
        table, view = self._context.links, self._ledger().view
        inputs = table.cells(), view.links, config.nodes
        # This runs after every event, and a large cluster has thousands of cells. All three tuples
        # are replaced when they change, so comparing identities is enough.
        if any(
            now is not before for now, before in zip(inputs, self._link_update_inputs, strict=True)
        ):
            self._link_update_inputs, self._link_updates = (
                inputs,
                table.newer_than(view.links, config.nodes),
            )
        updates = self._link_updates
        if len(updates) <= ENTRY_LINKS_MAX:
            return updates
        return tuple(sorted(self._context.rng.sample(updates, ENTRY_LINKS_MAX)))

    def _ledger(self) -> Ledger:
        assert self._context.ledger is not None, "a proposer has a ledger"
        return self._context.ledger


def _with_finite_metrics(sums: MetricSums) -> MetricSums:
    """Give weight 0 to a program's metrics that are not finite, which voters would reject."""
    if not sums.named:
        return sums
    named = tuple(pair if all(map(math.isfinite, pair)) else (0.0, 0.0) for pair in sums.named)
    return msgspec.structs.replace(sums, named=named)


def _without_fault(report: RoundReport) -> RoundReport:
    """Strip the error from a report; the entry's job state lists each distinct error once."""
    if not report.fault:
        return report
    return msgspec.structs.replace(report, fault="", diagnosis=NO_DIAGNOSIS)


def _without_units(report: RoundReport) -> RoundReport:
    """Strip the work units from an evaluation or benchmark report, so it cannot affect shares."""
    return msgspec.structs.replace(report, units=0, fixed_us=0)
