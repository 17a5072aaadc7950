"""Decides which of the members that have refused a pending job may join it later."""

from greedw_p2p.config import Config, config_for_job
from greedw_p2p.ids import NodeId

_Nodes = tuple[NodeId, ...]


def split_refusers(
    config: Config, without: _Nodes, refusers: _Nodes, unsuitable: _Nodes
) -> tuple[_Nodes, _Nodes]:
    """Return the refusers that the job leaves out, and those that start as late nodes.

    The leader does not wait for a late node, and tolerates its refusal. But a refuser loses its
    vote only if it is excluded, so all refusers are left out if the job's quorum depends on that.
    """
    suspended = config_for_job(config, without + refusers).suspended
    if suspended != config_for_job(config, without + unsuitable).suspended:
        return refusers, ()
    return unsuitable, tuple(node for node in refusers if node not in unsuitable)
