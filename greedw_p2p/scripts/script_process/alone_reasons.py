"""Tells the user why a script computes its own steps.

A *reason* is a phrase that can follow "because", and then a remedy. Each is printed once, and the
run's closing line repeats the newest one. A reason has one remedy, so ``--ranks`` and ``--on`` are
only for those without a specific one.
"""

import re
from collections.abc import Callable
from typing import Final

from greedw_p2p.compute.programs.host import print_note, print_warning
from greedw_p2p.compute.shipping.hosted_scripts import script_machine
from greedw_p2p.scripts.guards.outdated_state import GRADIENTS
from greedw_p2p.scripts.guards.schedule_guard import SET_RATE
from greedw_p2p.scripts.refusals.rank_advice import RANK_ADVICE
from greedw_p2p.scripts.script_process.divergence import NOT_FINITE, Divergence
from greedw_p2p.scripts.script_process.failures import FailureKind, ScriptFailure

NOT_FASTER: Final = (
    "the cluster would not be clearly faster. To find the bottleneck, use greedw check with the "
    "same arguments"
)
TOO_SHORT: Final = "its training was too short for a hand-over"
UNSENT: Final = (
    "its training ended while greedw was still reading its files. Fewer and larger files are sent "
    "sooner"
)
EDITED: Final = "its files have changed since its start. A new greedw run sends the current files"

_CHANGE_REMEDY: Final = "To use them, make such changes rarely"
_SETTING_REMEDY: Final = (
    "They repeat only a scheduler that depends on the step alone. After another change, such as "
    "that of ReduceLROnPlateau, a longer training returns to them by itself"
)
WEIGHTS_REMEDY: Final = (
    "To stay on the cluster, save, evaluate and generate at fixed intervals of steps, and pass "
    "--keep-every STEPS"
)
_READ_REMEDY: Final = "A longer training returns to the other machines by itself"
_LASTING_REMEDY: Final = "To use the other machines, remove that cause"
_NOT_FINITE_REMEDY: Final = (
    "To use the other machines, keep them finite: the usual causes are a NaN in the data and too "
    "high a learning rate"
)
_GRADIENTS_REMEDY: Final = (
    "To use the other machines, remove that code. Trainer can clip with max_grad_norm, Lightning "
    "with gradient_clip_val, and greedw.train with clip_norm"
)
_OWN_REMEDY: Final = re.compile(r"\. To |; to ")
"""The start of the remedy in a reason that has one."""

_RECURRING_CHANGES: Final = 3
"""This many changes without a job between them get a warning. A single one only delays the job."""


class AloneReasons:
    """The reasons of one training call."""

    def __init__(
        self, record: Callable[[str], None], suggest: Callable[[], None], variable_remedy: str
    ) -> None:
        """``record`` keeps a reason for the closing line; ``suggest`` stands in for a remedy."""
        self._variable_remedy: Final = variable_remedy
        self._record: Final = record
        self._suggest: Final = suggest
        self._printed: Final[set[str]] = set()
        self._changes = 0

    def note_job(self) -> None:
        """Note that a job has taken over, so that a later cause is news again."""
        self._printed.clear()
        self._changes = 0

    def note_failure(self, failure: ScriptFailure, *, is_printed: bool = False) -> None:
        """Report a failure, unless it differs from an earlier one only in numbers and ids."""
        self._record(failure.text)
        pattern = re.sub(r"\b[\da-f.,]+\b", "", failure.text)
        if not is_printed and pattern not in self._printed:
            period = "" if failure.kind is FailureKind.LASTING else "for now, "
            print_warning(
                f"{period}the script continues on {script_machine()} only, because {failure.text}"
            )
        self._printed.add(pattern)

    def note_change(self, step: int, change: Divergence, *, is_printed: bool = False) -> None:
        """Report a lasting change, the first other change, and changes that keep recurring."""
        reason = _reason_of(step, change)
        self._changes += 1
        remedy = _remedy_of(change)
        if self._changes >= _RECURRING_CHANGES and remedy == _CHANGE_REMEDY:
            # The checks miss a count that is still 0.
            reason += f". If the step itself writes the value, {self._variable_remedy}"
        self._record(reason)
        if is_printed:
            if change.is_lasting and remedy:
                print_note(remedy)
        elif change.is_lasting:
            print_warning(_with_remedy(change.describe(step), change))
        elif self._changes == 1:
            print_note(f"the script trains alone until its training is stable, because {reason}")
        elif self._changes == _RECURRING_CHANGES:
            print_warning(f"no job can take over while the training keeps changing: {reason}")
        if not (remedy or _OWN_REMEDY.search(change.text)):
            self._suggest()


def _with_remedy(text: str, change: Divergence) -> str:
    remedy = _remedy_of(change)
    return f"{text}. {remedy}" if remedy else text


def _remedy_of(change: Divergence) -> str:  # noqa: PLR0911
    """Return the remedy, or "" if the change's own text has one or none is known."""
    if change.remedy or _OWN_REMEDY.search(change.text):
        return change.remedy
    if change.text.startswith(f"used {GRADIENTS}"):
        return _GRADIENTS_REMEDY
    if change == NOT_FINITE:
        return _NOT_FINITE_REMEDY
    if change.is_lasting:  # a limit of greedw's checks is no cause that the user could remove
        return RANK_ADVICE.text() or ("" if change.is_unverified else _LASTING_REMEDY)
    if change.needs_weights:
        return WEIGHTS_REMEDY
    if change.text == SET_RATE:
        return _SETTING_REMEDY
    return _READ_REMEDY if change.read_names else _CHANGE_REMEDY


def _reason_of(step: int, change: Divergence) -> str:
    if change.is_unverified:
        text = f"greedw cannot verify the other machines' steps: {change.text}"
    else:
        text = f"it has {change.text} by step {step:,}, which the other machines do not repeat"
    return _with_remedy(text, change)
