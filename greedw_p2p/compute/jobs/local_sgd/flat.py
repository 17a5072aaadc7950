"""Local SGD for a job with a flat state: a built-in model or a numpy program."""

import math
from collections.abc import Sequence

import msgspec
import numpy as np

from greedw_p2p.compute.jobs.formats.number_format import (
    ElementIndices,
)
from greedw_p2p.compute.jobs.job import Job, StateArray, StateBytes
from greedw_p2p.compute.jobs.local_sgd.replica import LocalSgdReplica, LocalStep
from greedw_p2p.compute.jobs.local_sgd.trajectory import inner_spec
from greedw_p2p.compute.snapshot import OnPiece, Snapshot
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.kernels import finite
from greedw_p2p.kernels.arrays import Floats, aligned_floats
from greedw_p2p.reduction.layout import ELEMENT_BYTES, BucketLayout
from greedw_p2p.reduction.parts import HeldOutLoss, MetricSums


class LocalSgdFlatReplica(LocalSgdReplica):
    """The local SGD replica of a ``Job`` that runs the ``inner_spec``."""

    def __init__(
        self,
        spec: JobSpec,
        job: Job,
        arrays: Sequence[StateArray],
        unquantized: Sequence[ElementIndices],
    ) -> None:
        super().__init__(spec, BucketLayout(job.layout.gradient.buckets), arrays, unquantized)
        self.job, self._inner_rounds = job, inner_spec(spec).rounds
        elements = job.layout.gradient.elements
        rows = job.layout.state_bytes // (ELEMENT_BYTES * elements)
        self._local_state, self._next_state = (aligned_floats(rows, elements) for _ in range(2))
        self._mean = aligned_floats(elements)
        # Touch the pages now, so that the later measurement of per-sample memory excludes them.
        self._local_state[...] = self._next_state[...] = self._mean[...] = 0

    def warm(self) -> None:
        """Compile the kernels, or load them from the cache."""
        super().warm()
        self.job.warm()

    def load(self, snapshot: Snapshot, on_piece: OnPiece, *, parameters_only: bool = False) -> None:
        """Replace the agreed parameters, and restart the optimizer."""
        super().load(snapshot, on_piece, parameters_only=parameters_only)
        self._clear_optimizer()

    def observe(self, evaluation: HeldOutLoss | None) -> None:
        """Do nothing: greedw's own schedules do not depend on the held-out loss."""

    def is_device_lost(self) -> bool:
        """Return False: these jobs compute on the CPU."""
        return False

    def _initialize_model(self) -> None:
        self.job.initial_state(_bytes_of(self._local_state))

    def _read_parameters(self, vector: Floats) -> None:
        vector[...] = self._local_state[0]

    def _write_parameters(self, vector: Floats) -> None:
        self._local_state[0] = vector
        # An infinite second moment gives finite steps of zero, so no step reports it.
        if not finite.is_finite(self._local_state[1:].reshape(-1)):
            self._clear_optimizer()
            self._steps = 0

    def _clear_optimizer(self) -> None:
        self._local_state[1:] = 0

    def _evaluate(self, start: int, count: int) -> MetricSums:
        return self.job.evaluate(_bytes_of(self._local_state), start, count)

    def _step(self, step: LocalStep) -> MetricSums:
        job, mean = self.job, self._mean
        number, first, size = step.inner_round, step.positions.start, len(step.positions)
        before, after = _bytes_of(self._local_state), _bytes_of(self._next_state)
        metrics = job.compute(before, number, first, size, gradient=mean, ready=lambda _: None)
        mean /= np.float32(size)
        job.apply(before, min(step.optimizer_steps, self._inner_rounds - 1), mean, after)
        if not math.isfinite(metrics.loss_sum) or not finite.is_finite(self._next_state[0]):
            return msgspec.structs.replace(metrics, loss_sum=math.nan)
        self._scale_step(step.rate_factor)
        self._local_state, self._next_state = self._next_state, self._local_state
        return metrics

    def _scale_step(self, factor: float) -> None:
        """Scale the last step by ``factor``, which is equivalent to scaling the learning rate."""
        if factor == 1:
            return
        before, after = self._local_state[0], self._next_state[0]
        after -= before
        after *= np.float32(factor)
        after += before


def _bytes_of(rows: Floats) -> StateBytes:
    return rows.reshape(-1).view(np.uint8)
