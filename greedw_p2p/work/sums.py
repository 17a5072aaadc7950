"""Execution of a job's attempts: this node's partial sums and the reduced results.

Rules:

1. The running attempt uses the share, which is kept for later attempts. The share's vector changes
   while it is computed, so losing the worker aborts an attempt that may have sent part of it. With
   a complete share, the attempt continues without a worker.
2. After computing its share, a worker may start the next round speculatively on the incoming
   result, bucket by bucket. It assumes that the attempt's result will be committed and that the
   next share starts with the expected samples. Correctness does not depend on either assumption.
3. A speculative round writes only unused memory: the spare state copy, and the vector that does not
   hold the current share, which may be needed again.
4. The request to apply a result carries the speculative round's ticket only if the round was
   started on exactly that result.
"""

import math
from dataclasses import dataclass, field
from typing import Final

from greedw_p2p.ids import ContentDigest, NodeId
from greedw_p2p.log.entry import EntryKind
from greedw_p2p.node.effects import BeginAttempt, FetchResult
from greedw_p2p.node.events import AttemptFinished, ResultFetched, ResultNotFetched
from greedw_p2p.plan.shares.division import divide
from greedw_p2p.reduction.parts import UnitRun
from greedw_p2p.work import events as ev
from greedw_p2p.work.copies import StateCopies
from greedw_p2p.work.line import WorkerLine, WorkerState
from greedw_p2p.work.lone_training import LoneTraining, Stretch
from greedw_p2p.work.requests import (
    BeginEarly,
    BucketArrived,
    Compute,
    Computed,
    Cut,
    Evaluate,
    TrainedAlone,
)
from greedw_p2p.work.results import ResultRing
from greedw_p2p.work.shares import Runs, Share, ShareKey, missing

EARLY_US_MIN: Final = 20_000
"""Minimum compute time of a share, in microseconds, for starting the next round speculatively. With
a shorter share, notifying the worker of each bucket costs more than speculation gains."""

WHOLE_SPEED: Final = 100
"""The ``allowed_percent`` of an unthrottled host. A throttled host sleeps while the others compute,
so it never speculates."""


@dataclass(slots=True)
class Running:
    """The attempt that consumes this node's share, and its incoming result."""

    order: BeginAttempt
    runs: Runs
    region: int | None
    """The region that receives the result; None if there is no result or the region was released.
    """

    next_run: UnitRun | None = None
    """The samples that this node's next share probably starts with; None if speculation is not
    allowed."""

    arrived: list[int] = field(default_factory=list[int])
    """The result buckets that have arrived completely."""

    ticket: int = 0
    """The ticket of the speculative round started on this result; 0 if none."""

    digest: ContentDigest | None = None
    """The digest of the result, once it is complete."""


class JobSums:
    """Coordinator of one job's attempts and their buffers on node ``me``."""

    def __init__(self, me: NodeId, line: WorkerLine, copies: StateCopies) -> None:
        self.results = ResultRing(0)
        self.begins_early = False
        """Whether the job supports speculative rounds, which start on a partial result."""

        self.own = 0
        """The index (0 or 1) of the partial-sum vector that holds the share."""

        self._me: Final = me
        self._line: Final = line
        self._copies: Final = copies
        self._lone: Final = LoneTraining(line)
        self._running: Running | None = None
        self._share: Share | None = None
        self._fetching: tuple[FetchResult, int] | None = None
        self._tickets = 0
        self._share_us = EARLY_US_MIN
        """The compute time of the latest share. Until one is measured, shares are assumed long
        enough for speculation."""

    # -- attempts -------------------------------------------------------------------------------

    def begin(self, event: ev.AttemptBegan) -> None:
        """Request this node's share, or its missing part, and join the attempt."""
        order = event.order
        self._leave_attempt()
        region = self._take_region() if order.kind.trains else None
        if order.kind is EntryKind.STRETCH and region is not None:
            self._train_alone(event, region)
            return
        spans = order.plan.spans_of(self._me)
        runs = tuple(UnitRun(order.start + span.start, span.units) for span in spans)
        running = self._running = Running(order, runs, region)
        key = self._key_of(order)
        share = self._share if self._share is not None and self._share.key == key else None
        lacking = None if share is None else missing(share.runs, runs)
        asked: Compute | Evaluate | None = None
        if lacking == ():
            pass  # the share is complete or being computed
        elif not self._line.is_there:
            share = None
        elif share is not None and lacking is not None:
            share.extend(runs)
            asked = self._request(event, lacking, extends=True)
        else:
            self._line.drop(self._share)
            self.own = self._next_own
            share = self._share = Share(key, runs)
            asked = self._request(event, runs, cut=self._cut(event, share))
        if asked is not None:
            # Start the worker first, because setting up a large attempt is slow.
            self._line.ask(asked, share, sum(run.units for run in asked.ranges))
        running.next_run = self._next_run(event, asked)
        follows = running.next_run is not None
        self._line.out.append(ev.JoinAttempt(order, self.own, region or 0, follows))
        if share is None:
            self._line.out.append(ev.OwnLost(order))
        elif asked is None:
            self._line.out += [ev.OwnReady(bucket) for bucket in share.buckets]
            if share.is_whole and not share.is_open:
                self._pass_figures(share)

    def finished(self, event: AttemptFinished) -> None:
        """Record the digest of the result that the running attempt wrote to its region."""
        running = self._running
        if running is None or running.region is None or running.digest is not None:
            return
        if (running.order.index, running.order.ballot) == (event.index, event.ballot):
            running.digest = event.digest
            self.results.keep(running.region, event.digest)
            if self.results.find(event.digest) != running.region:
                # Another region already holds this result, so this region was freed.
                running.region, running.ticket = None, 0

    def commit(self) -> None:
        """Advance to a new committed state, which makes the current share obsolete."""
        self._lone.committed(self.results.accepted, self._copies.version)
        self.results.commit()
        self._line.drop(self._share)

    def _leave_attempt(self) -> None:
        """Release the previous attempt's resources; its region receives no more data."""
        running = self._running
        region = None if running is None or running.digest is not None else running.region
        if region is not None and self._lone.lets_go(region):
            self.results.give_back(region)
        self._running = None

    def _train_alone(self, event: ev.AttemptBegan, region: int) -> None:
        """Start a solo segment, which needs both partial-sum vectors and so discards the share."""
        self._line.drop(self._share)
        self._share = None
        self._running = Running(event.order, (), region)
        if self._line.is_there:
            self._lone.begin(event, region, self._copies.version)

    def trained_alone(self, stretch: object, report: TrainedAlone) -> None:
        """Handle the worker's report of a finished solo segment."""
        assert isinstance(stretch, Stretch), "the reply must belong to a solo segment"
        is_wanted, running = self._lone.ended(stretch, report), self._running
        is_called_off = not report.rounds and math.isfinite(report.tally.loss_sum)
        if not is_wanted or running is None or is_called_off:
            self.results.give_back(stretch.region)
            if running is not None and running.region == stretch.region:
                running.region = None
            return
        if report.rounds:
            self.results.keep(stretch.region, report.result, is_state=True)
            running.digest = report.result
        self._line.out.append(ev.StretchEnded(stretch.order, report))

    def _key_of(self, order: BeginAttempt) -> ShareKey:
        return self._copies.version, order.kind, order.round_number

    def _request(
        self, event: ev.AttemptBegan, runs: Runs, *, extends: bool = False, cut: Cut | None = None
    ) -> Compute | Evaluate:
        order = event.order
        if order.kind is not EntryKind.ROUND:
            return Evaluate(order.index, order.ballot, runs)
        share = order.index, order.ballot, order.round_number, runs
        return Compute(*share, extends, cut, event.allowed_percent, self.own)

    def _cut(self, event: ev.AttemptBegan, share: Share) -> Cut | None:
        """Offer a new share for work stealing and return its blocks; None if it is not split."""
        order = event.order
        paces = order.speeds, order.spec.grain, event.fixed_units
        division = divide(order.plan, self._me, *paces, sends_meanwhile=order.spec.divides)
        if division is None:
            return None
        share.is_open = True
        self._tickets += 1
        self._line.out.append(ev.OfferShare(order, division, self._tickets))
        return Cut(self._tickets, division.block, division.last)

    # -- the share ------------------------------------------------------------------------------

    def bucket_ready(self, bucket: int) -> None:
        """Release a bucket to the all-reduce if its partial sum is final."""
        share = self._share
        if share is not None and share is self._line.answers_next and share.is_final:
            share.buckets.append(bucket)
            self._line.out.append(ev.OwnReady(bucket))

    def computed(self, share: object, report: Computed) -> None:
        """Record a finished computation; after the share's last one, pass on the metrics."""
        if not isinstance(share, Share) or share is not self._share:
            return  # the share was abandoned in the meantime
        share.done.append(report)
        if share.is_whole and share.is_open:
            self._line.out.append(ev.CloseShare())
        elif share.is_whole:
            self._pass_figures(share)

    def close_share(self, runs: Runs) -> None:
        """End work stealing for the share, and adopt its final ranges."""
        share, running = self._share, self._running
        if share is None or running is None or not share.is_open:
            return
        share.is_open = False
        if runs != share.runs:
            share.has_changed_hands = True
            share.runs = running.runs = runs
        if share.is_whole:
            self._pass_figures(share)

    def lose_share(self) -> None:
        """Discard a partly computed share and abort the attempt that uses it."""
        share = self._share
        if share is None or share.is_whole:
            return
        if share.is_open:
            self._line.out.append(ev.CloseShare())
        self._share = None
        if self._running is not None:
            self._line.out.append(ev.OwnLost(self._running.order))

    @property
    def _next_own(self) -> int:
        """The vector for the next share: the other one if the job supports speculation."""
        return 1 - self.own if self.begins_early and self._share is not None else self.own

    def _pass_figures(self, share: Share) -> None:
        """Pass a complete share's metrics to the attempt, and let the idle worker speculate."""
        running = self._running
        assert running is not None, "a share must belong to an attempt"
        figures = share.figures
        self._share_us = figures.compute_us
        self._begin_early(running)
        self._line.out.append(ev.AddOwnSums(running.order, running.runs, figures))

    # -- speculative rounds ---------------------------------------------------------------------

    def result_arrived(self, bucket: int) -> None:
        """Record a complete result bucket, and notify the worker if it is speculating."""
        running = self._running
        if running is not None:
            running.arrived.append(bucket)
            if running.ticket:
                self._line.ask(BucketArrived(running.ticket, bucket))

    def early_on(self, digest: ContentDigest) -> tuple[int, int]:
        """Return the ticket and sample count of the speculation on this result, or (0, 0)."""
        running = self._running
        if running is None or running.digest != digest or running.next_run is None:
            return 0, 0
        return (running.ticket, running.next_run.units) if running.ticket else (0, 0)

    def worker_gone(self) -> None:
        """Discard the speculative round and the solo segment of a worker that has exited."""
        region = self._lone.worker_gone()
        if region is not None:
            self.results.give_back(region)
        self.not_begun()

    def not_begun(self, ticket: int | None = None) -> None:
        """Discard the speculative round; if ``ticket`` is given, only if it matches."""
        running = self._running
        if running is not None and ticket in (None, running.ticket):
            running.ticket = 0

    def _next_run(self, event: ev.AttemptBegan, asked: Compute | Evaluate | None) -> UnitRun | None:
        """Return the samples to compute speculatively, or None if speculation is not allowed.

        With work stealing, only as many samples as the last block are started, which is what can be
        computed while gradients are in transit. The other samples remain stealable.
        """
        samples = event.order.next_samples
        if samples is None or not self.begins_early or event.allowed_percent < WHOLE_SPEED:
            return None
        if self._share_us < EARLY_US_MIN:
            return None  # this share will most likely be too short as well
        cut = asked.cut if isinstance(asked, Compute) else None
        return samples if cut is None else UnitRun(samples.start, min(samples.units, cut.last))

    def _begin_early(self, running: Running) -> None:
        """Start the next round speculatively on the partial result, if that delays nothing."""
        line, region, samples = self._line, running.region, running.next_run
        if samples is None or region is None or running.ticket or self._share_us < EARLY_US_MIN:
            return
        if line.state is WorkerState.ABLE and self._copies.is_free and not line.holds:
            self._tickets += 1
            running.ticket = self._tickets
            what = running.ticket, running.order.round_number, region, tuple(running.arrived)
            line.ask(BeginEarly(*what, samples, self._next_own))

    # -- results --------------------------------------------------------------------------------

    def fetch(self, order: FetchResult) -> None:
        """Fetch a result that no local attempt will produce, replacing any fetch in progress."""
        if self.results.find(order.digest) is not None:
            self._line.out.append(ResultFetched(order.index, order.digest))
            return
        if self._fetching is not None:
            self.results.give_back(self._fetching[1])
        region = self._take_region()
        self._fetching = order, region
        self._line.out.append(ev.FetchInto(order, region))

    def fetched(self, event: ResultFetched | ResultNotFetched) -> None:
        """Handle the success or failure of a fetch."""
        if self._fetching is None or self._fetching[0].digest != event.digest:
            return  # a newer fetch has replaced this one
        (order, region), self._fetching = self._fetching, None
        if isinstance(event, ResultFetched):
            self.results.keep(region, event.digest, is_state=order.is_state)
        else:
            self.results.give_back(region)
        self._line.out.append(event)

    def _take_region(self) -> int:
        """Reserve a result region, detaching it from the running attempt if necessary."""
        region = self.results.take(self._copies.applied_region)
        running = self._running
        if running is not None and running.region == region:
            running.region, running.ticket = None, 0
        return region
