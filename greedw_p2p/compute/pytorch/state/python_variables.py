"""Tests whether a training depends on Python variables that its loss changes, such as a counter.

Such a variable is not replicated: each machine has its own, the analysis and repeated rounds change
it too, and checkpoints lack it. That is harmless for a count that is only logged.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

import numpy as np

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.programs.observations import Observation
from greedw_p2p.compute.pytorch.variables import Variable

_OFFSETS: Final = (1, 100, 720_719, 720_720)
"""An effect may start late or be periodic. 720,720 is divisible by every integer from 1 to 16."""


def influential_variable(variables: Sequence[Variable], observe: Callable[[], Observation]) -> str:
    """Return the name of a variable whose value changes the loss's observation; empty if none.

    Each variable is tried at 0 and at later values. All get their values back.
    """

    def restore() -> None:
        for one in variables:
            setattr(one.owner, one.key, one.value)

    try:
        reference = observe()
        for variable in variables:
            for value in (variable.value * 0, *(variable.value + offset for offset in _OFFSETS)):
                restore()
                setattr(variable.owner, variable.key, value)
                with suppress(ProgramError):  # the training may never reach this value
                    if not _are_alike(reference, observe()):
                        return variable.name
    finally:
        restore()
    return ""


def _are_alike(one: Observation, other: Observation) -> bool:
    pairs = [(np.array(one.loss), np.array(other.loss)), (one.gradient, other.gradient)]
    pairs += [(after, other.writes[name][1]) for name, (_, after) in one.writes.items()]
    for first, second in (np.nan_to_num(pair, posinf=0, neginf=0) for pair in pairs):
        if np.linalg.norm(first - second) > one.tolerance * np.linalg.norm(first):
            return False
    return True
