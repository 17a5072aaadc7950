"""Initial state of a new incarnation: read from disk, or else from the join response."""

from greedw_daemon.checkpoints.store import CheckpointStore
from greedw_daemon.cluster.state_dir import ClusterRecord, StateDir
from greedw_p2p.cluster.log.checkpoint import Checkpoint
from greedw_p2p.cluster.log.durable import DurableState
from greedw_p2p.cluster.node.context import Boot
from greedw_p2p.config import Config, Member
from greedw_p2p.ids import EntryIndex


def newest_checkpoint(directory: StateDir) -> Checkpoint | None:
    """Return the newest checkpoint that the node can resume from, or None.

    Search the node's lineage first, then its ancestors from newest to oldest. Blocks while the
    checkpoint is read and verified.

    Raises:
        StateDirError: the directory is unreadable or damaged.
    """
    durable = directory.consensus_state()
    if durable is None:
        return None
    store = CheckpointStore(directory.path)
    for lineage in (durable.lineage, *(a.lineage for a in reversed(durable.ancestors))):
        found = store.newest(lineage=lineage)
        if found is not None:
            return found.checkpoint
    return None


def read_boot(
    directory: StateDir,
    record: ClusterRecord,
    me: Member,
    checkpoint: Checkpoint | None,
    *,
    follows_upgrade: bool = False,
) -> Boot:
    """Return this incarnation's initial state. A founder's first config contains only itself.

    Raises:
        StateDirError: the directory is unreadable or damaged.
    """
    config = Config((me,)) if record.founder else None
    durable = directory.consensus_state() or DurableState(record.lineage, EntryIndex(0), config)
    known = () if durable.config is None else durable.config.members
    if durable.accepted is not None:
        known += durable.accepted.config.members
    contacts = {m.node: m for m in (*record.contacts, *durable.excluded, *known)}
    if me.is_secondary:  # its primary node has just written the current addresses
        contacts |= {m.node: m for m in record.contacts}
    contacts.pop(me.node, None)
    peers = tuple(contacts.values())
    return Boot(record.cluster, record.name, durable, peers, checkpoint, follows_upgrade)
