"""The interface between a worker and its job: a replica, which owns the job's live state.

A replica holds the only live copy of the state, in the worker's memory or on a device. The state
leaves it only as a snapshot. A result is applied in place, after its entry is committed, so a
rollback loads a snapshot and needs no second copy.
"""

from collections.abc import Callable
from typing import Protocol, runtime_checkable

from greedw_p2p.compute.jobs.job import Gradient, JobLayout
from greedw_p2p.compute.snapshot import OnPiece, Snapshot, SnapshotContent
from greedw_p2p.description.passes.meter import WorkMeter
from greedw_p2p.ids import StateDigest
from greedw_p2p.reduction.parts import HeldOutLoss, MetricSums


class Replica(Protocol):
    """A job with its data and its state. A single thread calls it, and calls never overlap."""

    @property
    def layout(self) -> JobLayout:
        """The sizes that every node must agree on."""
        ...

    @property
    def accumulates(self) -> bool:
        """Whether ``compute`` adds up the pieces of a share itself."""
        ...

    @property
    def rounding_signature(self) -> int:
        """A 63-bit signature of the optimizer's rounding on this machine; valid after ``warm``.

        Replicas with equal signatures get equal parameters from equal results. The signature of
        greedw's own update rules is 0, as they are bit-identical on all processors.
        """
        ...

    def warm(self) -> None:
        """Compile the kernels, and check that the job works on this machine."""
        ...

    # -- the state ------------------------------------------------------------------------------

    def initialize(self) -> None:
        """Set the initial state, derived from the spec's seed. ``warm`` must have been called."""
        ...

    def digest(self) -> StateDigest:
        """Return the digest of the state. It is empty for a job without state."""
        ...

    def snapshot(self, *, parameters_only: bool = False) -> SnapshotContent:
        """Describe the state for ``write_snapshot``. Write it before any other call."""
        ...

    def load(self, snapshot: Snapshot, on_piece: OnPiece, *, parameters_only: bool = False) -> None:
        """Replace the state, or only its parameters, with those of a snapshot.

        Raises:
            CheckpointError: the snapshot cannot be read, or does not belong to this job's model.
        """
        ...

    def observe(self, evaluation: HeldOutLoss | None) -> None:
        """Record the newest agreed held-out loss, for a scheduler that depends on it.

        The scheduler sees each evaluation once, before the next step. The call does not change the
        state, and ``load`` discards the record.
        """
        ...

    # -- training -------------------------------------------------------------------------------

    def begin_share(self, samples: int, step_done: Callable[[], None], *, extends: bool) -> None:
        """Start a share. All following calls of ``compute`` belong to it.

        Args:
            samples: the expected size of the share; work stealing may shrink or grow it.
            step_done: called after each local SGD step, when it is safe to pause. It may raise
                an exception to abort the share.
            extends: whether the share continues the previous share's local SGD trajectory.
        """
        ...

    def compute(
        self,
        round_number: int,
        start: int,
        count: int,
        *,
        gradient: Gradient | None,
        ready: Callable[[int], None],
    ) -> MetricSums:
        """Compute a piece of a share, as ``Job.compute`` does. The state does not change.

        If the replica ``accumulates``, ``gradient`` is None for all pieces but the last, which may
        have no samples. The last call writes the sum of all pieces since ``begin_share``. The
        metrics always cover only the piece.
        """
        ...

    def apply(self, round_number: int, result: Gradient) -> None:
        """Advance the state by a committed round's result, as ``Job.apply`` does."""
        ...

    def train(self, round_number: int) -> MetricSums:
        """Compute and apply a whole round, for single-node mode.

        If the metrics are not ``is_usable``, the state has not changed. Local SGD calls the
        ``step_done`` of the preceding ``begin_share``.
        """
        ...

    def evaluate(self, start: int, count: int) -> MetricSums:
        """Evaluate ``count`` held-out samples from ``start``. A count of 0 gives zeros."""
        ...

    def is_device_lost(self) -> bool:
        """Return whether the device has become unusable for this process, after a fault.

        That happens after a failed assertion in a GPU kernel, such as for a label out of range.
        """
        ...


@runtime_checkable
class MeteredReplica(Replica, Protocol):
    """A replica whose samples may differ in their cost. Only PyTorch programs support this."""

    @property
    def meter(self) -> WorkMeter:
        """Takes the deal of the next share, and measures the share's work."""
        ...

    def saved_percent(self) -> int:
        """Return ``StepTime.saved_percent``, after the job has been timed."""
        ...


@runtime_checkable
class CompressibleReplica(Replica, Protocol):
    """A replica whose job could use low-rank compression. Only PyTorch programs support this."""

    def compression_pass(self) -> tuple[Callable[[], None], int]:
        """Return a function that compresses a round without changing the state, and its rank."""
        ...
