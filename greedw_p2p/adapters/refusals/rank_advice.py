"""Offers ``--ranks`` to a script whose training would leave the other machines idle.

``Trainer`` and Lightning have their own data parallelism, which most limits of the default mode do
not affect. A project may still need an option for it, so no text promises that it runs unchanged.
A command always ends its line, so that it can be copied.
"""

import os
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from greedw_p2p.adapters.libraries.private_names import RunKind
from greedw_p2p.errors import Cause, JobRefusedError
from greedw_p2p.program_errors import ProgramError, StreamingError, TrainerSettingError

FRAMEWORKS: Final = {
    RunKind.TRAINER: "Trainer",
    RunKind.LIGHTNING: "Lightning",
    RunKind.PYTORCH_LIGHTNING: "Lightning",
}

LARGER_BATCH: Final = "each machine computes its own batches, so the global batch grows"
OWN_OPTION: Final = "If the script has an option for its number of devices, set it to the cluster's"

_STREAM_EFFECTS: Final = {
    "Trainer": "by default, this machine reads the stream for all",
    "Lightning": "the data set must split its stream by rank, or the machines repeat its samples",
}
_MACHINE_CAUSES: Final = (
    Cause.NO_ROOM,
    Cause.MISSING_CREDENTIALS,
    Cause.MISSING_MODULE,
    Cause.MISSING_PACKAGES,
    Cause.NEEDS_RESTART,
    Cause.PROGRAMS_FORBIDDEN,
    Cause.UNSUITABLE_DEVICE,
)


@dataclass(slots=True)
class RankAdvice:
    """The run's command with ``--ranks``, and the training's framework. Either may be empty."""

    command: str = ""
    framework: str = ""

    def text(self, effect: str = "") -> str:
        """Return the advice, with a further effect on the training; empty if ranks do not help."""
        uses_deepspeed = os.environ.get("ACCELERATE_USE_DEEPSPEED") == "true"
        if uses_deepspeed or not (self.command and self.framework):
            return ""
        effects = f"{LARGER_BATCH}; {effect}" if effect else LARGER_BATCH
        if self.framework == "Lightning":
            effects += f". {OWN_OPTION}"
        return (
            f"{self.framework} can use all machines as under torchrun: {effects}. "
            f"Run: {self.command}"
        )

    def added_to(self, text: str, error: Exception | None = None) -> str:
        """Append the advice to a reason or a hint, unless ranks would have the same error."""
        if isinstance(error, JobRefusedError):
            return self.added_to_refusal(text, [error.cause])
        is_of_script = isinstance(error, ProgramError) and error.cause not in _MACHINE_CAUSES
        if isinstance(error, TrainerSettingError) or (error is not None and not is_of_script):
            return text
        is_stream = isinstance(error, StreamingError)
        return _joined(
            text, self.text(_STREAM_EFFECTS.get(self.framework, "") if is_stream else "")
        )

    def added_to_refusal(self, text: str, causes: Iterable[Cause]) -> str:
        """Do the same for the workers' refusals of a job.

        A refusal may be due to a machine, even if its cause does not say so. Ranks can still help
        with a lack of memory, because they need no worker beside the script.
        """
        if any(one in _MACHINE_CAUSES for one in causes) or not (advice := self.text()):
            return text
        return _joined(
            text, f"if each machine has the memory and the set-up to run the script alone, {advice}"
        )


def _joined(text: str, advice: str) -> str:
    if text and advice:
        return f"{text.removesuffix('.')}. Alternatively, {advice}"
    return text or advice


RANK_ADVICE: Final = RankAdvice()
"""The advice for this process's newest training call. A worker has no command."""
