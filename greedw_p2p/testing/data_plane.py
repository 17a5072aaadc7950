"""A simulated host's data plane, which drives the real all-reduce state machine."""

from collections import deque
from collections.abc import Callable
from typing import Protocol

import msgspec

from greedw_p2p.cluster.executor import events as work
from greedw_p2p.cluster.log.entry import EntryKind
from greedw_p2p.cluster.node import effects, events
from greedw_p2p.diagnosis import Diagnosis
from greedw_p2p.errors import ContributionError, PeerError
from greedw_p2p.ids import Ballot, EntryIndex, MemberId, NodeId, StateDigest
from greedw_p2p.plan.view import RoundReport
from greedw_p2p.reduction import attempt as reduction
from greedw_p2p.reduction.parts import Contribution, MetricSums, SumMetadata
from greedw_p2p.testing.arithmetic import BUCKET_VALUES, Sums, digest_of
from greedw_p2p.testing.attempt import AttemptKey, BulkItem, SimAttempt, SimStripe
from greedw_p2p.testing.memory import SimMemory
from greedw_p2p.testing.process import FIXED_US
from greedw_p2p.testing.share import SimShare
from greedw_p2p.testing.work_stealing import SimStealing, StealingHost
from greedw_p2p.wire.messages import StealingMessage

EARLY_ITEMS_MAX = 256


class BulkHost(StealingHost, Protocol):
    """The host interface that the data plane uses."""

    def deliver_later(self, delay_us: int, event: events.Event) -> None:
        """Deliver a local event to the host's node after a delay."""
        ...

    def at_result(self) -> bool:
        """Run the fault hook for a complete result; return False if the host crashed."""
        ...

    def report_partial_sum(self, attempt: SimAttempt) -> None:
        """Report the local partial sum to the oracle. A fault may crash the host here."""
        ...

    def report_solo_segment(self, effect: work.SegmentEnded) -> None:
        """Report a finished solo segment to the oracle."""
        ...

    def report_rejected_sum(self, reason: str) -> None:
        """Report to the oracle that the reduced contributions do not match the round."""
        ...

    def send_bulk(self, to: NodeId, attempt: AttemptKey, item: BulkItem) -> None:
        """Send a chunk or a summary on a tree edge."""
        ...

    def allowed_percent_of(self, node: NodeId) -> int:
        """Return a host's CPU limit, in percent."""
        ...

    def unit_us_of(self, node: NodeId) -> int:
        """Return a host's compute time per sample, in microseconds."""
        ...

    def fault_at(self, node: NodeId) -> tuple[str, Diagnosis]:
        """Return the program error of a host's latest share, for its round report."""
        ...

    def is_finite_at(self, node: NodeId, round_number: int) -> bool:
        """Return whether a host computes finite gradients in a round."""
        ...


class BulkWorker(Protocol):
    """The job whose gradients the data plane reduces."""

    @property
    def memory(self) -> SimMemory:
        """The job's memory regions."""
        ...

    @property
    def current(self) -> StateDigest:
        """The committed state."""
        ...

    def post(self, event: work.Event) -> None:
        """Pass an event to the job's executor."""
        ...


class SimDataPlane:
    """The data plane of one host. It runs at most one attempt at a time."""

    def __init__(self, host: BulkHost) -> None:
        self._host = host
        self._attempt: SimAttempt | None = None
        self._worker: BulkWorker | None = None
        self._stealing: SimStealing | None = None
        self._early_items: deque[tuple[NodeId, AttemptKey, BulkItem]] = deque(
            maxlen=EARLY_ITEMS_MAX
        )
        self.progress = 0
        """Progress counter, incremented for every item sent or received."""

    # -- effects of the job executor ---------------------------------------------------------

    def abort(self) -> None:
        """Abort the current attempt, if any, and close its share."""
        self._attempt = None
        if self._worker is not None:
            self.close_share(self._worker)
        self._stealing = None

    def join(self, worker: BulkWorker, effect: work.JoinAttempt) -> None:
        """Join an attempt, and process the items that arrived before it started."""
        memory, attempt_spec = worker.memory, effect.attempt
        regions = memory.own_sum, memory.results[effect.region]
        me = self._host.node_id
        self._attempt = SimAttempt.create(me, attempt_spec, worker.current, *regions)
        self._worker = worker
        early, self._early_items = list(self._early_items), deque(maxlen=EARLY_ITEMS_MAX)
        for sender, key, item in early:
            self.on_item(sender, key, item)

    def open_share(self, effect: work.OfferShare, wake: Callable[[], None]) -> SimShare:
        """Open the local share for work stealing; ``wake`` wakes the idle worker."""
        attempt_spec = effect.attempt

        def is_running() -> bool:
            return self._attempt is not None and self._attempt.attempt_spec is attempt_spec

        def on_failure(peer: NodeId, reason: str) -> None:
            if self._attempt is not None and is_running():
                self._fail(self._attempt, peer, reason)

        stealing = self._stealing = SimStealing(
            self._host, effect, wake=wake, is_running=is_running, on_failure=on_failure
        )
        return stealing.share

    def close_share(self, worker: BulkWorker) -> None:
        """Close the share for work stealing, and report its final units to the executor."""
        if self._stealing is not None:
            self._stealing.end()
            worker.post(work.ShareClosed(self._stealing.runs))

    def on_bucket_ready(self, bucket: int) -> None:
        """Mark the local partial sum as final up to and including a bucket."""
        attempt, ready = self._attempt, (bucket + 1) * BUCKET_VALUES
        if attempt is None:
            return
        for stripe in attempt.stripes:
            stripe.ready_chunks = sum(stop <= ready for _, stop in stripe.chunks)
            self._advance(attempt, stripe, reduction.OwnChunksReady(stripe.ready_chunks))

    def on_share_finished(self, effect: work.AddOwnMetrics) -> None:
        """Add the local share's metrics and contributions to every stripe."""
        attempt = self._attempt
        if attempt is None or attempt.attempt_spec is not effect.attempt:
            return
        attempt.runs = effect.runs
        self._host.report_partial_sum(attempt)
        me, first = self._host.node_id, effect.attempt.start
        member = next(m for m in effect.attempt.participants if m.node == me)
        parts = tuple(Contribution(member, run.start - first, run.units) for run in effect.runs)
        part = SumMetadata(parts or (Contribution(member, 0, 0),), effect.metrics.metric_sums)
        for stripe in attempt.stripes:
            self._advance(attempt, stripe, reduction.OwnFinished(part))

    def on_share_lost(self, attempt_spec: effects.BeginAttempt) -> None:
        """Fail the attempt because this host's share was lost."""
        if self._attempt is not None and self._attempt.attempt_spec is attempt_spec:
            self._fail(self._attempt, self._host.node_id, "the worker died")

    def finish_solo_segment(self, effect: work.SegmentEnded) -> None:
        """Report a finished solo segment to the oracle and to the node."""
        attempt_spec, report = effect.attempt, effect.report
        self._host.report_solo_segment(effect)
        member, units = attempt_spec.participants[0], attempt_spec.stop - attempt_spec.start
        round_report = msgspec.structs.replace(
            self._report(attempt_spec, member, units), solo_rounds=report.rounds
        )
        if not report.rounds:
            round_report = msgspec.structs.replace(
                round_report,
                is_finite=False,
                fault=report.metric_sums.fault,
                diagnosis=report.metric_sums.diagnosis,
            )
        parts = (Contribution(member, 0, report.metric_sums.samples),)
        fields = attempt_spec.index, attempt_spec.ballot, report.result
        finished = events.AttemptFinished(
            *fields,
            report.metric_sums,
            parts,
            (round_report,),
            attempt_spec.links,
            report.rounds,
            report.evaluations,
        )
        self._host.deliver_later(0, finished)

    # -- events from the network and the node ------------------------------------------------

    def on_stealing_message(self, sender: MemberId, message: StealingMessage) -> None:
        """Handle a work-stealing message from another participant."""
        if self._stealing is not None:
            self._stealing.on_message(sender, message)

    def cancel(self, index: EntryIndex, ballot: Ballot) -> None:
        """Cancel the current attempt if it has this index and ballot."""
        if self._attempt is not None and self._attempt.key[1:] == (index, ballot):
            self._attempt = None

    def reset(self) -> None:
        """Discard all state, because the process has exited."""
        self._attempt = self._worker = self._stealing = None
        self._early_items.clear()

    def on_item(self, sender: NodeId, key: AttemptKey, item: BulkItem) -> None:
        """Handle an item from a tree neighbor; buffer it if its attempt has not started."""
        running = self._attempt
        if running is None or running.key != key:
            self._early_items.append((sender, key, item))
            return
        self.progress += 1
        stripe = running.stripe(item.stripe)
        stripe.inboxes.setdefault(sender, deque()).append(item)
        self._drain(running, stripe, sender)

    def on_connection_lost(self, peer: NodeId) -> None:
        """Fail the current attempt if an incomplete stripe uses an edge to ``peer``."""
        attempt = self._attempt
        if attempt is None:
            return
        if any(peer in stripe.neighbors for stripe in attempt.incomplete_stripes):
            self._fail(attempt, peer, "connection reset by peer")

    def _fail(self, attempt: SimAttempt, peer: NodeId, reason: str) -> None:
        self._attempt = None
        attempt_spec = attempt.attempt_spec
        waiting = attempt.incomplete_stripes or attempt.stripes
        phase = str(waiting[0].machine.wait_state().phase)
        self._host.deliver_later(
            0, events.AttemptAborted(attempt_spec.index, attempt_spec.ballot, peer, phase, reason)
        )

    def _drain(self, attempt: SimAttempt, stripe: SimStripe, sender: NodeId) -> None:
        """Feed a neighbor's items to the state machine in order, while it has free slots."""
        inbox = stripe.inboxes.get(sender, deque())
        while inbox and self._attempt is attempt:
            item = inbox[0]
            if item.is_result:
                inbox.popleft()
                self._on_result_item(attempt, stripe, item)
                continue
            child = stripe.up_children.index(sender)
            if isinstance(item.content, tuple) and not stripe.machine.has_free_slot(child):
                return
            inbox.popleft()
            self._on_child_item(attempt, stripe, child, item)

    def _on_result_item(self, attempt: SimAttempt, stripe: SimStripe, item: BulkItem) -> None:
        if isinstance(item.content, tuple):
            start, stop = stripe.chunks[stripe.machine.next_result]
            attempt.result[start:stop] = item.content
            self._advance(attempt, stripe, reduction.ResultChunkArrived())
        elif isinstance(item.content, MetricSums):
            self._advance(attempt, stripe, reduction.ResultFinished(item.content))

    def _on_child_item(
        self, attempt: SimAttempt, stripe: SimStripe, child: int, item: BulkItem
    ) -> None:
        if isinstance(item.content, tuple):
            stripe.slots[child].append(item.content)
            self._advance(attempt, stripe, reduction.ChildChunkArrived(child))
        elif isinstance(item.content, SumMetadata):
            self._advance(attempt, stripe, reduction.ChildFinished(child, item.content))

    def _advance(self, attempt: SimAttempt, stripe: SimStripe, event: reduction.Event) -> None:
        if self._attempt is not attempt:
            return  # an earlier step ended the attempt
        try:
            actions = stripe.machine.handle(event)
        except PeerError as error:
            if isinstance(error, ContributionError):
                self._host.report_rejected_sum(str(error))
            self._fail(attempt, self._host.node_id, str(error))
            return
        for action in actions:
            self._perform(attempt, stripe, action)

    def _perform(self, attempt: SimAttempt, stripe: SimStripe, action: reduction.Action) -> None:
        match action:
            case reduction.Reduce(first, stop):
                for chunk in range(first, stop):
                    self._reduce(attempt, stripe, chunk)
            case reduction.SendDown(chunk):
                self._send_result(attempt, stripe, chunk)
            case reduction.ResumeChild(child):
                self._drain(attempt, stripe, stripe.up_children[child])
            case reduction.SendPartSummary(part):
                self._send_up(attempt, stripe, part)
            case reduction.SendResultSummary(metrics):
                self._send_down(attempt, stripe, metrics)
            case reduction.Finish(metrics, part):
                stripe.outcome = metrics, part
                if not attempt.incomplete_stripes:
                    self._finish(attempt, *attempt.metrics())

    def _reduce(self, attempt: SimAttempt, stripe: SimStripe, chunk: int) -> None:
        """Add the children's sums to a chunk, then send it up, or broadcast it at the root."""
        if stripe.up_children or stripe.up_parent is None:
            attempt.combine(stripe, chunk)
        if stripe.up_parent is None:
            self._send_result(attempt, stripe, chunk)
        else:
            values = attempt.result if stripe.up_children else attempt.own
            self._send_up(attempt, stripe, tuple(values[slice(*stripe.chunks[chunk])]))

    def _send_result(self, attempt: SimAttempt, stripe: SimStripe, chunk: int) -> None:
        values = attempt.result[slice(*stripe.chunks[chunk])]
        self._send_down(attempt, stripe, tuple(values))

    def _send_up(self, attempt: SimAttempt, stripe: SimStripe, content: Sums | SumMetadata) -> None:
        assert stripe.up_parent is not None, "the root has no parent"
        self.progress += 1
        item = BulkItem(stripe.number, is_result=False, content=content)
        self._host.send_bulk(stripe.up_parent, attempt.key, item)

    def _send_down(
        self, attempt: SimAttempt, stripe: SimStripe, content: Sums | MetricSums
    ) -> None:
        self.progress += 1
        item = BulkItem(stripe.number, is_result=True, content=content)
        for child in stripe.down_children:
            self._host.send_bulk(child, attempt.key, item)

    def _finish(self, attempt: SimAttempt, metrics: MetricSums, part: SumMetadata | None) -> None:
        self._attempt = None  # all data was received and sent, so a disconnect cannot fail it
        if part is not None and not self._host.at_result():
            return
        attempt_spec = attempt.attempt_spec
        digest = digest_of(tuple(attempt.result))
        contributions = () if part is None else part.contributions
        has_reports = attempt_spec.kind is EntryKind.ROUND and part is not None
        units_by_member = dict.fromkeys(attempt_spec.participants, 0)
        for run in contributions:
            units_by_member[run.member] += run.units
        reports = (
            tuple(self._report(attempt_spec, *item) for item in units_by_member.items())
            if has_reports
            else ()
        )
        finished = events.AttemptFinished(
            attempt_spec.index,
            attempt_spec.ballot,
            digest,
            metrics,
            contributions,
            reports,
            attempt_spec.links,
        )
        if self._worker is not None:
            self._worker.post(finished)
        self._host.deliver_later(0, finished)

    def _report(
        self, attempt_spec: effects.BeginAttempt, member: MemberId, units: int
    ) -> RoundReport:
        """Return a participant's round report, derived from its units and its speed."""
        compute_us = FIXED_US + units * self._host.unit_us_of(member.node)
        fault, diagnosis = self._host.fault_at(member.node)
        return RoundReport(
            node=member.node,
            units=units,
            compute_us=compute_us,
            fixed_us=FIXED_US,
            wait_us=0,
            transfer_us=0,
            sent_bytes=units * 8,
            round_us=attempt_spec.round_us,
            is_finite=self._host.is_finite_at(member.node, attempt_spec.round_number),
            allowed_percent=self._host.allowed_percent_of(member.node),
            fault=fault,
            diagnosis=diagnosis,
        )
