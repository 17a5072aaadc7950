"""The acceptor and learner roles: taking part in attempts, accepting and committing entries.

Rules:

1. Nothing derived from an accepted entry leaves this node before the entry is committed. Its result
   is stored, and the worker applies it only after the commit.
2. A round is acknowledged only if the previous state and the round's result are in memory, and its
   contributions cover exactly its samples. Any entry is acknowledged only after its config change,
   if any, is persisted. If the entry names a state while this node is still computing its own, the
   acknowledgment waits for that digest.
3. A commit waits for a result that is still in transit, and so do messages about later entries. If
   the holders have discarded the result, a later state may replace it (``can_skip_result``). A
   standby member commits rounds without their results.
4. A node that does not compute its job's state, because its worker has failed or the state is
   missing, only follows the log (``is_log_only``). It commits without applying, and acknowledges
   entries that need no state, so that membership changes and the end of the job can be committed.
   It acknowledges a round only while it still has the previous state. That state survives a worker
   failure only as a snapshot, and only until the next round is committed.
5. A node whose state was lost with its worker catches up like a joining node.
"""

from collections.abc import Callable

from greedw_p2p.cluster.log.audit import AuditTrail
from greedw_p2p.cluster.log.durable import AcceptedConfig
from greedw_p2p.cluster.log.entry import Entry, EntryKind
from greedw_p2p.cluster.log.ledger import Ledger
from greedw_p2p.cluster.node.consensus.attempt_plan import validation_error
from greedw_p2p.cluster.node.consensus.attempts import Attempts
from greedw_p2p.cluster.node.consensus.fetching import (
    can_skip_result,
    fetch_missing_result,
    is_behind,
    record_failed_fetch,
)
from greedw_p2p.cluster.node.consensus.parameter_repair import (
    defers_repair,
    publishes_parameters,
    repair_source,
)
from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.effects import (
    ApplyResult,
    CommitResult,
    Committed,
    Severity,
    UnloadJob,
)
from greedw_p2p.cluster.node.events import (
    AttemptAborted,
    AttemptFinished,
    JobLoaded,
    ResultFetched,
    ResultNotFetched,
    StateApplied,
    WorkerLost,
)
from greedw_p2p.cluster.node.open_entry import OpenEntry
from greedw_p2p.cluster.node.scheduling.job_logging import (
    log_job_end,
    log_job_start,
    log_missing_final_state,
)
from greedw_p2p.description.progress import JobState
from greedw_p2p.ids import NO_STATE, Ballot, EntryId, JobId, MemberId, StateDigest
from greedw_p2p.plan.view import View
from greedw_p2p.wire.messages import Accept, Ack, Nack, Prepare, Promise, Start


class Voting:
    """A node's acceptor, learner and participant roles."""

    def __init__(
        self,
        context: Context,
        on_commit: Callable[[Entry], None],
        before_unload: Callable[[], None],
        on_state_mismatch: Callable[[Entry], None],
    ) -> None:
        self._context = context
        self._on_commit = on_commit
        self._before_unload = before_unload
        self._on_state_mismatch = on_state_mismatch
        """Called with a chosen entry that names a different state; drops the local state."""

        self._attempts = Attempts(context)
        self._finished_job: JobId | None = None
        self._applying: EntryId | None = None
        """The committed entry whose state the worker is computing."""

        self.open: OpenEntry | None = None
        if context.ledger is not None:
            self.open = OpenEntry.after(context.ledger, context.id)

    def on_prepare(self, sender: MemberId, message: Prepare) -> None:
        """Promise a ballot unless a higher one was promised; ballot 0 needs no promise."""
        entry = self._open_entry()
        if not self._owns_ballot(sender, message.ballot) or message.ballot.number == 0:
            return
        if self._context.has_minority_state:
            return  # the others cannot continue from the entry that this node accepted
        if not entry.acceptor.promise(message.ballot):
            self._send_nack(sender, message.ballot)
            return
        if sender != self._context.id:
            entry.proposer.on_refusal(message.ballot)
        accepted = entry.acceptor
        promise = Promise(
            entry.index, entry.previous, message.ballot, accepted.accepted_ballot, accepted.accepted
        )
        self._context.out.send(sender, promise)

    def on_start(self, sender: MemberId, message: Start) -> None:
        """Join an attempt unless its ballot is below the promised one."""
        entry = self._open_entry()
        ballot = message.ballot
        if not self._owns_ballot(sender, ballot) or self._context.id not in message.participants:
            return
        if entry.acceptor.refuses(ballot):
            self._send_nack(sender, ballot)
            return
        entry.record_ballot(ballot)
        self._attempts.join(entry, sender, message)

    def on_finished(self, event: AttemptFinished) -> None:
        """Record the running attempt's result, and process any pending accept or commit."""
        entry = self.open
        attempt = None if entry is None or event.index != entry.index else entry.attempt
        if entry is not None and attempt is not None and attempt.ballot == event.ballot:
            attempt.finished = True
            entry.held_results.add(event.digest)
            self._process_pending()

    def on_fetched(self, event: ResultFetched) -> None:
        """Record a fetched result, and process any pending accept or commit."""
        entry = self.open
        if entry is not None and (event.index, event.digest) == (entry.index, entry.fetching):
            entry.fetching = None
            entry.held_results.add(event.digest)
            self._process_pending()

    def on_aborted(self, event: AttemptAborted) -> None:
        """Report to the ballot's owner that the attempt has failed on this node."""
        entry = self.open
        if entry is None or event.index != entry.index:
            return
        attempt = entry.attempt
        if attempt is not None and event.ballot == attempt.ballot and not attempt.failure:
            self._attempts.report_failed_edge(entry, attempt, event)
            self._process_pending()

    def on_not_fetched(self, event: ResultNotFetched) -> None:
        """Try another holder of a result."""
        entry = self.open
        asked = None if entry is None else (entry.fetching, entry.fetching_from)
        if entry is not None and asked == (event.digest, event.holder):
            record_failed_fetch(self._context, entry, event)
            self._process_pending()

    def on_accept(self, sender: MemberId, message: Accept) -> None:
        """Accept and acknowledge an entry once its result and previous state are available."""
        entry = self._open_entry()
        if not self._owns_ballot(sender, message.ballot) or not self._is_valid(
            sender, message.entry
        ):
            return
        if entry.acceptor.refuses(message.ballot):
            self._send_nack(sender, message.ballot)
            return
        entry.record_ballot(message.ballot)
        waiting = entry.waiting_accept
        if waiting is not None and waiting[1].ballot > message.ballot:
            return
        entry.waiting_accept = (sender, message)
        entry.holder = message.holder
        attempt = entry.attempt
        if attempt is not None and attempt.ballot < message.ballot and not attempt.finished:
            # The value is from an earlier attempt, so its result can only come from its holder.
            self._attempts.cancel(entry)
            attempt.failure = attempt.failure or "a higher ballot has replaced the attempt"
        self._process_pending()

    def on_commit(self, committed: Entry) -> None:
        """Commit a chosen entry as soon as its result is available."""
        entry = self._open_entry()
        accepted = entry.acceptor.accepted
        if accepted is not None and accepted == committed:
            committed = accepted  # reuse its cached digest
        entry.waiting_commit = committed
        self._process_pending()

    def tick(self) -> None:
        """Check again for missing results."""
        self._process_pending()

    def on_applied(self, event: StateApplied, before_next: Callable[[], None]) -> None:
        """Record a computed state's digest. ``before_next`` runs before a later entry commits."""
        if self._applying == event.entry_id:
            self._applying = None
            self._set_state(event.state)
            before_next()
            self._unload_when_applied()
        self._process_pending()

    def on_worker_failed(self, job: JobId) -> None:
        """Process pending entries without the state, which the failed worker will never compute."""
        if job == self._finished_job:
            self._applying = None
        if self.open is not None:
            self._attempts.abort(self.open, "its worker has failed")
        self._unload_when_applied()
        self._process_pending()

    def abort_attempt(self, reason: str) -> None:
        """Abort the running attempt, if any, and report the reason to its owner."""
        if self.open is not None:
            self._attempts.abort(self.open, reason)

    def on_worker_lost(self, event: WorkerLost) -> None:
        """Stay out of attempts until the worker resumes or its replacement is ready."""
        context = self._context
        context.worker_down = event.job
        context.out.log(Severity.WARNING, "worker lost", job=event.job, reason=event.reason)
        if self.open is not None:
            self._attempts.abort(self.open, "its worker died or stalled")
            self._process_pending()

    def on_state_lost(self, job: JobId) -> None:
        """Continue without a state that was lost with its worker."""
        context = self._context
        context.lost_states[job] = context.lineage
        running = None if context.ledger is None else context.ledger.running_job
        is_current = job == self._finished_job or (running is not None and running.spec.id == job)
        newest = None if context.ledger is None else context.ledger.job
        if not is_current and newest is not None and newest.spec.id == job:
            context.reported_state = NO_STATE  # it is fetched unless its checkpoint is on disk
        if not is_current or context.lacks_state or context.awaits_state:
            return
        reason = "the worker had the only copy on this machine"
        context.out.log(Severity.WARNING, "state lost", job=job, reason=reason)
        self.abort_attempt("its worker died")
        context.drop_state()
        self._applying = None
        self._unload_when_applied()
        self._process_pending()

    def on_loaded(self, event: JobLoaded) -> None:
        """Take part in attempts again."""
        if self._context.worker_down == event.spec.id:
            self._context.worker_down = None

    def await_state(self) -> None:
        """Commit no further round until the state after the newest entry has arrived."""
        self._context.drop_state()
        self._context.lacks_state, self._context.awaits_state = False, True
        self._applying = None

    def drop_state(self) -> None:
        """Drop the state, or stop awaiting it, and commit entries without it."""
        self._context.drop_state()
        self._applying = None
        self._process_pending()

    def on_state(self, state: StateDigest) -> None:
        """Record the awaited state's digest, and process any pending accept or commit."""
        self._context.awaits_state = False
        self._set_state(state)
        if self.open is not None:
            self.open.state_refusal = None  # the refusals say nothing about this state
        self._unload_when_applied()
        self._process_pending()

    def implied_commit(self, previous: EntryId) -> bool:
        """Commit the accepted entry if its id is ``previous``; return whether the log advanced."""
        entry = self.open
        accepted = None if entry is None else entry.acceptor.accepted
        if entry is None or accepted is None or accepted.id() != previous:
            return False
        self.on_commit(accepted)
        return self.open is not entry

    def adopt(
        self,
        entry: Entry,
        view: View,
        trail: AuditTrail | None = None,
        *,
        state_follows: bool = False,
    ) -> None:
        """Skip ahead to a later entry and its view, without the state after that entry.

        The previously open entry is closed, and this node's votes on it are void. If
        ``state_follows`` is set, no round is committed until the state has arrived, including
        rounds in buffered messages.
        """
        context = self._context
        before = None if context.ledger is None else context.ledger.running_job
        if context.ledger is None:
            context.ledger = Ledger(entry, view, trail)
        else:
            if self.open is not None:
                self._attempts.cancel(self.open)
            context.ledger.adopt(entry, view, trail)
        running = context.ledger.running_job
        if before is not None and (running is None or running.spec.id != before.spec.id):
            context.out.emit(UnloadJob(before.spec.id, None))
        if self._finished_job is not None:
            context.out.emit(UnloadJob(self._finished_job, None))
        self._finished_job = self._applying = None
        self.open = OpenEntry.after(context.ledger, context.id)
        context.drop_state()
        if running is None:
            context.state, context.lacks_state = NO_STATE, False
        elif state_follows:
            context.lacks_state, context.awaits_state = False, True
        context.persist(entry)
        self._on_commit(entry)

    @property
    def is_settled(self) -> bool:
        """Whether every chosen entry known to this node has been applied, or never will be."""
        entry = self.open
        return entry is not None and entry.waiting_commit is None and not self._is_applying

    @property
    def _is_applying(self) -> bool:
        """Whether the worker has yet to report the state digest after the newest round."""
        return self._applying is not None and not self._context.is_log_only

    @property
    def _is_computing_state(self) -> bool:
        """Whether the state digest is pending and will arrive soon, because the worker is up."""
        running = self._ledger().running_job
        is_down = running is not None and running.spec.id == self._context.worker_down
        return self._is_applying and not is_down

    def _process_pending(self) -> None:
        """Process the pending commit if there is one, otherwise the pending ``Accept``."""
        entry = self.open
        if entry is None:
            return
        committed = entry.waiting_commit
        if committed is not None:
            if committed.job != self._ledger().job and self._awaits_final_state():
                return
            if self._has_state_mismatch(committed) and self._ledger().running_job is not None:
                self._on_state_mismatch(committed)
            elif not self._should_apply(committed):
                self._commit(entry, committed)
            elif self._context.state is not None:
                if entry.holds(committed):
                    self._commit(entry, committed)
                elif can_skip_result(entry, committed) or self._context.is_on_standby:
                    self.drop_state()
                elif entry.is_result_lost and is_behind(self._context, entry):
                    self._abandon_state(entry)
                else:
                    fetch_missing_result(self._context, entry, committed)
            return
        if entry.waiting_accept is None:
            return
        sender, message = entry.waiting_accept
        if message.entry.kind.trains and self._context.state is None:
            if self._context.is_log_only:
                entry.waiting_accept, entry.cannot_vote_on_round = None, True
            return
        if message.entry.state and self._is_computing_state:
            return  # wait for the local state digest, to compare it with the entry's
        if entry.holds(message.entry):
            entry.waiting_accept = None
            self._accept(entry, sender, message)
        else:
            fetch_missing_result(self._context, entry, message.entry)

    def _awaits_final_state(self) -> bool:
        """Return whether a finished job's final state is pending; give up if its worker is lost."""
        if self._finished_job is not None and self._finished_job == self._context.worker_down:
            log_missing_final_state(self._context, self._finished_job, "its worker was lost")
            self._applying = None
            self._unload_when_applied()
        return self._finished_job is not None

    def _abandon_state(self, entry: OpenEntry) -> None:
        """Continue without the state, because no reachable node has the result to compute it."""
        self._context.out.log(
            Severity.WARNING,
            "state given up",
            entry=entry.index,
            reason="no reachable node still has the result of this round",
        )
        self.drop_state()

    def _accept(self, entry: OpenEntry, sender: MemberId, message: Accept) -> None:
        context = self._context
        value = message.entry
        if context.id not in self._ledger().config or entry.acceptor.refuses(message.ballot):
            return
        if self._has_state_mismatch(value) or context.is_minority_state(value.state):
            entry.record_refusal(message.ballot, value.state, context.now_us)
            return
        self._persist_before_ack(entry, message)
        entry.acceptor.accept(message.ballot, value)
        if self._should_apply(value):
            self._keep_result(entry, value)
        ack = Ack(entry.index, entry.previous, message.ballot, value.id(), value.state)
        context.out.send(sender, ack)

    def _is_valid(self, sender: MemberId, value: Entry) -> bool:
        """Return whether a proposed entry is valid; log the ``validation_error`` if not."""
        ledger = self._ledger()
        if not value.is_finite:
            return False
        fault = validation_error(value, ledger.config, ledger.running_job)
        if fault:
            self._context.out.log(
                Severity.ERROR,
                "entry refused",
                entry=value.index,
                peer=self._context.name_of(sender.node),
                reason=fault,
            )
        return not fault

    def _has_state_mismatch(self, value: Entry) -> bool:
        """Return whether an entry starts from a different state than this replica's.

        A proposer that lacks the state names no state in its entry. Such an entry may only change
        the members and the job.
        """
        unnamed = value.state == NO_STATE and value.kind is EntryKind.CONFIG
        known = self._context.state
        return known is not None and value.state != known and not unnamed

    def _should_apply(self, value: Entry) -> bool:
        return value.kind.trains and not self._context.is_log_only

    def _persist_before_ack(self, entry: OpenEntry, message: Accept) -> None:
        """Persist the voting config and the proposed one, unless both are already on disk."""
        ledger = self._ledger()
        changes = message.entry.config != ledger.config
        accepted = (
            AcceptedConfig(entry.index, message.ballot, message.entry.config) if changes else None
        )
        self._context.persist_vote(ledger.index, ledger.config, accepted)

    def _keep_result(self, entry: OpenEntry, value: Entry) -> None:
        """Have the executor keep a value's result, unless it already does."""
        if entry.kept is not None and entry.kept.id() == value.id():
            return
        job = self._ledger().running_job
        assert job is not None, "a round belongs to a running job"
        assert value.outcome is not None, "a round has an outcome"
        entry.keep(value)
        defers = defers_repair(self._ledger(), value)
        self._context.out.emit(
            ApplyResult(
                entry_id=value.id(),
                digest=value.result,
                samples=value.outcome.samples,
                spec=job.spec,
                round_number=job.next_round,
                is_state=value.kind is EntryKind.SEGMENT,
                evaluation=job.newest_evaluation,
                publishes=not defers and publishes_parameters(self._context, value),
                repair_from=None if defers else repair_source(self._context, value),
                defers_repair=defers,
            )
        )

    def _commit(self, entry: OpenEntry, value: Entry) -> None:
        context = self._context
        ledger = self._ledger()
        if value.kind.trains:
            self._applying = value.id() if self._should_apply(value) else None
            context.state = None
            if self._applying is not None:
                self._keep_result(entry, value)
                context.out.emit(CommitResult(value.id()))
        self._attempts.cancel(entry)
        before = ledger.running_job
        ledger.commit(value)
        self._start_or_end_job(before, value)
        context.measurements.committed(entry, value, context.now_us)
        context.slow_rounds.committed(entry, value, context.now_us)
        self.open = OpenEntry.after(ledger, context.id)
        context.out.emit(Committed(value))
        context.persist(value)
        self._on_commit(value)

    def _start_or_end_job(self, before: JobState | None, value: Entry) -> None:
        """Handle the start or the end of a job in a committed entry."""
        context = self._context
        running = self._ledger().running_job
        if before is None and running is not None:
            log_job_start(context, running.spec, value.config)
            context.measurements.reset_for_job()
            self._set_state(running.initial_state)
            if running.spec.id in context.lost_states:
                context.drop_state()  # the worker died between loading the job and its start
        if before is not None and running is None:
            self._finished_job = before.spec.id
            log_job_end(context, value.job)
            self._unload_when_applied()

    def _unload_when_applied(self) -> None:
        """Unload a finished job's worker once its final state is computed."""
        context = self._context
        if self._finished_job is None:
            return
        if context.state is None:
            if self._applying is not None and context.computes_state(self._finished_job):
                return
            context.reported_state = NO_STATE
        self._before_unload()
        context.out.emit(UnloadJob(self._finished_job, self._ledger().job))
        context.state = NO_STATE
        context.lacks_state = context.awaits_state = False
        self._finished_job = self._applying = None

    def _set_state(self, digest: StateDigest) -> None:
        """Set the digest of the state after the newest committed entry."""
        self._context.reported_state = digest
        self._context.state = digest

    def _owns_ballot(self, sender: MemberId, ballot: Ballot) -> bool:
        """Return whether the sender may use a ballot; only the leader may use ballot 0."""
        ledger = self._ledger()
        if sender not in ledger.config or ballot.owner != sender.node:
            return False
        return ballot.number > 0 or ballot.owner == ledger.leader

    def _send_nack(self, sender: MemberId, ballot: Ballot) -> None:
        entry = self._open_entry()
        promised = entry.acceptor.promised
        assert promised is not None, "a rejection requires a promise"
        self._context.out.send(sender, Nack(entry.index, entry.previous, ballot, promised))

    def _ledger(self) -> Ledger:
        assert self._context.ledger is not None, "voting requires a known log"
        return self._context.ledger

    def _open_entry(self) -> OpenEntry:
        assert self.open is not None, "voting requires an open entry"
        return self.open
