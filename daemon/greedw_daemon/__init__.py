"""The greedw daemon: asyncio, TCP, timers and the worker process around the I/O-free core.

Start reading with one of these modules:

- ``daemon.py``: the components that live as long as the process, and the control calls
- ``runtime.py``: one incarnation of the node: its state machine and the components around it
- ``node_driver.py``: the loop that feeds events to the state machine and executes its effects

The packages:

- ``configuration``: Settings from options, environment variables and files.
- ``process``: Process lifecycle: startup, the periodic tick loop, state files and shutdown.
- ``system``: Operating system and asyncio utilities.
- ``control``: The control socket, through which local commands reach the daemon.
- ``rpc``: Handlers of control calls and of incoming connections.
- ``cluster``: The state directory, invitations, founding and joining a cluster.
- ``security``: Node identity: keys, certificates and TLS.
- ``network``: The listening port and one control connection per peer.
- ``data_plane``: Bulk connections along tree edges, and the all-reduce over them.
- ``jobs``: Job submission, and this node's part in each job's rounds.
- ``datasets``, ``programs``: The data sets and the users' programs of jobs.
- ``store``, ``cleaning``: The file store of all jobs, and ``greedw clean``.
- ``runs``: The runs of scripts, which outlast their jobs.
- ``ranks``: The sums and processes of ``greedw run --ranks``.
- ``whole_runs``: The commands that run whole on one node (``greedw run --on``).
- ``history``: The job history and metrics logs.
- ``worker``: The compute process and its shared memory.
- ``checkpoints``: Checkpoints on this node's disk.
- ``events``, ``monitoring``: The event feed and Prometheus metrics.
- ``upgrading``: Upgrades to a newly installed build.
- ``emulation``, ``harness``: Emulated slow machines and real daemons for the demo, labs and tests.

``LocalCluster`` is the package's public API. Everything else may change in any version.
"""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from greedw_daemon.harness.cluster import LocalCluster

__all__ = ["LocalCluster"]


def __getattr__(name: str) -> object:
    """Import the harness lazily, because every worker and rank imports this package."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.harness.cluster"), name)
