"""Limits that a machine's owner sets for job data."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class DataLimits:
    """Limits on job data that this machine fetches from other members."""

    accepted_bytes: int
    """Maximum size of one job's data."""

    free_bytes: int
    """Disk space that must stay free."""

    retention_s: int
    """Retention time for data that no job uses."""
