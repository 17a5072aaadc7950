"""The values that ``transformers.Trainer`` and its subclasses log besides the loss."""

from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext

from greedw_p2p.adapters.hugging_face_restart import HuggingFaceTrainer
from greedw_p2p.adapters.recipe import Recipe
from greedw_p2p.adapters.step_values import StepValues
from greedw_p2p.programs.host import print_warning
from greedw_p2p.programs.program import Batch


class TrainerValues(StepValues):
    """Repeats in the user's process what ``training_step`` records on the members."""

    def __init__(self, trainer: HuggingFaceTrainer) -> None:
        self._trainer, self._own_log = trainer, trainer.log
        self._is_replayed = False

    def recording(self) -> AbstractContextManager[None]:
        """Return the context for greedw's own calls of ``training_step``."""
        return nullcontext()

    def discover(self, recipe: Recipe, batch: Batch) -> None:
        """Find out what a step records, before the job is submitted."""
        del recipe, batch
        if any(kind.__module__.startswith("trl.") for kind in self._trainer.__class__.__mro__):
            print_warning("TRL's training metrics are not logged, and it counts no tokens")

    def replay(self, values: Mapping[str, float]) -> None:
        """Record one batch of a step that the job has computed."""
        del values
        self._is_replayed = True

    def note_own_step(self) -> None:
        """Note that the script computes the current batch itself."""
        self._is_replayed = False

    def log(self, logs: dict[str, float], *args: object, **kwargs: object) -> None:
        """Log without the gradient norm, which would be 0 in this process."""
        if self._is_replayed:
            logs.pop("grad_norm", None)
        self._own_log(logs, *args, **kwargs)
