"""The state update of a program: an optimizer step for parameters, addition for buffers."""

from itertools import groupby
from typing import Final

import msgspec
import numpy as np

from greedw_p2p.jobs.job import Gradient
from greedw_p2p.jobs.spec import JobSpec
from greedw_p2p.kernels.arrays import ALIGNED_FLOATS, Floats, aligned_floats
from greedw_p2p.optim.optimizer import Optimizer, Step, clip_factor
from greedw_p2p.optim.settings import ADAPTIVE
from greedw_p2p.programs import buffers
from greedw_p2p.programs.flat_layout import ArrayLocation, FlatLayout, GroupSettings


class ProgramUpdate:
    """The update rule of one job.

    States have shape (rows, elements): the model's vector, then the optimizer vectors.
    """

    def __init__(self, spec: JobSpec, flat: FlatLayout) -> None:
        """Create one optimizer for each distinct set of parameter group settings."""
        self._spec, self._flat = spec, flat
        distinct_settings = {
            location.settings for location in flat.locations if location.settings is not None
        }
        self._optimizers: Final = {kind: _optimizer(spec, kind) for kind in distinct_settings}
        self.rows: Final = 1 + len(spec.optimizer.slots)
        """Number of vectors in a state."""

        has_findings = spec.program is not None and spec.program.findings is not None
        self._counts_steps: Final = has_findings and spec.optimizer.kind in ADAPTIVE
        """Whether steps are counted per array. Adam's bias correction uses each array's own step
        count, which may be lower than the number of rounds.

        The count is stored right after the array's first moment. Jobs of version 0.2.0 have none.
        """

        self._scratch = aligned_floats(flat.elements)
        """Scratch vector for a weighted or clipped gradient. Its pages are not resident until first
        written."""

    def warm(self) -> None:
        """Compile the kernels, or load them from the cache."""
        rows = self.rows
        states, gradient = aligned_floats(2, rows, ALIGNED_FLOATS), aligned_floats(ALIGNED_FLOATS)
        clip_factor(gradient, 1.0)
        _optimizer(self._spec, GroupSettings()).apply(states[0], gradient, states[1], Step(1, 1.0))

    def apply(self, state: Floats, result: Gradient, new_state: Floats, round_number: int) -> None:
        """Write the state after a round. ``result`` has the mean gradients and buffer changes."""
        buckets = range(len(self._flat.buckets))
        if self._flat.written_slices:  # the step starts from the values that the program wrote
            state = state.copy()
            for change, array in self._flat.written_slices:
                state[0, array] += result[change]
        clipped = self._clipped_gradient(result) if self._spec.optimizer.clip_norm else None
        for bucket in buckets:
            gradient = self._weighted_gradient(result, bucket) if clipped is None else clipped
            self._update_bucket(state, result, gradient, new_state, round_number, bucket)
        for change, _ in self._flat.written_slices:
            new_state[0, change] = 0

    def _update_bucket(
        self,
        state: Floats,
        result: Gradient,
        gradient: Gradient,
        new_state: Floats,
        round_number: int,
        bucket: int,
    ) -> None:
        """Write one bucket of the new state. ``gradient`` is derived from ``result``."""
        locations, bucket_slice = self._flat.bucket_arrays[bucket], self._flat.slice_of(bucket)
        if locations[0].settings is None:
            new_state[:, bucket_slice] = state[:, bucket_slice]
            new_state[0, bucket_slice] = buffers.apply_change(
                state[0, bucket_slice], result[bucket_slice]
            )
            return

        def group_key(location: ArrayLocation) -> tuple[GroupSettings | None, bool, int]:
            steps = int(state[1, location.stop]) if self._counts_steps else round_number
            return location.settings, bool(result[location.stop] != 0), steps

        for (settings, is_used, steps), group in groupby(locations, group_key):
            run = list(group)
            span = slice(run[0].start, run[-1].end)
            if is_used and settings is not None:
                step = Step(steps + 1, _learning_rate(self._spec, settings, round_number))
                self._optimizers[settings].apply_part(state, gradient, new_state, step, span)
            else:  # no sample had a gradient for these arrays
                new_state[:, span] = state[:, span]
        new_state[:, self._flat.metadata_indices[bucket]] = 0
        if self._counts_steps:
            counters = self._flat.metadata_indices[bucket][: len(locations)]
            new_state[1, counters] = state[1, counters] + (result[counters] != 0)

    def _weighted_gradient(self, result: Gradient, bucket: int) -> Gradient:
        """Return a vector whose given bucket is the mean gradient, divided by any loss weight."""
        weight = np.float32(0)
        if self._flat.bucket_arrays[bucket][0].settings is not None:
            weight = result[self._flat.weight_index(bucket)]
        if weight == 0:
            return result
        span = self._flat.slice_of(bucket)
        np.divide(result[span], weight, out=self._scratch[span])
        return self._scratch

    def _clipped_gradient(self, result: Gradient) -> Gradient:
        """Return the mean gradient, clipped by the norm over the trained parameters only."""
        scratch = self._scratch
        for bucket, locations in enumerate(self._flat.bucket_arrays):
            span = self._flat.slice_of(bucket)
            scratch[span] = self._weighted_gradient(result, bucket)[span]
            if locations[0].settings is None:
                scratch[span] = 0
            else:
                scratch[self._flat.metadata_indices[bucket]] = 0
        factor = clip_factor(scratch, self._spec.optimizer.clip_norm)
        if factor != 1:
            scratch *= np.float32(factor)
        return scratch


def _optimizer(spec: JobSpec, group_settings: GroupSettings) -> Optimizer:
    settings = msgspec.structs.replace(spec.optimizer, clip_norm=0.0)
    if group_settings.weight_decay is not None:
        settings = msgspec.structs.replace(settings, weight_decay=group_settings.weight_decay)
    return Optimizer(settings, spec.momentum)


def _learning_rate(spec: JobSpec, group_settings: GroupSettings, round_number: int) -> float:
    """Return an array's learning rate in a round. The schedule also scales group rates."""
    rate = spec.learning_rate_of(round_number)
    if group_settings.learning_rate is not None:
        factor = 1.0 if spec.program is None else spec.program.group_rate_factor
        rate *= factor * group_settings.learning_rate / spec.learning_rate
    return rate
