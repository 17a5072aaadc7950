"""The nodes that ``--without`` excludes from a job."""

import re
from collections.abc import Collection, Iterable, Sequence
from typing import Final

from greedw_p2p.cluster.node.scheduling.exclusions import exclusion_error
from greedw_p2p.cluster.node.status import MemberStatus
from greedw_p2p.config import Config
from greedw_p2p.errors import DaemonError, Exit
from greedw_p2p.ids import NodeId

_NODE_ID: Final = re.compile(r"[0-9a-f]{32}")


def resolve_excluded_nodes(
    names_or_ids: Iterable[str],
    previously_excluded: Collection[NodeId],
    members: Sequence[MemberStatus],
    config: Config | None,
) -> tuple[NodeId, ...]:
    """Return the sorted ids of the nodes to exclude from a job.

    Args:
        names_or_ids: member names or ids. An id may be that of a node that is no member now,
            because the log removes a sleeping machine, which may return during the job.
        previously_excluded: nodes that were excluded from the job that is being resumed.
        members: the member list of a status.
        config: the membership config in the log, or None if it is not known yet.

    Raises:
        DaemonError: a name is unknown, or too few members would remain (exit 2).
    """
    names = {member.id: member.name for member in members}
    excluded = set(previously_excluded)
    for name in names_or_ids:
        nodes = [node for node in names if name in (node, names[node])]
        if not nodes and _NODE_ID.fullmatch(name):
            nodes = [NodeId(name)]
        if len(nodes) != 1:
            raise DaemonError(
                f"no machine is named {name!r}",
                hint=f"the machines are {', '.join(names.values())}",
                exit_code=Exit.WRONG_USAGE,
            )
        excluded.add(nodes[0])
        if config is not None:  # a machine's name stands for all its GPUs
            excluded.update(member.node for member in config.secondaries_of(nodes[0]))
    too_few = "" if config is None else exclusion_error(config, excluded, lambda node: names[node])
    if too_few:
        raise DaemonError(
            too_few, hint="add machines with greedw up HOST", exit_code=Exit.WRONG_USAGE
        )
    return tuple(sorted(excluded))
