"""Maps the lines of a notebook's generated script to its cells, for messages."""

import linecache
from pathlib import Path
from typing import Final

NOTEBOOK_SUFFIX: Final = ".ipynb"
CELL_MARKER: Final = "# %% notebook cell "
"""Precedes a cell's position in the notebook, which counts from 1 and includes text cells."""


def cell_at(file: str, line: int) -> str:
    """Return the notebook, the cell and its line for a line of a script; "" for other files."""
    if file.endswith(f"{NOTEBOOK_SUFFIX}.py"):
        for distance, text in enumerate(reversed(linecache.getlines(file)[:line])):
            if text.startswith(CELL_MARKER):
                return f"{Path(file).stem}, cell {text.split()[-1]}, line {distance}"
    return ""
