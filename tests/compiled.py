"""Kernel caches that lack only a few kernels, because compiling all of them takes 10 s."""

import shutil
from pathlib import Path

from greedw_p2p.kernels.cache_dirs import SUFFIX, cache_directories

MISSING = ("finite.", "relu.", "softmax.")
"""File name prefixes of the kernels that daemons and digit jobs must compile again."""


def keep_most_kernels(directory: Path) -> None:
    """Copy the compiled kernels, except those in ``MISSING``, into a directory."""
    for place in cache_directories():
        for file in place.glob(f"*{SUFFIX}"):
            if not file.name.startswith(MISSING):
                shutil.copy(file, directory)


def kernels_are_kept(directory: Path) -> bool:
    """Return whether a directory contains all the kernels in ``MISSING``."""
    return all(any(directory.glob(f"{name}*{SUFFIX}")) for name in MISSING)
