"""The states that a script saves while it computes its own steps, for a restart and for a job."""

import math
import shutil
import time
from collections.abc import Container, Mapping
from pathlib import Path
from typing import Any, Final

from greedw_p2p.compute.pytorch.tensors import Module, Tensor, flatten_arguments, is_lazy, torch
from greedw_p2p.description.program_settings import OWN_STATE
from greedw_p2p.disk_limit import require_room
from greedw_p2p.errors import CheckpointError
from greedw_p2p.limits import SNAPSHOT_WRITE_BYTES_PER_US
from greedw_p2p.scripts.loaders.order_files import append_order
from greedw_p2p.scripts.recipes.recipe import Recipe
from greedw_p2p.scripts.restart.checkpoint import RestartCheckpoint
from greedw_p2p.scripts.restart.script_changes import (
    EditHistories,
    ScriptChanges,
    apply_unused_changes,
)
from greedw_p2p.scripts.restart.start_state import check_readable, save_start, save_state

_FREE_S: Final = 1.0
_FRACTION: Final = 0.01
"""States that no job has asked for take at most ``_FREE_S`` and this part of the time."""

_PUBLICATION_S_MAX: Final = 600.0
"""The members' states take the same part of the time, unless they would get older than this."""

_INTERVAL_S: Final = 60.0
"""The time after which a state is also saved between kept steps."""

_BYTES_PER_S: Final = 2e8
"""The assumed speed of a first write."""

_BURST_S: Final = 1.0
"""States keep to the snapshots' mean rate of disk writes. Small ones may be this far ahead."""

_SAVED_BUFFER_BYTES_MAX: Final = 2**20
"""A larger buffer, such as a quantized weight, is saved only if it has changed."""

_UNUSED_CHANGES: Final = "unused-changes"
_HISTORIES: Final = "histories"
"""Completes the changes in ``OWN_STATE``, which no job reads, or else the unused changes."""


class SavingTime:
    """The time that a script may spend on optional restart checkpoints."""

    def __init__(self, expected_s: float = 0.0) -> None:
        self._began_s: Final = time.monotonic()
        self._spent_s = 0.0
        self.cost_s = expected_s
        """The duration of the newest checkpoint."""

    @property
    def allows_next(self) -> bool:
        """Whether another checkpoint is affordable."""
        allowed_s = _FREE_S + _FRACTION * (time.monotonic() - self._began_s)
        return self._spent_s + self.cost_s <= allowed_s

    def add(self, started_s: float) -> None:
        """Note an attempt to write a checkpoint, which has just ended."""
        self.cost_s = time.monotonic() - started_s
        self._spent_s += self.cost_s


class SavingSchedule:
    """Decides after which steps a state is affordable."""

    def __init__(self, recipe: Recipe) -> None:
        self._time: Final = SavingTime(expected_bytes(recipe) / _BYTES_PER_S)
        self._saved_s = time.monotonic()
        self._writable_s = -math.inf
        self.published_s = -math.inf
        """The time of the newest state for the pending job's members."""

    @property
    def allows_publication(self) -> bool:
        """Whether a state for the members is affordable. The guards make a small one slow too."""
        interval_s = min(self._time.cost_s / _FRACTION, _PUBLICATION_S_MAX)
        return time.monotonic() >= max(self.published_s + interval_s, self._writable_s)

    def is_due(self, *, is_kept: bool) -> bool:
        """Return whether to save the state after the current step."""
        now_s = time.monotonic()
        is_affordable = now_s >= self._writable_s and self._time.allows_next
        return is_affordable and (is_kept or now_s - self._saved_s >= _INTERVAL_S)

    def add(self, started_s: float) -> None:
        """Note an attempt to save a state, which has just ended."""
        self._saved_s = time.monotonic()
        self._time.add(started_s)

    def note_written(self, checkpoint: RestartCheckpoint) -> None:
        """Postpone the next optional state by this one's share of the disk writes."""
        share_s = checkpoint.nbytes / (SNAPSHOT_WRITE_BYTES_PER_US * 1e6)
        self._writable_s = max(self._writable_s, time.monotonic() - _BURST_S) + share_s


def expected_bytes(recipe: Recipe) -> int:
    """Return the size of the state. An optimizer that has none yet is assumed to be like Adam."""
    sized = (one for one in recipe.trained if not is_lazy(one))
    weights = sum(one.numel() * one.element_size() for one in sized)
    moments: Any = flatten_arguments(list(recipe.optimizer.state.values()))
    known = sum(one.numel() * one.element_size() for one in moments if torch.is_tensor(one))
    return int(weights + (known or 2 * weights))


def save_own_state(
    recipe: Recipe,
    path: Path,
    parts: Mapping[str, object],
    changes: ScriptChanges,
    trained_before: Container[int],
) -> RestartCheckpoint:
    """Write a restart checkpoint with all that has changed since the set-up; raises GreedwError."""
    if name := changes.schedule.unstorable_object():
        raise CheckpointError(
            f"{name} cannot be stored. Keep a schedule's state in numbers of the scheduler"
        )
    histories: EditHistories = {}
    encoded = changes.encode(recipe, histories)
    checkpoint = RestartCheckpoint(path)
    try:
        require_room(path.parent, expected_bytes(recipe) + len(encoded))
        checkpoint.write({**parts, _HISTORIES: histories} if histories else parts)
        if changes.is_complete:
            save_state(recipe, path / OWN_STATE, encoded, _small_buffers(recipe.module))
        else:
            save_start(recipe, path / OWN_STATE, encoded, trained_before)
        append_order(path / OWN_STATE, recipe.orders.record())
        check_readable(path / OWN_STATE)
    except Exception as error:  # PyTorch and the state's own classes decide what is raised
        shutil.rmtree(path, ignore_errors=True)
        raise CheckpointError(str(error).partition("\n")[0]) from error
    return checkpoint


def _small_buffers(module: Module) -> list[tuple[str, Tensor]]:
    """Return the buffers that a job may replicate although no step writes them."""
    buffers = module.named_buffers()
    return [(n, b) for n, b in buffers if b.numel() * b.element_size() <= _SAVED_BUFFER_BYTES_MAX]


def unused_parts(recipe: Recipe, changes: ScriptChanges | None) -> dict[str, object]:
    """Return the parts of a restart checkpoint that complete a job's state of the model."""
    histories: EditHistories = {}
    encoded = b"" if changes is None else changes.encode_unused(recipe, histories)
    parts: dict[str, object] = {_UNUSED_CHANGES: encoded, _HISTORIES: histories}
    return {name: part for name, part in parts.items() if part}


def restore_unused_parts(recipe: Recipe, checkpoint: RestartCheckpoint | None) -> None:
    """Load ``unused_parts``. This follows the job's state, which may have outdated buffers."""
    if checkpoint is not None and checkpoint.has(_UNUSED_CHANGES):
        histories = read_histories(checkpoint)
        apply_unused_changes(
            recipe.roots, (checkpoint.path / _UNUSED_CHANGES).read_bytes(), histories
        )


def read_histories(checkpoint: RestartCheckpoint) -> EditHistories:
    """Return the entries of long lists that a checkpoint's changes omit; raises CheckpointError."""
    histories: EditHistories = checkpoint.read(_HISTORIES) if checkpoint.has(_HISTORIES) else {}
    return histories
