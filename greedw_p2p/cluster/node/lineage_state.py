"""Queries about a node's lineage: its newest state, known config and visible quorum."""

from greedw_p2p.cluster.log.checkpoint import Checkpoint
from greedw_p2p.cluster.log.durable import DurableState
from greedw_p2p.cluster.log.succession import Incarnations
from greedw_p2p.cluster.membership.peers import Peer
from greedw_p2p.cluster.node.context import Context
from greedw_p2p.config import Config, Member
from greedw_p2p.ids import NO_STATE
from greedw_p2p.limits import TICK_US
from greedw_p2p.links.scale import latency_us


def known_incarnations(context: Context) -> Incarnations:
    """Return the newest known incarnation of each peer, and this node's own."""
    incarnations = {peer.member.node: peer.member.incarnation for peer in context.peers.all()}
    return {**incarnations, context.me.node: context.me.incarnation}


def state_in_memory(context: Context) -> Checkpoint | None:
    """Return the newest committed state in this node's memory, or None if there is none."""
    ledger = context.ledger
    if ledger is None:
        return None
    if ledger.running_job is None:
        return Checkpoint(ledger.entry, ledger.view, NO_STATE, ledger.trail)
    if not context.state:
        return None
    return Checkpoint(ledger.entry, ledger.view, context.state, ledger.trail)


def newest_state(context: Context) -> Checkpoint | None:
    """Return the newest committed state that this node has, in memory or as a checkpoint."""
    memory, disk = state_in_memory(context), context.boot.checkpoint
    if memory is None or disk is None:
        return memory or disk
    is_older = disk.lineage != context.lineage or disk.index <= memory.index
    return memory if is_older else disk


def known_record(context: Context) -> DurableState:
    """Return the durable record, updated from the checkpoint and the ledger."""
    record = context.durable
    disk, ledger = context.boot.checkpoint, context.ledger
    if disk is not None and disk.lineage == context.lineage:
        record = record.with_committed(disk.index, disk.entry.config, disk.entry.queue)
    if ledger is not None:
        record = record.with_committed(ledger.index, ledger.config, ledger.entry.queue)
    return record


def is_quorum_visible(context: Context) -> bool:
    """Return whether this node or a peer in its lineage reaches a quorum."""
    if context.reaches_quorum:
        return True
    return any(
        peer.heartbeat is not None and peer.heartbeat.reaches_quorum
        for peer in lineage_peers(context)
    )


def is_awaiting_recovery(context: Context) -> bool:
    """Return whether only an earlier incarnation was a member, and no live quorum is visible."""
    config = newest_known_config(context)
    is_out = not context.is_member and not context.leaving and context.stall_reason is not None
    return is_out and config is not None and context.me.node in config.nodes


def newest_known_config(context: Context) -> Config | None:
    """Return the committed config, or the newest one on disk while the log is unknown."""
    return known_record(context).config if context.ledger is None else context.ledger.config


def is_present(context: Context, member: Member) -> bool:
    """Return whether a member counts as reachable.

    If ``is_awaiting_recovery`` is true, any incarnation of the member's node counts.
    """
    if context.peers.is_reachable(member.id):
        return True
    if not is_awaiting_recovery(context):
        return False
    return member.node in {context.me.node, *(p.member.node for p in lineage_peers(context))}


def quorum_needed(context: Context, config: Config) -> int:
    """Return the required quorum size; half suffices if the tie-breaker is present."""
    has_tie_breaker = is_present(context, config.tie_breaker)
    return config.quorum_size if has_tie_breaker else len(config.voters) // 2 + 1


def lineage_peers(context: Context) -> tuple[Peer, ...]:
    """Return the connected, unsuspected peers that are not known to be in another lineage."""
    return tuple(
        peer
        for peer in context.peers.all()
        if peer.connected and not peer.is_suspected and not peer.is_in_other_lineage
    )


def round_trip_us(context: Context) -> int:
    """Return the longest measured round-trip time to a peer, or one tick if there is none."""
    mine = [
        latency_us(cell.latency)
        for peer in context.peers.all()
        if (cell := context.links.get(writer=context.me.node, peer=peer.member.node)) is not None
    ]
    return 2 * max(mine) if mine else TICK_US
