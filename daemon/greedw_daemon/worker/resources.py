"""Worker resources for a program. The machine's owner sets them, so they are not in the spec."""

import os
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from greedw_daemon.system.cgroup_limits import default_threads
from greedw_p2p.compute.shipping.start_variables import worker_variables

AUTO: Final = "auto"


@dataclass(frozen=True, slots=True)
class WorkerResources:
    """Values of the settings ``loaders``, ``device`` and ``python``, and the start variables."""

    loaders: int = 0
    device: str = AUTO
    python: str | None = None
    start_variables: Mapping[str, str] = field(default_factory=lambda: worker_variables({}))

    @property
    def interpreter(self) -> str:
        """The Python interpreter that runs the worker."""
        return self.python or sys.executable

    def with_variables(self, sent: Mapping[str, bytes]) -> "WorkerResources":
        """Return the resources of a job with these variables."""
        return replace(self, start_variables=worker_variables(sent))

    def shared_by(self, nodes: int) -> "WorkerResources":
        """Return the resources of one of a machine's nodes."""
        return replace(self, loaders=self.loaders and max(self.loaders // nodes, 1))


def threads_per_node(requested: int, nodes: int) -> int:
    """Divide the setting ``threads`` among a machine's nodes."""
    return requested if nodes == 1 else max(resolve_threads(requested) // nodes, 1)


def has_spare_core() -> bool:
    """Return whether a worker can import its libraries without stopping a script beside it."""
    return default_threads() > 1


def resolve_threads(requested: int) -> int:
    """Return a worker's number of compute threads. A request of 0 selects the default.

    Workers get the result as ``OMP_NUM_THREADS``, so the default must not exceed this process's
    own value of that variable.
    """
    if requested:
        return requested
    outermost = os.environ.get("OMP_NUM_THREADS", "").partition(",")[0].strip()
    limit = int(outermost) if outermost.isdecimal() else 0
    return min(limit, default_threads()) or default_threads()
