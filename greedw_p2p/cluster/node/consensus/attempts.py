"""The participant's side of an attempt: computing and all-reducing as a ``Start`` requests.

Rules:

1. A ``Start`` identifies the view and the plan by digest. A node that derives a different digest
   declines the attempt and reports which one differs. A node that cannot compute also declines.
2. A ``Start`` with a higher ballot replaces the attempt, and a duplicate gets the same response as
   the original. Of the results of earlier attempts, only an accepted one stays valid.
3. A node that cannot finish its attempt immediately reports the reason to the ballot's owner. It
   names the peer at the other end of the failed edge, or itself.
"""

from greedw_p2p.cluster.log.entry import EntryKind
from greedw_p2p.cluster.log.ledger import Ledger
from greedw_p2p.cluster.node.consensus.attempt_plan import (
    deal_of,
    is_well_formed,
    plan_attempt,
    units_of,
)
from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.effects import BeginAttempt, CancelAttempt, Severity
from greedw_p2p.cluster.node.events import AttemptAborted
from greedw_p2p.cluster.node.open_entry import Attempt, OpenEntry
from greedw_p2p.description.progress import JobState
from greedw_p2p.ids import MemberId
from greedw_p2p.plan.followers import segment_us
from greedw_p2p.plan.plan import Plan
from greedw_p2p.wire.messages import AttemptFailureReport, Start


class Attempts:
    """This node's participation in the attempts of the open entry."""

    def __init__(self, context: Context) -> None:
        self._context = context

    def join(self, entry: OpenEntry, sender: MemberId, message: Start) -> None:
        """Start this node's part of an attempt, unless it has already started or must decline."""
        context, ballot = self._context, message.ballot
        if entry.started_us is None:
            entry.started_us = context.now_us
        if entry.attempt is not None and ballot <= entry.attempt.ballot:
            if ballot == entry.attempt.ballot and entry.attempt.failure:
                self._report_failure(entry, entry.attempt)
            return
        job = self._ledger().running_job
        if job is None or not is_well_formed(message, self._ledger().config):
            return
        if not context.is_capable:
            self._decline(sender, message, f"{context.my_name} lacks the job's state or a worker")
            return
        plan = plan_attempt(self._ledger().view, job, message)
        if message.view != plan.view_digest or message.plan != plan.digest():
            self._report_mismatch(sender, message, plan)
            return
        self.cancel(entry)
        entry.discard_unaccepted_results()
        entry.newest_start = message
        if not message.without_samples:  # a lack of memory has its own warning
            context.slow_rounds.started(message, context.now_us)
        entry.attempt = Attempt(ballot, message.kind, plan, message.participants)
        self._begin(entry, entry.attempt, job, message)

    def report_failed_edge(self, entry: OpenEntry, attempt: Attempt, event: AttemptAborted) -> None:
        """Report a failed edge to the ballot's owner."""
        context = self._context
        link = f"link {context.my_name} - {context.name_of(event.peer)}"
        attempt.failure = f"{link}: {event.reason} ({event.phase})"
        attempt.failed_peer = event.peer
        context.slow_rounds.record_failure(
            entry.index, frozenset((context.me.node, event.peer)), attempt.failure
        )
        context.out.log(
            Severity.WARNING,
            "attempt broken",
            entry=entry.index,
            peer=context.name_of(event.peer),
            link=link,
            phase=event.phase,
            reason=event.reason,
        )
        self._report_failure(entry, attempt)

    def abort(self, entry: OpenEntry, reason: str) -> None:
        """Abort the attempt and report to the ballot's owner that this node cannot compute."""
        attempt = entry.attempt
        if attempt is None or attempt.finished or attempt.failure:
            return
        me = self._context.me.node
        attempt.failure, attempt.failed_peer = reason, me
        self._context.slow_rounds.record_failure(entry.index, frozenset((me,)), reason)
        self.cancel(entry)
        self._report_failure(entry, attempt)

    def cancel(self, entry: OpenEntry) -> None:
        """Cancel the attempt in progress, if any."""
        attempt = entry.attempt
        if attempt is not None and not attempt.finished:
            self._context.out.emit(CancelAttempt(entry.index, attempt.ballot))

    def _begin(self, entry: OpenEntry, attempt: Attempt, job: JobState, message: Start) -> None:
        context = self._context
        start, stop = units_of(attempt.kind, job)
        ledger = self._ledger()
        me = context.me.node
        known = ledger.view.written_by(me)
        links = context.links.newer_than(known, ledger.config.nodes, writer=me)
        # Only ballot 0 uses work stealing, so a failure that stealing caused cannot recur.
        steals = job.spec.stealing and attempt.kind is EntryKind.ROUND and not attempt.ballot.number
        steals &= not message.without_samples  # such a member could steal its samples back
        min_duration_us = 0
        if attempt.kind is EntryKind.SEGMENT:
            state_bytes = job.spec.state_bytes
            min_duration_us = segment_us(ledger.view, ledger.config, me, state_bytes)
        context.out.emit(
            BeginAttempt(
                lineage=context.lineage,
                index=entry.index,
                ballot=attempt.ballot,
                kind=attempt.kind,
                plan=attempt.plan,
                spec=job.spec,
                round_number=job.next_round,
                start=start,
                stop=stop,
                participants=attempt.participants,
                links=links,
                round_us=context.measurements.round_us,
                speeds=ledger.view.speeds if steals else (),
                min_duration_us=min_duration_us,
                evaluation=job.newest_evaluation,
                deal=deal_of(ledger.view, job, message),
            )
        )

    def _report_failure(self, entry: OpenEntry, attempt: Attempt) -> None:
        owner = self._ledger().config.find(attempt.ballot.owner)
        if owner is not None:
            by = self._context.me.node if attempt.failed_peer is None else attempt.failed_peer
            reason = f"{self._context.my_name}: {attempt.failure}"[:1000]
            failure = AttemptFailureReport(entry.index, entry.previous, attempt.ballot, by, reason)
            self._context.out.send(owner.id, failure)

    def _decline(self, owner: MemberId, message: Start, reason: str) -> None:
        """Decline to take part in an attempt, and send the reason to its owner."""
        me = self._context.me.node
        failure = AttemptFailureReport(message.index, message.previous, message.ballot, me, reason)
        self._context.out.send(owner, failure)

    def _report_mismatch(self, sender: MemberId, message: Start, plan: Plan) -> None:
        subject = "view" if message.view != plan.view_digest else "plan"
        reason = (
            f"{self._context.my_name} derives a different {subject} for entry {message.index} than "
            f"{self._context.name_of(sender.node)}: the nodes run different versions"
        )
        self._context.out.log(
            Severity.ERROR, f"{subject} mismatch", entry=message.index, reason=reason
        )
        self._decline(sender, message, reason)

    def _ledger(self) -> Ledger:
        assert self._context.ledger is not None, "an attempt requires a known log"
        return self._context.ledger
