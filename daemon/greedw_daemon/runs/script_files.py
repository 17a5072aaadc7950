"""The results that a script reads, in the store's entry ``scripts/<run>`` on each member.

A *result number* is a step plus the ``result_offset`` of its job.

- ``losses``, or ``losses-<offset>``, has one float64 per step. All-zero bytes mark a step that this
  node did not see. With local SGD, each step has the mean loss of its round.
- ``<result number>.safetensors`` is the state after a kept step, or after the last step of a
  stopped job. It is usually a hard link to its checkpoint.
- ``values-<offset>-<block>`` has the other values of ``_BLOCK_STEPS`` steps: the size of a row, and
  then the rows. An all-zero row is unknown. A block is deleted when all its steps are released.
- ``own-<job>-<step>`` is a state that the script has computed itself, while its job is pending.
- ``recovery-<result number>`` is a link to a periodic checkpoint (``recovery_states.py``).
- ``released`` holds the result number before which no state is needed any more.
"""

import contextlib
import os
import struct
from collections.abc import Iterable
from itertools import groupby
from pathlib import Path
from typing import Final

from greedw_daemon.runs.step_losses import LOSS
from greedw_daemon.store.entries import RELEASED, script_entry
from greedw_p2p.compute.snapshot import Snapshot
from greedw_p2p.disk_limit import growth_bytes
from greedw_p2p.ids import JobId
from greedw_p2p.reduction.parts import STEP_VALUES_MAX

OWN_STATE_PREFIX: Final = "own-"

_UNKNOWN: Final = bytes(LOSS.size)
_BLOCK_STEPS: Final = 1024
_ROW_SIZE: Final = struct.Struct("<I")


class ScriptFiles:
    """The results of one run, with steps that count from ``offset``. All methods block.

    With an offset of 0, the steps of states are result numbers, and so cover all jobs of the run.
    """

    def __init__(self, state_dir: Path, run: str, offset: int = 0) -> None:
        self.entry: Final = script_entry(run)
        self.directory: Final = state_dir / self.entry
        self.run: Final = JobId(run)
        self.offset: Final = offset
        self.losses_name: Final = f"losses-{offset}" if offset else "losses"
        self._losses = self.directory / self.losses_name

    def loss_of(self, step: int) -> float | None:
        """Return the loss of a step, counted from 1; None if this node lacks it."""
        stored = b""
        with contextlib.suppress(OSError), self._losses.open("rb", buffering=0) as file:
            stored = os.pread(file.fileno(), LOSS.size, (step - 1) * LOSS.size)
        return None if stored == _UNKNOWN or len(stored) < LOSS.size else LOSS.unpack(stored)[0]

    def loss_growth_bytes(self, step: int) -> int:
        """Return the disk space that storing the losses up to a step needs."""
        size = self._losses.stat().st_size if self._losses.exists() else 0
        return growth_bytes(size, step * LOSS.size)

    def write_losses(self, losses: Iterable[tuple[int, bytes]]) -> None:
        """Store the losses of some steps; raises OSError."""
        self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        descriptor = os.open(self._losses, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            for step, stored in losses:
                os.pwrite(descriptor, stored, (step - 1) * LOSS.size)
        finally:
            os.close(descriptor)

    def values_path(self, step: int) -> Path:
        """Return the path of the block with a step's values."""
        return self.directory / f"values-{self.offset}-{step // _BLOCK_STEPS}"

    def values_of(self, step: int) -> bytes | None:
        """Return the row of a step's values; None if this node lacks it."""
        with contextlib.suppress(OSError):
            return read_rows(self.values_path(step), step, 1).get(step)
        return None

    def write_values(self, rows: Iterable[tuple[int, bytes]]) -> None:
        """Store the rows of some steps, which have equal sizes; raises OSError."""
        self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        for path, block in groupby(rows, lambda pair: self.values_path(pair[0])):
            descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
            try:
                for index, (step, row) in enumerate(block):
                    if not index:
                        os.pwrite(descriptor, _ROW_SIZE.pack(len(row)), 0)
                    os.pwrite(descriptor, row, _ROW_SIZE.size + step % _BLOCK_STEPS * len(row))
            finally:
                os.close(descriptor)

    def value_blocks(self) -> dict[Path, int]:
        """Return the blocks of all offsets, with the result number of their last step."""
        names = ((path, path.name.split("-")[1:]) for path in self.directory.glob("values-*-*"))
        return {
            path: int(numbers[0]) + (int(numbers[1]) + 1) * _BLOCK_STEPS - 1
            for path, numbers in names
            if all(map(str.isdecimal, numbers))
        }

    def sync(self) -> None:
        """Make the stored losses and values durable; raises OSError."""
        self.write_losses(())
        for path in (*self.value_blocks(), self._losses):
            with path.open("rb") as file:
                os.fsync(file.fileno())

    def state_path(self, step: int) -> Path:
        """Return the path of the state after a step. A file at that path is complete."""
        return self.directory / f"{self.offset + step}.safetensors"

    def steps(self) -> list[int]:
        """Return the steps whose states are stored, in order."""
        stems = (path.stem for path in self.directory.glob("*.safetensors"))
        numbers = (int(stem) for stem in stems if stem.isdecimal())
        return sorted(number - self.offset for number in numbers if number >= self.offset)

    def released_step(self) -> int:
        """Return the result number before which no state is needed."""
        try:
            return int((self.directory / RELEASED).read_text())
        except (OSError, ValueError):
            return 0


def read_losses(path: Path, first: int) -> dict[int, bytes]:
    """Return the known losses in a file, from the step ``first`` on; raises OSError."""
    content = path.read_bytes()
    steps = range(first, len(content) // LOSS.size + 1)
    stored = ((step, content[(step - 1) * LOSS.size : step * LOSS.size]) for step in steps)
    return {step: loss for step, loss in stored if loss != _UNKNOWN}


def read_rows(path: Path, first: int, count: int = _BLOCK_STEPS) -> dict[int, bytes]:
    """Return the known rows of ``count`` steps from ``first`` on in its block; raises OSError."""
    with path.open("rb", buffering=0) as file:
        (size,) = _ROW_SIZE.unpack(file.read(_ROW_SIZE.size).ljust(_ROW_SIZE.size, b"\0"))
        if not 0 < size <= 4 * STEP_VALUES_MAX:
            return {}
        count = min(count, _BLOCK_STEPS - first % _BLOCK_STEPS)
        start = _ROW_SIZE.size + first % _BLOCK_STEPS * size
        content = os.pread(file.fileno(), count * size, start)
    rows = (content[n * size : (n + 1) * size] for n in range(len(content) // size))
    return {step: row for step, row in enumerate(rows, first) if any(row)}


def open_state(path: Path) -> Snapshot:
    """Return a verified state; raises OSError and CheckpointError."""
    snapshot = Snapshot(os.open(path, os.O_RDONLY | os.O_CLOEXEC))
    snapshot.verify()
    return snapshot
