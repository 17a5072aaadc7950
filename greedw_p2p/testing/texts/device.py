"""A device that computes padded texts, with the workers' own regrouping and measurements."""

import random
from collections.abc import Sequence
from itertools import groupby
from typing import Final

from greedw_p2p.description.passes.costs import Deal
from greedw_p2p.description.passes.meter import WorkMeter
from greedw_p2p.description.passes.regrouping import StepSizes
from greedw_p2p.description.program_settings import Regrouping
from greedw_p2p.reduction.parts import UnitRun
from greedw_p2p.testing.steady.device import Computation, Device, PassTime
from greedw_p2p.testing.texts.conditions import TextFleet

_PASS_NOISE: Final = 0.05
"""The jitter of each pass, besides that of its whole round."""


class TextDevice(Device):
    """Takes the time of its conditions for a typical step in the script's batches."""

    def __init__(self, fleet: TextFleet, number: int) -> None:
        conditions = fleet.conditions
        super().__init__(conditions, number)
        self._fleet: Final = fleet
        self._model: Final = fleet.models[number]
        self._meter: Final = WorkMeter(fleet.job_spec().typical_size, fleet.batch_size)
        self._jitter: Final = random.Random(f"passes/{conditions.seed}/{number}")  # noqa: S311
        length = fleet.padded_length(len(fleet.lengths))
        step_cost = conditions.batch / fleet.batch_size * self._model.cost(fleet.batch_size, length)
        step_cost += self._model.download
        step_us = conditions.step_us / conditions.speeds[number]
        self._us_per_cost: Final = step_us / step_cost
        # A worker's timing at loading is a line through a small share and a whole step.
        small = min(2, fleet.batch_size)
        small_us = self._us_per_cost * (self._model.cost(small, length) + self._model.download)
        self._unit_us = max((step_us - small_us) / (conditions.batch - small), step_us / 200)
        self.fixed_units = max(step_us / self._unit_us - conditions.batch, 0)

    def compute(self, round_number: int, runs: Sequence[UnitRun], deal: Deal) -> Computation:
        """Compute the samples that are dealt to some positions."""
        fleet, meter = self._fleet, self._meter
        first = round_number * fleet.conditions.batch
        lengths = fleet.lengths[first : first + fleet.conditions.batch]
        is_mixed = fleet.regrouping is Regrouping.ACROSS_BATCHES
        sizes = list(map(fleet.size_of, lengths))
        step = StepSizes(sizes, fleet.batch_size, mixes_batches=is_mixed)
        meter.begin(deal)
        meter.record_sizes(step.padded, len(sizes))
        factor = self._us_per_cost * self._factor(round_number, runs_script=False)
        total_us, computed = 1.0, list[UnitRun]()
        for run in runs:
            passes = self._passes(step, range(run.start - first, run.start - first + run.units))
            for one in passes:
                cost = self._model.cost(len(one), max(lengths[sample] for sample in one))
                is_last = run is runs[-1] and one is passes[-1]
                cost += is_last * self._model.download
                pass_us = factor * cost * self._jitter.gauss(1, _PASS_NOISE)
                if meter.is_timed(step.size_of(one), len(one)):
                    meter.record_time(step.size_of(one), round(1_000 * pass_us), is_last=is_last)
                total_us += pass_us
                computed += (UnitRun(first + sample, 1) for sample in one)
            meter.record_passes(run.units, list(map(step.size_of, passes)))
        return Computation(PassTime(round(total_us), 0), tuple(computed), meter.work)

    def _passes(self, step: StepSizes, places: range) -> list[list[int]]:
        if self._fleet.regrouping is Regrouping.NONE:
            return [list(part) for _, part in groupby(places, lambda at: at // step.batch)]
        dealt = step.deal(self._meter.deal or ())
        samples = [sample for sample, place in enumerate(dealt) if place in places]
        return step.cut(samples, self._meter.costs, len(dealt))
