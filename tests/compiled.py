"""Folders of compiled kernels in which only some are missing: compiling all takes ten seconds."""

import shutil
from pathlib import Path

from greedw_p2p.kernels.cache_dirs import SUFFIX, cache_directories

MISSING = ("finite.", "relu.", "softmax.")
"""Kernels that daemons, and jobs on digits, compile anew."""


def keep_most_kernels(folder: Path) -> None:
    """Put into a folder what is compiled here already, but for those."""
    for place in cache_directories():
        for file in place.glob(f"*{SUFFIX}"):
            if not file.name.startswith(MISSING):
                shutil.copy(file, folder)


def kernels_are_kept(folder: Path) -> bool:
    """Tell whether those are in a folder that were missing."""
    return all(any(folder.glob(f"{name}*{SUFFIX}")) for name in MISSING)
