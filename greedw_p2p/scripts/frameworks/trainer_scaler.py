"""The state of the ``GradScaler`` in the checkpoints of ``transformers.Trainer``.

The trainer fails to load it on a CPU, where it has no scaler, and if it is empty, as version 0.3.0
wrote it.
"""

from contextlib import nullcontext
from typing import Any, Final

from greedw_p2p.scripts.frameworks.hugging_face_restart import HuggingFaceTrainer
from greedw_p2p.scripts.objects.side_effects import assigned


class StoredScaler:
    """Takes the scaler's place while a trainer loads or saves it, and keeps its state on a CPU."""

    def __init__(self, trainer: HuggingFaceTrainer) -> None:
        self._trainer = trainer
        self._own_load, self._own_save = trainer._load_scaler, trainer._save_scaler  # noqa: SLF001
        self._state: Final[dict[str, Any]] = {}
        self.state_dict, self.load_state_dict = self._state.copy, self._state.update

    @property
    def scale(self) -> float | None:
        """The scale of the trainer's scaler, or else that of the loaded checkpoint."""
        return (self._trainer.accelerator.scaler or self).state_dict().get("scale")

    def load(self, checkpoint: str | None) -> None:
        """Replace the trainer's ``_load_scaler``."""
        accelerator = self._trainer.accelerator
        with assigned(accelerator, scaler=self):
            self._own_load(checkpoint)
        if self._state and accelerator.scaler is not None:
            accelerator.scaler.load_state_dict(self._state)

    def save(self, directory: str) -> None:
        """Replace the trainer's ``_save_scaler``."""
        accelerator = self._trainer.accelerator
        is_needed = self._state and self._trainer.args.fp16 and accelerator.scaler is None
        with assigned(accelerator, scaler=self) if is_needed else nullcontext():
            self._own_save(directory)
