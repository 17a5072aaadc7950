"""Offers ``--ranks`` to a script whose training would leave the other machines idle.

``Trainer`` and Lightning have their own data parallelism, which most limits of the default mode do
not affect. A project may still need an option for it, so no text promises that it runs unchanged.
A command always ends its line, so that it can be copied.

An obstacle gets one recommendation. Ranks change the global batch, so an obstacle's own remedy
takes precedence. The exception is a stream, which is usually too large for a map-style data set.
"""

import os
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from greedw_p2p.compute.program_errors import OUT_OF_MEMORY, ProgramError, StreamingError
from greedw_p2p.errors import Cause, JobRefusedError, with_hint
from greedw_p2p.scripts.libraries.private_names import RunKind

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

    def hint_for(self, error: Exception) -> str:
        """Return an error's own hint, or the advice if ranks are its best remedy; may be empty."""
        hint: str = getattr(error, "hint", "")
        if isinstance(error, StreamingError):
            return self.text(_STREAM_EFFECTS.get(self.framework, "")) or hint
        if isinstance(error, JobRefusedError):
            return self._memory_advice(str(error), [error.cause]) or hint
        is_of_script = isinstance(error, ProgramError) and error.cause not in _MACHINE_CAUSES
        return hint or (self.text() if is_of_script else "")

    def added_to_refusal(self, refusal: str, causes: Iterable[Cause]) -> str:
        """Return the workers' refusal of a job, with the advice if they lack memory."""
        return with_hint(refusal, self._memory_advice(refusal, causes))

    def _memory_advice(self, refusal: str, causes: Iterable[Cause]) -> str:
        """Ranks need no worker beside the script, but would repeat a worker's other exceptions."""
        if any(one in _MACHINE_CAUSES for one in causes) or not OUT_OF_MEMORY.search(refusal):
            return ""
        advice = self.text()
        return advice and f"If each machine has the memory to run the script alone, {advice}"


RANK_ADVICE: Final = RankAdvice()
"""The advice for this process's newest training call. A worker has no command."""
