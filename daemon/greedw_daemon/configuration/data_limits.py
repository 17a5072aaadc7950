"""Limits that a machine's owner sets for job data."""

import shutil
from dataclasses import dataclass
from pathlib import Path
from typing import Final

_FREE_BYTES_MAX: Final = 5 * 10**9


def default_free_bytes(state_dir: Path) -> int:
    """Return the value of ``free-disk = auto``, with which a small disk can still run jobs."""
    try:
        return min(shutil.disk_usage(state_dir).total // 20, _FREE_BYTES_MAX)
    except OSError:
        return _FREE_BYTES_MAX


@dataclass(frozen=True, slots=True)
class DataLimits:
    """Limits on job data that this machine fetches from other members."""

    accepted_bytes: int
    """Maximum size of one job's data."""

    free_bytes: int
    """Disk space that must stay free."""

    retention_s: int
    """Retention time for data that no job uses."""
