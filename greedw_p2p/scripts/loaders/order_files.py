"""Stores an encoded ``OrderRecord`` in a script's saved state, which is a ZIP archive.

A loader draws further batches between the saving of a state and the hand-over. The newer record is
appended, because writing the weights again would take too long.
"""

import os
import zipfile
from pathlib import Path
from typing import Final

_PREFIX: Final = "/sample-order-"


def append_order(path: Path, encoded: bytes) -> None:
    """Add a record to a file of ``torch.save``; raises OSError and then leaves it unchanged."""
    size = path.stat().st_size
    try:
        with zipfile.ZipFile(path, "a") as archive:
            archive.start_dir = size  # the earlier directory must survive a full disk
            names = archive.namelist()
            root = names[0].partition("/")[0]  # PyTorch rejects entries outside it
            archive.writestr(f"{root}{_PREFIX}{len(names)}", encoded)
    except BaseException:
        os.truncate(path, size)
        raise


def read_order(path: Path) -> bytes:
    """Return the newest record in a file; empty if it has none."""
    with zipfile.ZipFile(path) as archive:
        names = [name for name in archive.namelist() if _PREFIX in name]
        return archive.read(names[-1]) if names else b""
