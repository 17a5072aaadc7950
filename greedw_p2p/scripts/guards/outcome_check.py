"""The check by outcome: the script and the members compute the same samples, at the same weights.

It finds differences that no guard in the user's process can see, such as state inside a library on
a member. The members return their result with the values of the next step (``step_values.py``).

Both sides derive the checked steps from the job's settings: its start, its first kept step, and
then one kept step in ``CHECK_INTERVAL`` steps. A check is one pass on two samples on each side.
After the first two, the checks therefore add two such passes to each interval of steps.
"""

import math
from collections.abc import Callable, Mapping
from typing import Final

from greedw_p2p.compute.programs.device_turn import DEVICE_TURN
from greedw_p2p.description.program_settings import ScriptSettings
from greedw_p2p.scripts.checks.failed_checks import Unknown
from greedw_p2p.scripts.checks.noise import NOISE_FACTOR
from greedw_p2p.scripts.recipes.checked_outcome import (
    NORM_FACTOR,
    CheckedOutcome,
    warn_of_unknown_norm,
)
from greedw_p2p.scripts.recipes.step_values import OUTCOME_FIELDS

CHECK_INTERVAL: Final = 200

_SCALE_MIN: Final = 0.1
"""Differences are relative to at least this fraction of the job's first values, because the
rounding errors of a loss near 0 do not shrink with it."""


def is_checked(settings: ScriptSettings, step: int) -> bool:
    """Return whether the outcome after a number of steps is checked."""
    if step == settings.first_step:
        return True
    first = step - (step - settings.first_step - 1) % CHECK_INTERVAL
    return (
        settings.first_step < step < settings.steps
        and settings.keeps(step)
        and not any(map(settings.keeps, range(first, step)))
    )


class OutcomeCheck:
    """The side of the user's process."""

    def __init__(
        self, compute: Callable[..., CheckedOutcome], settings: ScriptSettings, *, needs_job: bool
    ) -> None:
        """``compute`` is ``compute_outcome`` for the script's recipe."""
        self._compute, self._settings = compute, settings
        self._needs_job: Final = needs_job
        self._own: dict[int, CheckedOutcome] = {}
        self._first: CheckedOutcome | None = None
        self._prepared_step = -1
        self.verified_step = settings.first_step
        """The newest step whose outcomes have agreed."""

    def prepare(self, step: int, known: CheckedOutcome | None = None) -> None:
        """Compute this side if it is due and not ``known``. This needs the step's weights."""
        if step != self._prepared_step and is_checked(self._settings, step):
            DEVICE_TURN.take()
            self._own = {step: known or self._compute(step)}
            self._first = self._first or self._own[step]
        self._prepared_step = step

    def is_pending(self, step: int) -> bool:
        """Return whether ``difference`` must be called."""
        return step in self._own

    def difference(self, step: int, values: Mapping[str, float]) -> str | Unknown:
        """Compare with the values of the next step, and describe a difference; else return ""."""
        own, first = self._own.pop(step), self._first
        if OUTCOME_FIELDS[0] not in values or first is None:  # as in a job of an earlier release
            return ""
        other = CheckedOutcome(*(values[name] for name in OUTCOME_FIELDS))
        if not (math.isfinite(own.loss) or math.isfinite(other.loss)):
            return Unknown("the loss of the compared samples fails or is not finite")
        tolerance, rerounded = max(own.tolerance, other.tolerance), None
        for field, (name, factor) in enumerate((("loss", 1), ("gradient norm", NORM_FACTOR))):
            found, expected = other[field], own[field]
            if math.isfinite(found + expected):
                scale = max(abs(expected), _SCALE_MIN * abs(first[field]))
                if (excess := abs(found - expected) - factor * tolerance * scale) <= 0:
                    continue
                DEVICE_TURN.take()
                rerounded = rerounded or self._compute(step, rerounds=True)
                if excess <= NOISE_FACTOR * abs(rerounded[field] - expected):
                    continue
            elif field and self._needs_job:
                warn_of_unknown_norm()
                return ""
            elif field:
                return Unknown("the gradient of the compared samples fails or is not finite")
            return f"the {name} of the same samples is {found:.5g} on them and {expected:.5g} here"
        self.verified_step = step
        return ""
