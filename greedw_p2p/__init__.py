"""The greedw library: consensus, planning and computation, without network I/O.

The core (protocols and planning) is a set of deterministic state machines that use no sockets,
files, clocks or threads. Only the compute packages read files or start threads.

Good entry points:

- ``node/core.py``: a node as one state machine that maps events to effects
- ``wire/messages.py``: all messages that nodes exchange
- ``plan/planner.py``: the reduction trees and each node's share of a round
- ``loading/registry.py``: the job kinds and how each is opened
- ``testing/cluster.py``: a simulated cluster of real nodes in one process, in virtual time

Each package describes its purpose in its ``__init__.py``. The names in ``__all__`` are the public
API. Everything else may change in any version.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from greedw_p2p.cluster.node.context import Boot
    from greedw_p2p.cluster.node.core import Node
    from greedw_p2p.errors import GreedwError
    from greedw_p2p.plan.planner import make_plan
    from greedw_p2p.testing.cluster import SimCluster

__all__ = ["Boot", "GreedwError", "Node", "SimCluster", "make_plan"]

_MODULE_BY_NAME: Final = {
    "Boot": "cluster.node.context",
    "GreedwError": "errors",
    "Node": "cluster.node.core",
    "SimCluster": "testing.cluster",
    "make_plan": "plan.planner",
}


def __getattr__(name: str) -> object:
    """Import public names lazily, so that importing ``GreedwError`` does not load numba."""
    if name not in _MODULE_BY_NAME:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.{_MODULE_BY_NAME[name]}"), name)
