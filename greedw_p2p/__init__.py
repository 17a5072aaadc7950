"""The greedw library: planning, consensus and computation, without network I/O.

The algorithms of GreedW and DSANA:

- ``plan/trees/tree.py``: the greedy tree over link costs
- ``plan/shares/allocation.py``: the shares by speed
- ``reduction/attempt.py``: the all-reduce along the tree
- ``reduction/layout.py``: the buckets, which travel during the backward pass
- ``cluster/node/scheduling/stealing.py``: the rescheduling of a straggler's work

The *core* is deterministic, and uses no sockets, files, clocks or threads:

- ``plan``, ``links``, ``reduction``: the planner, its measured links, and the all-reduce
- ``cluster``, ``wire``: the protocols between the daemons, and their messages
- ``description``: the records of a job, which the core shares with the compute packages
- ``testing``: a simulated cluster of real nodes in one process, in virtual time

The *compute packages* know nothing of other machines:

- ``compute``: a job's gradients and steps, for built-in models and users' programs
- ``scripts``: unchanged training scripts as such programs
- ``loading``: opens a job of any kind, or a trained model
- ``kernels``, ``data``: compiled inner loops, and the readers of data files

The modules beside the packages have the ids, errors and limits that all of them use. The names in
``__all__`` are the public API. Everything else may change in any version.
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
