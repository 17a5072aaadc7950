"""The name under which a running supervisor of version 0.5.0 imports ``remote_job``."""

from greedw_cli.scripts.remote_job import RemoteJob

__all__ = ["RemoteJob"]
