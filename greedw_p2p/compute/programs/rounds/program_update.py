"""The optimizer step of a program's numpy model, and the settings of its parameter groups."""

from itertools import groupby
from typing import Final

import msgspec

from greedw_p2p.compute.jobs.job import Gradient
from greedw_p2p.compute.optim.optimizer import Optimizer, Step, clip_factor
from greedw_p2p.compute.optim.schedule import learning_rate_of
from greedw_p2p.compute.programs.flat_layout import ArrayLocation, FlatLayout, GroupSettings
from greedw_p2p.description.optimizer_settings import ADAPTIVE, OptimizerSettings
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.kernels.arrays import ALIGNED_FLOATS, Floats, aligned_floats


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
        self.rows: Final = 1 + len(spec.state_slots)
        """Number of vectors in a state."""

        has_findings = spec.program is not None and spec.program.findings is not None
        self._counts_steps: Final = has_findings and spec.rule.optimizer.kind in ADAPTIVE
        """Whether steps are counted per array. Adam's bias correction uses each array's own step
        count, which may be lower than the number of rounds.

        The count is stored right after the array's first moment. Jobs of version 0.2.0 have none.
        """

    def warm(self) -> None:
        """Compile the kernels, or load them from the cache."""
        rows = self.rows
        states, gradient = aligned_floats(2, rows, ALIGNED_FLOATS), aligned_floats(ALIGNED_FLOATS)
        clip_factor(gradient, 1.0)
        _optimizer(self._spec, GroupSettings()).apply(states[0], gradient, states[1], Step(1, 1.0))

    def apply(self, state: Floats, result: Gradient, new_state: Floats, round_number: int) -> None:
        """Write the state after a round. ``result`` has the mean gradients."""
        gradient = self._clipped(result) if self._spec.clip_norm else result
        rate = learning_rate_of(self._spec, round_number)

        def group_key(location: ArrayLocation) -> tuple[GroupSettings, int]:
            steps = int(state[1, location.stop]) if self._counts_steps else round_number
            return location.settings or GroupSettings(), steps

        for locations, metadata in zip(
            self._flat.bucket_arrays, self._flat.metadata_indices, strict=True
        ):
            for (settings, steps), group in groupby(locations, group_key):
                run = list(group)
                step = Step(steps + 1, group_rate(self._spec, settings, rate))
                span = slice(run[0].start, run[-1].end)
                self._optimizers[settings].apply_part(state, gradient, new_state, step, span)
            new_state[:, metadata] = 0
            if self._counts_steps:
                counters = metadata[: len(locations)]
                new_state[1, counters] = state[1, counters] + 1

    def _clipped(self, result: Gradient) -> Gradient:
        """Return the mean gradient, clipped by a norm that excludes the usage counts."""
        gradient = result.copy()
        for metadata in self._flat.metadata_indices:
            gradient[metadata] = 0
        gradient *= clip_factor(gradient, self._spec.clip_norm)
        return gradient


def _optimizer(spec: JobSpec, group: GroupSettings) -> Optimizer:
    return Optimizer(group_settings(spec, group), spec.rule.momentum)


def group_settings(spec: JobSpec, group: GroupSettings) -> OptimizerSettings:
    """Return a parameter group's optimizer settings. Clipping covers all groups together."""
    decay = spec.rule.optimizer.weight_decay if group.weight_decay is None else group.weight_decay
    return msgspec.structs.replace(spec.rule.optimizer, clip_norm=0.0, weight_decay=decay)


def group_rate(spec: JobSpec, group: GroupSettings, rate: float) -> float:
    """Return a group's learning rate when the job's is ``rate``. The schedule scales both."""
    if group.learning_rate is None:
        return rate
    factor = 1.0 if spec.program is None else spec.program.group_rate_factor
    return rate * (factor * group.learning_rate / spec.rule.learning_rate)
