"""Unpacks the stored samples of earlier releases."""

import tarfile
from pathlib import Path


def unpack(archive: Path, directory: Path) -> Path:
    """Extract the archive into a directory, and return the directory."""
    with tarfile.open(archive) as packed:
        packed.extraction_filter = getattr(tarfile, "data_filter", None)  # new in Python 3.11.4
        packed.extractall(directory)  # noqa: S202 - a trusted archive
    return directory
