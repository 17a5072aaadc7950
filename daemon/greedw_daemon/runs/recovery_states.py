"""The periodic checkpoints from which a script computes its weights if it leaves its job.

The job may be hours ahead of its script, and the checkpoint store has only the newest checkpoints.

Rules:

1. The script's machine links each periodic checkpoint into the run's results. That writes no data.
2. The script deletes the links that it has passed, except the newest one.
3. The links take at most a quarter of the available space. Beyond that, they are thinned evenly.
4. All links are deleted when a checkpoint or a kept state needs their space.
"""

from contextlib import suppress
from pathlib import Path
from typing import Final

from greedw_daemon.cluster.state_files import remove_tree
from greedw_daemon.runs.script_files import ScriptFiles
from greedw_daemon.store.entries import Kind
from greedw_daemon.store.local import link_file

_PREFIX: Final = "recovery-"
_SPACE_DIVISOR: Final = 4
_STATES_MAX: Final = 1024
"""Eight hours of checkpoints. The script lists them regularly."""


class RecoveryStates:
    """The links of one run, with steps as in ``ScriptFiles``. All methods block."""

    def __init__(self, files: ScriptFiles) -> None:
        self._files: Final = files

    def path(self, step: int) -> Path:
        """Return the path of the state after a step."""
        return self._files.directory / f"{_PREFIX}{self._files.offset + step}"

    def steps(self) -> list[int]:
        """Return the steps whose states are linked, in order."""
        paths = self._files.directory.glob(f"{_PREFIX}*")
        names = (path.name.removeprefix(_PREFIX) for path in paths)
        steps = (int(name) - self._files.offset for name in names if name.isdecimal())
        return sorted(step for step in steps if step >= 0)

    def add(self, step: int, state: Path, room_bytes: int) -> None:
        """Link a checkpoint's state file, if the file system allows that."""
        with suppress(OSError):
            link_file(state, self.path(step))
            steps = self.steps()
            affordable = (room_bytes // state.stat().st_size + len(steps)) // _SPACE_DIVISOR
            while len(steps) > min(max(affordable, 0), _STATES_MAX):
                remove_tree(self.path(steps.pop(_least_useful(steps))))

    def delete_passed(self, step: int) -> None:
        """Delete the states before a step, except the newest of them."""
        self.delete_before(max((one for one in self.steps() if one < step), default=0))

    def delete_before(self, step: int) -> None:
        """Delete all states before a step."""
        for earlier in self.steps():
            if earlier < step:
                remove_tree(self.path(earlier))


def delete_recovery_states(state_dir: Path) -> None:
    """Delete the links of all runs."""
    for path in state_dir.glob(f"{Kind.SCRIPT}/{_PREFIX}*"):
        remove_tree(path)


def _least_useful(steps: list[int]) -> int:
    """Return the index whose removal leaves the smallest gap. The script is near the first step."""
    inner = range(1, len(steps) - 1)
    return min(inner, key=lambda index: steps[index + 1] - steps[index - 1], default=-1)
