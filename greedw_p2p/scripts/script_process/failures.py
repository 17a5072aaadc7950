"""The failures of greedw after which a script continues on its own machine."""

import os
import time
import traceback
from collections.abc import Generator
from contextlib import contextmanager
from enum import Enum, auto
from typing import Final, NamedTuple

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.programs.host import print_warning
from greedw_p2p.errors import Cause, DaemonError, Exit, GreedwError, cause_and_subject, with_hint
from greedw_p2p.scripts.refusals.rank_advice import RANK_ADVICE
from greedw_p2p.scripts.script_process.script_errors import belongs_to_script

OUTAGE_S_MAX: Final = 60.0
"""The longest time for which a script stands still without a daemon or a quorum."""

JOB_MAY_STAY: Final = "the script's unused job may stay on the cluster"

_FIRST_PAUSE_S: Final = 5.0
_PAUSE_S_MAX: Final = 600.0
"""The pause before a new attempt doubles with each failure, between these limits."""

_COST_FACTOR: Final = 50
"""Attempts that keep failing take at most a fiftieth of the time."""


class FailureKind(Enum):
    """Decides when a job is offered again."""

    OUTAGE = auto()
    """The daemon or the quorum is missing. A new offer waits for them in the background."""

    TEMPORARY = auto()
    """Only another attempt can show whether the cause has gone."""

    LASTING = auto()
    """No job can compute this training."""


class ScriptFailure(NamedTuple):
    """A reason with its remedy. ``cost_s`` is the CPU time that the attempt took in a thread."""

    text: str
    kind: FailureKind
    cost_s: float = 0.0

    @staticmethod
    def of(error: Exception) -> "ScriptFailure":
        """Describe and classify an exception."""
        if isinstance(error, GreedwError):
            return ScriptFailure(with_hint(error, RANK_ADVICE.hint_for(error)), kind_of(error))
        return ScriptFailure(describe(error), kind_of(error))


class Backoff:
    """The pauses between attempts that fail."""

    def __init__(self) -> None:
        self._pause_s = _FIRST_PAUSE_S
        self._end_s = 0.0

    @property
    def is_over(self) -> bool:
        """Whether the next attempt may begin."""
        return time.monotonic() >= self._end_s

    def add(self, cost_s: float) -> None:
        """Begin the pause after an attempt that has taken this time."""
        # The first repetition comes early, because most causes are brief.
        affordable_s = _COST_FACTOR * cost_s if self._end_s else 0.0
        self._end_s = time.monotonic() + max(self._pause_s, affordable_s)
        self._pause_s = min(2 * self._pause_s, _PAUSE_S_MAX)


def kind_of(error: Exception) -> FailureKind:
    """Classify an exception."""
    exit_code = error.exit_code if isinstance(error, DaemonError) else Exit.FAILED
    if exit_code in {Exit.NOT_RUNNING, Exit.UNREACHABLE}:
        return FailureKind.OUTAGE
    is_refusal = isinstance(error, ProgramError) or exit_code == Exit.INCOMPATIBLE
    if is_refusal and not cause_and_subject(error)[0].is_temporary:
        return FailureKind.LASTING
    return FailureKind.TEMPORARY


def describe(error: Exception) -> str:
    """Return the reason and the remedy, as a phrase that can follow "because"."""
    if isinstance(error, GreedwError):
        hint: str = getattr(error, "hint", "")
        return with_hint(error, hint)
    if cause_and_subject(error)[0] is Cause.NO_ROOM:
        return f"a disk is full: {error}. Free some space; greedw clean lists what greedw stores"
    frames = traceback.extract_tb(error.__traceback__)[-1:]
    place = "".join(f" at {os.path.basename(one.filename)}:{one.lineno}" for one in frames)
    return (
        f"greedw has failed with {type(error).__name__}{place}: {error}. Please report this, with "
        "the result of greedw bugreport"
    )


@contextmanager
def warning_on_failure(consequence: str) -> Generator[None]:
    """Return a context for work on which the script's training does not depend."""
    try:
        yield
    except Exception as error:
        if belongs_to_script(error):
            raise
        print_warning(f"{consequence}: {describe(error)}")
