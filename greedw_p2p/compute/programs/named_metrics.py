"""Calls a program's ``metrics(model, batch)``, and checks what it returns."""

import re
from typing import Any, Final

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.programs.program import Batch, Program
from greedw_p2p.compute.programs.type_guards import is_mapping, is_pair
from greedw_p2p.description.program_settings import METRIC_NAME_CHARS_MAX, METRIC_NAME_PATTERN
from greedw_p2p.reduction.parts import METRICS_MAX

_HINT: Final = 'return a dict of means over the batch, or of (sum, weight): {"mae": error.mean()}'


def named_metrics(
    program: Program, model: object, batch: Batch, samples: int
) -> dict[str, tuple[float, float]]:
    """Return the (sum, weight) of each metric. Both may be NaN or infinite.

    Raises:
        ProgramError: ``metrics()`` failed or returned an invalid result.
    """
    if program.metrics is None:
        return {}
    source = f"metrics() in {program.name}"
    with program.wrap_errors("metrics()", _HINT):
        found = program.metrics(model, batch)
        if not is_mapping(found):
            raise ProgramError(f"{source} returned {type(found).__name__}", hint=_HINT)
        if len(found) > METRICS_MAX:
            raise ProgramError(f"{source} returned {len(found)} values; the limit is {METRICS_MAX}")
        for name in found:
            is_short = isinstance(name, str) and len(name) <= METRIC_NAME_CHARS_MAX
            if not is_short or not re.match(METRIC_NAME_PATTERN, name):
                raise ProgramError(
                    f"{source} returned the name {name!r}",
                    hint=f"use up to {METRIC_NAME_CHARS_MAX} lowercase letters, digits and "
                    "underscores, starting with a letter",
                )
        return {name: _sum_and_weight(value, samples) for name, value in found.items()}


def _sum_and_weight(value: Any, samples: int) -> tuple[float, float]:  # noqa: ANN401
    total, weight = map(float, value) if is_pair(value) else (float(value) * samples, samples)
    if weight < 0:
        raise ValueError(f"the weight {weight:g} is negative")
    return (total, float(weight)) if weight else (0.0, 0.0)
