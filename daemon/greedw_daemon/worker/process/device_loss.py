"""Handling of computations that make a device unusable for the rest of the process.

One cause of such a *device loss* is a GPU kernel's assertion, as for a label out of range. Rules:

1. The round's remaining pieces report the fault without computing, so that the job ends before
   that round. The worker exits at the next entry.
2. The state is lost with the device, so the job may go back to an earlier round. Every later worker
   therefore reports the same fault for that round without computing it, and a rollback cannot loop.
3. A device loss outside a training round counts as a crash, and the limit on worker restarts
   prevents an endless loop.
"""

import math
from collections.abc import Callable, Iterable
from typing import Final

from msgspec.structs import replace

from greedw_daemon.worker.duty_cycle import ShareAbortedError
from greedw_daemon.worker.messages import DeviceLost
from greedw_p2p.compute.jobs.job import Gradient
from greedw_p2p.compute.jobs.replica import Replica
from greedw_p2p.diagnosis import Diagnosis
from greedw_p2p.errors import Cause
from greedw_p2p.reduction.parts import MetricSums, UnitRun


class DeviceGuard:
    """Runs a replica's computations, and checks its device after each fault."""

    def __init__(self, replica: Replica, earlier_losses: Iterable[DeviceLost]) -> None:
        self.loss: DeviceLost | None = None
        """This process's device loss, if any. The worker then computes nothing more."""

        self._replica: Final = replica
        self._faults = {loss.round_number: loss for loss in earlier_losses}

    def compute(
        self,
        round_number: int,
        samples: UnitRun,
        gradient: Gradient | None,
        ready: Callable[[int], None],
    ) -> MetricSums:
        """Call ``Replica.compute``. After a device loss, unfinished buckets are zeroed."""
        finished: set[int] = set()

        def on_ready(bucket: int) -> None:
            finished.add(bucket)
            ready(bucket)

        metrics = self._run(
            round_number,
            samples.units,
            lambda: self._replica.compute(
                round_number, samples.start, samples.units, gradient=gradient, ready=on_ready
            ),
        )
        if round_number in self._faults and gradient is not None:
            layout = self._replica.layout.gradient
            for bucket in layout.send_order:
                if bucket not in finished:
                    gradient[layout.slice_of(bucket)] = 0
                    ready(bucket)
        return metrics

    def train(self, round_number: int, samples: int) -> MetricSums:
        """Call ``Replica.train`` for a round of ``samples`` samples."""
        return self._run(round_number, samples, lambda: self._replica.train(round_number))

    def evaluate(self, start: int, count: int) -> MetricSums:
        """Call ``Replica.evaluate``. Exceptions propagate, even after a device loss."""
        metrics = self._replica.evaluate(start, count).with_truncated_fault()
        if self._has_lost_device(metrics):
            failed = metrics.with_default_fault()
            self.loss = DeviceLost(None, failed.fault, failed.diagnosis)
        return metrics

    def _run(self, round_number: int, samples: int, work: Callable[[], MetricSums]) -> MetricSums:
        if round_number in self._faults:
            loss = self._faults[round_number]
            return MetricSums(samples, math.nan, 0, fault=loss.fault, diagnosis=loss.diagnosis)
        try:
            metrics = work()
        except (ShareAbortedError, ConnectionError):
            raise
        except Exception as error:
            if not self._replica.is_device_lost():
                raise
            fault = f"{type(error).__name__}: {error}"
            metrics = MetricSums(samples, math.nan, 0, fault=fault, diagnosis=Diagnosis.of(error))
        else:
            if not self._has_lost_device(metrics):
                return metrics
        metrics = metrics.with_default_fault().as_failure(samples).with_truncated_fault()
        if metrics.diagnosis.cause is Cause.UNSPECIFIED:
            diagnosis = replace(metrics.diagnosis, cause=Cause.DEVICE_LOST)
            metrics = replace(metrics, diagnosis=diagnosis)
        self.loss = DeviceLost(round_number, metrics.fault, metrics.diagnosis)
        self._faults[round_number] = self.loss
        return metrics

    def _has_lost_device(self, metrics: MetricSums) -> bool:
        return (bool(metrics.fault) or not metrics.is_usable) and self._replica.is_device_lost()
