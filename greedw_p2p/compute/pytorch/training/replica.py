"""The replica of a PyTorch program in data-parallel and single-node mode.

The reduced vector has the layout of the model (``FlatLayout``). For a buffer, it holds the sum of
the micro-batches' changes, weighted by sample count. In single-node mode, no gradient and no
parameter leaves the device.
"""

import math
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

import msgspec
import xxhash

from greedw_p2p.compute.jobs.formats import exact
from greedw_p2p.compute.jobs.formats.selection import number_format
from greedw_p2p.compute.jobs.job import Gradient, JobLayout
from greedw_p2p.compute.optim.schedule import learning_rate_of
from greedw_p2p.compute.program_errors import explain_device_assertion
from greedw_p2p.compute.programs.rounds.numpy_job import layout_of
from greedw_p2p.compute.pytorch.devices import request_determinism
from greedw_p2p.compute.pytorch.state.share_sums import BucketSink
from greedw_p2p.compute.pytorch.tensors import Tensor, torch
from greedw_p2p.compute.pytorch.training.compressor import compression_pass
from greedw_p2p.compute.pytorch.training.optimizers import StepPosition
from greedw_p2p.compute.pytorch.training.reductions import FixedPointSink, VectorSink
from greedw_p2p.compute.pytorch.training.trainer import Trainer
from greedw_p2p.compute.snapshot import OnPiece, Snapshot, SnapshotContent
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.errors import CheckpointError
from greedw_p2p.ids import StateDigest
from greedw_p2p.kernels.arrays import Floats
from greedw_p2p.reduction.layout import BucketLayout
from greedw_p2p.reduction.parts import HeldOutLoss, MetricSums


class TorchReplica:
    """Implements :class:`greedw_p2p.compute.jobs.replica.Replica` with float32 or int8 sums."""

    accumulates = True

    def __init__(self, spec: JobSpec, trainer: Trainer) -> None:
        self.trainer: Final = trainer
        self.meter: Final = trainer.runner.meter
        self._spec, self._state = spec, trainer.state
        floats = JobLayout(BucketLayout(self._state.flat.buckets), layout_of(spec).state_bytes)
        self._format = number_format(spec, floats, self._state.flat.non_gradient_indices)
        self.layout = self._format.layout
        self.rounding_signature = 0
        self._rounds_done = spec.first_round

    def warm(self) -> None:
        """Probe the optimizer, and try short micro-batches and held-out samples."""
        self.rounding_signature = self.trainer.optimizer.rounding_signature()
        with explain_device_assertion(), self.trainer.backend.scoring(is_dry_run=True):
            self.trainer.runner.warm()

    def initialize(self) -> None:
        """Set the initial state."""
        self.trainer.initialize()

    def digest(self) -> StateDigest:
        """Return the fingerprint of the parameters and the buffers."""
        identity = self.trainer.optimizer.identity
        return StateDigest(xxhash.xxh3_128_digest(self._state.fingerprint() + identity))

    def snapshot(self, *, parameters_only: bool = False) -> SnapshotContent:
        """Describe the state; raises CheckpointError if the program has corrupted it."""
        if not self.trainer.is_intact:
            raise CheckpointError("the program failed while it was changing the state")
        optimizer = SnapshotContent(()) if parameters_only else self.trainer.optimizer.snapshot()
        return SnapshotContent([self._state.array(), *optimizer.arrays], optimizer.metadata)

    def load(self, snapshot: Snapshot, on_piece: OnPiece, *, parameters_only: bool = False) -> None:
        """Replace the state, or only the parameters and the buffers."""
        self.trainer.begin()
        self._state.load(snapshot, on_piece)
        if not parameters_only:
            self.trainer.optimizer.load(snapshot, on_piece)
            self.trainer.is_intact = True

    def observe(self, evaluation: HeldOutLoss | None) -> None:
        """Record the newest held-out loss."""
        self.trainer.optimizer.observe(evaluation)

    def begin_share(self, samples: int, step_done: Callable[[], None], *, extends: bool) -> None:
        """Discard the sums. If the share is extended, the caller adds the new sums to the old."""
        del samples, step_done, extends
        self.trainer.begin()

    def compute(
        self,
        round_number: int,
        start: int,
        count: int,
        *,
        gradient: Gradient | None,
        ready: Callable[[int], None],
    ) -> MetricSums:
        """Add a piece to the sums on the device, and write them if it is the last one."""
        sink, guarded = None, _GuardedCallback(ready)
        if gradient is not None:
            sink = self._sink_for(round_number, *self._format.output(gradient, guarded))
        metrics = self.trainer.accumulate(round_number, range(start, start + count), sink)
        guarded.reraise()
        if gradient is not None:
            self.trainer.begin()
        return metrics

    def apply(self, round_number: int, result: Gradient) -> None:
        """Take one step with the mean gradient, and add the mean change to each buffer."""
        self._apply(round_number, self._buckets_of(self._format.mean_of(round_number, result)))

    def train(self, round_number: int) -> MetricSums:
        """Compute and apply a whole round. Its gradient is not quantized, as it is not sent."""
        positions = range(*self._spec.batch_range(round_number))
        metrics = self.trainer.train(round_number, positions, self._position(round_number))
        self._rounds_done = round_number + 1
        return metrics

    def evaluate(self, start: int, count: int) -> MetricSums:
        """Evaluate held-out samples."""
        return self._format.evaluate(
            partial(self.trainer.evaluate, self._rounds_done), start, count
        )

    def saved_percent(self) -> int:
        """Implement :class:`greedw_p2p.compute.jobs.replica.MeteredReplica`."""
        return self.trainer.runner.saved_percent()

    def is_device_lost(self) -> bool:
        """Return whether the device has become unusable for this process."""
        return self.trainer.backend.is_device_lost()

    def compression_pass(self) -> tuple[Callable[[], None], int]:
        """Implement :class:`greedw_p2p.compute.jobs.replica.CompressibleReplica`."""
        return compression_pass(self._state.locations, self._state.device)

    def _sink_for(
        self, round_number: int, vector: Floats, ready: Callable[[int], None]
    ) -> BucketSink:
        del round_number
        return VectorSink(self._state.flat, self._state.device, vector, ready)

    def _apply(self, round_number: int, buckets: Iterator[Tensor]) -> None:
        self.trainer.apply(buckets, self._position(round_number))
        self._rounds_done = round_number + 1

    def _position(self, round_number: int) -> StepPosition:
        return StepPosition(round_number, learning_rate_of(self._spec, round_number))

    def _buckets_of(self, mean: Floats) -> Iterator[Tensor]:
        yield from torch.from_numpy(mean).split(self._state.flat.buckets)


class ExactTorchReplica(TorchReplica):
    """The replica for exact sums, which rounds each micro-batch to fixed point on the device."""

    def __init__(self, spec: JobSpec, trainer: Trainer) -> None:
        super().__init__(spec, trainer)
        request_determinism(trainer.state.device)
        self._sink: Final = FixedPointSink(spec, trainer.state)

    def begin_share(self, samples: int, step_done: Callable[[], None], *, extends: bool) -> None:
        """Discard the sums."""
        super().begin_share(samples, step_done, extends=extends)
        self._sink.clear()

    def compute(
        self,
        round_number: int,
        start: int,
        count: int,
        *,
        gradient: Gradient | None,
        ready: Callable[[int], None],
    ) -> MetricSums:
        """Add whole micro-batches to the int64 sums, and write them if these are the last ones.

        Raises:
            JobError: a gradient is out of range although the loss is finite.
        """
        batches = exact.micro_batches(self._spec, start, count) or [(start, 0)]
        partials, guarded = list[MetricSums](), _GuardedCallback(ready)
        for first, size in batches:
            self._sink.begin(gradient if first + size == start + count else None, guarded)
            self.trainer.begin()
            positions = range(first, first + size)
            partials.append(self.trainer.accumulate(round_number, positions, self._sink))
            guarded.reraise()
        metrics = exact.sum_metrics(self._spec, partials, self._spec.batch)
        if (
            math.isfinite(metrics.loss_sum)
            and (bucket := self._sink.overflowed_bucket()) is not None
        ):
            raise exact.range_error(round_number, bucket)
        return metrics

    def train(self, round_number: int) -> MetricSums:
        """Compute and apply a whole round, bit-identically to a data-parallel round."""
        start, stop = self._spec.batch_range(round_number)
        self._sink.clear()
        metrics = self.compute(round_number, start, stop - start, gradient=None, ready=_ignore)
        if not metrics.is_usable:
            return msgspec.structs.replace(metrics, loss_sum=math.nan)
        self._apply(round_number, self._sink.means(round_number))
        return metrics


class _GuardedCallback:
    """The worker's callback for final buckets, which is invoked from inside user code.

    An exception from it is recorded and raised afterward, because user code could catch it.
    """

    def __init__(self, ready: Callable[[int], None]) -> None:
        self._ready = ready
        self._error: BaseException | None = None

    def __call__(self, bucket: int) -> None:
        if self._error is None:
            try:
                self._ready(bucket)
            except BaseException as error:  # noqa: BLE001 - ``reraise`` raises it
                self._error = error

    def reraise(self) -> None:
        """Raise the recorded exception, if any."""
        if self._error is not None:
            raise self._error


def _ignore(_bucket: int) -> None:
    """Ignore a finished bucket: single-node mode sends no gradients."""
