"""The cluster, as the user's process of a script uses it."""

from collections.abc import Mapping
from contextlib import AbstractContextManager
from typing import Protocol

from greedw_p2p.adapters.recipe import Recipe
from greedw_p2p.description.program_settings import ScriptSettings
from greedw_p2p.programs.model_file import ModelFile
from greedw_p2p.snapshot import Snapshot


class ScriptJob(Protocol):
    """The job that trains a script. The methods wait for it, and raise GreedwError if it ends."""

    @property
    def settings(self) -> ScriptSettings:
        """The settings with which the job was submitted."""
        ...

    @property
    def allows_local_sgd(self) -> bool:
        """Whether the job was submitted with ``--fastest``."""
        ...

    def loss_of(self, step: int) -> float:
        """Return the loss of a step, counted from 1. With local SGD, the mean of its round."""
        ...

    def values_of(self, step: int) -> Mapping[str, float]:
        """Return the other values of a step whose loss has been read, as far as they are known."""
        ...

    def state_after(self, step: int) -> tuple[Snapshot, ModelFile]:
        """Return the verified snapshot of a kept step, and the locations of its tensors."""
        ...

    def restart_path(self, step: int) -> str:
        """Return an unused path for a restart checkpoint; "" if a restart needs a full one."""
        ...

    def requested_checkpoint(self, step: int) -> str:
        """Return a path for a checkpoint if the script is interrupted after a step, or else ""."""
        ...


class ScriptRun(Protocol):
    """The run of a script, which has one job at a time."""

    def submit(self, recipe: Recipe, changes: bytes) -> ScriptJob:
        """Start a further job at the recipe's first step; raises GreedwError."""
        ...

    def start_seconds(self) -> float:
        """Return the expected time of ``submit``; infinite if there can be no further job."""
        ...

    def record_resume_point(self, step: int, path: str) -> None:
        """Record that a restarted script can continue after a step, and release earlier states."""
        ...

    def end_job(self) -> None:
        """Note the end of a training call, and stop its job unless a restart may need it."""
        ...

    def leaving_job(self) -> AbstractContextManager[None]:
        """Stop the job, and return a context for the work of continuing without it."""
        ...

    def last_step(self) -> int:
        """Return the step at which the job has ended, and whose state it has; 0 if unknown."""
        ...
