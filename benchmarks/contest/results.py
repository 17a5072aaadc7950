"""Measurements in a file that concurrent processes extend, and the learning rate search."""

import fcntl
import json
import math
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any

from network.programs import print_progress

Measurement = dict[str, Any]

Curve = Sequence[Sequence[float]]
"""The cost so far, in steps or seconds, and the held-out loss of each evaluation."""


class NotMeasuredError(Exception):
    """A measurement is missing from a read-only ``Results``."""


@dataclass(frozen=True, slots=True)
class Results:
    """A JSON file of measurements by name."""

    path: Path
    is_read_only: bool = False

    def get(self, name: str, measure: Callable[[], Measurement]) -> Measurement:
        """Return a stored measurement, or take it and store it.

        Raises:
            NotMeasuredError: the measurement is missing, and the results are read-only.
        """
        if (stored := self._read().get(name)) is not None:
            return stored
        if self.is_read_only:
            raise NotMeasuredError(name)
        measurement = measure()
        with self._updating() as measurements:
            measurements[name] = measurement
        summary = {key: value for key, value in measurement.items() if key != "curve"}
        print_progress(f"{name}: {json.dumps(summary)}")
        return measurement

    def discard(self, words: Sequence[str]) -> None:
        """Delete the measurements whose names contain one of the words."""
        with self._updating() as measurements:
            for name in [name for name in measurements if any(word in name for word in words)]:
                del measurements[name]

    def _read(self) -> dict[str, Measurement]:
        return json.loads(self.path.read_bytes()) if self.path.exists() else {}

    @contextmanager
    def _updating(self) -> Generator[dict[str, Measurement]]:
        with self.path.with_name(f"{self.path.name}.lock").open("w", encoding="ascii") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            measurements = self._read()
            yield measurements
            lines = (f"{json.dumps(name)}: {json.dumps(v)}" for name, v in measurements.items())
            partial = self.path.with_name(f"{self.path.name}.partial")
            partial.write_text("{\n" + ",\n".join(lines) + "\n}\n", encoding="utf-8")
            partial.replace(self.path)


def cost_to(curve: Curve, target: float) -> float:
    """Return the interpolated cost at which the loss first reaches ``target``, or infinity."""
    if curve and curve[0][1] <= target:
        return curve[0][0]
    for (cost_before, before), (cost_after, after) in pairwise(curve):
        if after <= target:
            return cost_after - (cost_after - cost_before) * (target - after) / (before - after)
    return math.inf


def search(
    run: Callable[[float, int, float], float], rate: float, seeds: Sequence[int], limit: float
) -> tuple[float, list[float]]:
    """Return the best learning rate, and each seed's cost at that rate.

    On the first seed, the rate is doubled or halved until both neighbors cost more. ``run`` gets a
    rate, a seed and the cost at which to give up, and returns the cost or infinity.
    """
    costs: dict[float, float] = {}
    while untried := [each for each in (rate, rate * 2, rate / 2) if each not in costs]:
        costs[untried[0]] = run(untried[0], seeds[0], min([limit, *costs.values()]))
        rate = min(costs, key=costs.__getitem__)
    return rate, [costs[rate], *(run(rate, seed, limit) for seed in seeds[1:])]
