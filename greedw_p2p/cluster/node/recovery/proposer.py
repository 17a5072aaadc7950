"""The recovery proposer: runs one Paxos ballot to choose the successor of this lineage.

Timing rules:

1. Even if the responding nodes suffice, the proposer waits a grace period for other nodes, which
   may have a newer state.
2. If only running incarnations block the recovery, the proposer asks them to end.
3. A ballot is aborted if it times out, or if a higher ballot appears. It waits until then for the
   connected nodes that it needs, because a slow disk delays their promises.
"""

from collections.abc import Callable
from dataclasses import dataclass

from greedw_p2p.cluster.log.durable import Succession
from greedw_p2p.cluster.log.succession import (
    SuccessionBallot,
    SuccessorPromise,
    qualifies,
    with_promise,
)
from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.effects import Reply, Severity
from greedw_p2p.cluster.node.lineage_state import lineage_peers
from greedw_p2p.cluster.node.recovery.lineages import recovery_reason
from greedw_p2p.cluster.node.recovery.reincarnation import Reincarnation
from greedw_p2p.config import Config
from greedw_p2p.description.progress import JobPhase
from greedw_p2p.ids import Ballot, MemberId
from greedw_p2p.limits import TICK_US
from greedw_p2p.plan.costs.snapshots import disk_allowance_us
from greedw_p2p.wire.messages import (
    RecoveryAccept,
    RecoveryAck,
    RecoveryNack,
    RecoveryPrepare,
    RecoveryPromise,
    RequestFault,
)

GRACE_TICKS = 5
RESEND_TICKS = 4
PROMISE_TIMEOUT_TICKS = 60
"""Timeout for collecting promises, including the time for nodes to start new incarnations."""

ACK_TIMEOUT_TICKS = 160
"""Timeout for collecting acknowledgments; a large state may have to be written first."""


@dataclass(slots=True)
class _Run:
    """The ballot in progress.

    ``request`` is the operator's request, if any. ``is_confirmed`` is false if the operator only
    asks for a preview.
    """

    succession: SuccessionBallot
    deadline_us: int
    request: int | None
    is_confirmed: bool
    resend_us: int = 0
    grace_ends_us: int | None = None


class RecoveryProposer:
    """The proposer of recovery ballots."""

    def __init__(
        self,
        context: Context,
        reincarnation: Reincarnation,
        *,
        on_chosen: Callable[[Succession, bool], None],
    ) -> None:
        self._context = context
        self._reincarnation = reincarnation
        self._on_chosen = on_chosen
        self._run: _Run | None = None
        self._highest_ballot: Ballot | None = None
        self.failures = 0
        self.required_configs: tuple[Config, ...] = ()
        """The required configs according to the promises of the newest ballot that failed for lack
        of members. Other nodes may know newer configs than this node does."""

    @property
    def is_running(self) -> bool:
        """Whether a ballot of this node is in progress."""
        return self._run is not None

    def begin(
        self, *, forced: bool = False, request: int | None = None, is_confirmed: bool = True
    ) -> None:
        """Start a ballot above all ballots that this node knows."""
        self.abort("a new ballot started")
        context = self._context
        known = [
            b.number for b in (self._highest_ballot, context.durable.promised) if b is not None
        ]
        ballot = Ballot(max([0, *known]) + 1, context.me.node)
        record = with_promise(context.durable, ballot)
        assert record is not None, "a new ballot is above the promised one"
        # Persist the ballot before sending it, so that no later incarnation can reuse it.
        context.write(record)
        succession = SuccessionBallot(context.lineage, ballot, forced=forced)
        deadline_us = context.now_us + PROMISE_TIMEOUT_TICKS * TICK_US
        self._run = _Run(succession, deadline_us, request, is_confirmed)
        context.out.log(
            # A preview does not start a recovery.
            Severity.INFO if is_confirmed else Severity.DEBUG,
            "recovery begun",
            ballot=ballot.number,
            lineage=context.lineage,
            reason=recovery_reason(context, forced=forced),
        )
        self._send_requests(self._run)

    def tick(self) -> None:
        """Resend requests, proceed without the silent nodes, or abort at the deadline."""
        run = self._run
        if run is None:
            return
        if self._context.now_us >= run.deadline_us:
            self.abort("too few nodes responded")
            return
        if run.succession.value is None:
            self._evaluate_promises(run)
        if self._run is run and self._context.now_us >= run.resend_us:
            self._send_requests(run)

    def on_promise(self, sender: MemberId, message: RecoveryPromise) -> None:
        """Count a promise."""
        run, context = self._run, self._context
        peer = context.peers.get(sender)
        member = context.me if sender == context.id else None if peer is None else peer.member
        if run is None or member is None or message.ballot != run.succession.ballot:
            return
        if message.durable.lineage != context.lineage or run.succession.value is not None:
            return
        run.succession.on_promise(SuccessorPromise(member, message.durable, message.base))
        self._evaluate_promises(run)

    def on_ack(self, sender: MemberId, message: RecoveryAck) -> None:
        """Count an acknowledgment, and finish if the successor is chosen."""
        run = self._run
        if run is None or message.ballot != run.succession.ballot or run.succession.value is None:
            return
        value = run.succession.value
        if not run.succession.on_ack(sender.node):
            # A new value is sent to the other nodes once its holder has accepted it.
            self._send_requests(run)
            return
        self._run = None
        self.failures = 0
        if run.request is not None:
            self._context.out.emit(Reply(run.request, text=self._describe_outcome(run.succession)))
        self._on_chosen(value, run.succession.forced)

    def on_nack(self, message: RecoveryNack) -> None:
        """Abort the ballot if an acceptor has promised a higher one."""
        self.record_ballot(message.promised)

    def record_ballot(self, ballot: Ballot) -> None:
        """Record a ballot, and abort this node's ballot if it is lower."""
        if self._highest_ballot is None or ballot > self._highest_ballot:
            self._highest_ballot = ballot
        run = self._run
        if run is not None and ballot > run.succession.ballot:
            self.abort("another node has started a recovery")

    def abort(self, reason: str) -> None:
        """Abort the ballot in progress, if any."""
        run, self._run = self._run, None
        if run is None:
            return
        self.failures += 1
        self._context.out.log(
            Severity.INFO, "recovery given up", ballot=run.succession.ballot.number, reason=reason
        )
        if run.request is not None:
            error = f"the reachable nodes did not agree on a recovery: {reason}; try again"
            self._context.out.emit(Reply(run.request, error, fault=RequestFault.UNREACHABLE))

    def _send_requests(self, run: _Run) -> None:
        """Send the current phase's request to the nodes that have not responded."""
        context, succession = self._context, run.succession
        run.resend_us = context.now_us + RESEND_TICKS * TICK_US
        if succession.value is not None:
            accept = RecoveryAccept(succession.ballot, succession.value)
            context.out.send_all(succession.pending_voters(), accept)
            return
        blocking = (
            () if run.grace_ends_us is None or succession.forced else succession.blocking_members()
        )
        if context.id in blocking:
            # This incarnation must end too; the next one or another node continues the recovery.
            self._reincarnation.end()
        prepare = RecoveryPrepare(succession.ballot, blocking)
        context.out.send_all(tuple(m for m in self._unanswered(run) if m not in blocking), prepare)
        context.out.send_all(tuple(m for m in blocking if m != context.id), prepare)

    def _unanswered(self, run: _Run) -> tuple[MemberId, ...]:
        """Return the nodes whose current incarnation has not promised, with this node last."""
        answered = {answer.member.id for answer in run.succession.promises.values()}
        others = [peer.member.id for peer in lineage_peers(self._context)]
        return tuple(m for m in (*others, self._context.id) if m not in answered)

    def _evaluate_promises(self, run: _Run) -> None:
        """Proceed once all expected nodes have promised or the grace period has ended."""
        context, succession = self._context, run.succession
        if run.grace_ends_us is None:
            run.grace_ends_us = context.now_us + GRACE_TICKS * TICK_US
        complete = not succession.missing_nodes() and not self._unanswered(run)
        if not complete and context.now_us < run.grace_ends_us:
            return
        if succession.forced:
            self._choose_forced(run)
        elif succession.is_ready:
            self._choose(run)
        elif not succession.blocking_members() and not self._unanswered(run):
            self.required_configs = succession.required
            self.abort("too few of the required members are reachable")

    def _choose(self, run: _Run) -> None:
        run.succession.choose()
        timeout_us = ACK_TIMEOUT_TICKS * TICK_US + disk_allowance_us(self._context.state_bytes)
        run.deadline_us = self._context.now_us + timeout_us
        self._send_requests(run)

    def _choose_forced(self, run: _Run) -> None:
        """Force a successor, preview its effects, or reply that force is unnecessary."""
        succession = run.succession
        assert run.request is not None, "only an operator forces a recovery"
        if qualifies(succession.required, succession.incarnations):
            self._run = None
            error = (
                "the reachable nodes are about to recover without --force: wait a few seconds "
                "(greedw status)"
            )
            self._context.out.emit(Reply(run.request, error, fault=RequestFault.BUSY))
            self.begin()
        elif run.is_confirmed:
            self._choose(run)
        else:
            self._run = None
            self._context.out.emit(Reply(run.request, text=self._describe_outcome(succession)))

    def _describe_outcome(self, succession: SuccessionBallot) -> str:
        """Describe the new lineage's members and starting point, and the dropped members."""
        context = self._context
        present = ", ".join(context.name_of(node) for node in sorted(succession.promises))
        dropped = ", ".join(context.name_of(node) for node in succession.missing_nodes())
        lines = [f"members of the new history: {present}"]
        if dropped:
            lines.append(f"dropped members: {dropped} (progress known only to them is lost)")
        holder, base = succession.best_base()
        job = None if base is None else base.entry.job
        if holder is None or base is None:
            lines.append("no reachable node has a state: jobs are lost and must be started again")
        elif job is None or job.phase is not JobPhase.RUNNING:
            lines.append("no job is running in the new history")
        else:
            lines.append(
                f"job {job.spec.id} resumes from round {job.next_round} of {job.spec.rounds}, "
                f"with the state of {context.name_of(holder)}"
            )
        return "\n".join(lines)
