"""Unpacks the stored samples of earlier releases."""

import tarfile
from pathlib import Path


def unpack(archive: Path, folder: Path) -> Path:
    """Extract the archive into the folder, and return the folder."""
    with tarfile.open(archive) as packed:
        packed.extraction_filter = getattr(tarfile, "data_filter", None)  # new in Python 3.11.4
        packed.extractall(folder)  # noqa: S202 - it is our own
    return folder
