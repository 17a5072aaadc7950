"""The script's variables that complete a full checkpoint, with which a Slurm run continues."""

import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from greedw_p2p.compute.programs.host import print_warning
from greedw_p2p.errors import CheckpointError
from greedw_p2p.scripts.restart.checkpoint import RestartCheckpoint
from greedw_p2p.scripts.session import ScriptSession

_PREFIX: Final = "variables-"
_PART: Final = "variables"


class SharedVariables:
    """The files of one training call. Without a shared directory, there are none."""

    def __init__(self, session: ScriptSession) -> None:
        # A running script of version 0.8 may import its framework's adapter after an upgrade.
        self._directory: Final[Path | None] = getattr(session, "shared_directory", None)
        self._resumed: Final = 0 if session.resume_point is None else session.resume_point.step
        self._steps = 0, self._resumed
        """The steps of the two newest full checkpoints. The run may not have recorded the last."""

    def load(self) -> Any:  # noqa: ANN401
        """Return the variables of the resume point; None without them. Raises CheckpointError."""
        if self._directory is None:
            return None
        saved = RestartCheckpoint.at(str(self._directory / f"{_PREFIX}{self._resumed}"))
        return None if saved is None else saved.read(_PART)

    def add(self, step: int, state: Callable[[], object]) -> None:
        """Save the variables for the full checkpoint of a step."""
        if step != self._steps[1]:
            self._steps = self._steps[1], step
        self.update(step, state)

    def update(self, step: int, state: Callable[[], object]) -> None:
        """Save them again if the step has a full checkpoint, because later hooks have run."""
        if self._directory is None or not step or step != self._steps[1]:
            return
        for path in self._directory.glob(f"{_PREFIX}*"):
            if path.name != f"{_PREFIX}{self._steps[0]}":
                shutil.rmtree(path, ignore_errors=True)
        try:
            RestartCheckpoint(self._directory / f"{_PREFIX}{step}").write({_PART: state()})
        except (OSError, CheckpointError) as error:
            print_warning(f"the variables of step {step:,} are not saved: {error}")
