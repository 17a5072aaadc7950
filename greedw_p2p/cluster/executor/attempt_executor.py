"""Execution of a job's attempts: this node's partial sums and the reduced results.

Rules:

1. This node's partial sum (its share) is kept for later attempts at the same entry. The vector that
   holds it changes while it is computed, so losing the worker aborts an attempt that may have sent
   part of it. With a complete share, the attempt continues without a worker.
2. An accepted result is stored, and is applied only once its entry is committed.
"""

import math
from dataclasses import dataclass
from typing import Final

from greedw_p2p.cluster.executor import events as ev
from greedw_p2p.cluster.executor.committed_state import CommittedState
from greedw_p2p.cluster.executor.reports import Computed, SegmentTrained
from greedw_p2p.cluster.executor.request_queue import WorkerQueue, WorkerState
from greedw_p2p.cluster.executor.requests import (
    Compute,
    Evaluate,
    ShareBlocks,
)
from greedw_p2p.cluster.executor.results import ResultRing
from greedw_p2p.cluster.executor.shares import Runs, Share, ShareKey, missing_runs
from greedw_p2p.cluster.executor.solo_training import SoloSegment, SoloTraining
from greedw_p2p.cluster.log.entry import EntryKind
from greedw_p2p.cluster.node.effects import ApplyResult, BeginAttempt, FetchResult
from greedw_p2p.cluster.node.events import (
    AttemptFinished,
    ResultFetched,
    ResultNotFetched,
    StateApplied,
)
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import ContentDigest, EntryId, NodeId, StateDigest
from greedw_p2p.plan.costs.snapshots import is_large
from greedw_p2p.plan.shares.stealable_blocks import split_into_blocks
from greedw_p2p.reduction.parts import UnitRun


@dataclass(slots=True)
class RunningAttempt:
    """The attempt that consumes this node's share, and its incoming result."""

    attempt: BeginAttempt
    runs: Runs
    region: int | None
    """The region that receives the result; None if there is no result or the region was released.
    """

    digest: ContentDigest | None = None
    """The digest of the result, once it is complete."""


class AttemptExecutor:
    """Coordinator of one job's attempts and their buffers on node ``me``."""

    def __init__(self, me: NodeId, queue: WorkerQueue, state: CommittedState) -> None:
        self.results = ResultRing(0)
        self._me: Final = me
        self._queue: Final = queue
        self._state: Final = state
        self._solo: Final = SoloTraining(queue)
        self._running: RunningAttempt | None = None
        self._share: Share | None = None
        self._active_fetch: tuple[FetchResult, int | None] | None = None
        self._accepted: ApplyResult | None = None
        self._last_ticket = 0

    @property
    def snapshots(self) -> frozenset[StateDigest]:
        """The snapshots that the caller must hold."""
        named = self._state.snapshot, *self._solo.snapshots, *self._queue.unsent_snapshots
        return frozenset(state for state in named if state)

    @property
    def _can_compute(self) -> bool:
        return self._queue.has_worker and not self._state.is_lost

    # -- attempts -------------------------------------------------------------------------------

    def begin(self, event: ev.AttemptStarted) -> None:
        """Request this node's share, or its missing part, and join the attempt."""
        attempt = event.attempt
        self._leave_attempt()
        if self._state.is_lost:
            self._state.lose()  # the loss may have been reported before the job started
        if attempt.kind is EntryKind.SEGMENT:
            self._start_segment(event)
            return
        region = self._reserve_region() if attempt.kind.trains else None
        spans = attempt.plan.spans_of(self._me)
        runs = tuple(UnitRun(attempt.start + span.start, span.units) for span in spans)
        self._running = RunningAttempt(attempt, runs, region)
        key = self._key_of(attempt)
        share = self._share if self._share is not None and self._share.key == key else None
        missing_ranges = None if share is None else missing_runs(share.runs, runs)
        request: Compute | Evaluate | None = None
        if missing_ranges == ():
            pass  # the share is complete or being computed
        elif not self._can_compute:
            share = None
        elif share is not None and missing_ranges is not None:
            share.extend(runs)
            request = self._request(event, missing_ranges, extends=True)
        else:
            self._queue.cancel(self._share)
            share = self._share = Share(key, runs)
            request = self._request(event, runs, blocks=self._offer_for_stealing(event, share))
        if request is not None:
            # Start the worker first, because setting up a large attempt is slow.
            units = sum(run.units for run in request.ranges)
            self._queue.submit(request, share, units)
        self._queue.out.append(ev.JoinAttempt(attempt, region or 0))
        if share is None:
            self._queue.out.append(ev.OwnShareLost(attempt))
        elif request is None:
            self._queue.out += [ev.OwnBucketReady(bucket) for bucket in share.buckets]
            if share.is_complete and not share.is_stealable:
                self._pass_metrics(share)

    def on_attempt_finished(self, event: AttemptFinished) -> None:
        """Record the digest of the result that the running attempt wrote to its region."""
        running = self._running
        if running is None or running.region is None or running.digest is not None:
            return
        if (running.attempt.index, running.attempt.ballot) == (event.index, event.ballot):
            running.digest = event.digest
            self.results.publish(running.region, event.digest)
            if self.results.find(event.digest) != running.region:
                # Another region already holds this result, so this region was freed.
                running.region = None

    def _leave_attempt(self) -> None:
        """Release the previous attempt's resources; its region receives no more data."""
        running, self._running = self._running, None
        if running is not None and running.region is not None and running.digest is None:
            self.results.release(running.region)
        self._solo.cancel()

    def _start_segment(self, event: ev.AttemptStarted) -> None:
        """Start a solo segment, which frees the partial sum's memory and so discards the share."""
        self._queue.cancel(self._share)
        self._share = None
        if self._can_compute:
            self._state.save_before_segment(event.attempt.round_number)
            self._solo.begin(event, self._state.version)

    def on_segment_finished(self, segment: object, report: SegmentTrained) -> None:
        """Handle the worker's report of a finished solo segment."""
        assert isinstance(segment, SoloSegment), "the reply must belong to a solo segment"
        is_canceled = not report.rounds and math.isfinite(report.metric_sums.loss_sum)
        if self._solo.on_finished(segment, report) and not is_canceled:
            self._queue.out.append(ev.SegmentEnded(segment.attempt, report))

    def _key_of(self, attempt: BeginAttempt) -> ShareKey:
        return self._state.version, attempt.kind, attempt.round_number, attempt.deal

    def _request(
        self,
        event: ev.AttemptStarted,
        runs: Runs,
        *,
        extends: bool = False,
        blocks: ShareBlocks | None = None,
    ) -> Compute | Evaluate:
        attempt = event.attempt
        if attempt.kind is not EntryKind.ROUND:
            return Evaluate(attempt.index, attempt.ballot, runs)
        share = attempt.index, attempt.ballot, attempt.round_number, runs
        settings = event.allowed_percent, attempt.evaluation, attempt.deal
        return Compute(*share, extends, blocks, *settings)

    def _offer_for_stealing(self, event: ev.AttemptStarted, share: Share) -> ShareBlocks | None:
        """Offer a new share for work stealing and return its blocks; None if it is not split."""
        attempt = event.attempt
        cost_args = attempt.speeds, attempt.spec.unit_samples, event.fixed_units
        blocks = split_into_blocks(
            attempt.plan, self._me, *cost_args, overlaps_sending=attempt.spec.streams_buckets
        )
        if blocks is None:
            return None
        share.is_stealable = True
        self._last_ticket += 1
        self._queue.out.append(ev.OfferShare(attempt, blocks, self._last_ticket))
        return ShareBlocks(self._last_ticket, blocks.block_units, blocks.last_block_units)

    # -- the share ------------------------------------------------------------------------------

    def on_bucket_ready(self, bucket: int) -> None:
        """Release a bucket to the all-reduce if its partial sum is final."""
        share = self._share
        if share is not None and share is self._queue.next_reply_context and share.is_final:
            share.buckets.append(bucket)
            self._queue.out.append(ev.OwnBucketReady(bucket))

    def on_computed(self, share: object, report: Computed) -> None:
        """Record a finished computation; after the share's last one, pass on the metrics."""
        if not isinstance(share, Share) or share is not self._share:
            return  # the share was abandoned in the meantime
        share.replies.append(report)
        if share.is_complete and share.is_stealable:
            self._queue.out.append(ev.CloseShare())
        elif share.is_complete:
            self._pass_metrics(share)

    def close_share(self, runs: Runs) -> None:
        """End work stealing for the share, and adopt its final ranges."""
        share, running = self._share, self._running
        if share is None or running is None or not share.is_stealable:
            return
        share.is_stealable = False
        if runs != share.runs:
            share.is_rebalanced = True
            share.runs = running.runs = runs
        if share.is_complete:
            self._pass_metrics(share)

    def abort_share(self) -> None:
        """Discard a partly computed share and abort the attempt that uses it."""
        share = self._share
        if share is None or share.is_complete:
            return
        if share.is_stealable:
            self._queue.out.append(ev.CloseShare())
        self._share = None
        if self._running is not None:
            self._queue.out.append(ev.OwnShareLost(self._running.attempt))

    def _pass_metrics(self, share: Share) -> None:
        """Pass a complete share's metrics to the attempt."""
        running = self._running
        assert running is not None, "a share must belong to an attempt"
        self._queue.out.append(ev.AddOwnMetrics(running.attempt, running.runs, share.metrics))

    def on_worker_lost(self) -> None:
        """Discard the solo segment of a worker that has exited."""
        self._solo.on_worker_lost()

    # -- results --------------------------------------------------------------------------------

    def accept(self, effect: ApplyResult) -> bool:
        """Keep an accepted result until the next commit; return False if it is missing."""
        if not self._holds(effect.digest, is_state=effect.is_state):
            return False
        self._accepted = effect
        self.results.accept(None if effect.is_state else effect.digest)
        self._solo.accept(effect.digest if effect.is_state else None)
        return True

    def commit(self, entry_id: EntryId) -> None:
        """Advance the state by the accepted result, which makes the current share obsolete."""
        effect = self._accepted
        if effect is None or effect.entry_id != entry_id:
            return
        self._accepted = None
        self._queue.cancel(self._share)
        if effect.is_state:
            self._release_results(effect.spec)
            self._state.adopt(StateDigest(effect.digest))
            self._queue.out.append(StateApplied(entry_id, StateDigest(effect.digest)))
        elif self._queue.state is WorkerState.FAILED:
            self._state.lose()
        else:
            region = self.results.find(effect.digest)
            assert region is not None, "an accepted result is never evicted"
            includes_share = self._running is not None and self._running.digest == effect.digest
            self._state.apply(effect, region, includes_share=includes_share)
        self._solo.on_committed(effect.digest, self._state.version)
        self.results.commit()

    def _release_results(self, spec: JobSpec) -> None:
        """Free the round results of a large job, unless the worker is still applying one."""
        if self._state.is_pending or not is_large(spec.state_bytes):
            return
        if regions := self.results.evict_all():
            self._queue.out.append(ev.ReleaseResults(regions))

    def fetch(self, request: FetchResult) -> None:
        """Fetch a result that no local attempt will produce, replacing any fetch in progress."""
        if self._holds(request.digest, is_state=request.is_state):
            if request.is_state:
                self._solo.add_result(request.digest)
            self._queue.out.append(ResultFetched(request.index, request.digest))
            return
        if self._active_fetch is not None and self._active_fetch[1] is not None:
            self.results.release(self._active_fetch[1])
        region = None if request.is_state else self._reserve_region()
        self._active_fetch = request, region
        self._queue.out.append(ev.FetchInto(request, region))

    def on_fetch_finished(self, event: ResultFetched | ResultNotFetched) -> None:
        """Handle the success or failure of a fetch."""
        if self._active_fetch is None or self._active_fetch[0].digest != event.digest:
            return  # a newer fetch has replaced this one
        region, self._active_fetch = self._active_fetch[1], None
        if region is None:
            if isinstance(event, ResultFetched):
                self._solo.add_result(event.digest)
        elif isinstance(event, ResultFetched):
            self.results.publish(region, event.digest)
        else:
            self.results.release(region)
        self._queue.out.append(event)

    def _holds(self, digest: ContentDigest, *, is_state: bool) -> bool:
        if is_state:
            return StateDigest(digest) in self.snapshots
        return self.results.find(digest) is not None

    def _reserve_region(self) -> int:
        """Reserve a result region, detaching it from the running attempt if necessary."""
        region = self.results.reserve(self._state.applied_region)
        running = self._running
        if running is not None and running.region == region:
            running.region = None
        return region
