"""A worker process that spends its device's noisy compute times. It never fails."""

from collections.abc import Callable
from typing import Final, Protocol

from greedw_p2p.cluster.executor.reports import (
    BucketReady,
    Computed,
    Report,
    SegmentTrained,
    Stage,
    StageReached,
)
from greedw_p2p.cluster.executor.requests import Compute, FinishSegment, TrainSegment
from greedw_p2p.description.passes.costs import ShareWork
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import NO_CONTENT, StateDigest
from greedw_p2p.reduction.parts import MetricSums, UnitRun
from greedw_p2p.testing.arithmetic import BUCKETS
from greedw_p2p.testing.memory import SimMemory
from greedw_p2p.testing.process import ProcessCoroutine, ProcessHost, SimProcess, SimSoloTraining
from greedw_p2p.testing.steady.device import Computation, Device, PassTime

FORWARD_PART: Final = 1 / 3
"""The part of a pass that precedes the backward pass."""


class DeviceHost(ProcessHost, Protocol):
    """The host interface that a steady process uses."""

    device: Device
    computed_us: dict[int, int]

    @property
    def now_us(self) -> int:
        """The current time."""
        ...


class SteadyProcess(SimProcess):
    """Computes a share in one pass, whose buckets become ready one by one."""

    def __init__(
        self,
        host: DeviceHost,
        spec: JobSpec,
        memory: SimMemory,
        state: StateDigest,
        report: Callable[[Report], None],
    ) -> None:
        super().__init__(host, spec, memory, state, report)
        self._machine = host
        self._trained_until_us = 0
        """The time up to which solo training has been accounted for."""

    def _compute(self, request: Compute) -> ProcessCoroutine:
        yield from self._load()
        units, position = sum(run.units for run in request.ranges), (request.index, request.ballot)
        computed = Computation(PassTime(1, 0), (), ShareWork())
        if units:
            device = self._machine.device
            computed = device.compute(request.round_number, request.ranges, request.deal)
        (compute_us, run_queue_us), samples, work = computed
        bucket_us = int(compute_us * (1 - FORWARD_PART)) // BUCKETS
        yield compute_us - BUCKETS * bucket_us
        for number, run in enumerate(samples or (UnitRun(0, 0),)):
            self._add(request, run, accumulate=request.extends or number > 0)
        for bucket in range(BUCKETS):
            yield bucket_us
            self._report(BucketReady(*position, bucket))
        self._machine.computed_us[request.round_number] = self._machine.now_us
        metric_sums = MetricSums(units, units * 0.5, units // 2)
        self._report(Computed(*position, metric_sums, compute_us, 0, run_queue_us, work))

    def _timed_pass_us(self, units: int) -> int:
        return self._machine.device.timed_pass_us(units)

    def _train_segment(self, request: TrainSegment) -> ProcessCoroutine:
        """Train a segment, starting with the rounds since the previous one was delivered.

        A real worker keeps training while the members fetch its previous segment, also past kept
        steps. This process accounts for those rounds when the next request arrives.
        """
        host, spec, solo = self._machine, self._spec, self._solo
        continued = request.previous_ticket, request.round_number
        if solo is None or continued != (solo.ticket, solo.first_round):
            yield from self._load()
            solo = SimSoloTraining(request.round_number, request.round_number)
            self._trained_until_us = host.now_us
        solo.ticket, self._solo = request.ticket, solo
        min_duration_us, waited_us = request.min_duration_us, 0
        work = ShareWork()
        while solo.next_round < spec.rounds:
            whole = UnitRun(spec.batch_range(solo.next_round)[0], spec.batch)
            (compute_us, run_queue_us), _, more = host.device.compute(solo.next_round, [whole], ())
            work = work.plus(more)
            waited_us += run_queue_us
            self._trained_until_us += compute_us + host.apply_us
            if spec.is_evaluated_after(solo.next_round + 1):
                self._trained_until_us += spec.held_out * host.unit_us
            is_past = self._trained_until_us < host.now_us
            if not is_past:
                yield self._trained_until_us - host.now_us
                self._trained_until_us = host.now_us  # later if the host was paused
            while FinishSegment() in self._inbox:
                self._inbox.remove(FinishSegment())
                min_duration_us = 0
            if self._inbox:
                self._solo = None
                self._report(SegmentTrained(0, MetricSums(0, 0.0, 0), NO_CONTENT, 0, 0))
                return
            host.computed_us[solo.next_round] = self._trained_until_us
            self._live = solo.train(spec, self._live, compute_us + host.apply_us)
            self._is_stale = True
            self._report(StageReached(Stage.READY))
            is_due = solo.elapsed_us >= min_duration_us or spec.keeps_state_after(solo.next_round)
            if is_due and not is_past:
                break
        yield from self._deliver(solo, waited_us, work)
        self._trained_until_us = host.now_us
