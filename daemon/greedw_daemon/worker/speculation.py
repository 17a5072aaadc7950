"""Speculative rounds: a worker starts the next round before the daemon requests it.

After computing its share, a worker would be idle until the all-reduce has finished and the entry is
chosen. Instead it applies the result bucket by bucket as it arrives, and computes the next round's
first samples on those buckets. Only built-in models speculate; users' programs do not. Rules:

1. Correctness does not depend on the speculation. Its work is used only if the later requests match
   it exactly: apply the same result, and compute a share that starts with the same samples. Any
   other request cancels the speculation and is executed normally.
2. No bucket and no state of the speculative round leaves the worker before those requests.
3. It writes only memory that has no reader: the replica's next state, and the gradient buffer
   that does not hold the previous round's share, which may be needed again.
"""

import time
from collections.abc import Callable
from typing import Final

from greedw_daemon.worker.messages import (
    Apply,
    BeginSpeculation,
    BucketArrived,
    Compute,
    Inbox,
    Request,
)
from greedw_daemon.worker.share_computer import ComputedPrefix, mark_non_finite
from greedw_daemon.worker.shared_memory import SharedMemory
from greedw_p2p.jobs.replica import SpeculativeReplica
from greedw_p2p.reduction.parts import MetricSums


class SpeculationCanceledError(Exception):
    """The daemon's request does not match the speculative round."""


class SpeculativeRoundRun:
    """One speculative round: its request and its progress."""

    def __init__(
        self,
        request: BeginSpeculation,
        replica: SpeculativeReplica,
        memory: SharedMemory,
        inbox: Inbox,
        *,
        serve: Callable[[Request], None],
        finish: Callable[[Compute, int], bool],
    ) -> None:
        """Prepare the round.

        Args:
            request: the round to start.
            replica: the job's replica.
            memory: the job's shared memory.
            inbox: queue of the requests that arrive during the round.
            serve: executes a request that is compatible with the round.
            finish: reports a share's bucket as final, and returns whether it is finite.
        """
        self.metrics: MetricSums | None = None
        """Metrics of the samples, once they are computed."""

        self.is_finite = True
        """Whether all reported buckets are finite."""

        self.is_committed = False
        """Whether the state that this round computes on has been committed."""

        self.confirmed_request: Compute | None = None
        """The request that confirmed the speculation, if it arrived during the round."""

        self.reported_buckets = 0
        """Number of reported buckets. It stays 0 unless this round covers the whole share."""

        self.worked_ns = 0
        """Compute time of the samples, excluding the wait for the result and its application."""

        self.apply_ns = 0
        """Time spent applying the result."""

        self.work_intervals: list[tuple[int, int]] = []
        """Intervals of work before the confirmation, as (start, length) in microseconds."""

        self._request: Final = request
        self._replica: Final = replica
        self._result: Final = memory.results[request.result]
        self._gradient: Final = memory.sums[request.own_vector]
        self._inbox: Final = inbox
        self._serve: Final = serve
        self._finish: Final = finish
        self._missing_buckets = set(range(len(replica.layout.gradient.buckets)))
        self._final_buckets: list[int] = []
        self._overhead_ns = 0
        self._interval_start_us: int | None = None

    # -- matching of requests --------------------------------------------------------------------

    def has_applied(self, request: Apply) -> bool:
        """Return whether the speculative state is the one that the request would produce."""
        is_same = request.speculation_ticket == self._request.ticket
        return is_same and not self._missing_buckets and not self.is_committed

    def is_prefix_of(self, request: Compute) -> bool:
        """Return whether a share starts with this round's samples, on the same state."""
        return self.is_committed and self._request.is_prefix_of(request)

    def prefix_of(self, request: Compute) -> ComputedPrefix:
        """Return the finished round as the beginning of a share; requires ``is_prefix_of``."""
        assert self.metrics is not None, "the speculative round has finished"
        rest = self._request.remainder_of(request)
        metrics = mark_non_finite(self.metrics, is_finite=self.is_finite)
        return ComputedPrefix(rest, metrics, self.worked_ns, reported_buckets=self.reported_buckets)

    # -- execution -------------------------------------------------------------------------------

    def run(self) -> None:
        """Compute the samples while the result arrives.

        Raises:
            SpeculationCanceledError: a request did not match. It is back at the head of the queue.
        """
        request = self._request
        started_ns = time.perf_counter_ns()
        self._start_interval()
        try:
            for bucket in request.arrived:
                self._apply(bucket)
            metrics = self._replica.compute_ahead(
                request.round_number + 1,
                request.samples.start,
                request.samples.units,
                gradient=self._gradient,
                ready=self._on_bucket_ready,
                needs=self._wait_for_bucket,
            )
        finally:
            self._end_interval()
        self.worked_ns = time.perf_counter_ns() - started_ns - self._overhead_ns
        self.metrics = metrics

    def commit(self) -> None:
        """Make the speculative state the replica's current one; requires ``has_applied``."""
        self._replica.advance()
        self.is_committed = True

    def _wait_for_bucket(self, bucket: int) -> None:
        """Wait until a bucket of the new state is ready, handling requests in the meantime."""
        while bucket in self._missing_buckets:
            started_ns = time.perf_counter_ns()
            self._end_interval()
            request = self._inbox.next()
            self._start_interval()
            self._overhead_ns += time.perf_counter_ns() - started_ns
            if request is None:
                raise SpeculationCanceledError  # the daemon has closed the socket
            self._handle_request(request)
        self._poll_requests()

    def _on_bucket_ready(self, bucket: int) -> None:
        """Record a final gradient bucket, and report it if this round is the confirmed share."""
        self._final_buckets.append(bucket)
        self._poll_requests()
        confirmed = self.confirmed_request
        if confirmed is not None and not self._request.remainder_of(confirmed):
            for unreported in self._final_buckets[self.reported_buckets :]:
                self.is_finite = self._finish(confirmed, unreported) and self.is_finite
            self.reported_buckets = len(self._final_buckets)

    def _poll_requests(self) -> None:
        """Handle queued requests without blocking, and stop after the confirming request."""
        while self.confirmed_request is None and (request := self._inbox.poll()) is not None:
            self._handle_request(request)

    def _handle_request(self, request: Request) -> None:
        match request:
            case BucketArrived(ticket=ticket, bucket=bucket):
                if ticket == self._request.ticket:
                    self._apply(bucket)
            case Apply() if self.has_applied(request):
                self._serve_as_overhead(request)
            case Compute() if self.is_prefix_of(request):
                self._end_interval()
                self.confirmed_request = request
            case _:
                self._inbox.put_back(request)
                raise SpeculationCanceledError

    def _serve_as_overhead(self, request: Request) -> None:
        started_ns = time.perf_counter_ns()
        self._serve(request)
        self._overhead_ns += time.perf_counter_ns() - started_ns

    def _apply(self, bucket: int) -> None:
        """Apply one bucket of the result to produce that bucket of the new state."""
        started_ns = time.perf_counter_ns()
        self._replica.apply_bucket(self._request.round_number, self._result, bucket)
        self._missing_buckets.discard(bucket)
        elapsed_ns = time.perf_counter_ns() - started_ns
        self._overhead_ns += elapsed_ns
        self.apply_ns += elapsed_ns

    # -- work intervals, for diagnostics ---------------------------------------------------------

    def _start_interval(self) -> None:
        if self.confirmed_request is None:
            self._interval_start_us = _now_us()

    def _end_interval(self) -> None:
        """End the current work interval, if any."""
        if self._interval_start_us is not None:
            self.work_intervals.append(
                (self._interval_start_us, _now_us() - self._interval_start_us)
            )
            self._interval_start_us = None


def _now_us() -> int:
    return time.monotonic_ns() // 1000
