"""Metrics for how quickly plans adapt to a network change, and how often they flap."""

from collections.abc import Sequence
from typing import Final

import msgspec

from network.rounds import Round
from network.topology import TCP_PER_WIRE

DETECTED_WITHIN: Final = 0.25
"""A change counts as detected when the bound from the agreed costs has at most this relative error.
"""

FAST_WITHIN: Final = 1.3
"""Maximum ratio of round time to bound that counts as recovered."""

RECOVERY_ROUNDS_MAX: Final = 3
FLAPS_MAX: Final = 4
QUIET_ROUNDS: Final = 60


class Adaptation(msgspec.Struct, frozen=True):
    """Outcome of one change. Counts start at the round in progress; None means never."""

    what: str
    bound_s: float
    known_after: int | None
    fast_after: int | None
    plan_changes: int
    rounds: int

    @property
    def is_met(self) -> bool:
        """Whether round times recovered within the goal."""
        return self.fast_after is not None and self.fast_after <= RECOVERY_ROUNDS_MAX


def plan_changes(before: int, rounds: Sequence[Round]) -> int:
    """Return the number of plan changes in these rounds, starting from plan ``before``."""
    return (rounds[-1].plan - before) if rounds else 0


def evaluate_change(what: str, bound_s: float, before: int, rounds: Sequence[Round]) -> Adaptation:
    """Evaluate the rounds since a change, after which the lower bound is ``bound_s``.

    The first round was in progress when the network changed.
    """
    true_s = bound_s / TCP_PER_WIRE
    known = [abs(each.view_bound_s / true_s - 1) <= DETECTED_WITHIN for each in rounds]
    fast = [each.seconds <= FAST_WITHIN * bound_s for each in rounds]
    return Adaptation(
        what=what,
        bound_s=bound_s,
        known_after=_first(known),
        fast_after=_first(fast),
        plan_changes=plan_changes(before, rounds),
        rounds=len(rounds),
    )


def _first(holds: Sequence[bool]) -> int | None:
    """Return the index of the first two consecutive true values, or of a true last value."""
    for index, one in enumerate(holds):
        if one and all(holds[index : index + 2]):
            return index
    return None
