"""The proposer role: start ballots and drive them to a commit.

Rules:

1. The leader starts ballot 0 as soon as there is something to decide. Any member starts a higher
   ballot when ``LeaderTakeover`` calls for one, and then waits for promises from a quorum.
2. A ballot that finds an accepted entry proposes it unchanged. Any other ballot does the first of
   these that is possible: propose the pending change, start an attempt at the next round, or
   propose an entry that only names the leader.
3. An attempt that has lost a participant or an edge is immediately replaced by a higher ballot
   without it. If a participant only reports a failure, the leader backs off first, so that the
   failure detector can find the cause.
4. From the third attempt at an entry on, the leader waits up to ``GATHER_TICKS`` for promises from
   all possible participants. It continues with those that promised, in a star topology.
5. In single-node mode the solo trainer is the leader and the only participant. The other members
   fetch its state like any result that was computed without them. A segment ends early if a user is
   waiting: for the job to stop, for a member to join or leave, or for a new CPU throttle. Requests
   go to the leader, so a node that takes over from a failed leader commits an entry that names
   itself before it starts a segment.
6. Suspected peers are not sent every entry: a resumed machine would find thousands of stale
   messages in its sockets. They learn the commit index from heartbeats.
7. No attempt starts during a hold for a node that is catching up (``Holds``), during a link
   check (``LinkChecks``), or while the members lack disk space for a script's next kept state
   (``Backpressure``). A coordinated restart then reaches its entry through empty entries.
8. If a script may have read an uncommitted state, its solo trainer commits one more segment before
   it stops the job, unless that segment would have to wait.
9. If members have lacked the memory for their samples, or a program has raised an exception on
   them, a higher ballot repeats the round with substitutes (``participants.py``), also in
   single-node mode. Each repetition excludes another member from the samples. If no substitute is
   left, the job ends before that round, as it does after any other unusable result.
"""

import msgspec

from greedw_p2p.cluster.log.entry import Entry, EntryKind
from greedw_p2p.cluster.log.ledger import Ledger
from greedw_p2p.cluster.log.proposer import BallotPhase, ReceivedPromise
from greedw_p2p.cluster.node.consensus.admissions import Admissions
from greedw_p2p.cluster.node.consensus.attempt_plan import plan_attempt
from greedw_p2p.cluster.node.consensus.backpressure import Backpressure
from greedw_p2p.cluster.node.consensus.first_voters import FirstVoters
from greedw_p2p.cluster.node.consensus.leader_takeover import LeaderTakeover
from greedw_p2p.cluster.node.consensus.participants import (
    STAR_FROM_ATTEMPT,
    ParticipantSelection,
    SelectedParticipants,
    needs_trial_round,
)
from greedw_p2p.cluster.node.consensus.proposals import Change, Proposals
from greedw_p2p.cluster.node.consensus.voting import Voting
from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.effects import EndSegment, Severity
from greedw_p2p.cluster.node.events import AttemptFinished, KeptStepPassed
from greedw_p2p.cluster.node.open_entry import LeaderState, OpenEntry
from greedw_p2p.cluster.node.peers.evictions import Evictions
from greedw_p2p.cluster.node.peers.reachability import LeaderReachability
from greedw_p2p.cluster.node.peers.tie_breaker import TieBreaker
from greedw_p2p.cluster.node.scheduling.submission import JobSubmission
from greedw_p2p.description.progress import JobPhase, JobState
from greedw_p2p.errors import Cause
from greedw_p2p.ids import MemberId, NodeId
from greedw_p2p.limits import TICK_US
from greedw_p2p.plan.mode import trains_solo
from greedw_p2p.plan.view import RoundReport
from greedw_p2p.wire.messages import (
    Accept,
    Ack,
    AttemptFailureReport,
    Commit,
    FailedSharesNotice,
    Heartbeat,
    Nack,
    NodePair,
    Prepare,
    Promise,
    Start,
)

RESEND_TICKS = 2

GATHER_TICKS = 2
"""Time that the third and later attempts wait for missing promises."""


class Leading:
    """The proposer role of a node."""

    def __init__(
        self,
        context: Context,
        voting: Voting,
        submission: JobSubmission,
        evictions: Evictions,
        takeover: LeaderTakeover,
        admissions: Admissions,
        tie_breaker: TieBreaker,
    ) -> None:
        self._context = context
        self._voting = voting
        self._takeover = takeover
        self._admissions = admissions
        self._holds = admissions.holds
        self._backpressure = Backpressure(context)
        self._participant_selection = ParticipantSelection(context, submission.lost_workers.all)
        self._first_voters = FirstVoters(context, self._participant_selection)
        self._segment_allowed_percent: int | None = None
        """The CPU limit at the start of the newest segment; None once it has been asked to end."""

        self._passed_step: KeptStepPassed | None = None
        self._reachability = LeaderReachability(context)
        self._proposals = Proposals(
            context,
            submission,
            evictions,
            admissions,
            self._participant_selection,
            self._reachability,
            tie_breaker,
        )

    @property
    def is_leader(self) -> bool:
        """Whether this node owns ballot 0 of the next entry."""
        ledger = self._context.ledger
        return (
            ledger is not None
            and self._context.is_member
            and ledger.leader == self._context.me.node
        )

    def is_capable(self, member: MemberId) -> bool:
        """Return whether a member can compute in the next round."""
        return self._participant_selection.is_capable(member)

    def advance(self) -> None:
        """Take the next step of the current ballot, or start one. Called after every event."""
        self._advance_ballot()
        awaited = self._holds.awaited()
        is_holding = awaited and self.is_leader and self._takeover.is_idle
        self._context.held_for = awaited[0] if is_holding else None
        entry = self._voting.open
        is_between_attempts = entry is not None and entry.attempt is None and self.is_leader
        self._context.disk_shortage = self._disk_shortage() if is_between_attempts else ()

    def _advance_ballot(self) -> None:
        entry = self._voting.open
        if entry is None or not self._context.is_member or self._context.has_minority_state:
            return
        self._takeover.observe(entry)
        if not self._voting.is_settled:
            return
        proposer, leader_state = entry.proposer, entry.leader_state
        if proposer.phase is BallotPhase.OPEN and leader_state.start is None:
            self._run_plan(entry)
        elif proposer.phase is BallotPhase.OPEN and self._participant_selection.has_attempt_failed(
            entry
        ):
            self._replace(entry, after_failure=False)
        elif proposer.phase is BallotPhase.OPEN and leader_state.result is not None:
            if not self._repeat_with_substitutes(entry, leader_state.result):
                self._propose_result(entry, leader_state.result)
        elif proposer.phase is BallotPhase.OPEN and leader_state.failure_reports:
            if self._context.now_us >= leader_state.retry_us:
                self._replace(entry, after_failure=True)
        elif proposer.can_lead() and entry.acceptor.promised is None:
            is_held = self._context.is_paused_for_check or bool(self._holds.awaited())
            if self._has_work(is_held=is_held):
                proposer.start_leading()
                self._run_plan(entry)
        elif self._takeover.should_start_ballot(entry):
            self._start_higher(entry, after_failure=proposer.ballot is not None)

    def tick(self) -> None:
        """Advance the takeover timers, and retransmit to members that have not replied."""
        self._reachability.tick()
        entry = self._voting.open
        is_held = self._holds.announced() is not None or self._context.is_leader_paused_for_check
        lacks_space = bool(self._context.announced_disk_shortage)
        is_paused = lacks_space and self._context.restart_after is None
        has_no_work = self._takeover.is_idle and (
            entry is None or is_paused or not self._has_work(is_held=is_held)
        )
        self._takeover.tick(has_no_work=has_no_work)
        # A node that is still fetching a chosen result cannot judge whether a round is possible:
        # members that report being incapable may have finished the job.
        is_behind = entry is None or (entry.waiting_commit is not None and bool(entry.fetching))
        fault = "" if is_behind else self._participant_selection.no_round_reason()
        is_holding = self._context.held_for is not None
        self._holds.tick(is_waiting=is_holding and not fault and not lacks_space)
        self._context.no_round_reason = fault or ("" if lacks_space else self._holds.reason())
        self._backpressure.update_status()
        if entry is None or self._context.now_us < entry.leader_state.resend_us:
            return
        self._resend_later(entry.leader_state)
        ballot = entry.proposer.ballot
        if ballot is None:
            return
        out = self._context.out
        pending = entry.proposer.pending_members()
        match entry.proposer.phase:
            case BallotPhase.PREPARING:
                out.send_all(pending, Prepare(entry.index, entry.previous, ballot))
            case BallotPhase.ACCEPTING if entry.proposer.value is not None:
                value = entry.proposer.value
                first_voters = set(self._first_voters.select(entry))
                pending = tuple(member for member in pending if member in first_voters)
                out.send_all(pending, Accept(ballot, value, entry.proposer.holder))
            case BallotPhase.OPEN if entry.leader_state.start is not None:
                start = entry.leader_state.start
                if start.kind is EntryKind.SEGMENT:
                    self._end_segment_if_requested()
                others = tuple(m for m in start.participants if m != self._context.id)
                out.send_all(others, start)
            case _:
                pass

    def committed(self, entry: Entry) -> None:
        """Record that an entry was committed."""
        self._takeover.committed(entry)
        self._participant_selection.committed(entry)
        self._backpressure.update_status()

    def on_heartbeat(self, sender: MemberId, heartbeat: Heartbeat) -> None:
        """Record a peer's heartbeat."""
        self._takeover.on_heartbeat(sender, heartbeat)
        self._participant_selection.on_heartbeat(sender, heartbeat)
        self._holds.on_heartbeat(sender, heartbeat)

    def on_kept_step_passed(self, event: KeptStepPassed) -> None:
        """Record the newest uncommitted state that a script may read."""
        self._passed_step = event

    def resend_to(self, member: MemberId) -> None:
        """Schedule a retransmission for the next tick, because a member has reconnected."""
        entry = self._voting.open
        if entry is not None and member in self._ledger().config:
            entry.leader_state.resend_us = 0

    def on_promise(self, sender: MemberId, message: Promise) -> None:
        """Count a promise, and continue the ballot once a quorum has promised."""
        entry = self._voting.open
        if entry is None:
            return
        if message.ballot == entry.proposer.ballot:
            entry.leader_state.promised.add(sender)
        promised = ReceivedPromise(message.accepted_ballot, message.accepted)
        if not entry.proposer.on_promise(sender, message.ballot, promised):
            return
        if entry.proposer.value is not None:
            self._propose(entry, entry.proposer.value)
        else:
            entry.leader_state.gather_until_us = self._context.now_us + GATHER_TICKS * TICK_US
            self._run_plan(entry)

    def on_nack(self, message: Nack) -> None:
        """Abandon the ballot if an acceptor has promised a higher one."""
        entry = self._voting.open
        if entry is None or message.ballot != entry.proposer.ballot:
            return
        entry.proposer.on_refusal(message.promised)
        if entry.proposer.phase is BallotPhase.IDLE:
            self._back_off(entry)

    def on_failure_report(self, sender: MemberId, message: AttemptFailureReport) -> None:
        """Record that a participant cannot complete the attempt."""
        entry = self._voting.open
        if entry is None or message.ballot != entry.proposer.ballot:
            return
        leader_state = entry.leader_state
        if sender in leader_state.failure_reports:
            return
        leader_state.failure_reports[sender] = message.reason
        involved_nodes = frozenset((sender.node, message.peer))
        self._context.slow_rounds.record_failure(entry.index, involved_nodes, message.reason)
        if message.peer == sender.node:
            leader_state.incapable.add(sender)
        else:
            one, other = sorted((message.peer, sender.node))
            leader_state.failed_edges.add(NodePair(one, other))
        if len(leader_state.failure_reports) == 1:
            self._back_off(entry)

    def on_failed_shares(self, sender: MemberId, message: FailedSharesNotice) -> None:
        """Record the members that have failed on their samples, and warn once about each."""
        context, ledger = self._context, self._context.ledger
        job = None if ledger is None else ledger.running_job
        if ledger is None or job is None or sender not in ledger.config:
            return
        if message.job != job.spec.id or message.round_number < job.next_round:
            return
        nodes = frozenset(message.nodes).intersection(ledger.config.nodes)
        context.failed_shares.record(message.job, message.round_number, nodes, context.now_us)
        for name in map(context.name_of, sorted(nodes)):
            if context.failed_shares.add_warning(name, message.fault):
                context.out.log(
                    Severity.WARNING,
                    "member failed on samples" if message.fault else "member lacks memory",
                    member=name,
                    job=message.job,
                    round=message.round_number + 1,
                    **({"reason": message.fault} if message.fault else {}),
                )

    def on_result(self, event: AttemptFinished) -> None:
        """Store the result of an attempt with this node as its root, until it is proposed."""
        entry = self._voting.open
        if entry is None or event.index != entry.index or event.ballot != entry.proposer.ballot:
            return
        if entry.proposer.phase is not BallotPhase.OPEN or entry.leader_state.start is None:
            return
        entry.leader_state.result = event

    def on_ack(self, sender: MemberId, message: Ack) -> None:
        """Count an acknowledgment, and commit once a quorum has acknowledged."""
        entry = self._voting.open
        if entry is None or entry.proposer.value is None:
            return
        if message.entry_id != entry.proposer.value.id():
            return
        if not entry.proposer.on_ack(sender, message.ballot):
            return
        value = entry.proposer.value
        voters = self._ledger().config.ids
        newcomers = (*value.config.ids, *self._admissions.followers())
        others = tuple(dict.fromkeys(m for m in newcomers if m not in voters))
        self._send_to_responsive((*voters, *others), Commit(value))

    # -- running a ballot -----------------------------------------------------------------------

    def _has_work(self, *, is_held: bool) -> bool:
        """Return whether this node, as the leader, has an entry to propose now."""
        proposals = self._proposals
        if proposals.pending_change() is not None or proposals.should_publish_links():
            return True
        entry = self._voting.open
        if entry is None or is_held or not self._can_run(entry):
            return False
        return self._context.restart_after is not None or not self._disk_shortage()

    def _disk_shortage(self, selected: SelectedParticipants | None = None) -> tuple[NodeId, ...]:
        """Return the members whose lack of disk space keeps this node from starting an attempt."""
        entry, job = self._voting.open, self._ledger().running_job
        if entry is None or job is None or not self._backpressure.applies_to(job):
            return ()
        writers = (selected or self._participant_selection.select(entry)).participants
        return self._backpressure.shortage(job, writers, is_solo=self._trains_solo(job))

    def _can_run(self, entry: OpenEntry) -> bool:
        running = self._ledger().running_job is not None
        return running and not self._participant_selection.select(entry).fault

    def _run_plan(self, entry: OpenEntry) -> None:
        """Propose a config entry, or start a solo segment, a round or an evaluation."""
        change = self._proposals.pending_change()
        if change is not None and not self._defers_stop(change):
            self._propose(entry, self._proposals.config_entry(entry, change))
            return
        job = self._ledger().running_job
        selected = (
            SelectedParticipants(fault="no job is running")
            if job is None
            else self._participant_selection.select(entry)
        )
        if job is None or selected.fault or self._holds.awaited() or self._disk_shortage(selected):
            self._propose(entry, self._proposals.config_entry(entry, change or Change()))
            return
        if self._trains_solo(job) and self._is_leader_unreachable():
            self._propose(entry, self._proposals.config_entry(entry, change or Change()))
            return
        if self._trains_solo(job):
            selected = SelectedParticipants((self._context.id,))
            self._passed_step = None  # this segment has all rounds that the worker has trained
            self._segment_allowed_percent = self._context.allowed_percent
            self._start_attempt(entry, job, selected, star=False, kind=EntryKind.SEGMENT)
            return
        star = entry.leader_state.attempts >= STAR_FROM_ATTEMPT
        if star:
            promised = entry.leader_state.promised
            late = any(member not in promised for member in selected.participants)
            if late and self._context.now_us < entry.leader_state.gather_until_us:
                return
            selected = self._participant_selection.select(entry, among=frozenset(promised))
            if selected.fault or self._disk_shortage(selected):
                self._propose(entry, self._proposals.config_entry(entry, Change()))
                return
        kind = EntryKind.EVALUATION if job.evaluation_due else EntryKind.ROUND
        self._start_attempt(entry, job, selected, star=star, kind=kind)

    def _defers_stop(self, change: Change) -> bool:
        """Return whether a change stops the job before a state that its script may have read."""
        job, passed = self._ledger().running_job, self._passed_step
        if job is None or passed is None or change.job is None:
            return False
        is_ahead = passed.job == job.spec.id and passed.rounds_done > job.next_round
        return is_ahead and change.job.phase is JobPhase.STOPPED and self._trains_solo(job)

    def _trains_solo(self, job: JobState) -> bool:
        """Return whether this node should train a solo segment next."""
        view, me = self._ledger().view, self._context.me.node
        if me in self._context.failed_shares.nodes_in(job):
            return False
        return not job.evaluation_due and trains_solo(view, me) and not needs_trial_round(job, view)

    def _is_leader_unreachable(self) -> bool:
        leader = self._context.leader
        return leader is None or not self._context.peers.is_reachable(leader)

    def _end_segment_if_requested(self) -> None:
        """End the solo segment early for a request or a full disk; a segment may last minutes."""
        context, job = self._context, self._ledger().running_job
        if job is None or self._segment_allowed_percent is None:
            return
        change = self._proposals.pending_change() or Change()
        is_stopping = context.leaving or context.restart_after is not None
        is_requested = change != Change() or is_stopping or self._holds.awaited()
        has_new_throttle = context.allowed_percent != self._segment_allowed_percent
        if is_requested or has_new_throttle or self._disk_shortage():
            self._holds.segment_ended()
            self._segment_allowed_percent = None
            context.out.emit(EndSegment(job.spec.id))

    def _start_attempt(
        self,
        entry: OpenEntry,
        job: JobState,
        selected: SelectedParticipants,
        *,
        star: bool,
        kind: EntryKind,
    ) -> None:
        ballot = entry.proposer.ballot
        assert ballot is not None, "an attempt requires a ballot"
        draft = Start(
            index=entry.index,
            previous=entry.previous,
            ballot=ballot,
            kind=kind,
            participants=selected.participants,
            earlier_participants=selected.earlier_participants,
            avoid=selected.avoid,
            star=star,
            view=b"",
            plan=b"",
            without_samples=selected.without_samples,
        )
        plan = plan_attempt(self._ledger().view, job, draft)
        start = msgspec.structs.replace(draft, view=plan.view_digest, plan=plan.digest())
        entry.leader_state.start = start
        entry.leader_state.attempts += 1
        entry.leader_state.incapable.difference_update(start.participants)
        self._resend_later(entry.leader_state)
        self._context.out.send_all(start.participants, start)

    def _propose_result(self, entry: OpenEntry, event: AttemptFinished) -> None:
        """Propose the attempt's result. This node must know the digest of the previous state."""
        job = self._ledger().running_job
        assert job is not None, "an attempt belongs to a running job"
        entry.leader_state.result = None
        if event.outcome.is_usable:
            self._propose(entry, self._proposals.round_entry(entry, event, job))
        elif job.evaluation_due:
            self._propose(entry, self._proposals.failure_entry(entry, event, job))
        else:
            self._propose(entry, self._proposals.failed_round_entry(entry, event, job))

    def _propose(self, entry: OpenEntry, value: Entry) -> None:
        ballot = entry.proposer.ballot
        assert ballot is not None, "a proposal requires a ballot"
        entry.proposer.propose(value)
        self._resend_later(entry.leader_state)
        accept = Accept(ballot, value, entry.proposer.holder)
        # If a suspected member's vote is needed, ``tick`` retransmits the request.
        self._send_to_responsive(self._first_voters.select(entry), accept)

    # -- replacing a failed ballot --------------------------------------------------------------

    def _repeat_with_substitutes(self, entry: OpenEntry, event: AttemptFinished) -> bool:
        """Start a higher ballot if other members may compute the failed samples (rule 9)."""
        context, job = self._context, self._ledger().running_job
        assert job is not None, "an attempt belongs to a running job"
        if event.outcome.is_usable or job.evaluation_due:
            return False
        failed = [one for one in event.reports if one.units and _may_succeed_elsewhere(one, job)]
        nodes = frozenset(report.node for report in failed)
        if not nodes or not all(one.is_finite or one.node in nodes for one in event.reports):
            return False
        context.failed_shares.record(job.spec.id, job.next_round, nodes, context.now_us)
        selected = self._participant_selection.select(entry)
        if not selected.needs_substitutes and not selected.fault:
            return False
        faults = {report.node: _exception_in(report) for report in failed}
        for fault in sorted(set(faults.values())):
            alike = tuple(sorted(node for node in nodes if faults[node] == fault))
            notice = FailedSharesNotice(job.spec.id, job.next_round, alike, fault)
            context.out.send_all(self._ledger().config.ids, notice)
        entry.leader_state.attempts -= 1  # the trees have worked, so no star is needed
        self._start_higher(entry, after_failure=False)
        return True

    def _replace(self, entry: OpenEntry, *, after_failure: bool) -> None:
        """Start a higher ballot if a round or a change is possible; otherwise keep waiting."""
        if not self._context.reaches_quorum:
            return
        # The wait for a substitute starts with an empty entry, which clears this one's failures.
        is_possible = (
            self._can_run(entry) or self._participant_selection.select(entry).needs_substitutes
        )
        if is_possible or self._proposals.pending_change() is not None:
            self._start_higher(entry, after_failure=after_failure)

    def _start_higher(self, entry: OpenEntry, *, after_failure: bool) -> None:
        replaced = entry.proposer.ballot is not None
        # A Start can arrive without its Prepare. A lower ballot would be replaced immediately.
        seen = filter(None, (entry.acceptor.promised, entry.active_ballot))
        ballot = entry.proposer.start_higher(max(seen, default=None))
        leader_state = entry.leader_state
        leader_state.start = leader_state.result = None
        leader_state.promised.clear()
        leader_state.failure_reports.clear()
        self._takeover.started(after_failure=after_failure)
        self._resend_later(leader_state)
        self._context.out.log(
            Severity.INFO if not replaced else Severity.DEBUG,
            "ballot started",
            entry=entry.index,
            ballot=ballot.number,
        )
        prepare = Prepare(entry.index, entry.previous, ballot)
        self._context.out.send_all(self._ledger().config.ids, prepare)

    def _back_off(self, entry: OpenEntry) -> None:
        entry.leader_state.retry_us = self._context.now_us + self._takeover.back_off_us()

    def _resend_later(self, leader_state: LeaderState) -> None:
        leader_state.resend_us = self._context.now_us + RESEND_TICKS * TICK_US

    def _send_to_responsive(self, members: tuple[MemberId, ...], message: Accept | Commit) -> None:
        """Send an ``Accept`` or a ``Commit`` to the members, except suspected ones."""
        silent = {peer.member.id for peer in self._context.peers.all() if peer.is_suspected}
        recipients = tuple(m for m in members if m not in silent) if silent else members
        self._context.out.send_all(recipients, message)

    def _ledger(self) -> Ledger:
        assert self._context.ledger is not None, "a leader has a ledger"
        return self._context.ledger


def _may_succeed_elsewhere(report: RoundReport, job: JobState) -> bool:
    """Return whether a report has a fault that may be one of its machine.

    A script computes a step that has raised an exception itself. Samples that have made one device
    unusable must not reach the others, which hold the remaining copies of the state.
    """
    cause = report.diagnosis.cause
    if cause is Cause.OUT_OF_MEMORY:
        return True
    is_exception = bool(report.fault) and cause not in {Cause.NOT_FINITE, Cause.DEVICE_LOST}
    return is_exception and job.spec.script is None


def _exception_in(report: RoundReport) -> str:
    """Return the first line of a report's fault; empty for a lack of memory."""
    return "" if report.diagnosis.cause is Cause.OUT_OF_MEMORY else report.fault.partition("\n")[0]
