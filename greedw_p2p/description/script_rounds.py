"""The rounds of a script's job with local SGD, which end at the script's kept steps.

Replicas agree only at the end of a round, so each step after which the script needs the state must
end one. Every epoch has the same number of rounds. Its *stops* (kept steps, the script's first and
last step, and the epoch's end) divide it into intervals. Each interval gets a number of rounds in
proportion to its length, and divides its steps evenly among them.
"""

from bisect import bisect_right
from dataclasses import dataclass
from functools import lru_cache
from typing import Final

from greedw_p2p.description.program_settings import ScriptSettings

_STOPS_MAX: Final = 65_536
"""Limit on the table of an epoch's stops. With more of them, every step is a round."""


@dataclass(frozen=True, slots=True)
class ScriptRounds:
    """Converts between the rounds and the steps of a job, both counted from 0."""

    script: ScriptSettings
    epoch_steps: int
    epoch_rounds: int
    """At least ``stops_max``, and at most ``epoch_steps``."""

    def steps_before(self, round_number: int) -> int:
        """Return the number of steps in the rounds [0, ``round_number``)."""
        epoch, number = divmod(round_number, self.epoch_rounds)
        steps, rounds = _stops_of(self, epoch)
        at = bisect_right(rounds, number) - 1
        length, count = steps[at + 1] - steps[at], rounds[at + 1] - rounds[at]
        return epoch * self.epoch_steps + steps[at] + (number - rounds[at]) * length // count

    def rounds_for(self, total_steps: int) -> int:
        """Return the smallest number of rounds that has at least ``total_steps`` steps."""
        epoch, step = divmod(total_steps, self.epoch_steps)
        steps, rounds = _stops_of(self, epoch)
        at = bisect_right(steps, step) - 1
        length, count = steps[at + 1] - steps[at], rounds[at + 1] - rounds[at]
        return epoch * self.epoch_rounds + rounds[at] + -(-(step - steps[at]) * count // length)


def stops_max(script: ScriptSettings, epoch_steps: int) -> int:
    """Return an upper bound on the number of stops in an epoch, its end included."""
    periods = sorted({period for period in script.keep_every if period % epoch_steps})
    periods = [one for at, one in enumerate(periods) if all(one % other for other in periods[:at])]
    count = 1 + len(_kept_batches(script, epoch_steps)[:_STOPS_MAX])
    for period in periods:
        is_aligned = epoch_steps % period == 0 or script.steps <= epoch_steps
        in_epoch = (epoch_steps - 1) // period if is_aligned else -(-(epoch_steps - 1) // period)
        count += min(in_epoch, script.steps // period)
    for step in (script.first_step, script.steps):
        count += all(step % period for period in (epoch_steps, *periods))
    return min(count, epoch_steps) if count <= _STOPS_MAX else epoch_steps


@lru_cache(8)
def _stops_of(rounds: ScriptRounds, epoch: int) -> tuple[list[int], list[int]]:
    """Return the steps and the rounds before an epoch's start and before each of its stops."""
    script, length, count = rounds.script, rounds.epoch_steps, rounds.epoch_rounds
    if count >= length:
        return [0, length], [0, count]
    first = epoch * length
    stops = {batches // script.accumulate for batches in _kept_batches(script, length)}
    stops |= {script.first_step - first, script.steps - first}
    for period in script.keep_every:
        stops.update(range(-first % period, min(length, script.steps - first), period))
    steps, numbers = [0, *sorted(stop for stop in stops if 0 < stop < length), length], [0]
    for at, step in enumerate(steps[1:], 1):
        nearest, later_stops = (2 * step * count + length) // (2 * length), len(steps) - 1 - at
        numbers.append(max(numbers[-1] + 1, min(nearest, count - later_stops)))
    return steps, numbers


def _kept_batches(script: ScriptSettings, epoch_steps: int) -> range:
    """Return the numbers of batches inside an epoch after which the script needs the state."""
    interval = script.keep_every_batches
    return range(interval, epoch_steps * script.accumulate, interval) if interval else range(0)
