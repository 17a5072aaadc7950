"""Any job whose sums travel as numbers of 8 bits in the place of float32 (``kernels.lines``).

Each node rounds its own sum, every node on the way rounds what it has added, and the root the mean:
that is what everybody applies, keeps and compares. So digests, replicas and catching up are what
they are with floats. Only gradients are quantized: the counts, weights and buffers of a program
travel as float32.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

import numpy as np
from numpy.typing import NDArray

from greedw_p2p.errors import JobError
from greedw_p2p.jobs.around.local import LocalJob
from greedw_p2p.jobs.job import (
    EarlyJob,
    Gradient,
    Job,
    JobLayout,
    StateBytes,
    WalkingJob,
)
from greedw_p2p.jobs.programs.program import ProgramJob
from greedw_p2p.kernels import lines
from greedw_p2p.kernels.arrays import ALIGNED_FLOATS, Floats, aligned_floats
from greedw_p2p.reduction.layout import BucketLayout, ElementKind
from greedw_p2p.reduction.parts import Tally

Elements = NDArray[np.intp]
"""Numbers of elements within a bucket, ascending."""


def packed_layout(layout: JobLayout, figures: Sequence[Elements] = ()) -> JobLayout:
    """Return the layout of the same job when lines are summed in the place of floats.

    ``figures`` has for each bucket the elements that travel as they are.

    Raises:
        JobError: the job sums no floats.
    """
    gradient = layout.gradient
    if gradient.kind is not ElementKind.FLOAT32:
        raise JobError("this job sums whole numbers, and would be wrong with any of them rounded")
    counts = [len(own) for own in figures] or [0] * len(gradient.buckets)
    buckets = tuple(
        ALIGNED_FLOATS * (lines.lines_of(elements) + lines.exact_lines_of(count))
        for elements, count in zip(gradient.buckets, counts, strict=True)
    )
    return replace(layout, gradient=BucketLayout(buckets, ElementKind.LINES, gradient.order))


def packed(job: Job) -> "PackedJob":
    """Return a job with sums that travel in 8 bits; it may begin rounds early if ``job`` may.

    Raises:
        JobError: it sums no floats.
    """
    figures: Sequence[Elements] = ()
    if isinstance(inner := job.alone if isinstance(job, LocalJob) else job, ProgramJob):
        figures = inner.not_gradients
    if isinstance(job, EarlyJob):
        return EarlyPackedJob(job, figures)
    if isinstance(job, WalkingJob):
        return WalkingPackedJob(job, figures)
    return PackedJob(job, figures)


class PackedJob:
    """Implements :class:`greedw_p2p.jobs.job.Job` around another one, whose sums are float32."""

    def __init__(self, job: Job, figures: Sequence[Elements]) -> None:
        """Take a job, and for each bucket what travels as it is; without any: nothing does."""
        self._job = job
        self._layout = packed_layout(job.layout, figures)
        self._figures = figures or [np.empty(0, np.intp)] * len(self._layout.gradient.buckets)
        self._sums: Final = aligned_floats(job.layout.gradient.elements)
        """What the job computes."""

        self._mean = self._sums
        """What it applies."""

    @property
    def layout(self) -> JobLayout:
        """The sizes of sums and state."""
        return self._layout

    def warm(self) -> None:
        """Compile every kernel, or load it from the cache."""
        self._job.warm()
        lines.warm()

    def initial_state(self, state: StateBytes) -> None:
        """Write the state before the first round."""
        self._job.initial_state(state)

    def compute(
        self,
        state: StateBytes,
        round_number: int,
        start: int,
        count: int,
        *,
        gradient: Gradient,
        ready: Callable[[int], None],
    ) -> Tally:
        """Write the sum of the gradients as lines, each bucket when it is final."""
        return self._job.compute(
            state,
            round_number,
            start,
            count,
            gradient=self._sums,
            ready=partial(self._pack, gradient, ready),
        )

    def apply(
        self, state: StateBytes, round_number: int, result: Gradient, new_state: StateBytes
    ) -> None:
        """Write the state after a round with this mean."""
        for bucket in range(len(self._figures)):
            self._unpack(result, bucket)
        self._job.apply(state, round_number, self._mean, new_state)

    def evaluate(self, state: StateBytes, start: int, count: int) -> Tally:
        """Score held-out samples."""
        return self._job.evaluate(state, start, count)

    def _pack(self, gradient: Gradient, ready: Callable[[int], None], bucket: int) -> None:
        """Write the lines of a bucket that is final, and tell."""
        values = self._sums[self._job.layout.gradient.slice_of(bucket)]
        figures = self._figures[bucket]
        rounded, exact = self._places(gradient, bucket)
        lines.pack_exact(values[figures], exact)
        values[figures] = 0  # beside a count of samples a gradient would be rounded to nothing
        lines.pack(values, rounded)
        ready(bucket)

    def _unpack(self, result: Gradient, bucket: int) -> None:
        """Write the floats that a bucket of a result stands for."""
        values = self._mean[self._job.layout.gradient.slice_of(bucket)]
        figures = self._figures[bucket]
        rounded, exact = self._places(result, bucket)
        lines.unpack(rounded, values)
        values[figures] = lines.unpack_exact(exact, len(figures))

    def _places(self, vector: Gradient, bucket: int) -> tuple[Floats, Floats]:
        """Return the lines of a bucket: those that are rounded, and those that are not."""
        whole = vector[self._layout.gradient.slice_of(bucket)]
        count = ALIGNED_FLOATS * lines.lines_of(self._job.layout.gradient.buckets[bucket])
        return whole[:count], whole[count:]


class EarlyPackedJob(PackedJob):
    """Implements :class:`greedw_p2p.jobs.job.EarlyJob` around another one."""

    def __init__(self, job: EarlyJob, figures: Sequence[Elements]) -> None:
        """Take a job; its next sums may be written while a result still comes in."""
        super().__init__(job, figures)
        self._early_job = job
        self._mean = aligned_floats(len(self._sums))

    def apply_bucket(
        self,
        state: StateBytes,
        round_number: int,
        result: Gradient,
        new_state: StateBytes,
        bucket: int,
    ) -> None:
        """Write what one bucket of a result makes of the state."""
        self._unpack(result, bucket)
        self._early_job.apply_bucket(state, round_number, self._mean, new_state, bucket)

    def compute(
        self,
        state: StateBytes,
        round_number: int,
        start: int,
        count: int,
        *,
        gradient: Gradient,
        ready: Callable[[int], None],
        needs: Callable[[int], None] | None = None,
    ) -> Tally:
        """Do the same on a state that may still be coming in."""
        if needs is None:
            return super().compute(
                state, round_number, start, count, gradient=gradient, ready=ready
            )
        return self._early_job.compute(
            state,
            round_number,
            start,
            count,
            gradient=self._sums,
            ready=partial(self._pack, gradient, ready),
            needs=needs,
        )


class WalkingPackedJob(PackedJob):
    """Implements :class:`greedw_p2p.jobs.job.WalkingJob` around another one."""

    def __init__(self, job: WalkingJob, figures: Sequence[Elements]) -> None:
        """Take a job, which is told itself when a share begins."""
        super().__init__(job, figures)
        self.begin_share: Final = job.begin_share
