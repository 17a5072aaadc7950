"""The states that a script saves while it computes its own steps, for a restart and for a job."""

import math
import shutil
import time
from collections.abc import Container, Mapping
from pathlib import Path
from typing import Any, Final

from greedw_p2p.adapters.recipes.recipe import Recipe
from greedw_p2p.adapters.restart.checkpoint import RestartCheckpoint
from greedw_p2p.adapters.restart.start_state import check_readable, save_start
from greedw_p2p.description.program_settings import OWN_STATE
from greedw_p2p.disk_limit import require_room
from greedw_p2p.errors import CheckpointError
from greedw_p2p.pytorch.tensors import flatten_arguments, torch

_FREE_S: Final = 1.0
_FRACTION: Final = 0.01
"""States that no job has asked for take at most ``_FREE_S`` and this part of the time."""

_PUBLICATION_S_MAX: Final = 600.0
"""The members' states take the same part of the time, unless they would get older than this."""

_INTERVAL_S: Final = 60.0
"""The time after which a state is also saved between kept steps."""

_BYTES_PER_S: Final = 2e8
"""The assumed speed of a first write."""


class SavingSchedule:
    """Decides after which steps a state is affordable."""

    def __init__(self, recipe: Recipe) -> None:
        self._began_s = self._saved_s = time.monotonic()
        self._spent_s, self._cost_s = 0.0, expected_bytes(recipe) / _BYTES_PER_S
        self.published_s = -math.inf
        """The time of the newest state for the pending job's members."""

    @property
    def allows_publication(self) -> bool:
        """Whether a state for the members is affordable. The guards make a small one slow too."""
        interval_s = min(self._cost_s / _FRACTION, _PUBLICATION_S_MAX)
        return time.monotonic() - self.published_s >= interval_s

    def is_due(self, *, is_kept: bool) -> bool:
        """Return whether to save the state after the current step."""
        now_s = time.monotonic()
        is_affordable = self._spent_s + self._cost_s <= _FREE_S + _FRACTION * (
            now_s - self._began_s
        )
        return is_affordable and (is_kept or now_s - self._saved_s >= _INTERVAL_S)

    def add(self, started_s: float) -> None:
        """Note an attempt to save a state, which has just ended."""
        self._saved_s = time.monotonic()
        self._cost_s = self._saved_s - started_s
        self._spent_s += self._cost_s


def expected_bytes(recipe: Recipe) -> int:
    """Return the size of the state. An optimizer that has none yet is assumed to be like Adam."""
    sized = (one for one in recipe.trained if not torch.nn.parameter.is_lazy(one))
    weights = sum(one.numel() * one.element_size() for one in sized)
    moments: Any = flatten_arguments(list(recipe.optimizer.state.values()))
    known = sum(one.numel() * one.element_size() for one in moments if torch.is_tensor(one))
    return int(weights + (known or 2 * weights))


def write_own_state(
    recipe: Recipe,
    path: Path,
    parts: Mapping[str, object],
    changes: bytes,
    trained_before: Container[int],
) -> RestartCheckpoint:
    """Write a restart checkpoint with the script's state; raises CheckpointError."""
    checkpoint = RestartCheckpoint(path)
    try:
        require_room(path.parent, expected_bytes(recipe))
        checkpoint.write(parts)
        save_start(recipe, path / OWN_STATE, changes, trained_before)
        check_readable(path / OWN_STATE)
    except Exception as error:  # PyTorch and the state's own classes decide what is raised
        shutil.rmtree(path, ignore_errors=True)
        raise CheckpointError(str(error).partition("\n")[0]) from error
    return checkpoint
