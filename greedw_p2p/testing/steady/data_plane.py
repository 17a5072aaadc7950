"""A data plane whose round reports hold the measured times, as the daemon's do."""

import msgspec

from greedw_p2p.cluster.executor import events as work
from greedw_p2p.cluster.node import effects
from greedw_p2p.ids import MemberId, NodeId
from greedw_p2p.plan.view import RoundReport
from greedw_p2p.reduction.parts import MetricSums, SumMetadata
from greedw_p2p.testing.attempt import BulkItem, SimAttempt
from greedw_p2p.testing.data_plane import BulkHost, BulkWorker, SimDataPlane
from greedw_p2p.testing.steady.device import Device, PassTime


class SteadyDataPlane(SimDataPlane):
    """``reports`` is shared by all hosts: the root reads there what the real trees carry."""

    def __init__(self, host: BulkHost, device: Device, reports: dict[NodeId, RoundReport]) -> None:
        super().__init__(host)
        self._device = device
        self._reports = reports
        self._computed_us = self._transfer_us = self._sent_bytes = self._last_sent_bytes = 0

    def join(self, worker: BulkWorker, effect: work.JoinAttempt) -> None:
        """Join an attempt, and start counting its bytes."""
        self._last_sent_bytes, self._sent_bytes = self._sent_bytes, 0
        super().join(worker, effect)

    def record_sent(self, item: BulkItem) -> int:
        """Count an item that the running attempt sends, and return its size.

        The few simulated values cannot follow the stripes' weights, but their sizes do. A round
        has at most six chunks, so it pipelines less than a real one and takes somewhat longer.
        """
        attempt = self._attempt
        if attempt is None or not isinstance(item.content, tuple):
            return 0
        stripes = attempt.attempt_spec.plan.stripes
        weight = stripes[item.stripe].weight / sum(
            stripes[s.number].weight for s in attempt.stripes
        )
        values = sum(stop - start for start, stop in attempt.stripe(item.stripe).chunks)
        nbytes = round(
            attempt.attempt_spec.spec.gradient_bytes * weight * len(item.content) / values
        )
        self._sent_bytes += nbytes
        return nbytes

    def on_share_finished(self, effect: work.AddOwnMetrics) -> None:
        """Record this host's report, then add its share to the attempt."""
        self._computed_us, share = self._host.now_us, effect.metrics
        units = sum(run.units for run in effect.runs)
        time = PassTime(share.compute_us, share.run_queue_us)
        self._reports[self._host.node_id] = msgspec.structs.replace(
            self._own_report(effect.attempt, units, time, share.computations),
            apply_us=self._device.apply_us,
            wait_us=self._transfer_us,
            transfer_us=self._transfer_us,
            sent_bytes=self._last_sent_bytes,
            work=share.work,
        )
        super().on_share_finished(effect)

    def finish_solo_segment(self, effect: work.SegmentEnded) -> None:
        """Record the report of the segment's mean round, then report the segment."""
        attempt, segment, rounds = effect.attempt, effect.report, max(effect.report.rounds, 1)
        time = PassTime(segment.compute_us // rounds, segment.run_queue_us // rounds)
        report = self._own_report(attempt, attempt.spec.batch, time, 1)
        self._reports[self._host.node_id] = msgspec.structs.replace(report, work=segment.work)
        super().finish_solo_segment(effect)

    def _own_report(
        self, attempt: effects.BeginAttempt, units: int, time: PassTime, passes: int
    ) -> RoundReport:
        # As in the daemon, the fixed cost is a constant number of samples rather than a time.
        fixed_units = self._device.fixed_units * passes
        cpu_time_us = time.compute_us - time.run_queue_us
        return RoundReport(
            node=self._host.node_id,
            units=units,
            compute_us=time.compute_us,
            fixed_us=int(cpu_time_us * fixed_units / (fixed_units + max(units, 1))),
            wait_us=0,
            transfer_us=0,
            sent_bytes=0,
            round_us=attempt.round_us,
            run_queue_us=time.run_queue_us,
        )

    def _finish(self, attempt: SimAttempt, metrics: MetricSums, part: SumMetadata | None) -> None:
        self._transfer_us = self._host.now_us - self._computed_us
        super()._finish(attempt, metrics, part)

    def _report(
        self, attempt_spec: effects.BeginAttempt, member: MemberId, units: int
    ) -> RoundReport:
        return self._reports[member.node]
