"""The compute times of a host in a steady run.

The noise depends only on the seed, the host and the round. Two versions of the core therefore meet
the same disturbances, and a host's time alone is known without a second run.
"""

import random
from collections.abc import Sequence
from typing import Final, NamedTuple

from greedw_p2p.description.passes.costs import Deal, ShareWork
from greedw_p2p.reduction.parts import UnitRun
from greedw_p2p.testing.steady.conditions import SteadyConditions


class PassTime(NamedTuple):
    """The time of a forward and backward pass, which includes ``run_queue_us``."""

    compute_us: int
    run_queue_us: int


class Computation(NamedTuple):
    """A share's time, the samples that it has computed, and their work."""

    time: PassTime
    samples: Sequence[UnitRun]
    work: ShareWork


class Device:
    """One host's device. ``slowdown`` is a lasting factor on its times, which tests may change."""

    def __init__(self, conditions: SteadyConditions, number: int) -> None:
        self.slowdown = 1.0
        self.fixed_units = conditions.fixed_units
        self._conditions = conditions
        self._is_submitter = number == conditions.submitter
        step_us = conditions.step_us / conditions.speeds[number]
        self._unit_us = step_us / (conditions.batch + conditions.fixed_units)
        self._apply_us = conditions.apply_part * step_us
        rng = random.Random(f"device/{conditions.seed}/{number}")  # noqa: S311 - not a secret
        self.timing_error: Final = rng.gauss(1, conditions.noise)
        """The factor on the step time that the host measures when it loads the job."""

        self._noise = [
            rng.uniform(2, 5)
            if rng.random() < conditions.spike_rate
            else rng.gauss(1, conditions.noise)
            for _ in range(conditions.rounds)
        ]
        self._rng = rng

    @property
    def apply_us(self) -> int:
        """The time to apply a result."""
        return round(self._apply_us * self.slowdown)

    @property
    def unit_us(self) -> int:
        """The time per sample, without noise."""
        return round(self._unit_us * self.slowdown)

    def compute(self, round_number: int, runs: Sequence[UnitRun], deal: Deal) -> Computation:
        """Compute some positions of a round in one pass. Equal samples are never dealt."""
        del deal
        units = sum(run.units for run in runs)
        usual_us = (self.fixed_units + units) * self.unit_us
        compute_us = usual_us * self._factor(round_number, runs_script=self._is_submitter)
        run_queue_us = max(compute_us - usual_us, 0) * self._conditions.run_queue_part
        return Computation(PassTime(round(compute_us), round(run_queue_us)), runs, ShareWork())

    def timed_pass_us(self, units: int) -> int:
        """Return the time of a pass outside the rounds."""
        return round((self.fixed_units + units) * self.unit_us * self._rng.choice(self._noise))

    def time_alone_us(self, first_round: int) -> int:
        """Return this host's time alone from a round to the end, with both kinds of evaluation."""
        conditions = self._conditions
        rounds = range(first_round, conditions.rounds)
        passes = sum(self._factor(number, runs_script=True) for number in rounds)
        evaluations = sum(number % conditions.evaluate_rounds == 0 for number in rounds)
        units = passes * (self.fixed_units + conditions.batch) + evaluations * conditions.batch
        return round(units * self.unit_us) + len(rounds) * self.apply_us

    def _factor(self, round_number: int, *, runs_script: bool) -> float:
        conditions, factor = self._conditions, self._noise[round_number]
        kept_steps, rounds_since = divmod(round_number, conditions.keep_every)
        is_evaluating = runs_script and kept_steps and rounds_since < conditions.script_rounds
        return factor + conditions.script_slowdown - 1 if is_evaluating else factor
