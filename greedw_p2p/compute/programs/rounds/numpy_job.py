"""The flat state of a program's job, and the training of a numpy model on it."""

from collections.abc import Callable
from typing import Final

import numpy as np

from greedw_p2p.compute.jobs.job import (
    Gradient,
    JobLayout,
    StateBytes,
)
from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.programs.flat_layout import FlatLayout
from greedw_p2p.compute.programs.numpy_backend import NumpyBackend
from greedw_p2p.compute.programs.program import Program
from greedw_p2p.compute.programs.rounds.program_update import ProgramUpdate
from greedw_p2p.compute.programs.rounds.runner import ProgramRunner, SampleBatch
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.kernels.arrays import Floats
from greedw_p2p.reduction.layout import ELEMENT_BYTES, BucketLayout
from greedw_p2p.reduction.parts import MetricSums


def layout_of(spec: JobSpec) -> JobLayout:
    """Return a single-bucket layout. The real buckets are known only once the model is built."""
    elements, state_bytes = (
        spec.compressed_bytes.get(spec.mode.rank, spec.payload_bytes) // ELEMENT_BYTES,
        _row_count(spec) * spec.payload_bytes,
    )
    if spec.program is not None and spec.program.findings is not None and spec.mode.local is None:
        state_bytes += spec.program.findings.optimizer_state_bytes
    return JobLayout(BucketLayout((elements,)), state_bytes)


class NumpyProgramJob:
    """Trains a program's numpy model. Implements :class:`greedw_p2p.compute.jobs.job.Job`.

    The state is the model's vector, laid out by ``FlatLayout``, followed by optimizer vectors of
    the same length. The reduced vector has the same layout.
    """

    def __init__(self, spec: JobSpec, program: Program, backend: NumpyBackend) -> None:
        """Use a model that has passed its dry run."""
        self._spec, self._backend = spec, backend
        self.flat: Final = FlatLayout.from_arrays((), backend.trained)
        self.non_gradient_indices: Final = self.flat.non_gradient_indices
        self._update = ProgramUpdate(spec, self.flat)
        self._runner = ProgramRunner(spec, program, backend)
        self.layout: Final = JobLayout(BucketLayout(self.flat.buckets), layout_of(spec).state_bytes)

    def warm(self) -> None:
        """Compile the kernels, and perform the program's dry runs; raises ProgramError."""
        self._update.warm()
        self._backend.bind_state(self._backend.initial)
        self._runner.warm()

    def initial_state(self, state: StateBytes) -> None:
        """Write the model's initial values and zero the optimizer state."""
        rows = self._rows_of(state)
        rows[...] = 0
        for view, values in zip(self.flat.views(rows[0]), self._backend.initial, strict=True):
            view[...] = values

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
        """Write the sum of the gradients over ``count`` samples from position ``start`` on.

        If a sample cannot be computed, the loss is NaN, and the round fails.
        """
        views = self.flat.views(gradient)
        gradient[...] = 0

        def add(batch: SampleBatch) -> float:
            return self._backend.add_gradient(batch.content, batch.seed, views) * batch.samples

        self._backend.bind_state(self.flat.views(self._rows_of(state)[0]))
        try:
            losses = self._runner.run(round_number, range(start, start + count), add)
        except ProgramError as fault:
            metrics, gradient[...] = self._runner.fault_metrics(round_number, count, fault), 0
        else:
            metrics = MetricSums(count, sum(losses, start=0.0), 0)
            gradient[[location.stop for location in self.flat.locations]] = count
        for bucket in self.layout.gradient.send_order:
            ready(bucket)
        return metrics

    def apply(
        self, state: StateBytes, round_number: int, result: Gradient, new_state: StateBytes
    ) -> None:
        """Take one step with the mean gradient."""
        self._update.apply(self._rows_of(state), result, self._rows_of(new_state), round_number)

    def evaluate(self, state: StateBytes, start: int, count: int) -> MetricSums:
        """Evaluate held-out samples; raises ProgramError."""
        self._backend.bind_state(self.flat.views(self._rows_of(state)[0]))
        return self._runner.evaluate(start, count)

    def _rows_of(self, state: StateBytes) -> Floats:
        """View a state as rows: the model's vector, then each optimizer vector."""
        return state.view(np.float32).reshape(_row_count(self._spec), -1)


def _row_count(spec: JobSpec) -> int:
    return 1 + len(spec.state_slots)
