"""Status and error replies of a daemon whose node is not in a cluster."""

from typing import Final

from greedw_daemon.cluster.state_dir import Identity
from greedw_daemon.control.status import DaemonStatus
from greedw_daemon.history.job_history import JobHistoryStore
from greedw_p2p.cluster.node.status import NodeState, TopologyStatus
from greedw_p2p.errors import DaemonError, Exit

HINT: Final = "greedw up creates a cluster, greedw up TOKEN joins one"


def unprepared_error() -> DaemonError:
    """Return the error for a call that requires a cluster."""
    return DaemonError("this node is not in a cluster yet", hint=HINT, exit_code=Exit.INCOMPATIBLE)


def unprepared_status(identity: Identity, address: str, history: JobHistoryStore) -> DaemonStatus:
    """Return the status of a node in no cluster."""
    return DaemonStatus(
        node=identity.node,
        name=identity.name,
        incarnation=0,
        address=address,
        cluster="",
        lineage="",
        state=NodeState.NO_CLUSTER,
        committed=0,
        leader=None,
        quorum=0,
        hears_quorum=False,
        pause=HINT,
        members=(),
        jobs=tuple(history.status_entries(())),
        topology=TopologyStatus(0, None, (), {}, None, None, links_known=0, links_wanted=0),
        has_cluster=False,
    )
