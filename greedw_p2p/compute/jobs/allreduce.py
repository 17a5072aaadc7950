"""A benchmark job that measures the time and checks the exactness of the all-reduce.

Work unit ``u`` contributes ``u + 1`` times a pattern of small integers. Every partial sum, in any
order of addition, and the mean over all units are exact in float32. Each node can therefore check
the result bit for bit, whichever units it contributed.

A few elements, the markers, depend on the round number. The rest of a node's partial sum changes
only with its share, so only the markers are rewritten and the measured rounds compute almost
nothing. The state is the number of completed rounds. A result is verified by the evaluation in the
entry after its round. Verifying it on arrival would delay other nodes on a shared machine that are
still waiting for the round to end.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

import numpy as np

from greedw_p2p.compute.jobs.job import (
    DataOptions,
    DataSetInfo,
    Gradient,
    Job,
    JobLayout,
    StateArray,
    StateBytes,
)
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.errors import JobError
from greedw_p2p.kernels.arrays import aligned_floats, padded
from greedw_p2p.kernels.pattern import PERIOD, fill, first_mismatch, mark
from greedw_p2p.reduction.layout import ELEMENT_BYTES, BucketLayout
from greedw_p2p.reduction.parts import MetricSums

PAYLOAD_BYTES_MIN: Final = ELEMENT_BYTES
PAYLOAD_BYTES_MAX: Final = 2**40

UNITS_MAX: Final = 256
"""Maximum work units per round. Their sum must be exact in float32's 24-bit significand."""

STATE_BYTES: Final = 64

REUSE_ELEMENTS_MIN: Final = 2
"""Minimum vector length for reuse. A shorter vector holds only a marker and is always rewritten."""

assert PERIOD * UNITS_MAX * (UNITS_MAX + 1) // 2 <= 2**24
assert STATE_BYTES >= ELEMENT_BYTES


def allreduce_layout(payload_bytes: int) -> JobLayout:
    """Return the layout of a job that sums ``payload_bytes``, rounded up to whole floats.

    Raises:
        JobError: the payload is smaller than one float or above ``PAYLOAD_BYTES_MAX``.
    """
    if not PAYLOAD_BYTES_MIN <= payload_bytes <= PAYLOAD_BYTES_MAX:
        raise JobError(
            f"an all-reduce sums from {PAYLOAD_BYTES_MIN} to {PAYLOAD_BYTES_MAX} bytes, not"
            f" {payload_bytes}"
        )
    return JobLayout(BucketLayout((padded(_elements(payload_bytes)),)), STATE_BYTES)


def layout_of(spec: JobSpec) -> JobLayout:
    """Return the job's memory layout.

    Raises:
        JobError: the payload is smaller than one float or above ``PAYLOAD_BYTES_MAX``.
    """
    return allreduce_layout(spec.payload_bytes)


def state_arrays(spec: JobSpec) -> tuple[StateArray, ...]:
    """Return the state's only array, the round counter."""
    del spec
    return (StateArray("rounds", (1,), 0),)


def open_data(kind: str, data_dir: str, options: DataOptions | None) -> DataSetInfo:
    """Reject the call, because an all-reduce job has no data set.

    Raises:
        JobError: always.
    """
    del data_dir, options
    raise JobError(f"a job of kind {kind} has no data set")


def open_job(spec: JobSpec) -> Job:
    """Create the job.

    Raises:
        JobError: the sums would not be exact, or the spec does not describe an all-reduce.
    """
    return AllReduceJob(spec)


@dataclass(slots=True)
class _FillRecord:
    """The factor and the two probe elements that this job last wrote into a vector."""

    factor: int
    first: float
    last: float


class AllReduceJob:
    """The all-reduce benchmark. Implements :class:`greedw_p2p.compute.jobs.job.Job`.

    The job keeps a reference to the last applied result and verifies it later. A result's memory
    stays valid until two more rounds have started.
    """

    def __init__(self, spec: JobSpec) -> None:
        """Check that the sums will be exact.

        Raises:
            JobError: the sums would not be exact, or the spec does not describe an all-reduce.
        """
        if not 1 <= spec.samples <= UNITS_MAX or spec.batch != spec.samples:
            raise JobError(
                f"an all-reduce needs 1 to {UNITS_MAX} units and sums all of them in each round, "
                f"not {spec.batch} of {spec.samples}"
            )
        self._layout = allreduce_layout(spec.payload_bytes)
        self._elements = _elements(spec.payload_bytes)
        self._units = spec.samples
        self._fill_records: dict[int, _FillRecord] = {}
        self._last_result: tuple[int, Gradient] | None = None
        self._last_check: tuple[int, bool] | None = None

    @property
    def layout(self) -> JobLayout:
        """The sizes of the reduced vector and the state."""
        return self._layout

    def warm(self) -> None:
        """Compile the kernels, or load them from the cache."""
        vector = aligned_floats(1)
        fill(vector, 1, np.float32(1), 0)
        mark(vector, 1, np.float32(1), 0)
        assert first_mismatch(vector, 1, np.float32(1), 0) < 0

    def initial_state(self, state: StateBytes) -> None:
        """Set the round counter to zero."""
        state[...] = 0

    def compute(
        self,
        state: StateBytes,
        round_number: int,
        start: int,
        count: int,
        *,
        gradient: Gradient,
        ready: Callable[[int], None],
    ) -> MetricSums:
        """Write the sum over units [start, start + count), reusing the vector if it matches."""
        del state
        assert 0 <= start <= start + count <= self._units
        factor = count * start + count * (count + 1) // 2
        if self._is_filled_with(gradient, factor):
            mark(gradient, self._elements, np.float32(factor), round_number)
        else:
            fill(gradient, self._elements, np.float32(factor), round_number)
        self._record_fill(gradient, factor)
        ready(0)
        return MetricSums(count, 0.0, 0)

    def apply(
        self, state: StateBytes, round_number: int, result: Gradient, new_state: StateBytes
    ) -> None:
        """Increment the round counter and keep the result for ``evaluate``."""
        del round_number  # the state counts rounds from the start of the job
        new_state[...] = state
        rounds = new_state.view(np.float32)
        self._last_result = int(rounds[0]), result
        self._last_check = None
        rounds[0] += 1

    def evaluate(self, state: StateBytes, start: int, count: int) -> MetricSums:
        """Report ``count`` correct samples if the latest result is exact on this node, else 0.

        A result that was applied by an earlier worker process counts as wrong, because it was never
        verified.
        """
        del start
        round_number = int(state.view(np.float32)[0]) - 1
        return MetricSums(count, 0.0, count if count and self._is_exact(round_number) else 0)

    def _is_exact(self, round_number: int) -> bool:
        if self._last_check is None or self._last_check[0] != round_number:
            self._last_check = round_number, self._matches_expected_mean(round_number)
        return self._last_check[1]

    def _matches_expected_mean(self, round_number: int) -> bool:
        if self._last_result is None or self._last_result[0] != round_number:
            return False
        # The mean of 1 to n is a multiple of 0.5, so it is exact.
        mean = np.float32((self._units + 1) / 2)
        return first_mismatch(self._last_result[1], self._elements, mean, round_number) < 0

    def _is_filled_with(self, gradient: Gradient, factor: int) -> bool:
        """Return whether a vector still holds ``factor`` times the pattern, markers aside.

        Adding to a filled vector changes every element, so two probe elements are enough to detect
        a change: the one after the first marker, and the last one.
        """
        filled = self._fill_records.get(gradient.ctypes.data)
        if filled is None or filled.factor != factor or self._elements < REUSE_ELEMENTS_MIN:
            return False
        return (filled.first, filled.last) == self._probe_elements(gradient)

    def _record_fill(self, gradient: Gradient, factor: int) -> None:
        self._fill_records[gradient.ctypes.data] = _FillRecord(
            factor, *self._probe_elements(gradient)
        )

    def _probe_elements(self, gradient: Gradient) -> tuple[float, float]:
        """Return the element after the first marker and the last element."""
        return float(gradient[min(1, self._elements - 1)]), float(gradient[self._elements - 1])


def _elements(payload_bytes: int) -> int:
    return -(-payload_bytes // ELEMENT_BYTES)
