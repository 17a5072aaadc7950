"""The stored cells of the sweep that whole_runs.py measures."""

from collections.abc import Mapping
from pathlib import Path
from typing import Final

import msgspec

from contest.cells import Cell

SWEEP: Final = "sweep"


def save_sweep(directory: Path, cells: Mapping[str, Cell]) -> None:
    """Store the cells of one measurement, by contender."""
    sweep_file(directory).write_bytes(msgspec.json.encode(cells) + b"\n")


def load_sweep(directory: Path) -> dict[str, Cell]:
    """Return the stored cells, if any."""
    path = sweep_file(directory)
    return msgspec.json.decode(path.read_bytes(), type=dict[str, Cell]) if path.exists() else {}


def sweep_file(directory: Path) -> Path:
    """Return the file of the cells."""
    return directory / f"{SWEEP}.json"
